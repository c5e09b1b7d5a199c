"""Tests for recoveries in a channel that is large enough for them to share their events."""

from twisted.trial.unittest import SynchronousTestCase

from relay.core.channels import replay_cache
from relay.core.sessions.send_buffer import LIMIT_EXEMPT
from relay.test.support.fixtures.history import core_with_history, offsets, publish, subscribe
from relay.wire import kinds


class SharedReplayTests(SynchronousTestCase):
    def setUp(self):
        self.core = core_with_history()
        for number in range(replay_cache.MEMBERS_MIN):
            self.core.connect(f"member{number}").send(kinds.SUBSCRIBE, "mem.1")

    def recover(self, offset, **options):
        self.client = self.core.connect("ann", features=["resume"])
        _, events = subscribe(self.core, self.client, "mem.1", since={"offset": offset, "epoch": "e1"}, **options)
        return events

    def newest_buffered_event(self):
        return self.client.connection.session.unacked[-1]

    def test_each_client_continues_from_its_own_position(self):
        publish(self.core, "mem.1", 40)
        for offset in (3, 15, 16, 39):
            self.assertEqual(offsets(self.recover(offset)), list(range(offset + 1, 41)))

    def test_resume_buffers_share_the_events(self):
        publish(self.core, "mem.1", 40)
        self.recover(3)
        event = self.newest_buffered_event()
        self.recover(20)
        self.assertIs(self.newest_buffered_event(), event)

    def test_cache_is_bounded(self):
        self.patch(replay_cache, "CACHED_BYTES_MAX", 100)
        publish(self.core, "mem.1", 2)
        self.recover(1)
        event = self.newest_buffered_event()
        self.recover(1)
        self.assertIsNot(self.newest_buffered_event(), event)

    def test_events_do_not_count_against_a_slow_client(self):
        publish(self.core, "mem.1", 2)
        self.recover(1)
        _, _, flags = self.client.peer.sent[-1]
        self.assertEqual(flags, LIMIT_EXEMPT)

    def test_remaining_ttl_is_current(self):
        publish(self.core, "mem.1", 2, ttl_ms=60_000)
        (earlier,) = self.recover(1)
        (later,) = self.recover(1)
        self.assertLess(later.get(kinds.TTL_MS), earlier.get(kinds.TTL_MS))

    def test_tags_still_filter(self):
        publish(self.core, "mem.1", 2)
        publish(self.core, "mem.1", 1, tags={"colour": "red"})
        self.recover(1)
        self.assertEqual(offsets(self.recover(1, tags={"colour": "red"})), [3])
