"""Tests for the grammar of names and patterns, and for the table that matches names to patterns."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from typing import TypeVar

from hypothesis import assume, given
from hypothesis import strategies as st
from twisted.trial.unittest import TestCase

from relay.errors import BadName
from relay.test.support.strategies import runs
from relay.wire import names
from relay.wire._pattern_list import PatternList
from relay.wire.names import PatternTable, check_name, check_pattern, is_pattern, matches

T = TypeVar("T")

segments = st.sampled_from(["a", "b", "*", "**", "", "é", "***", "a*", "$"])
dotted = st.lists(segments, min_size=1, max_size=6).map(".".join).filter(bool)

PROTOCOLS = ((".", ""), ("/", "+#\0"), (":", ""), (".", " #"))
"""Separators and forbidden characters: WAMP, MQTT, Centrifuge, strict."""
LETTERS = "ab.*%$/:+# 0245ACEF\0\x1f\x7f\x85\x9fé"


def passes(check: object, text: str) -> bool:
    """Whether ``check`` lets ``text`` through."""
    assert callable(check)
    try:
        check(text)
    except BadName:
        return False
    return True


def descendants(node: names._Node[T]) -> Iterator[names._Node[T]]:
    """Yield all descendants of ``node``."""
    for following in node.children.values():
        yield following
        yield from descendants(following)


def record_lookups(table: PatternTable[str]) -> list[str]:
    """Return a list that records every look-up that ``table`` makes from now on."""
    visits: list[str] = []

    class Counting(dict[str, "names._Node[str]"]):
        def get(self, key: str, default: object = None) -> object:  # type: ignore[override]  # counts only
            visits.append(key)
            return super().get(key, default)

    for node in (table._root, *descendants(table._root)):
        node.children = Counting(node.children)
    return visits


class GrammarTests(TestCase):
    """docs/reference/protocol.md section 4."""

    def test_names_are_validated(self) -> None:
        for text in ("a", "room.1", "zürich.日本", ".", "a..b", "a*b", "***", "$relay.x", "n" * 255, "é" * 127):
            check_name(text)
            check_pattern(text)
            self.assertFalse(is_pattern(text))
        for text in ("", "n" * 256, "é" * 128, "a\n", "a\x00b", "\x7f", "a\x85", "\x9f", "\ud800"):
            self.assertRaises(BadName, check_name, text)
            self.assertRaises(BadName, check_pattern, text)

    def test_wildcards_are_valid_only_in_patterns(self) -> None:
        for text in ("*", "**", "a.*", "*.a", "a.*.b", "a.**", "*.**", ".**", "*."):
            check_pattern(text)
            self.assertTrue(is_pattern(text))
            self.assertRaises(BadName, check_name, text)
        for text in ("**.a", "a.**.b", "**.**", "**."):
            self.assertRaises(BadName, check_pattern, text)
            self.assertRaises(BadName, check_name, text)

    @given(st.sampled_from(PROTOCOLS), st.text(LETTERS, max_size=12), st.text(LETTERS, max_size=12))
    @runs(400)
    def test_texts_of_other_protocols(self, protocol: tuple[str, str], text: str, other: str) -> None:
        """A foreign topic round-trips through a relay name, which is valid, unique and never reserved."""
        separator, forbidden = protocol
        text, other = (raw.translate(dict.fromkeys(map(ord, forbidden))) for raw in (text, other))
        name = names.to_name(text, separator)
        self.assertEqual(names.to_text(name, separator, forbidden), text)
        self.assertEqual(name == names.to_name(other, separator), text == other)
        self.assertEqual(name.count("."), text.count(separator))
        self.assertFalse(name.startswith("$"))
        if name:
            check_name(name)

    @given(st.sampled_from(PROTOCOLS), st.text(LETTERS, min_size=1, max_size=12))
    @runs(400)
    def test_names_in_other_protocols(self, protocol: tuple[str, str], name: str) -> None:
        """Every relay name maps to a valid foreign topic with the same segments."""
        assume(passes(check_name, name))
        separator, forbidden = protocol
        text = names.to_text(name, separator, forbidden)
        self.assertEqual(text.count(separator), name.count("."))
        self.assertEqual(set(text) & set(forbidden), set())

    def test_examples_of_texts(self) -> None:
        for text, separator, name in (
            ("news/a.b", "/", "news.a%2Eb"),
            ("100%/$x/*", "/", "100%25.$x.%2A"),
            ("$SYS/x", "/", "%24SYS.x"),
            ("/a//", "/", ".a.."),
            ("a.b%2Ec", ".", "a.b%252Ec"),
            ("a\x85", ":", "a%C2%85"),
            ("", ":", ""),
        ):
            self.assertEqual(names.to_name(text, separator), name)
            self.assertEqual(names.to_text(name, separator), text)

        wildcards = {"+": "*", "#": "**"}
        self.assertEqual(names.to_name("a/+/*/#", "/", wildcards), "a.*.%2A.**")

        # The separator, forbidden characters and needless escapes stay escaped.
        for name, separator, text in (
            ("a/b.c+", "/", "a%2Fb/c%2B"),
            ("a%2Eb", ".", "a%2Eb"),
            ("a%41", "/", "a%41"),
            ("a%00", "/", "a%00"),
        ):
            self.assertEqual(names.to_text(name, separator, "+#\0"), text)

    def test_the_limit_is_the_callers(self) -> None:
        """``name_bytes_max`` counts bytes."""
        check_name("éé", 4)
        self.assertRaises(BadName, check_name, "ééé", 5)

    @given(st.one_of(dotted, st.text(max_size=70), st.text(alphabet="aé日😀\x7f\x80*.\ud800", max_size=70)))
    @runs(300)
    def test_the_short_cut_agrees_with_the_rules(self, text: str) -> None:
        """The fast path of ``check_name`` accepts exactly the names that satisfy every rule."""
        try:
            has_valid_size = 1 <= len(text.encode()) <= 255
        except UnicodeEncodeError:
            has_valid_size = False
        has_controls = any(ord(char) < 32 or 127 <= ord(char) < 160 for char in text)
        has_wildcard = any(segment in ("*", "**") for segment in text.split("."))
        self.assertEqual(passes(check_name, text), has_valid_size and not has_controls and not has_wildcard)

    @given(dotted)
    @runs(300)
    def test_every_pattern_is_a_name_or_has_a_wildcard(self, text: str) -> None:
        if passes(check_pattern, text):
            self.assertEqual(passes(check_name, text), not is_pattern(text))
        else:
            self.assertFalse(passes(check_name, text))

    def test_wildcards_match_segments(self) -> None:
        cases = {
            "a.b": {"a.b": True, "a": False, "a.b.c": False},
            "*": {"a": True, "a.b": False, "": True},
            "a.*": {"a.": True, "a": False, "a.b": True, "a.b.c": False},
            "a.*.c": {"a.b.c": True, "a..c": True, "a.c": False},
            "**": {"a": True, "a.b.c": True},
            "a.**": {"a": False, "a.": True, "a.b.c.d": True, "b.c": False},
            "*.**": {"a": False, "a.b": True},
            "a*": {"ab": False},
        }
        for pattern, expectations in cases.items():
            for name, expected in expectations.items():
                self.assertEqual(matches(pattern, name), expected, (pattern, name))


class TableTests(TestCase):
    patterns = dotted.filter(lambda text: passes(check_pattern, text))
    plain_names = dotted.filter(lambda text: passes(check_name, text))
    changes = st.lists(st.tuples(st.booleans(), patterns, st.integers(0, 2)), max_size=20)

    @given(changes, st.lists(plain_names, min_size=1, max_size=4))
    @runs(300)
    def test_it_finds_what_brute_force_finds(self, changes: list[tuple[bool, str, int]], queries: list[str]) -> None:
        table: PatternTable[tuple[str, int]] = PatternTable()
        model: set[tuple[str, int]] = set()
        for added, pattern, number in changes:
            pair = (pattern, number)
            if added:
                self.assertEqual(table.add(pattern, pair), pair not in model)
                model.add(pair)
            else:
                self.assertEqual(table.remove(pattern, pair), pair in model)
                model.discard(pair)
            self.assertEqual(len(table), len(model))
            for name in queries:
                expected = sorted(pair for pair in model if matches(pair[0], name))
                self.assertEqual(sorted(table.match(name)), expected)
                self.assertEqual(sorted(table.match(name)), expected)

    @given(changes)
    @runs(100)
    def test_it_keeps_nothing_of_what_was_removed(self, changes: list[tuple[bool, str, int]]) -> None:
        table: PatternTable[int] = PatternTable()
        for _, pattern, number in changes:
            table.add(pattern, number)
        for _, pattern, number in changes:
            table.remove(pattern, number)
        self.assertEqual(len(table), 0)
        self.assertEqual(table._root.children, {})

    @given(changes)
    @runs(200)
    def test_a_node_is_kept_for_a_pattern_or_a_fork(self, changes: list[tuple[bool, str, int]]) -> None:
        """After every change there are at most two nodes per pattern, beside the root."""
        table: PatternTable[int] = PatternTable()
        model: set[tuple[str, int]] = set()
        for added, pattern, number in changes:
            if added:
                table.add(pattern, number)
                model.add((pattern, number))
            else:
                table.remove(pattern, number)
                model.discard((pattern, number))
            nodes = list(descendants(table._root))
            for node in nodes:
                self.assertTrue(node.values or node.double_star_values or len(node.children) > 1, node.segments)
            self.assertLessEqual(len(nodes), 2 * len({pattern for pattern, _ in model}))

    def test_a_match_takes_few_steps_for_each_pattern(self) -> None:
        """In this worst case, every prefix matches and the long tails fail only at their last segment."""
        for tail in (["a"] * 100, ["a", "*"] * 50):
            table: PatternTable[str] = PatternTable()
            patterns = [".".join([*start, *tail, last]) for start in product("a*", repeat=8) for last in "xy"]
            for pattern in patterns:
                table.add(pattern, pattern)

            visits = record_lookups(table)
            self.assertEqual(table.match(".".join("a" * 109)), [])
            self.assertGreater(len(visits), len(patterns) // 2)
            self.assertLessEqual(len(visits), 4 * len(patterns))
            matched = table.match(".".join("a" * 108 + "x"))
            self.assertEqual(sorted(matched), sorted(pattern for pattern in patterns if pattern.endswith("x")))

    def test_unrelated_patterns_are_not_visited(self) -> None:
        table: PatternTable[str] = PatternTable()
        for pattern in ("room.*.chat", "room.**", "*.1.*"):
            table.add(pattern, pattern)
        costs = []
        for others in (0, 10_000):
            for number in range(others):
                table.add(f"other{number}.*.x", "other")
                table.add(f"room.{number + 5}.x", "other")
            visits = record_lookups(table)
            self.assertEqual(sorted(table.match("room.1.chat")), ["*.1.*", "room.**", "room.*.chat"])
            costs.append(len(visits))
        self.assertGreater(costs[0], 0)
        self.assertEqual(costs[0], costs[1])

    def test_the_memory_of_results_is_bounded(self) -> None:
        table: PatternTable[int] = PatternTable()
        for number in range(100):
            table.add("**", number)
        for number in range(names.CACHED_NAMES_MAX + 100):
            self.assertEqual(len(table.match(f"n{number}")), 100)
            self.assertLessEqual(sum(map(len, table._cache.values())), names.CACHED_VALUES_MAX)

        small: PatternTable[int] = PatternTable()
        for number in range(names.CACHED_NAMES_MAX + 100):
            small.match(f"n{number}")
        self.assertLessEqual(len(small._cache), names.CACHED_NAMES_MAX)


class PatternListTests(TestCase):
    def test_first_match_agrees_with_matches(self):
        patterns = ["a", "a.", "a*", "a.a", "a.*", "*.b.**", "a.**", "*.*", "*", "**"]
        candidates = [
            ".".join(parts) for size in (1, 2, 3) for parts in product(["a", "b", "", "a*", "aa"], repeat=size)
        ]
        for start in range(len(patterns) + 1):
            selected = patterns[start : start + 4]
            pattern_list = PatternList((pattern, pattern) for pattern in selected)
            for name in candidates:
                expected = next((pattern for pattern in selected if matches(pattern, name)), None)
                self.assertEqual(pattern_list.find_first(name), expected, name)
