"""Tests for history requests and filtered subscriptions."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config.auth import Permit
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.history import core_with_history, offsets, outcome, publish, settle, subscribe
from relay.wire import kinds
from relay.wire.contracts import BINARY_STREAM
from relay.wire.handshake import HistoryEnd, read
from relay.wire.message import Message


class WriteTests(SynchronousTestCase):
    def test_page_takes_one_write_on_a_stream(self):
        core = core_with_history()
        ann = core.connect("ann")
        for _ in range(3):
            ann.send(kinds.PUBLISH, "mem.1", b"stored", seq=0)
        writes = []
        ann.peer.encoding = BINARY_STREAM
        ann.peer.send = lambda frames, key, flags: writes.append(frames)
        ann.send(kinds.HISTORY, "mem.1", {"limit": 10})
        core.pass_time(1)
        self.assertEqual([frames.count(b"stored") for frames in writes], [3, 0])


class TagFilterTests(SynchronousTestCase):
    def test_tags_filter_live_and_recovered_events(self):
        core = core_with_history()
        ann, bob = core.connect("ann"), core.connect("bob")
        for body, tags in ((b"1", {"a": "x", "b": "y"}), (b"2", {"a": "x"}), (b"3", None)):
            bob.send(kinds.PUBLISH, "mem.1", body, seq=0, **({"tags": tags} if tags else {}))
        _, events = subscribe(core, ann, "mem.1", last=9, tags={"a": "x", "b": "y"})
        self.assertEqual([message.body for message in events], [b"1"])

        subscribe(core, ann, "plain.*", tags={"a": "x"})
        for name in ("mem.1", "plain.1"):
            for body, tags in ((b"4", {"a": "x", "b": "y"}), (b"5", {"a": "x"}), (b"6", {"a": "z"})):
                bob.send(kinds.PUBLISH, name, body, seq=0, tags=tags)
        self.assertEqual([message.body for message in ann.receive()], [b"4", b"4", b"5"])

        subscribe(core, ann, "**")
        bob.send(kinds.PUBLISH, "mem.1", b"7", seq=0)
        self.assertEqual([message.body for message in ann.receive()], [b"7"])

        many = {str(number): "" for number in range(17)}
        for kind in (kinds.SUBSCRIBE, kinds.HISTORY):
            self.assertEqual(
                outcome(ann.reply_to(ann.send(kind, "mem.1", {"tags": many})))[0], errors.LimitExceeded.code
            )

        realm = core.hub.realms["default"]
        ann.disconnect()
        self.assertEqual(realm.selective_count, 0)

    def test_max_rate_is_fully_used(self):
        """A subscriber limited to ten events per second gets about that many, even with jitter."""
        for rate in (10.0, 20.0):
            for latest in (False, True):
                core = Core()
                ann, bob = core.connect("ann"), core.connect("bob")
                subscribe(core, ann, "plain", max_rate=10.0, latest=latest)
                for number in range(int(rate) * 10):
                    bob.send(kinds.PUBLISH, "plain", b"%d" % number, seq=0)
                    jitter_s = 0.004 if number % 3 else -0.008
                    core.clock.pump([0.01] * round(100 / rate - 1) + [0.01 + jitter_s])
                received = len(ann.receive(kinds.EVENT))
                self.assertTrue(95 <= received <= 102, (rate, latest, received))

    def test_max_rate_drops_excess_events(self):
        core = core_with_history()
        ann, bob = core.connect("ann"), core.connect("bob")
        subscribe(core, ann, "plain", max_rate=2.0)
        for number in range(12):
            bob.send(kinds.PUBLISH, "plain", b"%d" % number, seq=0)
            core.clock.advance(0.25)
        self.assertEqual(len(ann.receive()), 6)

    def test_tiny_rate_lets_one_event_through(self):
        core = core_with_history()
        ann, bob = core.connect("ann"), core.connect("bob")
        for latest in (False, True):
            subscribe(core, ann, "plain", max_rate=5e-324, latest=latest)
            answers = [bob.reply_to(bob.send(kinds.PUBLISH, "plain", b"x")).kind for _ in range(3)]
            self.assertEqual(answers, [kinds.REPLY] * 3)
            core.pass_time(5)
            self.assertEqual(len(ann.receive()), 1)

    def test_latest_conflates_events_by_key(self):
        core = core_with_history(conflation_keys_max=2)
        ann, bob = core.connect("ann"), core.connect("bob")
        subscribe(core, ann, "plain", max_rate=1.0, latest=True)
        for number in range(9):
            bob.send(kinds.PUBLISH, "plain", b"%d" % number, seq=0, conflation_key="xy"[number % 2])
        self.assertEqual([message.body for message in ann.receive()], [b"0"])
        core.pass_time(5)
        self.assertEqual([message.body for message in ann.receive()], [b"7", b"8"])

        for number in range(9):
            bob.send(kinds.PUBLISH, "plain", b"%d" % number, seq=0, conflation_key=str(number))
        core.pass_time(9)
        self.assertEqual([message.body for message in ann.receive()], [b"0", b"7", b"8"])
        self.assertEqual(
            outcome(ann.reply_to(ann.send(kinds.SUBSCRIBE, "plain", {"latest": True})))[0], errors.BadBody.code
        )

    def test_latest_respects_no_echo(self):
        core = core_with_history()
        ann, bob = core.connect("ann"), core.connect("bob")
        subscribe(core, ann, "plain", max_rate=1.0, latest=True)
        bob.send(kinds.PUBLISH, "plain", b"other", seq=0)
        ann.send(kinds.PUBLISH, "plain", b"own", seq=0, flags=kinds.NO_ECHO)
        core.pass_time(5)
        self.assertEqual([message.body for message in ann.receive()], [b"other"])

    def test_latest_is_bounded(self):
        """The oldest buffered events are dropped at the byte limit."""
        core = core_with_history(live_bytes_max=2500)
        ann, bob = core.connect("ann"), core.connect("bob")
        subscribe(core, ann, "plain", max_rate=1.0, latest=True)
        for number in range(6):
            bob.send(kinds.PUBLISH, "plain", bytes([number]) * 1000, seq=0, conflation_key=str(number))
        core.pass_time(9)
        self.assertEqual([message.body[0] for message in ann.receive()], [0, 4, 5])

    def test_latest_is_bounded_for_a_session(self):
        """An event that does not fit in the session's buffer is sent early."""
        core = core_with_history(session_live_bytes_max=3500)
        ann, bob = core.connect("ann"), core.connect("bob")
        session = ann.connection.session
        for name in "abcd":
            ann.send(kinds.SUBSCRIBE, name, {"max_rate": 0.5, "latest": True})
            bob.send(kinds.PUBLISH, name, b"first", seq=0)
        ann.receive()

        for number in range(3):
            for name in "abcd":
                bob.send(kinds.PUBLISH, name, bytes([number]) * 1000, seq=0)
            self.assertLessEqual(session.waiting_bytes, 3500)
        self.assertEqual([(message.name, message.body[0]) for message in ann.receive()], [("d", 0), ("d", 1), ("d", 2)])
        core.pass_time(9)
        self.assertEqual([(message.name, message.body[0]) for message in ann.receive()], [("a", 2), ("b", 2), ("c", 2)])
        self.assertEqual(session.waiting_bytes, 0)

    def test_resubscribing_replaces_options(self):
        core = core_with_history()
        ann, bob = core.connect("ann"), core.connect("bob")
        subscribe(core, ann, "plain", max_rate=1.0, latest=True)
        for number in range(3):
            bob.send(kinds.PUBLISH, "plain", b"%d" % number, seq=0)

        ann.send(kinds.SUBSCRIBE, "plain")
        bob.send(kinds.PUBLISH, "plain", b"3", seq=0)
        core.pass_time(5)
        events = ann.receive(kinds.EVENT)
        self.assertEqual((events[0].body, events[-1].body), (b"0", b"3"))
        self.assertEqual(core.hub.realms["default"].selective_count, 0)


class ReadingTests(SynchronousTestCase):
    def read_page(self, core: Core, guest: FakeClient, name: str, **options: Any) -> tuple[list[Message], HistoryEnd]:
        seq = guest.send(kinds.HISTORY, name, options)
        settle(core)
        got = guest.receive()
        self.assertEqual({message.seq for message in got}, {seq})
        self.assertTrue(all(message.flags & kinds.MORE for message in got[:-1]))
        return got[:-1], read(got[-1], HistoryEnd)

    def test_pages_in_both_directions(self):
        for name in ("mem.1", "disk.1"):
            core = core_with_history(page_messages_max=3)
            publish(core, name, 8, metadata={"k": "v"})
            ann = core.connect("ann")
            for backwards in (False, True):
                seen, cursor = [], 0
                for _ in range(3):
                    where = {"before": cursor} if backwards else {"after": cursor}
                    page, end = self.read_page(core, ann, name, backwards=backwards, **where)
                    self.assertEqual((end.epoch, end.first, end.last), ("e1", 1, 8))
                    seen += page
                    cursor = end.next
                self.assertEqual(cursor, 0)
                self.assertEqual(offsets(seen), list(range(8, 0, -1)) if backwards else list(range(1, 9)))
            self.assertEqual(seen[0].get(kinds.METADATA), {"k": "v"})
            self.assertEqual((seen[0].body, seen[0].get(kinds.FROM_USER)), (b"7", "publisher"))

    def test_history_is_filtered_by_range_time_and_tags(self):
        core = core_with_history()
        publish(core, "mem.1", 5)
        core.clock.advance(10)
        publish(core, "mem.1", 3, 5, tags={"t": "1"})
        ann = core.connect("ann")
        now = int(core.hub.unix_time() * 1000)
        cases: tuple[tuple[dict[str, Any], list[int], int], ...] = (
            ({"after": 2, "before": 6}, [3, 4, 5], 0),
            ({"after": 2, "before": 7, "limit": 2}, [3, 4], 4),
            ({"before": 5, "backwards": True, "limit": 2}, [4, 3], 3),
            ({"after": 3, "before": 6, "backwards": True}, [5, 4], 0),
            ({"since_time": now}, [6, 7, 8], 0),
            ({"tags": {"t": "1"}}, [6, 7, 8], 0),
            ({"tags": {"t": "1"}, "limit": 2}, [6, 7], 7),
            ({"tags": {"t": "1"}, "limit": 3}, [6, 7, 8], 0),
            ({"tags": {"t": "1"}, "limit": 1, "backwards": True}, [8], 8),
            ({"tags": {"t": "1"}, "limit": 0}, [], 0),
            ({"limit": 0}, [], 0),
            ({"epoch": "other"}, [], 0),
            ({"after": 8}, [], 0),
        )
        for options, expected, next_cursor in cases:
            page, end = self.read_page(core, ann, "mem.1", **options)
            self.assertEqual((offsets(page), end.next, end.last), (expected, next_cursor, 8), options)
        page, end = self.read_page(core, ann, "mem.2")
        self.assertEqual((page, end), ([], HistoryEnd("-i1", 1, 0)))

    def test_history_needs_subscribe_permission(self):
        core = Core(core_with_history().config, Permit(subscribe=("mem.1",)))
        ann = core.connect("ann")
        for name, number in (
            ("mem.2", errors.Denied.code),
            ("plain", errors.Denied.code),
            ("$x", errors.Denied.code),
            ("mem.*", errors.BadName.code),
        ):
            self.assertEqual(outcome(ann.reply_to(ann.send(kinds.HISTORY, name)))[0], number)
        self.assertEqual(outcome(ann.reply_to(ann.send(kinds.HISTORY, "mem.1", {"limit": -1})))[0], errors.BadBody.code)
        ann.send(kinds.HISTORY, "mem.1", seq=0)
        self.assertEqual(ann.receive(kinds.ERROR)[-1].get(kinds.ERROR_CODE), errors.BadBody.code)
        anybody = core_with_history().connect()
        self.assertEqual(outcome(anybody.reply_to(anybody.send(kinds.HISTORY, "plain")))[0], errors.Unsupported.code)

    def test_concurrent_reads_are_limited_per_session(self):
        core = core_with_history(reads_per_session_max=2)
        ann = core.connect("ann")
        seqs = [ann.send(kinds.HISTORY, "disk.1") for _ in range(3)]
        self.assertEqual(outcome(ann.reply_to(seqs[2])), (errors.RateExceeded.code, True, "not_done"))
        settle(core)
        self.assertEqual(ann.reply_to(seqs[1]).kind, kinds.REPLY)

        for _ in range(2):
            ann.send(kinds.HISTORY, "disk.1")
        core.sessions.close(ann.connection.session, kinds.KICKED)
        settle(core)
        self.assertEqual(core.durable.waiting, [])

    def test_read_sees_own_publications(self):
        core = core_with_history()
        ann = core.connect("ann")
        ann.send(kinds.PUBLISH, "disk.1", b"x", seq=0)
        page, _ = self.read_page(core, ann, "disk.1")
        self.assertEqual(offsets(page), [1])
