"""Tests for the fast decoding of stored events."""

from twisted.trial.unittest import SynchronousTestCase

from relay.core.channels.plain_events import decode_plain_event
from relay.interfaces.records import Publication
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.message import Message
from relay.wire.senders import sender_of


def store_and_decode(event):
    return decode_plain_event("realm", Publication(7, 1000, 0, encode_frame(event)), "epoch")


class PlainEventTests(SynchronousTestCase):
    def test_event_is_restored_with_its_position(self):
        sender = sender_of("realm", "ann", "session", "phone")
        for event in (
            Message(kinds.EVENT, "room", b"1", kinds.JSON, sender=sender),
            Message(kinds.EVENT, "room", b"22", kinds.JSON, sender=sender),
            Message(kinds.EVENT, "room", b"no sender", kinds.TEXT),
        ):
            decoded = store_and_decode(event)
            event.fields = {kinds.OFFSET: 7, kinds.EPOCH: "epoch"}
            self.assertEqual(decoded, event)

    def test_event_with_flags_or_fields_is_not_plain(self):
        for event in (
            Message(kinds.EVENT, "room", flags=kinds.NO_ECHO),
            Message(kinds.EVENT, "room", fields={kinds.TTL_MS: 5}),
            Message(kinds.EVENT, "room", fields={kinds.FROM_USER: "ann"}),
        ):
            self.assertIsNone(store_and_decode(event))
