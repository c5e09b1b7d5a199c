"""Tests that costly pydantic models are found and reported, and that large or deep values never reach them."""

import json
from collections.abc import Sequence
from typing import Annotated, Any, Literal, Union

import msgspec
from pydantic import BaseModel, Field, Json, JsonValue, WrapValidator, create_model, model_validator
from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from relay.app import PluginSettings
from relay.core.rooms.room_types import RoomType
from relay.errors import BadBody
from relay.interfaces import IRelayPlugin, implementer
from relay.rooms import Room, backend_method
from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.scenarios.config_commands import CommandCase
from relay.wire import kinds
from relay.wire.bodies import decode_body, encode_body
from relay.wire.typed.costly_bodies import DEPTH_MAX, SETTING, set_limit
from relay.wire.typed.pydantic_bodies import find_validator

LIMIT = 16_384
LARGE = {"lines": [1] * LIMIT}
WRAPPED = WrapValidator(lambda value, handler: handler(value))


class Plain(BaseModel):
    lines: list[int] = []


class Initialized(Plain):
    def __init__(self, **fields):
        super().__init__(**fields)


class Remedied(Initialized):
    lines: list[int] = Field(fail_fast=True)


class Closed(Remedied, extra="forbid"):
    pass


class Tree(BaseModel):
    left: "Tree | None" = None


class WrappedTree(BaseModel):
    left: "WrappedTree | None" = None

    @model_validator(mode="wrap")
    @classmethod
    def check(cls, value, handler):
        return handler(value)


class Not(BaseModel):
    of: "Not | Both | str"


class Both(BaseModel):
    first: "Not | Both | str" = Field(alias="of")
    also: "Not | Both | str"


class Chain(BaseModel):
    of: "Chain | str"


class Leaf(BaseModel):
    type: Literal["leaf"]


class Tagged(BaseModel):
    type: Literal["tagged"]
    of: "Tagged | Leaf" = Field(discriminator="type")


class Envelope(msgspec.Struct):
    order: Initialized


Not.model_rebuild()


class Orders:
    def plain(self, order: Plain) -> int:
        return len(order.lines)

    def lone(self, order: Initialized) -> int:
        return len(order.lines)

    def several(self, order: Initialized, note: str = "") -> None:
        pass

    def nested(self, envelope: Envelope) -> None:
        pass


@implementer(IRelayPlugin)
class Shop:
    name = "shop"
    options = PluginSettings(Initialized)

    def routes(self):
        return [Orders()]


class UnreadyShop(Shop):
    def routes(self):
        raise RuntimeError("no database")


class Table(Room):
    pattern = "table.*"
    state: Initialized

    def input(self, member, value: Not):
        pass

    @backend_method
    def serve(self, order: Initialized):
        pass


SITE = {
    "handlers": {"discover": False, "plugins": [f"{__name__}:Shop"]},
    "rooms": {"classes": [f"{__name__}:Table"]},
}
UNLIMITED = SITE["handlers"] | {"costly_body_bytes_max": None}
COSTLY_METHODS = ["input", "lone", "nested", "serve", "several"]


def nest(depth):
    return json.loads('{"of":' * depth + '"x"' + "}" * depth)


def warned_methods(texts):
    return sorted({text.partition(":")[0].rpartition(".")[2] for text in texts if SETTING in text})


class ShapeTests(SynchronousTestCase):
    def test_costly_shapes_have_their_remedies(self):
        wide_union = Union[tuple(create_model(f"Member{number}") for number in range(9))]  # noqa: UP007
        many_fields = create_model("Form", **{f"part{number}": (Remedied, ...) for number in range(9)})
        for annotation, text in (
            (Initialized, "__init__ of Initialized .*fail_fast"),
            (Annotated[Plain, WRAPPED], "wrap validator .* list in Plain.*fail_fast"),
            (tuple[Plain, Annotated[Plain, WRAPPED]], "list in Plain"),
            (Closed, "extra fields of Closed"),
            (WrappedTree, "wrap validator of WrappedTree .* recursive"),
            (Not, "recursive union.*discriminator"),
            (Chain, "recursive union"),
            (wide_union, "more than 8 classes.*discriminator"),
            (many_fields, "Form has more than 8 .*defaults"),
        ):
            self.assertRegex(find_validator(annotation).find_refusal_cost().causes[0], text)

    def test_other_shapes_are_not_costly(self):
        harmless_wraps = (list[Annotated[int, WRAPPED]], Annotated[dict[str, Any], WRAPPED], Sequence[Plain])
        for annotation in (Plain, Remedied, Tree, Tagged, Plain | Tree, tuple[Plain, JsonValue], *harmless_wraps):
            self.assertIsNone(find_validator(annotation).find_refusal_cost(), annotation)


class LimitTests(SynchronousTestCase):
    codec = kinds.JSON

    def setUp(self):
        set_limit(self, LIMIT)
        self.addCleanup(set_limit, self, None)

    def decode(self, value, annotation):
        return decode_body(encode_body(value, self.codec), self.codec, annotation)

    def refusal(self, value, annotation):
        return str(self.assertRaises(BadBody, self.decode, value, annotation))

    def test_large_value_is_refused_before_it_is_validated(self):
        self.patch(Initialized, "__init__", lambda *_, **__: self.fail("it was validated"))
        self.assertIn(f"at most {LIMIT} bytes", self.refusal(LARGE | {"binary": b"\xff"}, Initialized))

    def test_depth_is_limited(self):
        self.assertIsInstance(self.decode(nest(DEPTH_MAX), Chain), Chain)
        self.assertIn(f"at most {DEPTH_MAX} levels", self.refusal(nest(DEPTH_MAX + 1), Chain))

    def test_members_that_share_a_field_allow_fewer_levels(self):
        self.assertIsInstance(self.decode(nest(11), Not), Not)
        self.assertIn("recursive union", self.refusal(nest(12), Not))

    def test_levels_in_a_json_field_count(self):
        self.assertIn("recursive union", self.refusal(json.dumps(nest(12)), Json[Not]))


class MessagePackLimitTests(LimitTests):
    codec = kinds.MSGPACK


class NodeTests(InProcessCase):
    def call(self, name, value):
        return self.wait(self.connect_outside().call(f"orders.{name}", value)).value

    def assert_limited(self, function, *arguments):
        self.assertIn(SETTING, str(self.assertRaises(BadBody, function, *arguments)))

    def test_each_kind_of_parameter_is_limited(self):
        self.start(**SITE)
        self.assert_limited(self.call, "lone", LARGE)
        self.assert_limited(self.call, "several", {"order": LARGE})
        self.assert_limited(self.call, "nested", {"order": LARGE})
        method = RoomType(Table).backend_methods["serve"]
        self.assert_limited(method.decode_arguments, json.dumps({"order": LARGE}).encode())

    def test_event_that_a_plugin_decodes_is_limited_until_the_node_stops(self):
        self.start()
        events = []
        self.wait(self.connect().subscribe("orders", events.append))
        self.wait(self.connect_outside().publish("orders", LARGE))
        self.wait_until(lambda: events)
        self.assert_limited(events[0].decode, Initialized)
        self.stop()
        self.assertEqual(events[0].decode(Initialized).lines, LARGE["lines"])

    def test_ordinary_model_has_no_limit(self):
        self.start(**SITE)
        self.assertEqual(self.call("plain", LARGE), LIMIT)

    def test_limit_can_be_turned_off(self):
        self.start(**SITE | {"handlers": UNLIMITED})
        self.assertEqual(self.call("lone", LARGE), LIMIT)

    def test_state_of_a_room_has_no_limit(self):
        self.start()
        self.assertEqual(RoomType(Table).convert_state(LARGE).lines, LARGE["lines"])

    def test_settings_have_no_limit(self):
        shop = Shop()
        self.start(shop, handlers={"discover": False, "costly_body_bytes_max": 10})
        self.reload(plugin_settings={"shop": {"lines": [1, 2, 3]}})
        self.assertEqual(shop.options.lines, [1, 2, 3])

    def test_start_warns_of_each_method(self):
        with capturedLogs() as events:
            self.start(**SITE)
        self.assertEqual(warned_methods(map(formatEvent, events)), COSTLY_METHODS)


class CheckTests(CommandCase):
    def notes(self, **settings):
        file = self.file(json.dumps(SITE | settings))
        return json.loads(self.run_command("check", "--json", file).stdout)["notes"]

    def test_check_warns_of_each_method(self):
        notes = self.notes(handlers=UNLIMITED)
        self.assertEqual(warned_methods(notes), COSTLY_METHODS)
        self.assertIn("can end the node", str(notes))

    def test_warning_states_the_limit(self):
        self.assertIn("above 16384 bytes or 32 levels", str(self.notes()))

    def test_failure_of_routes_is_only_a_note(self):
        notes = self.notes(handlers={"plugins": [f"{__name__}:UnreadyShop"]})
        self.assertIn("the models of the plugin shop were not checked", str(notes))
