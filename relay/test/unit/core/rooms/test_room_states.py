"""Compares the C code that copies, compares and searches states with the Python code that it stands in for."""

import contextlib
import dataclasses
import enum
import gc
import itertools
import math
import sys
from collections import OrderedDict, namedtuple
from decimal import Decimal
from fractions import Fraction
from typing import Any
from unittest import mock

import msgspec
from hypothesis import example, given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.rooms import Grid
from relay.test.support.requirements import require
from relay.wire import rooms
from relay.wire.states import copying, extension
from relay.wire.states.copying import to_json_state


class Plain(msgspec.Struct):
    a: Any = 0
    b: Any = 0


class Renamed(Plain, rename="upper"):
    c: Any = msgspec.UNSET


class Tagged(Plain, tag=True):
    pass


class Sparse(Plain, omit_defaults=True):
    pass


class Array(Plain, array_like=True):
    pass


class Shadowed(Plain):
    a = property(lambda self: "not the field")


class Aliased(Plain):
    a = Plain.b


class Borrowed(Plain):
    a = msgspec.defstruct("Unrelated", ["A", "B", "C", "a"]).a


def wide_struct(size):
    return msgspec.defstruct("Wide", [(f"f{size - number}", int, number) for number in range(size)])


Wide, TooWide = wide_struct(32), wide_struct(33)


@dataclasses.dataclass
class Record:
    a: Any
    b: Any


class Color(enum.IntEnum):
    RED = 1


class Text(str):
    __slots__ = ()


class Number(int):
    pass


class Items(list):
    pass


class Meddler:
    """A key or value that empties its ``victims`` whenever it is hashed or compared."""

    def __init__(self, victims):
        self.victims = victims

    def __hash__(self):
        for victim in self.victims:
            victim.clear()
        return 1

    def __eq__(self, other):
        hash(self)
        return False


@dataclasses.dataclass(init=False)
class Trap:
    """A record that calls ``action`` when it is converted."""

    field: int

    def __init__(self, action):
        self.action = action

    def __getattr__(self, name):
        if name != "field":
            raise AttributeError(name)
        self.action()
        return 1


RECORDS = (
    Plain,
    Renamed,
    Tagged,
    Sparse,
    Array,
    Shadowed,
    Aliased,
    Borrowed,
    Wide,
    TooWide,
    Record,
    namedtuple("Pair", "a b"),
)
SCALARS = (0, 1, True, False, 1.0, 0.0, -0.0, None, "", "a", "\ud800", math.nan, math.inf, 2**64, -(10**400))
ODDITIES = (Color.RED, Text("a"), Number(1), Decimal(1), b"a", {1}, msgspec.UNSET, msgspec.Raw(b"}"), object())
ENTITIES = (
    *(kind(0, second) for kind in RECORDS for second in (1, 2, [1])),
    *(Plain(0, scalar) for scalar in SCALARS),
    Renamed(0, 1, 2),
    wide_struct(0)(),
)
NAMES = st.sampled_from(["a", "b", "c", "\udc00"])
KEYS = NAMES | st.sampled_from([1, "1", None, 1.5, Color.RED, Text("a"), (1,)])


def containers(values):
    return st.one_of(
        st.dictionaries(NAMES, values, max_size=4),
        st.builds(Plain, values, values),
        st.builds(lambda kind, a, b: kind(a, b), st.sampled_from(RECORDS), values, values),
        st.builds(
            lambda kind, items: kind(items),
            st.sampled_from([dict, OrderedDict]),
            st.dictionaries(KEYS, values, max_size=3),
        ),
        st.builds(lambda kind, items: kind(items), st.sampled_from([list, tuple, Items]), st.lists(values, max_size=3)),
    )


VALUES = st.recursive(st.sampled_from(SCALARS * 4 + ODDITIES), containers, max_leaves=6)
EDITS = st.tuples(st.lists(NAMES, max_size=3), NAMES, st.sampled_from(["set", "set", "delete", "move"]), VALUES)
COORDINATES = st.integers(-6, 6) | st.floats(-6, 6)
ODD_COORDINATES = st.sampled_from([math.nan, math.inf, 2**53, 2**53 + 1, 2**64, 10**400, True, Fraction(1, 3), 1e200])


def edit(state, path, name, action, value):
    """Change the last container that ``path`` reaches, in place, as a game's step does."""
    for key in path:
        child = state.get(key) if isinstance(state, dict) else getattr(state, key, None)
        if isinstance(child, dict | list) or type(child) is Plain:
            state = child
    if isinstance(state, list):
        state[:1] = [] if action == "delete" else [value]
    elif isinstance(state, Plain):
        state.a = msgspec.UNSET if action == "delete" else value
    elif action == "delete":
        state.pop(name, None)
    else:
        state[name] = state.pop(name, value) if action == "move" else value


def copy_in_python(state):
    with mock.patch.object(copying, "copy_state", None):
        return to_json_state(state)


def expanded(value):
    """Replace the rows in a copy or a delta by dictionaries."""
    if type(value) is dict:
        return {key: expanded(item) for key, item in value.items()}
    return msgspec.to_builtins(value) if isinstance(value, copying.Row) else value


def outcome(function, *args):
    """Return the class of the error, or else the result as text, which shows order and tells 1 from True and 1.0."""
    try:
        return repr(expanded(function(*args)))
    except (TypeError, ValueError, AttributeError, OverflowError, RecursionError) as error:
        return type(error)


def changes(module, old, new):
    gone = []
    return module.compute_delta(old, new, gone), gone


def nested(depth, leaf):
    for _ in range(depth):
        leaf = {"a": leaf}
    return leaf


class ExtensionCase(SynchronousTestCase):
    def setUp(self):
        require("extensions")
        self.assertIsNotNone(extension.copy_state)


class AgreementTests(ExtensionCase):
    def assert_same_changes(self, old, new):
        delta, gone = changes(extension, old, new)
        expected = changes(rooms, expanded(old), expanded(new))
        self.assertEqual(repr((expanded(delta), gone)), repr(expected))
        self.assertIs(extension.values_differ(expanded(old), expanded(new)), any(expected))
        self.assertIs(rooms.values_differ(expanded(old), expanded(new)), any(expected))
        self.assertEqual(outcome(msgspec.json.encode, (delta, gone)), outcome(msgspec.json.encode, expected))

    @given(st.dictionaries(NAMES, VALUES), st.lists(EDITS, min_size=3, max_size=8))
    def test_copies_and_deltas_of_a_changing_state(self, state, edits):
        copies, texts = [{}], ["{}"]
        for change in edits:
            edit(state, *change)
            expected = outcome(copy_in_python, state)
            self.assertEqual(outcome(to_json_state, state, copies[-1]), expected)
            if isinstance(expected, str):
                copies.append(to_json_state(state, copies[-1]))
                texts.append(expected)
            for base in copies:
                self.assert_same_changes(base, copies[-1])
        self.assertEqual([repr(expanded(copy)) for copy in copies], texts)

    def test_every_value_after_every_other(self):
        values = [*SCALARS, *ENTITIES, [1], (1,), [True], [[1]], {}, {"a": 0}, {1: 1}]
        for before in values:
            old = to_json_state({"a": before})
            for value in (*values, *ODDITIES):
                self.assertEqual(outcome(to_json_state, {"a": value}, old), outcome(copy_in_python, {"a": value}))
            for value in values:
                new = to_json_state({"a": value}, old)
                self.assert_same_changes(old, new)

    @given(
        st.lists(st.tuples(COORDINATES | ODD_COORDINATES, COORDINATES), min_size=1, max_size=8),
        st.sampled_from([5, 0.5, 2.5, -5, 1e-200, math.inf, 2**60]),
    )
    @example([(0, 0), (1, 1), (3, 4), (4, 4), (2, 2)], 5)
    @example([(0, 0), (Fraction(9, 2), 4)], 5)
    @example([(2**53, 0), (2**53 + 1, 2)], 2.1)
    def test_nearby_things(self, places, radius):
        def search():
            return Grid({key: {"x": x, "y": y} for key, (x, y) in enumerate(places)}, radius).around(*places[0])

        with mock.patch("relay.rooms.search_cell", None):
            expected = outcome(search)
        self.assertEqual(outcome(search), expected)

    def test_every_value_as_the_state_and_as_its_entities(self):
        for value in (*SCALARS, *ODDITIES, *ENTITIES):
            for state in (value, dict.fromkeys(map(str, range(20)), value)):
                self.assertEqual(outcome(to_json_state, state), outcome(copy_in_python, state))

    def test_boolean_differs_from_the_equal_number_at_any_depth(self):
        shapes = [lambda x: x, Plain, lambda x: [x], lambda x: (2**70, {"b": [x]}), lambda x: {"b": Plain(x)}]
        pairs = [(0, False), (False, 0), (1, True), (True, 1.0)]
        for shape, (before, value) in itertools.product(shapes, pairs):
            old = to_json_state({"a": shape(before)})
            new = to_json_state({"a": shape(value)}, old)
            self.assertTrue(extension.values_differ(old, new))
            self.assert_same_changes(old, new)
            delta, _ = changes(extension, old, new)
            self.assertEqual(repr(rooms.apply_delta(expanded(old), expanded(delta))), repr(expanded(new)))

    def test_equal_numbers_and_reordered_keys_are_no_change(self):
        old, new = {"a": [{"b": 1, "c": True}]}, {"a": [{"c": True, "b": 1.0}]}
        for module in (extension, rooms):
            self.assertEqual((module.values_differ(old, new), changes(module, old, new)), (False, ({}, [])))

    def test_deep_state(self):
        old = to_json_state(nested(200, {"x": 1, "y": 1}))
        new = to_json_state(nested(200, {"x": 2}), old)
        for module in (extension, rooms):
            self.assertEqual(changes(module, old, new), (nested(200, {"x": 2}), [("a",) * 200 + ("y",)]))

    def test_cyclic_state(self):
        first, second, struct = {}, {}, Plain()
        first["a"], second["a"], struct.a = first, second, struct
        for copy in (to_json_state, copy_in_python):
            self.assertEqual([outcome(copy, first), outcome(copy, struct)], [RecursionError] * 2)
        for module in (extension, rooms):
            self.assertIs(outcome(changes, module, first, second), RecursionError)

    def test_deleted_field(self):
        state = Plain()
        del state.b
        for copy in (to_json_state, copy_in_python):
            self.assertRaises(AttributeError, copy, {"a": state})

    def test_keys_that_vanish_during_the_copy_are_not_taken_from_the_previous_one(self):
        previous = {"a": {"field": 1}, "b": "secret"}
        for copy in (lambda state: to_json_state(state, previous), copy_in_python):
            state = {"a": None, "b": "secret"}
            trap = state["a"] = Trap(state.clear)
            self.assertEqual(copy(state), {"a": {"field": trap.field}})

    def test_states_that_meddle_with_comparisons_cannot_be_copied(self):
        for state in ({Meddler([]): 1}, {"a": Meddler([])}):
            for copy in (to_json_state, copy_in_python):
                self.assertRaises(TypeError, copy, state)


class MemoryTests(ExtensionCase):
    """Several of these free what the C code is working on, and so prove most under ``bin/sanitized``."""

    def test_unchanged_parts_are_shared(self):
        state = {"still": Plain(Plain(), [2]), "moved": Plain()}
        old = to_json_state(state)
        state["moved"].a = 1
        self.assertIs(to_json_state(state, old)["still"], old["still"])

    def test_conversion_frees_the_item(self):
        state = {}
        state[str(1234)] = Plain(Trap(state.clear), [1.5])
        self.assertEqual(to_json_state(state), {"1234": {"a": {"field": 1}, "b": [1.5]}})

    def test_comparison_frees_the_values(self):
        old, new = {}, {}
        for state in (old, new):
            state[str(1234)] = {"a": Meddler([old, new]), "b": [state is new]}
        delta, _ = changes(extension, old, new)
        self.assertEqual(delta["1234"]["b"], [True])

    def test_comparison_frees_the_items_of_a_list(self):
        old, new = [], []
        for items in (old, new):
            items += [{str(1234): Meddler([old, new]), "b": [1.5]}, [2.5]]
        extension.values_differ(old, new)
        self.assertEqual((old, new), ([], []))

    def test_hashing_frees_an_added_key(self):
        victims = []
        new = {Meddler(victims): [1]}
        victims.append(new)
        delta, _ = changes(extension, {"a": 1}, new)
        self.assertEqual(list(delta.values()), [[1]])

    def test_hashing_frees_a_removed_key(self):
        victims = []
        old = {Meddler(victims): 1}
        victims.append(old)
        _, [(key,)] = changes(extension, old, {})
        self.assertIs(key.victims, victims)

    def test_hashing_frees_the_entries_of_a_cell(self):
        cell, nearby = [], {}
        cell += [(0, 0, Meddler([cell])), (0, 0, "second")]
        things = type("Things", (dict,), {"__missing__": lambda self, key: "thing"})()
        extension.search_cell(cell, 0, 0, 1, things, nearby)
        self.assertEqual(list(nearby.values()), ["thing"])

    def test_no_reference_is_leaked(self):
        key, value = str(1234), float(1234)

        def play():
            old = {}
            for part in (
                value,
                [value],
                {key: value},
                {"a": 1, key: 2},
                {},
                {key: value, 1: 1},
                {key: object()},
                key,
                value,
            ):
                with contextlib.suppress(TypeError):
                    new = to_json_state({key: Plain(value, part)}, old)
                    changes(extension, old, new)
                    old = new
            Grid({key: {"x": value, "y": value}}, 1).around(value, value)

        before = sys.getrefcount(key), sys.getrefcount(value)
        play()
        gc.collect()
        self.assertEqual((sys.getrefcount(key), sys.getrefcount(value)), before)
