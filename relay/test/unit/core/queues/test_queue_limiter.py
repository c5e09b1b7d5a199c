"""Tests for the limits on a queue's running jobs and starts per second."""

import gc

from msgspec.structs import replace

from relay.admin.handlers.queues import QueueOperations
from relay.admin.handlers.router_requests import RouterRequester
from relay.config.queues import QueueRule
from relay.core.queues.cluster.failover import CLAIMS_S
from relay.core.queues.queue import Queue
from relay.test.support.clusters.queue_case import QueueClusterCase
from relay.test.support.clusters.queue_cluster import Cluster
from relay.test.support.fixtures.job_case import RULE, JobCase
from relay.wire import kinds


class LimitCase(JobCase):
    def setUp(self):
        super().setUp()
        QueueOperations(self.dispatcher, self.core.hub, self.core.queues, RouterRequester(self.core.hub))
        self.workers = [self.core.worker(credits=1000) for _ in range(2)]
        for _ in range(6):
            self.enqueue()

    def started(self, after_s=0):
        self.core.pass_time(after_s)
        return sorted(offset for worker in self.workers for offset in self.received(worker))

    def change_rule(self, **settings):
        self.core.hub.reconfigure(replace(self.core.hub.config, queues=(replace(self.rule, **settings),)))
        self.core.queues.registry.reconfigure()

    def listed(self):
        (row,) = self.execute("queue.list").queues
        return row


class RunningTests(LimitCase):
    rule = replace(RULE, running_max=3, lease_s=2)

    def setUp(self):
        super().setUp()
        self.first_jobs = self.started()

    def test_consumers_share_the_limit(self):
        self.assertEqual(self.first_jobs, [1, 2, 3])

    def test_ack_frees_a_place(self):
        self.workers[0].send(kinds.ACK, "jobs", offset=1)
        self.assertEqual(self.started(), [4])

    def test_job_that_awaits_its_retry_takes_no_place(self):
        self.workers[0].send(kinds.NACK, "jobs", offset=1)
        self.assertEqual(self.started(), [4])

    def test_expired_leases_free_their_places(self):
        self.assertEqual(self.started(after_s=3), [4, 5, 6])

    def test_each_matching_queue_has_its_own_limit(self):
        worker = self.core.worker("other")
        self.enqueue(queue="other")
        self.assertEqual(self.received(worker), [1])

    def test_removed_limit_ends_at_once(self):
        self.change_rule(running_max=0)
        self.assertEqual(self.started(), [4, 5, 6])

    def test_lowered_limit_waits_for_running_jobs(self):
        self.change_rule(running_max=1)
        self.workers[0].send(kinds.ACK, "jobs", offset=1)
        self.assertEqual(self.started(), [])

    def test_list_names_the_limit(self):
        row = self.listed()
        self.assertEqual((row.held_by, row.running_max), ("running_max", 3))

    def test_limit_is_not_named_if_no_job_waits(self):
        self.change_rule(running_max=6)
        self.assertEqual(self.listed().held_by, "")

    def test_list_names_the_limit_on_retries(self):
        self.change_rule(retries_max=1)
        self.workers[0].send(kinds.NACK, "jobs", offset=1)
        self.assertEqual(self.listed().held_by, "retries_max")


class RateTests(LimitCase):
    rule = replace(RULE, starts_per_s_max=0.5)

    def test_starts_are_spread_evenly(self):
        self.assertEqual([self.started(after_s=1.1) for _ in range(6)], [[], [1], [], [2], [], [3]])

    def test_rate_above_that_of_the_timer_is_reached(self):
        self.change_rule(starts_per_s_max=100)
        for _ in range(150):
            self.enqueue()
        self.assertApproximates(len(self.started(after_s=1)), 95, 5)

    def test_unused_starts_are_not_saved_up(self):
        self.started(after_s=20)
        self.enqueue()
        self.enqueue()
        self.assertEqual(self.started(), [7])

    def test_retry_counts_as_a_start(self):
        self.started(after_s=2.2)
        self.workers[0].send(kinds.NACK, "jobs", {"delay_ms": 0}, offset=1)
        self.assertEqual([self.started(), self.started(after_s=2)], [[], [1]])

    def test_raised_rate_does_not_wait_for_the_old_interval(self):
        self.change_rule(starts_per_s_max=2)
        self.assertEqual(self.started(after_s=0.7), [1])

    def test_reload_does_not_restart_the_interval(self):
        self.started(after_s=1.1)
        self.change_rule()
        self.assertEqual(self.started(after_s=1.1), [1])

    def test_smallest_rate_does_not_overflow_the_timer(self):
        self.change_rule(starts_per_s_max=5e-324)
        self.assertEqual(self.started(after_s=3), [])

    def test_list_names_the_limit(self):
        row = self.listed()
        self.assertEqual((row.held_by, row.starts_per_s_max), ("starts_per_s_max", 0.5))


class LeaderChangeTests(QueueClusterCase):
    def start(self, **limits):
        self.cluster = Cluster(3, QueueRule(pattern="**", **limits))
        self.worker = self.connect(3)
        self.consume(self.worker)
        self.put(self.connect(2), b"1", b"2", b"3")

    def started(self, after_s):
        self.cluster.run(after_s)
        return [offset for offset, _, _ in self.deliveries(self.worker)]

    def test_new_leader_counts_the_running_jobs(self):
        self.start(running_max=2)
        self.cluster.lead(2)
        self.assertEqual(self.started(CLAIMS_S + 1), [1, 2])
        self.ack(self.worker, 1)
        self.assertEqual(self.started(0), [3])

    def test_new_leader_waits_one_interval(self):
        self.start(starts_per_s_max=0.5)
        self.assertEqual(self.started(2), [1])
        self.cluster.lead(2)
        self.assertEqual([self.started(1.8), self.started(0.4)], [[], [2]])

    def test_former_leader_frees_the_queue_without_a_collection(self):
        self.start(starts_per_s_max=0.5)
        self.assertEqual(self.started(2), [1])
        if gc.isenabled():
            self.addCleanup(gc.enable)
        gc.disable()

        self.cluster.lead(2)
        self.cluster.run()

        registry = self.cluster.nodes[1].core.queues.registry
        self.assertEqual([referrer for referrer in gc.get_referrers(registry) if type(referrer) is Queue], [])
