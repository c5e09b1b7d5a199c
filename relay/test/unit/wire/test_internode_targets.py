"""Pins the encoding of ``Target``, which nodes of different versions exchange."""

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.wire.internode import CHOSEN, GROUP, ROOM, USER, Target

EMPTY = {
    "what": 0,
    "name": "",
    "device": None,
    "user": "",
    "may": [],
    "text": "",
    "deadline_ms": 0,
    "node": 0,
    "audience": None,
    "way": "",
    "move": "",
    "was_retained": False,
    "lacks_call": False,
}
"""The elements of an encoded target, in order, with their defaults. Only append to this."""


def decode(elements):
    return msgspec.msgpack.decode(msgspec.msgpack.encode(elements), type=Target)


class TargetEncodingTests(SynchronousTestCase):
    def assert_encoding(self, target, elements, **meanings):
        """Assert that ``target`` is sent with these ``elements``, and that a receiver reads ``meanings`` from them."""
        expected = list((EMPTY | elements).values())
        self.assertEqual(msgspec.msgpack.encode(target), msgspec.msgpack.encode(expected))
        received = decode(expected)
        self.assertEqual({name: getattr(received, name) for name in meanings}, meanings)

    def test_fields_keep_their_positions(self):
        self.assertEqual(Target.__struct_fields__, tuple(EMPTY))

    def test_fields_of_a_later_version_are_ignored(self):
        self.assertEqual(decode([*EMPTY.values(), "new", True]), Target(0))

    def test_fields_that_an_earlier_version_lacks_have_defaults(self):
        self.assertEqual(decode([1]), Target(USER))

    def test_push_that_needs_a_connection(self):
        target = Target(USER).only_if_connected()
        self.assert_encoding(target, {"what": 1, "text": "connected"}, needs_connection=True)

    def test_push_with_a_budget(self):
        self.assert_encoding(Target(USER).charged_to("ann"), {"what": 1, "move": "ann"}, budget_name="ann")

    def test_push_whose_sender_may_not_call(self):
        self.assert_encoding(Target(USER).without_call(), {"what": 1, "lacks_call": True}, lacks_call=True)

    def test_migrated_member(self):
        self.assert_encoding(Target.for_migrated_member(), {"what": 5, "text": "moved"}, migrated=True)

    def test_device_claim(self):
        target = Target.for_device_claim("ann", "tv", check_only=True, instance="i")
        elements = {"what": 8, "name": "ann", "device": "tv", "user": "i", "text": "refuse"}
        self.assert_encoding(target, elements, check_only=True, instance="i", repeated=False)

    def test_repeated_claim(self):
        target = Target.for_repeated_claim("ann", "tv", "i")
        elements = {"what": 8, "name": "ann", "device": "tv", "user": "i", "move": "repeated"}
        self.assert_encoding(target, elements, check_only=False, instance="i", repeated=True)

    def test_older_session_that_is_connected(self):
        target = Target.for_older_session("ann", "tv", "1 s", connected=True, instance="i")
        elements = {"what": 9, "name": "ann", "device": "tv", "user": "i", "text": "1 s", "move": "connected"}
        self.assert_encoding(target, elements, age="1 s", connected=True, instance="i")

    def test_older_session_that_is_disconnected(self):
        target = Target.for_older_session("ann", "tv", "1 s", connected=False)
        elements = {"what": 9, "name": "ann", "device": "tv", "text": "1 s", "move": "disconnected"}
        self.assert_encoding(target, elements, connected=False)

    def test_journal_entry(self):
        self.assert_encoding(Target(CHOSEN, text="7"), {"what": 10, "text": "7"}, journal_entry="7")

    def test_forwarded_message(self):
        target = Target(GROUP).forwarded_to(2, "passed once")
        self.assert_encoding(target, {"what": 11, "text": "passed once", "node": 2}, hops="passed once")

    def test_commands(self):
        target = Target.for_commands("s", "secret")
        self.assert_encoding(target, {"what": 12, "name": "s", "text": "secret"}, credential="secret")

    def test_mark(self):
        target = Target.for_mark("s", "n-", "m")
        self.assert_encoding(target, {"what": 14, "name": "s", "text": "n-", "move": "m"}, origin_prefix="n-")

    def test_marked(self):
        target = Target.for_marked("s", "1 2", 2, "m")
        elements = {"what": 15, "name": "s", "text": "1 2", "node": 2, "move": "m"}
        self.assert_encoding(target, elements, linked_nodes="1 2")

    def test_owner(self):
        target = Target.for_owner("s", 7, 2)
        self.assert_encoding(target, {"what": 20, "name": "s", "text": "7", "node": 2}, announcement=7)

    def test_signaling(self):
        self.assert_encoding(Target.for_signaling("s"), {"what": 24, "text": "s"}, session_id="s")

    def test_absent_member(self):
        target = Target.for_absent_member(500, 2)
        self.assert_encoding(target, {"what": 27, "deadline_ms": 500, "node": 2}, grace_ms=500)

    def test_copies_of_a_room_event(self):
        target = Target(ROOM, "r", text="s").copied_to(6)
        elements = {"what": 40, "name": "r", "text": "s", "node": 6, "move": "copies"}
        self.assert_encoding(target, elements, session_id="s", event_copies="copies")
