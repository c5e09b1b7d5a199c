"""Tests the copies of a room's state, and the deltas between them."""

import dataclasses
import enum
import importlib
import itertools
import math
from collections import OrderedDict, namedtuple
from decimal import Decimal
from typing import Any

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.core.rooms.state_deltas import DEPTH_MAX, compute_delta, is_nested_within, values_differ
from relay.core.rooms.state_tables import Table, encode_state
from relay.core.rooms.states import TABLE_ROWS_MIN, to_json_state
from relay.wire.bodies import encode_custom
from relay.wire.rooms import apply_delta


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


Wide = wide_struct(70)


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
ROW_EDITS = st.tuples(
    st.integers(TABLE_ROWS_MIN - 4, TABLE_ROWS_MIN + 3).map(str),
    st.sampled_from(["set", "set", "delete", "move"]),
    VALUES,
)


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


def as_json(value):
    """Return what a client decodes from ``value``."""
    return msgspec.json.decode(encode_state(value))


def try_copy(state):
    """Return a copy of ``state`` and what a client must see of it, or None if JSON cannot hold it."""
    try:
        expected = as_json(msgspec.to_builtins(state, str_keys=True, enc_hook=encode_custom))
    except TypeError, ValueError:
        return None
    return to_json_state(state), expected


def changes(old, new):
    """Return the delta and the removed paths, as a client decodes them."""
    gone = []
    return as_json([compute_delta(old, new, gone), gone])


def tag_booleans(value):
    """Return a JSON value in a form in which True does not equal 1."""
    if isinstance(value, dict):
        return {key: tag_booleans(item) for key, item in value.items()}
    if isinstance(value, list):
        return [tag_booleans(item) for item in value]
    return (value, isinstance(value, bool))


def nested(depth, leaf):
    for _ in range(depth):
        leaf = {"a": leaf}
    return leaf


def collection(entity, key=str):
    return {key(number): entity for number in range(TABLE_ROWS_MIN)}


class FollowingCase(SynchronousTestCase):
    def assert_client_follows(self, old, old_json, new, new_json):
        delta, gone = changes(old, new)
        self.assertEqual(tag_booleans(apply_delta(old_json, delta, gone)), tag_booleans(new_json))
        self.assertIs(values_differ(old, new), bool(delta or gone))


class DeltaTests(FollowingCase):
    def test_very_deep_state_raises_instead_of_overflowing_the_stack(self):
        def nest(value, wrap):
            for _ in range(DEPTH_MAX + 10):
                value = wrap(value)
            return {"deep": value}

        def in_object(value):
            return {"key": value}

        self.assertRaises(RecursionError, compute_delta, nest(1, in_object), nest(2, in_object), [])
        self.assertRaises(RecursionError, values_differ, nest(1, in_object), nest(2, in_object))
        self.assertRaises(RecursionError, values_differ, nest(1, lambda item: [item]), nest(True, lambda item: [item]))

    @given(st.dictionaries(NAMES, VALUES), st.lists(EDITS, min_size=3, max_size=8))
    def test_delta_from_any_earlier_copy_gives_the_current_state(self, state, edits):
        history = [({}, {})]
        for change in edits:
            edit(state, *change)
            current = try_copy(state)
            if current is not None:
                history.append(current)
                for earlier in history:
                    self.assert_client_follows(*earlier, *current)

    def test_any_value_can_replace_any_other(self):
        values = [*SCALARS, *ENTITIES, *ODDITIES, [1], (1,), [True], [[1]], {}, {"a": 0}, {1: 1}]
        copies = list(filter(None, (try_copy({"a": value}) for value in values)))
        for old, new in itertools.product(copies, repeat=2):
            self.assert_client_follows(*old, *new)

    def test_delta_has_only_the_changed_fields(self):
        state = {"still": Plain(1, [2]), "moved": Plain(1, 2)}
        old = to_json_state(state)
        state["moved"].b = 3
        self.assertEqual(changes(old, to_json_state(state)), [{"moved": {"b": 3}}, []])

    def test_boolean_differs_from_the_equal_number_at_any_depth(self):
        shapes = [lambda x: x, Plain, lambda x: [x], lambda x: (2**70, {"b": [x]}), lambda x: {"b": Plain(x)}]
        pairs = [(0, False), (False, 0), (1, True), (True, 1.0)]
        for shape, (before, value) in itertools.product(shapes, pairs):
            self.assert_client_follows(*try_copy({"a": shape(before)}), *try_copy({"a": shape(value)}))

    def test_equal_numbers_and_reordered_keys_are_no_change(self):
        old = to_json_state({"a": [{"b": 1, "c": True}], "d": Plain(1)})
        new = to_json_state({"d": Plain(1.0), "a": [{"c": True, "b": 1.0}]})
        self.assertEqual((values_differ(old, new), changes(old, new)), (False, [{}, []]))

    def test_deep_state(self):
        old = to_json_state(nested(200, {"x": 1, "y": 1}))
        new = to_json_state(nested(200, {"x": 2}))
        self.assertEqual(changes(old, new), [nested(200, {"x": 2}), [["a"] * 200 + ["y"]]])


class CopyTests(SynchronousTestCase):
    def test_copy_does_not_follow_later_changes(self):
        state = {"a": Plain([1], {"b": 2})}
        copy = to_json_state(state)
        state["a"].a.append(3)
        state["a"].b.clear()
        self.assertEqual(as_json(copy), {"a": {"a": [1], "b": {"b": 2}}})

    def test_state_that_is_no_object_is_refused(self):
        for state in (None, 1, "a", [1], Array()):
            self.assertRaises(TypeError, to_json_state, state)

    def test_value_that_json_cannot_hold_is_refused(self):
        for state in ({"a": object()}, {"a": Plain(object())}, {(1,): 1}):
            self.assertRaises(TypeError, to_json_state, state)

    def test_cyclic_state_is_refused(self):
        dictionary = {}
        dictionary["a"] = dictionary
        struct = Plain()
        struct.a = struct
        for state in (dictionary, struct):
            self.assertRaises(RecursionError, to_json_state, state)

    def test_deleted_field_is_refused(self):
        entity = Plain()
        del entity.b
        self.assertRaises(AttributeError, to_json_state, {"a": entity})

    def test_conversion_may_change_the_state(self):
        state = {"a": None, "b": 2}
        trap = state["a"] = Trap(state.clear)
        self.assertEqual(as_json(to_json_state(state))["a"], {"field": trap.field})


class TableTests(FollowingCase):
    def test_similar_entities_form_a_table(self):
        for entity in (
            Plain(1, [2]),
            Plain(Color.RED),
            Tagged(),
            Record(1, 2),
            {"a": 1},
            Plain(Plain()),
            Plain(Tagged()),
        ):
            for key in (str, int):
                self.assertIsInstance(to_json_state({"all": collection(entity, key)})["all"], Table)

    def test_any_collection_can_replace_any_other(self):
        entities = [
            *ENTITIES,
            *map(Plain, ODDITIES),
            Plain(Plain()),
            Plain(Plain(False)),
            Plain({}),
            nested(6, 1),
            Plain({"a": 1}),
            {"a": 0, "b": 1},
            {"b": 1, "a": 0},
            {'"': 1},
            {},
            1,
        ]
        values = [*map(collection, entities), {"0": Plain()}, {}, None]
        copies = list(filter(None, (try_copy({"a": value}) for value in values)))
        for old, new in itertools.product(copies, repeat=2):
            self.assert_client_follows(*old, *new)

    @given(
        st.sampled_from([Plain, Record, lambda a, b: Plain(b, Plain(a, Plain(b))), lambda a, b: {"a": a, "b": b}]),
        st.lists(ROW_EDITS, min_size=3, max_size=10),
    )
    def test_entities_come_change_and_go(self, kind, edits):
        entities = {str(number): kind(0, 1) for number in range(TABLE_ROWS_MIN + 1)}
        history = [try_copy({"all": entities})]
        for key, action, value in edits:
            if action == "delete":
                entities.pop(key, None)
            elif action == "move":
                entities[key] = entities.pop(key, value)
            else:
                entities[key] = kind(value, 1)
            current = try_copy({"all": entities})
            if current is not None:
                history.append(current)
                for earlier in history:
                    self.assert_client_follows(*earlier, *current)

    def test_hidden_field_of_a_struct_is_copied_when_pydantic_is_in_use(self):
        importlib.import_module("pydantic.dataclasses")
        self.assertEqual(as_json(to_json_state({"all": [Borrowed(0, 1)]})), {"all": [{"a": 0, "b": 1}]})

    def test_each_base_gets_only_its_own_changes(self):
        state = {"all": {str(number): Plain() for number in range(TABLE_ROWS_MIN + 1)}}
        first = to_json_state(state)
        state["all"]["3"].a = 1
        del state["all"]["4"]
        second = to_json_state(state)
        state["all"]["5"].b = 2
        state["all"]["new"] = Plain(None)
        third = to_json_state(state)

        latest = {"5": {"b": 2}, "new": {"a": None, "b": 0}}
        self.assertEqual(changes(first, third), [{"all": {"3": {"a": 1}, **latest}}, [["all", "4"]]])
        self.assertEqual(changes(second, third), [{"all": latest}, []])
        self.assertEqual(changes(to_json_state(state), third), [{}, []])

    def test_delta_has_only_the_changed_fields_of_nested_objects(self):
        state = {"all": {str(number): Plain(Plain()) for number in range(TABLE_ROWS_MIN)}}
        old = to_json_state(state)
        state["all"]["1"].a.b = 1
        state["all"]["2"].b = 2
        self.assertEqual(changes(old, to_json_state(state)), [{"all": {"1": {"a": {"b": 1}}, "2": {"b": 2}}}, []])

    def test_cyclic_entity_is_refused(self):
        entity = Plain()
        entity.a = entity
        self.assertRaises(RecursionError, to_json_state, {"all": collection(entity)})

    def test_table_does_not_follow_later_changes(self):
        entity = Plain(1, [2])
        copy = to_json_state({"all": collection(entity)})
        entity.a = 3
        entity.b.clear()
        self.assertEqual(as_json(copy), {"all": collection({"a": 1, "b": [2]})})

    def test_nesting_counts_the_lists_in_a_table(self):
        for cell, depth in ((1, 3), (Plain(), 4), (Plain([1]), 5), ([1], 4), ([{"a": 1}], 5)):
            copy = to_json_state({"all": collection(Plain(cell))})
            self.assertEqual([is_nested_within(copy, depth - 1), is_nested_within(copy, depth)], [False, True])
