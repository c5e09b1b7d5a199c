"""Tests for subscribing to channels with history: recovery, positions, retained values, filters and ``history``."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config import ChannelRule, Config, Timing
from relay.config.history import ChannelHistory
from relay.core.sessions.send_buffer import LIMIT_EXEMPT
from relay.interfaces.records import HistoryResult
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.history import core_with_history, offsets, outcome, publish, settle, subscribe
from relay.wire import kinds
from relay.wire.filters import wrap
from relay.wire.handshake import Subscribed, read


class RecoveryTests(SynchronousTestCase):
    channels = ("mem.1", "disk.1")

    def test_since_replays_before_live_events(self):
        for name in self.channels:
            core = core_with_history(page_messages_max=3)
            publish(core, name, 10)
            ann = core.connect("ann")
            reply, events = subscribe(core, ann, name, since={"offset": 4, "epoch": "e1"})
            self.assertEqual(reply, Subscribed(True, 4, "e1"))
            self.assertEqual(offsets(events), [5, 6, 7, 8, 9, 10])
            self.assertEqual([message.body for message in events], [b"%d" % number for number in range(4, 10)])
            self.assertEqual({message.get(kinds.FROM_USER) for message in events}, {"publisher"})
            self.assertIsNotNone(events[0].get(kinds.ACCEPTED_AT))
            publish(core, name, 2, 10)
            self.assertEqual(offsets(ann.receive()), [11, 12])

    def test_position_at_end_recovers_without_events(self):
        for name in self.channels:
            core = core_with_history()
            publish(core, name, 3)
            reply, events = subscribe(core, core.connect(), name, since={"offset": 3, "epoch": "e1"})
            self.assertEqual((reply, events), (Subscribed(True, 3, "e1"), []))

    def test_unrecoverable_position_is_reported(self):
        """The cases are a trimmed offset, another epoch, a future offset, and too many missed publications."""
        for name in self.channels:
            for since in ((2, "e1"), (5, "e9"), (11, "e1"), (4, "e1")):
                core = core_with_history(recovery_messages_max=5)
                publish(core, name, 10)
                (core.memory if name == "mem.1" else core.durable).trim("default", name, 7)
                ann = core.connect("ann")
                reply, events = subscribe(core, ann, name, since={"offset": since[0], "epoch": since[1]})
                self.assertEqual((reply, events), (Subscribed(False, 10, "e1"), []), since)
                publish(core, name, 1)
                self.assertEqual(offsets(ann.receive()), [11])

    def test_empty_channel_recovers_first_publications(self):
        for name in self.channels:
            core = core_with_history()
            ann = core.connect("ann")
            reply, _ = subscribe(core, ann, name)
            self.assertEqual(reply.offset, 0)
            assert reply.epoch.startswith("-")

            ann.disconnect()
            since = {"offset": 0, "epoch": reply.epoch}
            again, _ = subscribe(core, core.connect("ann"), name, since=since)
            self.assertEqual(again, Subscribed(True, 0, reply.epoch))

            publish(core, name, 2)
            again, events = subscribe(core, core.connect("ann"), name, since=since)
            self.assertEqual((again.recovered, offsets(events)), (True, [1, 2]))
            counted = since | {"offset": 1}  # by a client that does not read the epoch of events
            again, events = subscribe(core, core.connect("ann"), name, since=counted)
            self.assertEqual((again.recovered, again.epoch, offsets(events)), (True, "e1", [2]))

            lost, events = subscribe(core, core.connect("ann"), name, since={"offset": 0, "epoch": "-other"})
            self.assertEqual((lost.recovered, events), (False, []))

            (core.memory if name == "mem.1" else core.durable).lose("default", name)
            lost, events = subscribe(core, core.connect("ann"), name, since={"offset": 2, "epoch": "e1"})
            self.assertEqual((lost.recovered, lost.offset, events), (False, 0, []))
            # Two were published and are forgotten since it was known as empty: nobody may say that nothing is missing.
            for position in (since, counted):
                lost, events = subscribe(core, core.connect("ann"), name, since=position)
                self.assertEqual((lost.recovered, events), (False, []))
            again, _ = subscribe(core, core.connect("ann"), name, since={"offset": 0, "epoch": lost.epoch})
            self.assertEqual(again, Subscribed(True, 0, lost.epoch))

    def test_last_replays_the_newest_publications(self):
        for name in self.channels:
            core = core_with_history(page_messages_max=2)
            publish(core, name, 5)
            reply, events = subscribe(core, core.connect(), name, last=3)
            self.assertEqual((reply, offsets(events)), (Subscribed(True, 2, "e1"), [3, 4, 5]))
            reply, events = subscribe(core, core.connect(), name, last=99)
            self.assertEqual((reply.offset, offsets(events)), (0, [1, 2, 3, 4, 5]))
            reply, events = subscribe(core, core.connect(), name.replace("1", "2"), last=3)
            self.assertEqual((reply.recovered, reply.offset, events), (True, 0, []))

    def test_since_time_replays_later_publications(self):
        for name in self.channels:
            core = core_with_history()
            for number in range(4):
                core.clock.advance(10)
                publish(core, name, 1, number)
            since_ms = int((core.hub.unix_time() - 15) * 1000)
            reply, events = subscribe(core, core.connect(), name, since_time=since_ms)
            self.assertEqual((reply, offsets(events)), (Subscribed(True, 2, "e1"), [3, 4]))

            store = core.memory if name == "mem.1" else core.durable
            store.trim("default", name, 2)
            reply, events = subscribe(core, core.connect(), name, since_time=since_ms)
            self.assertEqual((reply.recovered, events), (False, []))
            store.trim("default", name, 0)
            reply, events = subscribe(core, core.connect(), name, since_time=int(core.hub.unix_time() * 1000) + 1)
            self.assertFalse(reply.recovered)

            for kind in (kinds.SUBSCRIBE, kinds.HISTORY):  # that is in seconds
                guest = core.connect()
                answer = guest.reply_to(guest.send(kind, name, {"since_time": int(core.hub.unix_time())}))
                self.assertEqual(answer.get(kinds.ERROR_CODE), errors.BadBody.code)

    def test_live_events_follow_replay(self):
        cases: tuple[dict[str, Any], ...] = ({"live_bytes_max": 1}, {"session_live_bytes_max": 1}, {})
        for limits in cases:
            core = core_with_history(page_messages_max=2, **limits)
            publish(core, "disk.1", 5)
            ann, bob = core.connect("ann"), core.connect("bob")
            ann.send(kinds.SUBSCRIBE, "disk.1", {"since": {"offset": 0, "epoch": "-n1"}})
            for number in range(5, 9):
                bob.send(kinds.PUBLISH, "disk.1", b"%d" % number, seq=0)
                core.histories.submit()
                core.durable.complete(1)
                core.clock.advance(0.05)

            settle(core)
            events = ann.receive(kinds.EVENT)
            self.assertEqual(offsets(events), list(range(1, 10)))
            self.assertEqual([message.body for message in events], [b"%d" % number for number in range(9)])
            self.assertEqual(core.hub.realms["default"].selective_count, 0)
            self.assertEqual(ann.connection.session.waiting_bytes, 0)

    def test_live_events_are_not_buffered_for_stalled_peer(self):
        core = core_with_history(page_messages_max=2)
        publish(core, "mem.1", 6)
        ann, bob = core.connect("ann"), core.connect("bob")
        queued_bytes = [1 << 30]
        self.patch(ann.peer, "queued_bytes", lambda: queued_bytes[0])
        ann.send(kinds.SUBSCRIBE, "mem.1", {"since": {"offset": 0, "epoch": "-i1"}})
        core.pass_time(1)
        subscription = ann.connection.session.subscriptions["mem.1"]
        for number in range(6, 9):
            bob.send(kinds.PUBLISH, "mem.1", b"%d" % number, seq=0)
        core.pass_time(1)
        self.assertEqual(subscription.recovery.live_bytes, 0)

        queued_bytes[0] = 0
        core.pass_time(1)
        self.assertEqual(offsets(ann.receive(kinds.EVENT)), list(range(1, 10)))

    def test_publication_in_page_is_not_repeated_live(self):
        core = core_with_history()
        publish(core, "disk.1", 1)
        ann, bob, eve = core.connect("ann"), core.connect("bob"), core.connect("eve")
        eve.send(kinds.SUBSCRIBE, "disk.*")
        core.durable.early = True
        for number in (1, 2):
            bob.send(kinds.PUBLISH, "disk.1", b"%d" % number, seq=0)
            core.histories.submit()

        ann.send(kinds.SUBSCRIBE, "disk.1", {"since": {"offset": 1, "epoch": "e1"}})
        first, second, reading = core.durable.waiting
        first()
        reading()
        self.assertEqual(offsets(ann.receive(kinds.EVENT)), [2, 3])

        second()
        core.durable.waiting.clear()
        core.durable.early = False
        publish(core, "disk.1", 1, 3)
        self.assertEqual(offsets(ann.receive(kinds.EVENT)), [4])
        self.assertEqual(offsets(eve.receive(kinds.EVENT)), [2, 3, 4])
        self.assertEqual(core.hub.realms["default"].selective_count, 0)

    def test_other_subscriptions_wait(self):
        """An event that matches another subscription of the session must not overtake the replay."""
        core = core_with_history()
        publish(core, "disk.1", 2)
        ann, bob = core.connect("ann"), core.connect("bob")
        ann.send(kinds.SUBSCRIBE, "**")
        ann.send(kinds.SUBSCRIBE, "disk.1", {"since": {"offset": 0, "epoch": "-n1"}})
        bob.send(kinds.PUBLISH, "disk.1", b"2", seq=0)
        bob.send(kinds.PUBLISH, "plain", b"now", seq=0)
        settle(core)
        self.assertEqual([message.body for message in ann.receive(kinds.EVENT)], [b"0", b"1", b"2", b"now"])

    def test_a_slow_peer_gets_pages(self):
        core = core_with_history(page_messages_max=2, page_bytes_max=1000)
        publish(core, "mem.1", 6)
        ann = core.connect("ann")
        queued_bytes = [2000]
        self.patch(ann.peer, "queued_bytes", lambda: queued_bytes[0])
        ann.send(kinds.SUBSCRIBE, "mem.1", {"since": {"offset": 0, "epoch": "-i1"}})
        settle(core)
        self.assertEqual(offsets(ann.receive(kinds.EVENT)), [1, 2])

        publish(core, "mem.1", 1, 6)
        queued_bytes[0] = 0
        settle(core)
        self.assertEqual(offsets(ann.receive(kinds.EVENT)), [3, 4, 5, 6, 7])

    def test_what_is_sent_ahead_is_marked(self):
        """Replayed frames do not count against a slow peer. The next recovery waits until they have been read."""
        core = core_with_history()
        publish(core, "mem.1", 2)
        publish(core, "mem.2", 1)
        ann = core.connect("ann")
        queued_bytes = [0]
        self.patch(ann.peer, "queued_bytes", lambda: queued_bytes[0])
        ann.send(kinds.SUBSCRIBE, "mem.1", {"last": 2})
        settle(core)
        publish(core, "mem.1", 1, 2)
        settle(core)
        self.assertEqual([bool(flags & LIMIT_EXEMPT) for _, _, flags in ann.peer.sent[-4:]], [False, True, True, False])

        queued_bytes[0] = 2_000_000
        ann.receive()
        ann.send(kinds.SUBSCRIBE, "mem.2", {"last": 1})
        ann.send(kinds.HISTORY, "mem.2")
        settle(core)
        self.assertEqual(ann.receive(), [])

        queued_bytes[0] = 0
        settle(core)
        self.assertEqual(sorted(message.kind for message in ann.receive()), [kinds.REPLY] * 3 + [kinds.EVENT])

    def test_recoveries_take_turns(self):
        core = core_with_history(recoveries_max=2)
        publish(core, "disk.1", 1)
        guests = [core.connect() for _ in range(5)]
        for guest in guests:
            guest.send(kinds.SUBSCRIBE, "disk.1", {"last": 1})
        self.assertEqual(len(core.durable.waiting), 2)

        guests[2].disconnect()
        settle(core)
        self.assertEqual([len(guest.receive(kinds.EVENT)) for guest in guests], [1, 1, 0, 1, 1])
        guests[0].send(kinds.SUBSCRIBE, "disk.2", {"last": 1})
        self.assertEqual(len(core.durable.waiting), 1)
        settle(core)

    def test_revocation_during_recovery_gives_its_reason(self):
        core = core_with_history()
        ann = core.connect("ann")
        seq = ann.send(kinds.SUBSCRIBE, "disk.1", {"last": 1})
        core.router.channels.revoke(ann.connection.session, "disk.1", errors.Expired("the token has expired"))
        self.assertEqual(ann.reply_to(seq).get(kinds.ERROR_CODE), errors.Expired.code)

    def test_resubscribe_or_unsubscribe_cancels_recovery(self):
        core = core_with_history()
        publish(core, "disk.1", 2)
        ann = core.connect("ann")
        first = ann.send(kinds.SUBSCRIBE, "disk.1", {"last": 1})
        second = ann.send(kinds.SUBSCRIBE, "disk.1", {"last": 2})
        self.assertEqual(outcome(ann.reply_to(first)), (errors.Cancelled.code, False, "not_done"))
        settle(core)
        self.assertEqual(read(ann.reply_to(second), Subscribed).offset, 0)
        self.assertEqual(offsets(ann.receive(kinds.EVENT)), [1, 2])

        third = ann.send(kinds.SUBSCRIBE, "disk.1", {"last": 1})
        ann.send(kinds.UNSUBSCRIBE, "disk.1")
        self.assertEqual(outcome(ann.reply_to(third)), (errors.Cancelled.code, False, "not_done"))
        settle(core)
        self.assertEqual(offsets(ann.receive(kinds.EVENT)), [])
        self.assertEqual((core.hub.realms["default"].selective_count, core.hub.realms["default"].channels), (0, {}))

    def test_failed_read_rejects_subscription(self):
        core = core_with_history()
        ann = core.connect("ann")
        failed = HistoryResult("", 0, 0, error=errors.Unavailable("broken"))
        self.patch(core.memory, "_read_page", lambda wanted: failed)
        seq = ann.send(kinds.SUBSCRIBE, "mem.1", {"last": 1})
        self.assertEqual(outcome(ann.reply_to(seq)), (errors.Unavailable.code, True, "not_done"))
        self.assertEqual(ann.connection.session.subscriptions, {})
        seq = ann.send(kinds.HISTORY, "mem.1")
        self.assertEqual(outcome(ann.reply_to(seq)), (errors.Unavailable.code, True, "not_done"))

    def test_trimming_during_recovery_ends_session(self):
        """The session is told to reconnect, because continuing would leave a silent gap."""
        for how in ("trim", "lose"):
            core = core_with_history(page_messages_max=2)
            publish(core, "mem.1", 6)
            ann = core.connect("ann")
            ann.send(kinds.SUBSCRIBE, "mem.1", {"since": {"offset": 0, "epoch": "-i1"}})
            self.assertEqual(offsets(ann.receive(kinds.EVENT)), [1, 2])
            if how == "trim":
                core.memory.trim("default", "mem.1", 1)
            else:
                core.memory.lose("default", "mem.1")
            core.clock.advance(0)
            goodbye = ann.goodbye()
            self.assertEqual((goodbye.reason, goodbye.reconnect), (kinds.UNAVAILABLE, True))
            self.assertEqual(core.hub.sessions, {})
            settle(core)

    def test_expired_publications_are_skipped(self):
        core = core_with_history()
        publish(core, "mem.1", 1)
        publish(core, "mem.1", 1, ttl_ms=1000)
        publish(core, "mem.1", 1, ttl_ms=5000)
        publish(core, "mem.1", 1, ttl_ms=1000)
        core.clock.advance(2)
        reply, events = subscribe(core, core.connect(), "mem.1", since={"offset": 0, "epoch": "-i1"})
        self.assertEqual((reply.recovered, offsets(events)), (True, [1, 3]))
        self.assertEqual(events[1].get(kinds.TTL_MS), 3000)

    def test_first_missed_publication_may_expire_while_an_older_one_is_stored(self):
        core = core_with_history()
        publish(core, "mem.1", 1)
        publish(core, "mem.1", 1, ttl_ms=1000)
        publish(core, "mem.1", 1)
        core.clock.advance(2)
        reply, events = subscribe(core, core.connect(), "mem.1", since={"offset": 1, "epoch": "e1"})
        self.assertEqual((reply.recovered, offsets(events)), (True, [3]))

    def test_no_echo_applies_to_recovery(self):
        for name, flags in (("mem.1", kinds.NO_ECHO), ("quiet.1", 0)):
            core = core_with_history()
            ann, bob = core.connect("ann"), core.connect("bob")
            subscribe(core, ann, name)
            subscribe(core, bob, name)
            ann.send(kinds.PUBLISH, name, b"own", flags=flags, seq=0)
            bob.send(kinds.PUBLISH, name, b"other", flags=flags, seq=0)
            self.assertEqual([message.body for message in ann.receive()], [b"other"])
            _, events = subscribe(core, ann, name, last=5)
            self.assertEqual([message.body for message in events], [b"other"])
            _, events = subscribe(core, core.connect(), name, last=5)
            self.assertEqual([message.body for message in events], [b"own", b"other"])

    def test_filters_are_undone(self):
        core = core_with_history()
        core.connect().send(kinds.PUBLISH, "mem.1", wrap(b"plain", (kinds.GZIP,)), filters=(kinds.GZIP,))
        _, events = subscribe(core, core.connect(), "mem.1", last=1)
        self.assertEqual((events[0].body, events[0].get(kinds.FILTERS)), (b"plain", None))
        able = core.connect(filters=["gzip"])
        _, events = subscribe(core, able, "mem.1", last=1)
        self.assertEqual(events[0].get(kinds.FILTERS), (kinds.GZIP,))

    def test_channel_without_history_is_not_recovered(self):
        core = core_with_history()
        ann = core.connect("ann")
        reply, _ = subscribe(core, ann, "plain", last=5)
        self.assertEqual(reply, Subscribed(False))
        for options in ({"last": 5}, {"since": {"offset": 1, "epoch": "e1"}}, {"since_time": 1}):
            self.assertEqual(
                outcome(ann.reply_to(ann.send(kinds.SUBSCRIBE, "mem.*", options)))[0], errors.Unsupported.code
            )
        self.assertEqual(list(ann.connection.session.subscriptions), ["plain"])

    def test_retained_value_comes_first_and_once(self):
        core = core_with_history()
        publish(core, "mem.1", 1, flags=kinds.RETAINED)
        publish(core, "mem.1", 2, 1)
        _, events = subscribe(core, core.connect(), "mem.1", retained=True)
        self.assertEqual([(message.body, bool(message.flags & kinds.RETAINED)) for message in events], [(b"0", True)])
        _, events = subscribe(core, core.connect(), "mem.1", retained=True, last=1)
        self.assertEqual([message.body for message in events], [b"0", b"2"])
        _, events = subscribe(core, core.connect(), "mem.1", retained=True, last=3)
        self.assertEqual([message.body for message in events], [b"0", b"1", b"2"])
        self.assertEqual(subscribe(core, core.connect(), "mem.1")[1], [])

    def test_session_that_cannot_be_resumed(self):
        """After the resume window, a new session recovers exactly what the old one missed."""
        rule = ChannelRule(pattern="**", history=ChannelHistory())
        core = Core(Config(channels=(rule,), timing=Timing(resume_window_s=1.0)))
        ann = FakeClient(core)
        ann.hello(user="ann", features=["resume"])
        ann.inbox.clear()
        subscribe(core, ann, "room")
        publish(core, "room", 1)
        (seen,) = ann.receive()

        ann.disconnect()
        publish(core, "room", 500, 1)
        core.pass_time(2)

        back = core.connect("ann")
        since = {"offset": seen.get(kinds.OFFSET), "epoch": seen.get(kinds.EPOCH)}
        reply, events = subscribe(core, back, "room", since=since)
        self.assertTrue(reply.recovered)
        self.assertEqual([message.body for message in events], [b"%d" % number for number in range(1, 501)])
