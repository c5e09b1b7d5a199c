"""Tests that a node forgets a queue without consumers once its messages have expired, and no sooner."""

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.queues import QueueLimits
from relay.core.queues import expiry
from relay.test.support.fixtures.queue import QueueCore
from relay.wire import kinds


class IdleQueueTests(SynchronousTestCase):
    def setUp(self):
        self.core = QueueCore(later=True, config=Config(queue_limits=QueueLimits(queues_max=2)))
        self.core.later.advance()
        self.registry = self.core.queues.registry

    def enqueue(self, queue="jobs", **fields):
        client = self.core.connect()
        seq = client.send(kinds.PUSH, "job", b"x", queue=queue, **fields)
        self.core.turn()
        self.core.later.advance()
        return client.reply_to(seq).kind

    def start_sweep(self):
        self.core.pass_time(expiry.PASS_S + 1)

    def sweep(self):
        self.start_sweep()
        self.core.later.answer()

    def test_expired_queues_make_room_for_new_ones(self):
        self.enqueue("first", ttl_ms=1000)
        self.enqueue("second", ttl_ms=1000)
        self.assertEqual(self.enqueue("third"), kinds.ERROR)
        self.sweep()
        self.assertEqual(self.enqueue("third"), kinds.REPLY)

    def test_queue_stays_until_its_last_message_expires(self):
        self.enqueue(ttl_ms=15_000)
        self.enqueue(ttl_ms=1000)
        self.sweep()
        self.assertEqual(len(self.registry.queues), 1)
        self.sweep()
        self.assertEqual(self.registry.queues, {})

    def test_message_that_arrives_during_the_read_keeps_the_queue(self):
        self.enqueue(ttl_ms=1000)
        self.start_sweep()
        self.enqueue()
        self.core.later.answer()
        self.assertEqual(len(self.registry.queues), 1)

    def test_queue_without_expiry_is_not_read(self):
        self.enqueue()
        self.start_sweep()
        self.assertEqual(self.core.later.reads, [])

    def test_reads_are_limited(self):
        self.patch(expiry, "READS_MAX", 1)
        self.enqueue("first", ttl_ms=1000)
        self.enqueue("second", ttl_ms=1000)
        self.start_sweep()
        self.assertEqual(len(self.core.later.reads), 1)
