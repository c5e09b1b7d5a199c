"""Tests what the annotations of a room's ``asked`` do to the requests of players."""

from typing import Annotated, Any, Literal

import msgspec

from relay import errors
from relay.core.rooms.request_types import RequestTypes
from relay.rooms import Room
from relay.test.support.fixtures.in_process import InProcessCase

Stake = Annotated[int, msgspec.Meta(ge=1, le=10)]


class Bets(msgspec.Struct):
    by_seat: dict[int, Stake]


class Table(Room):
    pattern = "table.*"

    def created(self):
        self.state = {"chips": 100}

    def asked(self, member: "NotImported", name: Literal["bet"], stake: "Stake"):  # noqa: F821 - it is not needed
        self.state["chips"] -= stake
        return self.state["chips"]


class Structured(Table):
    def asked(self, member, name: str, value: Bets):
        return repr(value)


class Static(Table):
    @staticmethod
    def asked(member, name: str, value: Stake):
        return value


class Untyped(Table):
    def asked(self, member, name: str, value: Any):
        return value


class Variadic(Table):
    def asked(self, *arguments: int):
        return arguments[2]


class Unresolved(Table):
    def asked(self, member, name, value: "NotImported"):  # noqa: F821 - this is the subject
        return value


class RequestCase(InProcessCase):
    def join(self, room_class):
        self.start(rooms={"classes": [f"{__name__}:{room_class.__name__}"]})
        return self.wait(self.connect().rooms.create("table.1"))


class CheckedTests(RequestCase):
    def test_value_outside_the_annotation_is_refused(self):
        room = self.join(Table)
        error = self.assertRaises(errors.BadBody, self.wait, room.ask("bet", -50))
        self.assertIn("the argument stake of asked: Expected `int` >= 1", str(error))
        self.assertEqual(self.wait(room.ask("bet", 5)), 95)

    def test_name_outside_the_annotation_is_refused(self):
        self.assertRaises(errors.BadBody, self.wait, self.join(Table).ask("steal", 5))

    def test_value_is_converted(self):
        self.assertEqual(self.wait(self.join(Structured).ask("bet", {"by_seat": {"1": 5}})), "Bets(by_seat={1: 5})")

    def test_static_method(self):
        room = self.join(Static)
        self.assertEqual(self.wait(room.ask("bet", 5)), 5)
        self.assertRaises(errors.BadBody, self.wait, room.ask("bet", -50))

    def test_method_that_does_not_list_its_parameters_gets_any_value(self):
        self.assertEqual(self.wait(self.join(Variadic).ask("bet", "all")), "all")

    def test_annotations_that_allow_everything_are_not_checked(self):
        self.assertEqual(RequestTypes(Untyped).checked, {})

    def test_unresolved_annotation_is_refused_at_the_start(self):
        error = self.assertRaises(errors.ConfigError, self.join, Unresolved)
        self.assertIn("the type of value in `asked`: name 'NotImported' is not defined", str(error))
