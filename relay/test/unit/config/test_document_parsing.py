"""Tests for the limits on documents, and for the two versions of YAML."""

import json
import tomllib

import yaml
from twisted.trial.unittest import SynchronousTestCase

from relay.config.loader import parser_limits
from relay.config.loader.parser_limits import DEPTH_MAX, TooComplex
from relay.config.loader.parsers import parse_yaml
from relay.errors import BadBody
from relay.keys.kv.commands import Pair
from relay.node.config_sources.app_config import encode_entry

NESTINGS = (
    ("json", lambda depth: "[" * depth + "]" * depth),
    ("json", lambda depth: '{"a":' * depth + "1" + "}" * depth),
    ("yaml", lambda depth: "[" * depth + "]" * depth),
    ("yaml", lambda depth: "- " * depth + "a"),
    ("yaml", lambda depth: "".join(f"{' ' * level}a:\n" for level in range(depth))),
    ("toml", lambda depth: ".".join("a" * depth) + " = 1.5"),
    ("toml", lambda depth: " . ".join(["'a'"] * depth) + " = 1"),
    ("toml", lambda depth: f"[{'.'.join('a' * (depth - 1))}]"),
    ("toml", lambda depth: f"[{'.'.join('a' * 50)}]\nb = 1\n{'.'.join('a' * (depth - 50))} = 1"),
    ("toml", lambda depth: "a = " + "[1.5,\n" * (depth - 1) + "]" * (depth - 1)),
    ("toml", lambda depth: f"a = {{b.c = 1, {'.'.join('a' * (depth - 1))} = 1}}"),
    ("toml", lambda depth: 's = """\\""" " """"\nt = \'\'\'\\\'\'\'\n' + ".".join("a" * depth) + " = 1"),
    ("xml", lambda depth: "<a>" * depth + "</a>" * depth),
)


def value_of(text, text_format):
    return json.loads(encode_entry(text, text_format))["value"]


class LimitTests(SynchronousTestCase):
    def refusal(self, text, text_format):
        return str(self.assertRaises(BadBody, encode_entry, text, text_format))

    def test_deepest_document_is_accepted(self):
        for text_format, nested in NESTINGS:
            self.assertIsInstance(value_of(nested(DEPTH_MAX), text_format), list | dict)

    def test_one_more_level_is_refused(self):
        for text_format, nested in NESTINGS:
            self.assertIn("at most 100 levels", self.refusal(nested(DEPTH_MAX + 1), text_format))

    def test_yaml_is_limited_without_libyaml(self):
        self.patch(parser_limits, "FAST_YAML_LOADER", yaml.SafeLoader)
        self.assertIn("at most 100 levels", self.refusal("- " * 101, "yaml"))
        self.assertIn("aliases are not allowed", self.refusal("a: &x 1\nb: *x", "yaml"))

    def test_yaml_scanner_stops_at_the_limit(self):
        tokens = yaml.scan("[" * 2000, parser_limits.DepthLimitedLoader)
        self.assertRaises(TooComplex, list, tokens)

    def test_toml_is_refused_before_it_is_parsed(self):
        self.patch(tomllib, "loads", self.fail)
        self.assertIn("(line 2)", self.refusal("b = 1\n" + "a." * 12_000 + "a = 1", "toml"))

    def test_strings_and_comments_are_not_levels(self):
        noise = "[{." * 200
        for text_format, text in (
            ("json", f'{{"a": "\\"{noise}"}}'),
            ("yaml", f"a: '{noise}' # {noise}"),
            ("toml", f'a = "\\"{noise}" # {noise}'),
            ("toml", f"a = '''\n'{noise}\n'''"),
            ("toml", f'a = """\n""{noise}\n"""'),
            ("xml", f"<a><![CDATA[{'<b>' * 200}]]></a>"),
        ):
            self.assertEqual(list(value_of(text, text_format)), ["a"])

    def test_siblings_are_not_levels(self):
        for text_format, text in (
            ("json", '{"a": [' + ",".join(["[]"] * 200) + "]}"),
            ("yaml", "a:\n" + "- [1]\n" * 200),
            ("toml", "a = [" + "1.5, {b.c = [2.5]}, " * 100 + "]"),
            ("toml", "[[a]]\nb.c = 1\n[a.d]\n" * 200),
        ):
            self.assertEqual(len(value_of(text, text_format)["a"]), 200)

    def test_long_namespace_is_refused(self):
        self.assertIn("at most 512 characters", self.refusal(f'<a xmlns:p="{"x" * 513}"/>', "xml"))

    def test_long_tag_prefix_is_refused(self):
        self.assertIn("at most 512 characters", self.refusal(f"%TAG ! {'x' * 513}\n--- !a 1", "yaml"))

    def test_value_that_does_not_fit_its_tag_is_refused(self):
        for text in ("!!bool x", "!!timestamp x", "!!int ''", "!!float ''", "!!int [1]", "!!omap [{[1]: 2}, 3]"):
            self.assertIn("line 1", self.refusal(f"a: {text}", "yaml"))

    def test_aliases_of_a_configuration_cannot_multiply(self):
        lines = [f"a{level}: &a{level} {{<<: [*a{level - 1}, *a{level - 1}]}}" for level in range(1, 40)]
        error = self.assertRaises(TooComplex, parse_yaml, "\n".join(["a0: &a0 {b: 1}", *lines]))
        self.assertIn("aliases expand too far", str(error))


class YamlVersionTests(SynchronousTestCase):
    DIFFERENCES = (
        ("17:30", 1050, "17:30"),
        ("1:30.5", 90.5, "1:30.5"),
        ("NO", False, "NO"),
        ("on", True, "on"),
        ("01234", 668, 1234),
        ("089", "089", 89),
        ("0o17", "0o17", 15),
        ("0b11", 3, "0b11"),
        ("1_000", 1000, "1_000"),
        ("1e3", "1e3", 1000.0),
        ("2026-01-02 03:04:05", "2026-01-02T03:04:05", "2026-01-02 03:04:05"),
    )
    AGREEMENTS = ("09:30", "'NO'", "!!str NO", "07", "0x1F", "-1.5", "true", "~", "", "y", "2026-01-02", "1.2.3")

    def edit(self, text, stored_text="open: no", stored_value=None, text_format="yaml"):
        """Return the value of ``text`` if it replaces a stored document, by default one with the value of YAML 1.1."""
        stored = {"format": "yaml", "text": stored_text, "value": stored_value or {"open": False}}
        entry = Pair("hours", json.dumps(stored, separators=(",", ":")).encode(), 1, 1, 1)
        return json.loads(encode_entry(text, text_format, entry))["value"]

    def test_new_document_is_read_as_1_2(self):
        for text, _, value in self.DIFFERENCES:
            self.assertEqual(value_of(f"a: {text}", "yaml"), {"a": value})

    def test_key_may_be_a_boolean_of_1_1(self):
        self.assertEqual(value_of("on: push", "yaml"), {"on": "push"})

    def test_merge_keys_apply(self):
        self.assertEqual(value_of("<<: {a: 1}", "yaml"), {"a": 1})

    def test_ambiguous_document_that_declares_1_1_is_refused(self):
        error = self.assertRaises(BadBody, encode_entry, "%YAML 1.1\n---\nopen: no", "yaml")
        self.assertRegex(str(error), "declares YAML 1.1, but .* line 3: .* write true or false")

    def test_unambiguous_document_may_declare_1_1(self):
        self.assertEqual(value_of("%YAML 1.1\n---\nopen: false", "yaml"), {"open": False})

    def test_edit_of_a_value_of_1_1_is_refused_without_quoting_it(self):
        for text, old_value, _ in self.DIFFERENCES:
            error = self.assertRaises(BadBody, self.edit, f"b: 1\na: {text}", f"a: {text}", {"a": old_value})
            self.assertRegex(str(error), "line 2: the value in column 4 .*put it in quotes.*%YAML 1.2")
            self.assertNotRegex(str(error), rf"\b{text}\b")

    def test_refusal_lists_the_lines_of_further_values(self):
        error = self.assertRaises(BadBody, self.edit, "- no\n" * 100)
        self.assertRegex(str(error), "in lines 2, 3, .* 21, …")

    def test_unambiguous_edit_is_accepted(self):
        for text in self.AGREEMENTS:
            self.assertEqual(self.edit(f"a: {text}"), value_of(f"%YAML 1.2\n---\na: {text}", "yaml"))

    def test_edit_that_declares_1_2_is_accepted(self):
        self.assertEqual(self.edit("%YAML 1.2\n---\nopen: no"), {"open": "no"})

    def test_edit_in_another_format_is_accepted(self):
        self.assertEqual(self.edit('{"open": 1e3}', text_format="json"), {"open": 1000.0})

    def test_document_that_was_stored_as_1_2_may_stay_ambiguous(self):
        for text, _, value in self.DIFFERENCES:
            self.assertEqual(self.edit(f"a: {text}\nb: 1", f"a: {text}", {"a": value}), {"a": value, "b": 1})

    def test_stored_text_that_cannot_be_parsed_counts_as_1_1(self):
        self.assertRaises(BadBody, self.edit, "open: no", "a: &x no\nb: *x", {"a": False, "b": False})
