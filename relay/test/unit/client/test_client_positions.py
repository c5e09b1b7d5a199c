"""Tests for the positions that the client core tracks in channels with history."""

from __future__ import annotations

from twisted.trial import unittest

from relay.client.protocol.effects import Deliver, Recovered
from relay.test.support.fixtures.client import ClientHarness
from relay.wire import kinds
from relay.wire.handshake import HistoryEnd, Position, Subscribed, SubscribeOptions, read, write
from relay.wire.message import Message

TAGS = {"city": "berlin"}


class PositionTests(unittest.TestCase):
    def test_filtered_events_are_skipped_in_a_channel_that_was_empty(self):
        """Removing a filter must not make the client fetch the events that the filter left out."""
        positions = ClientHarness().start().core.positions
        filtered = SubscribeOptions(tags={"a": "b"})
        positions.confirmed("c", filtered, write(kinds.REPLY, Subscribed(None, 0, "-empty"), 1), 0.0)
        positions.confirmed("c", SubscribeOptions(), write(kinds.REPLY, Subscribed(None, 3, "e1"), 2), 0.0)
        self.assertEqual(positions.position("c"), Position(3, "e1"))

    def test_position_that_was_evicted_and_found_again_prevents_a_second_replay(self):
        client = ClientHarness(positions_max=1).start()
        client.join("c.a", "listener", last=10)
        client.reply(client.last(kinds.SUBSCRIBE), Subscribed(True, 0, "e"))
        client.core.positions.confirmed("other", SubscribeOptions(), write(kinds.REPLY, Subscribed(None, 0, "e")), 0.0)
        self.assertIsNone(client.core.positions.position("c.a"))

        client.deliver(publication(1))
        client.lose()
        client.reconnect()
        options = read(client.last(kinds.SUBSCRIBE), SubscribeOptions)
        self.assertEqual((options.since, options.last), (Position(1, "e"), 0))


def publication(offset, tags=TAGS, kind=kinds.EVENT, **header):
    return Message(kind, "c.a", fields={kinds.OFFSET: offset, kinds.EPOCH: "e", kinds.TAGS: tags}, **header)


class FilteredRecoveryTests(unittest.TestCase):
    def subscribe(self, **options):
        self.client = ClientHarness().start()
        self.client.join("c.*", "listener", **options)
        self.client.reply(self.client.last(kinds.SUBSCRIBE), {})
        self.client.deliver(publication(1))
        self.client.clear()

    def drop_frame(self):
        self.client.deliver(Message(kinds.PONG, fields={kinds.SKIPPED: 1}))

    def lose_session(self):
        self.client.lose()
        self.client.reconnect()
        self.client.reply(self.client.last(kinds.SUBSCRIBE), {})

    def delivered_offsets(self):
        return [effect.message.get(kinds.OFFSET) for effect in self.client.effects_of(Deliver)]

    def assert_fetches_tagged_event(self):
        request = self.client.last(kinds.HISTORY)
        for offset, tags in ((2, {}), (3, TAGS)):
            self.client.deliver(publication(offset, tags, kinds.REPLY, flags=kinds.MORE, seq=request.seq))
        self.client.reply(request, HistoryEnd(epoch="e", first=1, last=3))
        self.assertEqual(self.delivered_offsets(), [3])

    def test_dropped_event_is_fetched(self):
        self.subscribe(tags=TAGS)
        self.drop_frame()
        self.assert_fetches_tagged_event()

    def test_pattern_recovers_in_a_new_session(self):
        self.subscribe(tags=TAGS)
        self.lose_session()
        self.assert_fetches_tagged_event()
        self.assertEqual(self.client.effects_of(Recovered), [Recovered("c.*", False), Recovered("c.a", True)])

    def test_throttled_pattern_reports_a_gap_in_a_new_session(self):
        self.subscribe(max_rate=1)
        self.lose_session()
        self.client.deliver(publication(8))
        self.assertEqual(self.client.effects_of(Recovered), [Recovered("c.*", False), Recovered("c.a", False)])
        self.assertEqual(self.delivered_offsets(), [8])

    def test_live_event_survives_a_failed_recovery(self):
        self.subscribe(tags=TAGS)
        self.drop_frame()
        self.client.deliver(publication(8))
        self.client.reply(self.client.last(kinds.HISTORY), HistoryEnd(epoch="e", first=5, last=9))
        self.assertEqual(self.delivered_offsets(), [8])

    def test_throttled_subscription_fetches_nothing(self):
        self.subscribe(max_rate=1)
        self.drop_frame()
        self.assertNotIn("history", self.client.sent_kinds())


class WaitingLastValueTests(unittest.TestCase):
    """A last value arrives while the client fetches the events before it."""

    def setUp(self):
        self.client = ClientHarness(positions_max=1).start()
        self.client.join("c.*", "pattern")
        self.client.reply(self.client.last(kinds.SUBSCRIBE), {})
        self.client.deliver(publication(1))
        self.client.join("c.a", "name", retained=True)
        self.client.reply(self.client.last(kinds.SUBSCRIBE), Subscribed(None, 3, "e"))
        self.request = self.client.last(kinds.HISTORY)
        self.client.clear()
        self.client.deliver(publication(3, flags=kinds.RETAINED))

    def deliveries(self):
        """Return the offset of each delivered message, and whether it is a last value."""
        messages = [effect.message for effect in self.client.effects_of(Deliver)]
        return [(message.get(kinds.OFFSET), bool(message.flags & kinds.RETAINED)) for message in messages]

    def send_history(self, *offsets):
        for offset in offsets:
            self.client.deliver(publication(offset, kind=kinds.REPLY, flags=kinds.MORE, seq=self.request.seq))
        self.client.reply(self.request, HistoryEnd(epoch="e", first=offsets[0], last=offsets[-1]))

    def test_it_follows_the_missed_events(self):
        self.send_history(2, 3)
        self.assertEqual(self.deliveries(), [(2, False), (3, False), (3, True)])

    def test_it_survives_a_failed_recovery(self):
        self.send_history(3)
        self.assertEqual(self.deliveries(), [(3, True)])

    def test_it_survives_the_eviction_of_its_position(self):
        self.client.join("d", "other")
        self.client.reply(self.client.last(kinds.SUBSCRIBE), Subscribed(None, 0, "e"))
        self.assertEqual(self.deliveries(), [(3, True)])

    def test_pattern_does_not_inherit_it(self):
        self.client.leave("c.a", "name")
        self.client.reply(self.client.last(kinds.UNSUBSCRIBE), {})
        self.send_history(2, 3)
        self.assertEqual(self.deliveries(), [(2, False), (3, False)])


class ListenerRateTests(unittest.TestCase):
    """A listener wants one event per second, and the server sends more for the sake of another."""

    def subscribe(self, other_name="c.a", other=None, **options):
        self.client = ClientHarness().start()
        self.client.join("c.a", "slow", max_rate=1, **options)
        self.client.reply(self.client.last(kinds.SUBSCRIBE), {})
        if other_name:
            self.client.join(other_name, "other", **other or {})
            self.client.reply(self.client.last(kinds.SUBSCRIBE), {})
        self.client.clear()

    def publish(self, *bodies):
        self.client.deliver(*(Message(kinds.EVENT, "c.a", body) for body in bodies))

    def received(self, listener):
        return [body for listeners, body in self.client.delivered() if listener in listeners]

    def test_second_listener_does_not_lift_the_rate(self):
        for other_name in ("c.a", "c.*"):
            self.subscribe(other_name)
            self.publish(b"1", b"2", b"3")
            self.client.wait(1)
            self.publish(b"4")
            self.assertEqual(self.received("slow"), [b"1", b"4"])
            self.assertEqual(len(self.received("other")), 4)

    def test_latest_event_is_delayed(self):
        for other in ({}, {"max_rate": 1}):
            self.subscribe(other=other, latest=True)
            self.publish(b"1", b"2", b"3")
            self.assertEqual(self.received("slow"), [b"1"])
            self.client.wait(1)
            self.assertEqual(self.received("slow"), [b"1", b"3"])

    def test_listener_that_has_left_gets_no_delayed_event(self):
        self.subscribe(latest=True)
        self.publish(b"1", b"2")
        self.client.leave("c.a", "slow")
        self.client.wait(1)
        self.assertEqual(self.received("slow"), [b"1"])

    def test_events_that_the_server_has_limited_are_not_limited_again(self):
        self.subscribe(other_name=None)
        self.publish(b"1", b"2")
        self.assertEqual(self.received("slow"), [b"1", b"2"])
