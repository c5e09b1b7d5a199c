"""Crosses each entry point that has an annotated argument or result with each encoding that reaches it."""

import sys
from itertools import count
from typing import Annotated

import jwt
import msgspec
from pydantic import BaseModel, Field, field_serializer
from pydantic.dataclasses import dataclass
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.node.core import CoreService
from relay.test.support import entry_points
from relay.test.support.annotated_entry_points import ApiCaller, Application, NativeCaller, WampCaller
from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.fixtures.token import SECRET
from relay.wire import rooms

JSON = ((NativeCaller, "json"),)
OBJECTS = (*JSON, (NativeCaller, "msgpack"))
NATIVE = (*OBJECTS, (NativeCaller, "text"))
WAMP = ((WampCaller, "json"), (WampCaller, "msgpack"), (WampCaller, "cbor"))
API = ((ApiCaller, "json"), (ApiCaller, "msgpack"), (ApiCaller, "text"))

ARGUMENT, RESULT, USER = "argument", "result", "user"

TABLE = {
    "call": (NATIVE + WAMP + API, {ARGUMENT, RESULT, USER}),
    "call without context": (NATIVE, {ARGUMENT, RESULT}),
    "push": (NATIVE, {ARGUMENT, USER}),
    "unknown": (NATIVE + WAMP + API, {ARGUMENT, RESULT, USER}),
    "stream": (NATIVE + WAMP, {ARGUMENT, RESULT, USER}),
    "provider": (NATIVE + WAMP + API, {ARGUMENT, RESULT, USER}),
    "job": (NATIVE, {ARGUMENT, RESULT, USER}),
    "asked": (OBJECTS, {ARGUMENT, RESULT, USER}),  # WAMP cannot name the procedures of rooms.
    "input": (JSON, {ARGUMENT, USER}),
    "view": (JSON, {RESULT, USER}),
    "state": (JSON, {RESULT}),  # This stands in for ``view`` in a room that has none.
    "backend_method": (API[:1], {ARGUMENT, RESULT}),
}
"""For each entry point, the callers and codecs that can reach it, and what it has."""

EXEMPT = {
    "It gets relay's own objects, and its result is sent to nobody.": (
        "before_message before_publish before_read after_message "
        "accept authenticate session_started session_lost session_resumed session_ended "
        "tick start stop singleton on_end on_state created admit joined step left closed"
    ),
    "It gets an undecoded event, and its result is sent to nobody.": "subscription on_push on_unclaimed",
    "It gets the plugin's settings, which come from the configuration and not from a client.": "changed",
    "Autobahn calls it, and relay reads none of its annotations.": (
        "onConnect onJoin onLeave onDisconnect procedure event"
    ),
}

VALID, TOO_LONG = "tea", "a whole pot of tea"
ROW = {"number": "0000111122223333", "logo": b"png", "pin": "pin-1234", "owner": "undeclared"}
EVERYTHING = dict.fromkeys(("call", "push", "enqueue", "bind"), ("**",))


def mask(number):
    return "****" + number[-4:]


class CardModel(BaseModel):
    number: str
    logo: bytes
    pin: str = Field(exclude=True)

    masked = field_serializer("number", when_used="json")(staticmethod(mask))


@dataclass
class CardDataclass:
    number: str
    logo: bytes
    pin: str = Field(exclude=True)

    masked = field_serializer("number", when_used="json")(staticmethod(mask))


class Wallet(msgspec.Struct):
    card: CardModel


def token_for(user, **claims):
    return jwt.encode({"sub": user, "exp": 4_000_000_000, **claims}, jwt.Key.load(SECRET, "HS256"))


class CompletenessTests(SynchronousTestCase):
    def test_each_entry_point_is_in_the_table_or_exempt(self):
        exempt = [name for names in EXEMPT.values() for name in names.split()]
        self.assertCountEqual([*TABLE, *exempt], [*entry_points.ENTRY_POINTS, "state", "call without context"])


class TableCase(InProcessCase):
    """``invoke`` sends a value to an entry point, and returns its result."""

    argument_type = Annotated[str, Field(max_length=8)]
    result_type = CardModel
    result = ROW

    def setUp(self):
        self.application = Application(self.argument_type, self.result_type, self.result)
        self.patch(sys.modules[__name__], "Game", self.application.room_classes["Game"])
        self.patch(sys.modules[__name__], "SharedState", self.application.room_classes["SharedState"])
        self.start(
            self.application.plugin,
            auth={"jwt": [{"secret": SECRET, "algorithms": ["HS256"], "permissions": EVERYTHING}]},
            rooms={"classes": [f"{__name__}:Game", f"{__name__}:SharedState"]},
            queues=[{"pattern": "jobs", "deliveries_max": 1}],
        )
        self.wait_until(lambda: self.service.parts[CoreService].hooks.has_started(self.application.plugin))
        self._numbers = count()

    def observe(self, aspect, observe_cell, caller_classes=(NativeCaller, WampCaller, ApiCaller)):
        """Return what ``observe_cell`` finds in each cell that has ``aspect``, with a new login as ann."""
        found = {}
        for name, (encodings, aspects) in TABLE.items():
            for caller_class, codec in encodings:
                if aspect in aspects and caller_class in caller_classes:
                    self.codec = codec
                    self.caller = caller_class(self, codec, token_for("ann"))
                    found[f"{name}, {caller_class.__name__}, {codec}"] = observe_cell(name)
        return found

    def assert_all_equal(self, found, expected):
        self.assertTrue(found)
        self.assertEqual({cell: value for cell, value in found.items() if value != expected}, {})

    def invoke(self, name, value):
        self.application.seen.clear()
        return getattr(self, f"_invoke_{name.replace(' ', '_')}")(value)

    def _invoke_call(self, value):
        return self.caller.call("call", value)

    def _invoke_call_without_context(self, value):
        return self.caller.call("call_without_context", value)

    def _invoke_push(self, value):
        self.caller.push("push", value)

    def _invoke_unknown(self, value):
        return self.caller.call("anything", value)

    def _invoke_stream(self, value):
        return self.caller.stream("stream", value)

    def _invoke_provider(self, value):
        return self.caller.call("provided", value)

    def _invoke_job(self, value):
        return self.caller.run_job("jobs", value)

    def _invoke_asked(self, value):
        seat = self.caller.call(rooms.JOIN, {"room": f"game.{next(self._numbers)}", "create": True})
        try:
            return self.caller.call(rooms.ASK, {"room": seat["room"], "name": "order", "value": value})
        finally:
            self.caller.call(rooms.LEAVE, {"room": seat["room"], "member": seat["member"]})

    def _invoke_input(self, value):
        room = self.create_room("game")
        number = room.input(value)
        self.wait_until(lambda: room.taken == number)
        self.wait(room.leave())
        if not self.application.seen:
            raise errors.BadBody("the room has dropped the input")

    def _invoke_view(self, value):
        state = self._read_state("game")
        self.application.seen.append((self.application.viewers[-1], None))
        return state

    def _invoke_state(self, value):
        return self._read_state("shared")

    def _invoke_backend_method(self, value):
        room = self.wait(self.node.operate("room.create", {"room": f"game.{next(self._numbers)}"})).room
        request = {"room": room, "method": "adjust", "arguments": {"value": value}}
        return self.wait(self.node.operate("room.call", request)).result

    def create_room(self, prefix):
        return self.wait(self.caller.client.rooms.create(f"{prefix}.{next(self._numbers)}"))

    def _read_state(self, prefix):
        room = self.create_room(prefix)
        self.wait_until(lambda: room.state)
        state = dict(room.state)
        self.wait(room.leave())
        return state


Game = SharedState = None
"""The rooms of the running test, which the node imports."""


class ModelTests(TableCase):
    def card_in(self, result):
        return result

    def test_only_an_argument_that_fits_reaches_the_code(self):
        def received(name, value):
            try:
                self.invoke(name, value)
            except errors.BadBody:
                return "refused", self.application.seen[:]
            return "accepted", [argument for _, argument in self.application.seen]

        found = self.observe(ARGUMENT, lambda name: [received(name, VALID), received(name, TOO_LONG)])
        self.assert_all_equal(found, [("accepted", [VALID]), ("refused", [])])

    def test_result_is_filtered_and_masked(self):
        def shown(name):
            card = self.card_in(self.invoke(name, VALID))
            return sorted(card), card["number"]

        self.assert_all_equal(self.observe(RESULT, shown), (["logo", "number"], "****3333"))


class InstanceTests(ModelTests):
    result = CardModel(**ROW)


class DataclassTests(ModelTests):
    result_type = CardDataclass


class StructTests(ModelTests):
    argument_type = Annotated[str, msgspec.Meta(max_length=8)]
    result_type = Wallet
    result = Wallet(CardModel(**ROW))

    def card_in(self, result):
        return result["card"]


class BinaryRowTests(StructTests):
    result = {"card": ROW | {"logo": b"\x89png"}}


class UserTests(TableCase):
    def assert_user_after(self, change, expected, caller_classes=(NativeCaller,)):
        def user_seen(name):
            self.invoke(name, VALID)  # Nothing may remember the user of this invocation.
            change()
            self.invoke(name, VALID)
            return [user for user, _ in self.application.seen]

        self.assert_all_equal(self.observe(USER, user_seen, caller_classes), [expected])

    def bind(self, **options):
        self.wait(self.caller.client.bind(**options))

    def resume(self):
        session = self.session_of(self.caller.client)
        lost = session.peer
        lost.abort()
        self.wait_until(lambda: session.peer not in (None, lost))

    def test_login(self):
        self.assert_user_after(entry_points.nothing, "ann", (NativeCaller, WampCaller))

    def test_api_has_no_user(self):
        self.assert_user_after(entry_points.nothing, "", (ApiCaller,))

    def test_bind_with_a_token(self):
        self.assert_user_after(lambda: self.bind(token=token_for("bob")), "bob")

    def test_bind_by_name(self):
        self.assert_user_after(lambda: self.bind(user="bob"), "bob")

    def test_bind_by_a_handler(self):
        self.assert_user_after(lambda: self.caller.call("become", "bob"), "bob", (NativeCaller, WampCaller))

    def test_unbind_by_a_plugin(self):
        self.assert_user_after(lambda: self.node.bind(self.session_of(self.caller.client), ""), "")

    def test_refresh(self):
        self.assert_user_after(lambda: self.wait(self.caller.client.refresh(token_for("ann", jti="new"))), "ann")

    def test_refresh_with_another_users_token(self):
        def refresh():
            self.assertRaises(errors.RelayError, self.wait, self.caller.client.refresh(token_for("bob")))

        self.assert_user_after(refresh, "ann")

    def test_resume(self):
        self.assert_user_after(self.resume, "ann")

    def test_resume_after_a_bind(self):
        def bind_and_resume():
            self.bind(token=token_for("bob"))
            self.resume()

        self.assert_user_after(bind_and_resume, "bob")

    def test_seat_keeps_the_user_who_took_it(self):
        self.caller = NativeCaller(self, "json", token_for("ann"))
        room = self.create_room("game")
        self.bind(token=token_for("bob"))
        self.wait(room.ask("order", VALID))
        self.assertEqual(self.application.seen, [("ann", VALID)])


class MisfitTests(TableCase):
    """The result has a row where its annotation has a text."""

    result_type = dict[str, str]
    result = {"card": ROW}

    def test_result_is_not_sent(self):
        def is_sent(name):
            try:
                return ROW["pin"] in str(self.invoke(name, VALID))
            except errors.RelayError:
                return False

        self.assert_all_equal(self.observe(RESULT, is_sent), False)
        self.assertIn("a dict stands for str", str([failure.value for failure in self.flushLoggedErrors()]))

    def _read_state(self, prefix):
        room = self.create_room(prefix)
        self.wait_until(lambda: room.state or room.reason)
        return room.state
