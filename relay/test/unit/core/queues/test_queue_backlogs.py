"""Tests that delayed and blocked jobs beyond a queue's window are delivered without rereading the queue."""

import random

from twisted.trial.unittest import SynchronousTestCase

from relay.config.queues import QueueRule
from relay.core.queues.registry import ACK_DELAY_S
from relay.core.queues.skipped_delays import BLOCK_SIZE
from relay.errors import Unavailable
from relay.test.support.fixtures.busy_clock import BusyClock
from relay.test.support.fixtures.queue import QueueCore
from relay.util.scheduler import SLICE_S
from relay.wire import kinds

JOBS = 1000


class BacklogTests(SynchronousTestCase):
    def setUp(self):
        self.core = QueueCore(QueueRule(pattern="jobs", window=100), clock=BusyClock())
        self.read_s = 0
        self.producer = self.core.connect("ann")
        self.rows_read = 0
        self.read_errors = []
        self.load = self.core.queue_store.load
        self.patch(self.core.queue_store, "load", self.counting_load)

    def counting_load(self, realm, queue, after, limit, dead, done):
        items = []
        self.load(realm, queue, after, limit, dead, items.extend)
        self.rows_read += len(items)
        self.core.clock.spend(self.read_s)
        done(self.read_errors.pop() if self.read_errors else items)

    def start_worker(self):
        self.worker = self.core.worker()
        self.rows_read = 0

    def acknowledge_all(self):
        numbers = []
        while deliveries := self.core.deliveries(self.worker):
            for number, _ in deliveries:
                numbers.append(number)
                self.worker.send(kinds.ACK, "jobs", offset=number, seq=0)
        return numbers

    def put_delayed(self, count, delay_s):
        due_ms = int((self.core.hub.unix_time() + delay_s) * 1000)
        return [self.core.put(self.producer, deliver_at=due_ms).get(kinds.OFFSET) for _ in range(count)]

    def assert_delivered_in_order(self, keys):
        for key in keys:
            self.core.put(self.producer, ordering_key=key)
        self.start_worker()

        def key_of(number):
            return keys[number - 1]

        self.assertEqual(sorted(self.acknowledge_all(), key=key_of), sorted(range(1, JOBS + 1), key=key_of))
        self.assertLess(self.rows_read, 2 * JOBS)

    def test_delayed_jobs_are_skipped_over_several_iterations(self):
        self.put_delayed(JOBS, delay_s=3600)
        self.core.put(self.producer, body=b"due")
        self.read_s = SLICE_S
        worker = self.core.connect("bob")

        worker.send(kinds.CONSUME, "jobs", credits=1)
        self.core.clock.iterate()
        self.assertIn(self.rows_read, range(1, JOBS))
        self.assertEqual(self.core.deliveries(worker), [(JOBS + 1, b"due")])

    def test_mixed_ordering_keys(self):
        self.assert_delivered_in_order(random.Random(1).choices("abcde", k=JOBS))

    def test_ordering_keys_in_runs(self):
        self.assert_delivered_in_order(sorted(random.Random(1).choices("abcde", k=JOBS)))

    def test_many_mixed_ordering_keys(self):
        self.assert_delivered_in_order(random.Random(1).choices("abcdefghij", k=JOBS))

    def test_blocked_jobs_beyond_the_window_fit_in_window_bytes(self):
        core = QueueCore(QueueRule(pattern="jobs", window=16, window_bytes=50_000))
        producer = core.connect("ann")
        for key in "abcdefghij" * 20:
            core.put(producer, body=bytes(1000), ordering_key=key)
        core.worker()
        self.assertApproximates(core.queues.registry.memory.bytes, 50_000, tolerance=1500)

    def test_due_jobs_are_loaded_without_the_later_ones(self):
        self.put_delayed(JOBS, delay_s=3600)
        due = self.put_delayed(200, delay_s=1)
        self.start_worker()
        self.core.pass_time(2)
        self.assertEqual(sorted(self.acknowledge_all()), due)
        self.assertLess(self.rows_read, len(due) + 2 * BLOCK_SIZE)

    def test_due_jobs_survive_a_failed_read(self):
        due = self.put_delayed(200, delay_s=1)
        self.start_worker()
        self.read_errors.append(Unavailable("the store is locked"))
        delivered = []
        for _ in range(3):
            self.core.pass_time(2)
            delivered += self.acknowledge_all()
        self.assertEqual(sorted(delivered), due)


class AckDelayTests(SynchronousTestCase):
    """A worker holds the first of three jobs that have the same ordering key."""

    def setUp(self):
        self.core = QueueCore()
        producer = self.core.connect("ann")
        for _ in range(3):
            self.core.put(producer, ordering_key="a")
        self.worker = self.core.worker()

    def acknowledge(self, *numbers, seq=0):
        for number in numbers:
            self.worker.send(kinds.ACK, "jobs", offset=number, seq=seq)
            self.core.turn()

    def stored_numbers(self):
        items = []
        self.core.queue_store.load("default", "jobs", after=0, limit=10, dead=False, done=items.extend)
        return [item.number for item in items]

    def test_acks_are_stored_together_after_the_delay(self):
        self.acknowledge(1, 2)
        self.assertEqual(self.stored_numbers(), [1, 2, 3])
        self.core.clock.advance(ACK_DELAY_S)
        self.assertEqual(self.stored_numbers(), [3])

    def test_last_ack_of_a_key_is_not_delayed(self):
        self.acknowledge(1, 2, 3)
        self.assertEqual(self.stored_numbers(), [])

    def test_ack_that_needs_a_reply_is_not_delayed(self):
        self.acknowledge(1, seq=7)
        self.assertEqual(self.stored_numbers(), [2, 3])


class SharedCommitTests(SynchronousTestCase):
    """Jobs arrive one at a time at a store that takes a while for each write."""

    def start(self, **limits):
        self.core = QueueCore(QueueRule(pattern="jobs", **limits), later=True)
        self.store = self.core.later
        self.store.advance()
        self.producer = self.core.connect("ann")
        self.worker = self.core.worker()
        self.store.answer()
        self.put_and_commit()

    def start_steady_flow(self, **limits):
        """Leave the worker with job 2, which has arrived while the ack of job 1 was being stored."""
        self.start(**limits)
        self.acknowledge(1)
        self.put_and_commit()

    def put_and_commit(self):
        self.core.put(self.producer, body=bytes(1000))
        self.store.advance()

    def acknowledge(self, number, seq=0):
        self.worker.send(kinds.ACK, "jobs", offset=number, seq=seq)
        self.core.turn()

    def assert_stored_after_commit(self, numbers):
        self.store.advance()
        items = []
        self.core.queue_store.load("default", "jobs", after=0, limit=10, dead=False, done=items.extend)
        self.assertEqual([item.number for item in items], numbers)

    def test_ack_is_stored_with_the_next_put(self):
        self.start_steady_flow()
        self.acknowledge(2)
        self.assert_stored_after_commit([2])
        self.core.put(self.producer)
        self.assert_stored_after_commit([3])

    def test_ack_is_stored_after_the_delay_if_no_put_follows(self):
        self.start_steady_flow()
        self.acknowledge(2)
        self.core.clock.advance(ACK_DELAY_S)
        self.assert_stored_after_commit([])

    def test_acks_stop_waiting_once_one_has_waited_in_vain(self):
        self.start_steady_flow()
        self.put_and_commit()
        self.acknowledge(2)
        self.core.clock.advance(ACK_DELAY_S)
        self.acknowledge(3)
        self.assert_stored_after_commit([])

    def test_ack_of_an_occasional_job_is_not_delayed(self):
        self.start()
        self.acknowledge(1)
        self.assert_stored_after_commit([])

    def test_ack_that_needs_a_reply_is_not_delayed(self):
        self.start_steady_flow()
        self.acknowledge(2, seq=7)
        self.assert_stored_after_commit([])

    def test_ack_is_not_delayed_if_another_node_could_take_over(self):
        self.start_steady_flow()
        self.core.queues.registry.freshness = object()  # Only a delivery would use it.
        self.acknowledge(2)
        self.assert_stored_after_commit([])

    def test_ack_is_not_delayed_near_the_limit_on_messages(self):
        self.start_steady_flow(messages_max=2)
        self.acknowledge(2)
        self.assert_stored_after_commit([])

    def test_ack_is_not_delayed_near_the_limit_on_bytes(self):
        self.start_steady_flow(bytes_max=4000)
        self.put_and_commit()
        self.acknowledge(2)
        self.assert_stored_after_commit([3])
