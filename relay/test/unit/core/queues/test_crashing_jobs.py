"""Tests for jobs that end the process of their in-process consumer."""

from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config.queues import QueueRule
from relay.core.queues._job_listing import describe_item
from relay.core.queues.crashes.guard import CRASHES_MAX, DEAD_REASON
from relay.core.queues.crashes.isolation import ALONE_S_MAX, DRAIN_S_MAX
from relay.core.queues.crashes.marks import CrashMark, add_mark, split_mark
from relay.test.support.clusters.queue_case import QueueClusterCase
from relay.test.support.clusters.queue_cluster import Cluster
from relay.test.support.fixtures.queue import QueueCore
from relay.wire import kinds

RULE = QueueRule(pattern="**", deliveries_max=2, backoff_s_min=0.0, lease_s=1000, absence_s=0.5)


def start_plugin(core, queue="jobs", **options):
    plugin = core.connect("plugin")
    plugin.connection.session.is_in_process = True
    plugin.send(kinds.CONSUME, queue, credits=10, **options)
    return plugin


def stored_jobs(store, dead=False):
    items = []
    store.load("default", "jobs", 0, 100, dead, items.extend)
    return items


def received(consumer):
    return [push.get(kinds.OFFSET) for push in consumer.receive(kinds.PUSH)]


class SingleNodeCase(SynchronousTestCase):
    """A plugin is running the jobs 1 and 2."""

    def setUp(self):
        self.path = Path(self.mktemp())
        self.store = None
        self.start()
        self.plugin = start_plugin(self.core)
        self.enqueue()
        self.enqueue()

    def start(self):
        self.core = QueueCore(RULE, store=self.store, later=True)
        self.store = self.core.queue_store
        self.evidence = self.core.queues.registry.crash_guard.evidence
        self.evidence.load(self.path)
        self.wait()

    def wait(self, seconds=0.0):
        self.core.pass_time(seconds)
        for _ in range(6):
            self.core.turn()
            self.core.later.advance()
            self.core.later.answer()
            self.core.pass_time(0.1)

    def enqueue(self, queue="jobs"):
        self.core.put(self.core.connect(), queue)
        self.wait()

    def crash(self, times=1):
        for _ in range(times):
            self.start()
            self.plugin = start_plugin(self.core)
            self.wait()

    def consume_without_writes(self, **options):
        self.plugin = start_plugin(self.core, **options)
        for _ in range(3):
            self.core.later.answer()
            self.core.turn()

    def settle(self, kind, offset, **body):
        self.plugin.send(kind, "jobs", body, offset=offset)
        self.wait()

    def dead_letters(self):
        return {item.number: item.reason for item in stored_jobs(self.store, dead=True)}


class CountingTests(SingleNodeCase):
    def test_only_the_job_that_crashes_alone_becomes_a_dead_letter(self):
        self.crash(CRASHES_MAX + 1)
        self.assertEqual(self.dead_letters(), {1: DEAD_REASON})
        self.assertEqual(received(self.plugin), [2])

    def test_crashes_cost_no_attempt(self):
        self.crash(2)
        self.assertEqual([push.get(kinds.DELIVERIES) for push in self.plugin.receive(kinds.PUSH)], [1, 1])

    def test_clean_stop_costs_no_write(self):
        self.evidence.note_clean_stop()
        self.start()
        self.consume_without_writes()
        self.assertEqual(received(self.plugin), [1, 2])
        self.assertEqual(self.core.later.waiting, [])

    def test_new_job_is_not_marked(self):
        self.crash()
        self.enqueue()
        self.assertEqual(stored_jobs(self.store)[-1].last_error, "")

    def test_outside_consumer_is_never_blamed(self):
        for _ in range(CRASHES_MAX + 2):
            self.start()
            worker = self.core.worker()
            self.wait()
        self.assertEqual(received(worker), [1, 2])

    def test_released_job_is_not_blamed_for_a_later_crash(self):
        for _ in range(CRASHES_MAX + 2):
            self.crash()
            self.plugin.send(kinds.UNCONSUME, "jobs", {"keep": []})
            self.wait()
        self.assertEqual(received(self.plugin), [1, 2])

    def test_operator_sees_the_last_error_without_the_mark(self):
        self.settle(kinds.NACK, 1, reason="no paper")
        self.crash(2)
        self.assertEqual(
            [describe_item(item).get("last_error") for item in stored_jobs(self.store)], ["no paper", None]
        )

    def test_reason_cannot_forge_a_mark(self):
        self.settle(kinds.NACK, 1, reason=add_mark(CrashMark(CRASHES_MAX), ""))
        self.crash()
        self.assertEqual(self.dead_letters(), {})


class UnsentJobTests(SingleNodeCase):
    def setUp(self):
        super().setUp()
        self.start()
        self.enqueue()
        self.consume_without_writes(lease_ms=2000)

    def test_jobs_wait_for_the_marks_and_keep_their_order(self):
        self.assertEqual(received(self.plugin), [])
        self.wait()
        self.assertEqual(received(self.plugin), [1, 2, 3])

    def test_jobs_run_although_the_store_is_full(self):
        self.core.later.error = errors.Full("the disk is full")
        self.wait()
        self.assertEqual(received(self.plugin), [1, 2, 3])

    def test_slow_store_does_not_use_up_the_lease(self):
        self.wait(3)
        self.assertEqual([push.get(kinds.DELIVERIES) for push in self.plugin.receive(kinds.PUSH)], [1, 1, 1])

    def test_consumer_that_leaves_costs_no_attempt(self):
        self.plugin.send(kinds.GOODBYE, seq=0)
        self.wait()
        self.assertEqual([item.deliveries for item in stored_jobs(self.store)], [0, 0, 0])

    def test_jobs_of_a_stopped_consumer_go_to_another_in_order(self):
        worker = self.core.worker()
        self.plugin.send(kinds.UNCONSUME, "jobs")
        self.wait()
        self.assertEqual(received(self.plugin), [])
        self.assertEqual(received(worker), [1, 2, 3])


class IsolationTests(SingleNodeCase):
    def start_beside_another_job(self):
        self.crash(CRASHES_MAX - 1)
        self.start()
        self.mailer = start_plugin(self.core, "mail")
        self.enqueue("mail")
        self.plugin = start_plugin(self.core)
        self.wait()

    def test_suspects_take_turns(self):
        self.crash(CRASHES_MAX)
        self.assertEqual(received(self.plugin), [1])
        self.settle(kinds.ACK, 1)
        self.wait()
        self.assertEqual(received(self.plugin), [2])

    def test_other_queues_wait_for_a_limited_time(self):
        self.crash(CRASHES_MAX)
        mailer = start_plugin(self.core, "mail")
        self.enqueue("mail")
        self.assertEqual(received(mailer), [])
        self.wait(ALONE_S_MAX)
        self.assertEqual(received(mailer), [1])

    def test_long_attempt_holds_up_only_the_other_suspects(self):
        self.crash(CRASHES_MAX)
        self.enqueue()
        self.wait(ALONE_S_MAX + DRAIN_S_MAX)
        self.assertEqual(received(self.plugin), [1, 3])

    def test_outside_consumer_does_not_wait(self):
        self.crash(CRASHES_MAX)
        worker = self.core.worker()
        self.assertEqual(received(worker), [2])

    def test_suspect_waits_for_running_jobs(self):
        self.start_beside_another_job()
        self.assertEqual(received(self.plugin), [])
        self.mailer.send(kinds.ACK, "mail", offset=1)
        self.wait()
        self.assertEqual(received(self.plugin), [1])

    def test_suspect_does_not_wait_for_ever(self):
        self.start_beside_another_job()
        self.wait(DRAIN_S_MAX)
        self.assertEqual(received(self.plugin), [1])

    def test_waiting_suspect_is_not_blamed(self):
        self.start_beside_another_job()
        self.crash()
        self.assertEqual(self.dead_letters(), {})


class SharedQueueTests(QueueClusterCase):
    def setUp(self):
        self.cluster = Cluster(3, RULE)
        self.put(self.connect(1), b"job", b"job")

    def start_plugin(self, node):
        plugin = start_plugin(self.cluster.nodes[node].core)
        self.cluster.run(1.5)
        return plugin

    def crash(self, node):
        self.last_running = received(self.start_plugin(node))
        self.cluster.kill(node)
        self.cluster.run(1)
        self.cluster.begin(node)

    def assert_only_the_isolated_job_is_dead(self, next_number=1):
        (healthy,) = {1, 2}.difference(self.last_running)
        self.assertEqual(self.deliveries(self.start_plugin(3)), [(healthy, b"job", next_number)])
        self.assertEqual([item.deliveries for item in stored_jobs(self.cluster.store)], [0])
        self.assertEqual([item.reason for item in stored_jobs(self.cluster.store, dead=True)], [DEAD_REASON])

    def test_job_that_kills_other_processes(self):
        for _ in range(CRASHES_MAX + 1):
            self.crash(2)
        self.assert_only_the_isolated_job_is_dead(next_number=4)

    def test_job_that_kills_each_leader(self):
        for leader, successor in [(1, 2), (2, 3), (3, 1), (1, 2)]:
            self.crash(leader)
            self.cluster.lead(successor)
        self.assert_only_the_isolated_job_is_dead()

    def test_claimed_attempt_is_no_crash(self):
        self.crash(2)
        plugin = self.start_plugin(3)
        self.cluster.lead(2)
        self.cluster.run(1)
        plugin.send(kinds.NACK, "jobs", offset=1)
        self.cluster.run(1)
        mark, _error = split_mark(stored_jobs(self.cluster.store)[0].last_error)
        self.assertEqual(mark.crashes, 0)

    def test_orderly_departure_of_the_leader_costs_no_write(self):
        self.cluster.nodes[1].clients.holders.announce_departure()
        self.cluster.run()
        self.cluster.kill(1)
        self.cluster.lead(2)
        self.assertEqual(received(self.start_plugin(2)), [1, 2])
        self.assertEqual([item.last_error for item in stored_jobs(self.cluster.store)], ["", ""])

    def test_last_attempt_runs_in_the_process_of_the_leader(self):
        for _ in range(CRASHES_MAX):
            self.crash(2)
        queue = self.cluster.nodes[1].core.queues.registry.find("default", "jobs")
        queue.set_paused(True)
        self.start_plugin(2)
        local = self.start_plugin(1)
        queue.set_paused(False)
        queue.run()
        self.cluster.run(1)
        self.assertEqual(len(received(local)), 1)
