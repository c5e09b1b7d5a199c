"""Tests that priorities apply beyond a queue's window."""

import random
from unittest.mock import patch

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.queues import QueueLimits, QueueRule
from relay.core.queues import lookahead
from relay.core.queues.priority_index import LINK_BYTES
from relay.core.queues.queue import Queue
from relay.test.support.fixtures.queue import QueueCore
from relay.wire import kinds

RULE = QueueRule(pattern="jobs", window=8)
BACKLOG = 100


class PriorityCase(SynchronousTestCase):
    def setUp(self):
        self.patch(lookahead, "SCAN_PAGE_SIZE", 16)
        self.start()

    def start(self, **options):
        self.core = QueueCore(RULE, **options)
        self.producer = self.core.connect("ann")
        self.memory = self.core.queues.registry.memory

    def restart(self):
        self.start(store=self.core.queue_store)

    def put(self, priority, key="", **fields):
        fields |= {"ordering_key": key} if key else {}
        return self.core.put(self.producer, priority=priority, **fields).get(kinds.OFFSET)

    def time_after(self, seconds):
        return int((self.core.hub.unix_time() + seconds) * 1000)

    def put_backlog(self, priority=1):
        return [self.put(priority) for _ in range(BACKLOG)]

    def start_worker(self):
        self.worker = self.core.worker(credits=1)

    def work(self, count):
        """Acknowledge ``count`` jobs one by one, and return their numbers."""
        numbers = []
        for _ in range(count):
            ((number, _),) = self.core.deliveries(self.worker)
            numbers.append(number)
            self.worker.send(kinds.ACK, "jobs", offset=number, seq=0)
        return numbers


class OrderTests(PriorityCase):
    def put_mixture(self):
        """Enqueue jobs of all priorities, and return their numbers in the right order of delivery."""
        priorities = random.Random(1).choices(range(3), k=3 * BACKLOG)
        return [number for _, number in sorted((priority, self.put(priority)) for priority in priorities)]

    def test_backlog_is_delivered_by_priority_and_then_by_age(self):
        expected = self.put_mixture()
        self.start_worker()
        self.assertEqual(self.work(len(expected)), expected)

    def test_urgent_job_that_arrived_during_a_pause_comes_first(self):
        self.start_worker()
        self.core.command(self.producer, "pause")
        self.put_backlog()
        urgent = self.put(0, "a")
        self.core.clock.advance(2 * lookahead.WAIT_S_MAX)
        self.core.command(self.producer, "resume")
        self.assertEqual(self.work(1), [urgent])

    def test_urgent_jobs_keep_their_order_during_a_pause(self):
        self.core.command(self.producer, "pause")
        first = self.put(0)
        self.start_worker()
        self.put(2)
        second = self.put(0)
        self.core.command(self.producer, "resume")
        self.assertEqual(self.work(2), [first, second])

    def test_requeued_job_keeps_its_priority(self):
        urgent = self.put(0)
        self.start_worker()
        self.core.deliveries(self.worker)
        self.worker.send(kinds.NACK, "jobs", {"dead": True}, offset=urgent)
        self.core.turn()
        first, *_ = self.put_backlog()
        self.core.command(self.producer, "requeue")
        self.assertEqual(self.work(2), [first, urgent])

    def test_order_is_the_same_after_a_restart(self):
        expected = self.put_mixture()
        self.restart()
        self.start_worker()
        self.assertEqual(self.work(len(expected)), expected)

    def test_order_is_the_same_for_jobs_that_arrive_while_the_worker_is_busy(self):
        first = self.put(1)
        self.start_worker()
        expected = [first, *self.put_mixture()]
        self.assertEqual(self.work(len(expected)), expected)

    def test_single_urgent_job_is_found_after_a_restart(self):
        self.put_backlog()
        urgent = self.put(0)
        self.restart()
        self.start_worker()
        self.assertEqual(self.work(1), [urgent])

    def test_default_priority_overtakes_a_lower_one_that_appears_later(self):
        self.put_backlog(0)
        self.put(1)
        self.start_worker()
        self.put_backlog(2)
        last = self.put(1)
        self.assertEqual(self.work(BACKLOG + 2)[-1], last)

    def test_delayed_job_overtakes_once_it_is_due(self):
        self.put_backlog()
        urgent = self.put(0, deliver_at=self.time_after(2))
        self.start_worker()
        self.assertEqual(self.work(2), [1, 2])
        self.core.pass_time(3)
        self.assertEqual(self.work(2), [3, urgent])

    def test_job_that_the_scan_finds_before_its_put_is_confirmed_is_delivered_once(self):
        for _ in range(BACKLOG):
            self.put(1, "a")
        self.start_worker()
        with patch.object(Queue, "stored", autospec=True) as stored:
            urgent = [self.put(0), self.put(0)]
        first_call, second_call = stored.call_args_list

        Queue.stored(*first_call.args)
        self.assertEqual(self.work(3), [1, *urgent])
        Queue.stored(*second_call.args)
        self.assertEqual(self.work(2), [2, 3])


class OrderingKeyTests(PriorityCase):
    def test_retry_keeps_its_backoff_behind_a_delayed_job_that_has_become_due(self):
        delayed = self.put(1, "a", deliver_at=self.time_after(10))
        failing = self.put(1, "a")
        self.start_worker()
        self.worker.send(kinds.NACK, "jobs", {"delay_ms": 60_000}, offset=failing)
        self.core.turn()
        self.core.clock.advance(20)
        self.restart()
        self.core.clock.advance(20)

        self.start_worker()
        self.assertEqual(self.work(1), [delayed])
        self.assertEqual(self.core.deliveries(self.worker), [])
        self.core.clock.advance(60)
        self.assertEqual(self.work(1), [failing])

    def test_job_overtakes_those_with_other_keys(self):
        for number in range(BACKLOG):
            self.put(1, f"user{number}")
        urgent = [self.put(0, "boss") for _ in range(20)]
        self.start_worker()
        self.assertEqual(self.work(20), urgent)

    def test_job_does_not_overtake_one_with_its_key(self):
        self.put_backlog()
        earlier = self.put(1, "a")
        self.put_backlog()
        urgent = self.put(0, "a")
        self.start_worker()
        self.assertEqual(self.work(BACKLOG + 2)[-2:], [earlier, urgent])

    def test_mixture_is_delivered_in_the_ideal_order(self):
        rng = random.Random(1)
        jobs = [(rng.randrange(3), rng.choice(["", *"abcdefghijklmnop"])) for _ in range(3 * BACKLOG)]
        waiting = {self.put(priority, key): (priority, key) for priority, key in jobs}
        self.start_worker()
        for number in self.work(len(jobs)):
            first_of_each_key = {key or each: (priority, each) for each, (priority, key) in reversed(waiting.items())}
            best_priority, _ = min(first_of_each_key.values())
            self.assertIn((best_priority, number), first_of_each_key.values())
            del waiting[number]

    def test_expired_job_does_not_hold_up_its_successor(self):
        self.put_backlog()
        self.put(0, "a", deliver_at=self.time_after(1), ttl_ms=100)
        successor = self.put(0, "a")
        self.start_worker()
        self.core.pass_time(2)
        self.assertEqual(self.work(2), [successor, 1])

    def test_job_that_becomes_due_waits_while_its_key_is_in_use(self):
        for _ in range(RULE.window):
            self.put(1, deliver_at=self.time_after(1))
        delayed = self.put(0, "a", deliver_at=self.time_after(2))
        held = self.put(0, "a")
        holder = self.core.worker(credits=1)
        self.assertEqual(self.core.deliveries(holder), [(held, b"x")])
        self.core.pass_time(3)
        self.start_worker()
        self.assertNotIn(delayed, self.work(RULE.window))

    def test_job_does_not_overtake_one_whose_put_was_not_confirmed(self):
        self.put_backlog()
        self.put(0)
        self.start_worker()
        with patch.object(Queue, "stored"):
            unconfirmed = self.put(1, "a")
        later = self.put(0, "a")
        self.assertEqual(self.work(BACKLOG + 3)[-2:], [unconfirmed, later])

    def test_requeued_dead_letter_is_not_overtaken_by_its_key(self):
        dead = self.put(1, "a")
        self.put_backlog()
        self.start_worker()
        self.put(0)
        self.core.deliveries(self.worker)
        self.worker.send(kinds.NACK, "jobs", {"dead": True}, offset=dead, seq=0)
        self.core.turn()
        self.core.command(self.producer, "requeue")

        later = self.put(0, "a")
        numbers = self.work(BACKLOG + 3)
        self.assertLess(numbers.index(dead), numbers.index(later))


class CostTests(PriorityCase):
    def put_keyed_backlog(self):
        for number in range(BACKLOG):
            self.put(number % 2, f"user{number}")

    def test_backlog_of_one_priority_is_not_read_ahead(self):
        self.put_backlog()
        positions = []
        load = self.core.queue_store.load
        self.patch(self.core.queue_store, "load", lambda *arguments: (positions.append(arguments[2]), load(*arguments)))
        self.start_worker()
        self.assertEqual(positions, [0])

    def test_each_priority_takes_at_most_one_window(self):
        for priority in (2, 1, 0):
            self.put_backlog(priority)
        self.start_worker()
        window = self.core.queues.registry.find("default", "jobs").window
        self.assertLessEqual(len(window.entries), 3 * RULE.window)

    def test_index_is_released_with_the_last_consumer(self):
        self.put_keyed_backlog()
        self.start_worker()
        self.assertEqual(self.memory.index_bytes, BACKLOG * LINK_BYTES)
        self.core.sessions.end(self.worker.connection.session, "test")
        self.core.turn()
        self.assertEqual(self.memory.index_bytes, 0)

    def test_index_does_not_accumulate_expired_jobs(self):
        self.patch(lookahead, "STALE_LINKS_MAX", 0)
        self.put(0)
        for number in range(BACKLOG):
            self.put(1, f"user{number}", ttl_ms=1000)
        self.start_worker()
        self.core.pass_time(2)
        self.core.worker()
        self.put(1)
        self.assertEqual(self.memory.index_bytes, 0)

    def test_index_stops_growing_at_its_limit(self):
        self.start(config=Config(queue_limits=QueueLimits(memory_bytes_max=2 * 32 * LINK_BYTES)))
        self.put_keyed_backlog()
        self.start_worker()
        self.assertEqual(self.memory.index_bytes, 32 * LINK_BYTES)
        self.assertEqual(sorted(self.work(BACKLOG)), list(range(1, BACKLOG + 1)))

    def test_delivery_waits_only_briefly_for_a_slow_scan(self):
        self.put_backlog()
        self.put(0)
        self.start(store=self.core.queue_store, later=True)
        self.core.later.advance()
        self.start_worker()
        self.core.later.answer()
        self.assertEqual(self.core.deliveries(self.worker), [])

        self.core.pass_time(lookahead.WAIT_S_MAX)
        self.core.later.answer()
        self.assertEqual(self.core.deliveries(self.worker), [(1, b"x")])
