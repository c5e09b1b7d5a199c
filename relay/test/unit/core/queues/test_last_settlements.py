"""Tests that what a client says about its jobs just before it leaves is not lost in a change of the queue's leader."""

from relay.config.queues import QueueRule
from relay.core.queues.cluster.failover import CLAIMS_S
from relay.core.queues.cluster.requests import ACCEPT_TIMEOUT_S
from relay.test.support.clusters.queue_case import QueueClusterCase
from relay.test.support.clusters.queue_cluster import Cluster
from relay.wire import kinds

RELEASE = {"released": True, "shutdown": True}


class LeavingCase(QueueClusterCase):
    """Node 1 leads at first. Bob, on node 3, holds two jobs, and Eve is idle on node 2."""

    def setUp(self):
        self.cluster = Cluster(3, QueueRule(pattern="**", backoff_s_min=0.0, deliveries_max=1))
        self.bob = self.connect(3, "bob")
        self.eve = self.connect(2, "eve")
        self.consume(self.bob)
        self.put(self.eve, b"1", b"2")
        self.assertEqual(len(self.deliveries(self.bob)), 2)

    def leave(self):
        self.bob.send(kinds.GOODBYE, seq=0)

    def assert_nothing_is_kept(self):
        for node in self.cluster.nodes.values():
            self.assertEqual(node.core.queues.sessions.sessions, {})


class SettlementTestsMixin:
    def remaining_jobs(self):
        self.leave()
        self.finish_change()
        self.cluster.run(CLAIMS_S + 0.5)
        self.assert_nothing_is_kept()
        self.consume(self.eve)
        self.cluster.run(0.5)
        return sorted(self.deliveries(self.eve))

    def test_acknowledged_job_does_not_run_again(self):
        self.begin_change()
        self.bob.send(kinds.ACK, "jobs", offset=1, seq=0)
        self.bob.send(kinds.NACK, "jobs", {"released": True}, offset=2, seq=0)
        self.assertEqual(self.remaining_jobs(), [(2, b"2", 1)])

    def test_jobs_that_were_cut_short_use_no_attempt(self):
        self.begin_change()
        for offset in (1, 2):
            self.bob.send(kinds.NACK, "jobs", RELEASE, offset=offset, seq=0)
        self.assertEqual(self.remaining_jobs(), [(1, b"1", 2), (2, b"2", 2)])

    def test_only_the_unseen_job_uses_no_attempt(self):
        self.begin_change()
        self.bob.send(kinds.UNCONSUME, "jobs", {"keep": [1]})
        self.assertEqual(self.remaining_jobs(), [(2, b"2", 1)])


class WithoutLeaderTests(SettlementTestsMixin, LeavingCase):
    def begin_change(self):
        self.cluster.kill(1)
        self.cluster.run(0.2)

    def finish_change(self):
        self.cluster.run(0.2)
        self.cluster.lead(2)

    def test_wait_for_a_leader_is_bounded(self):
        self.begin_change()
        self.bob.send(kinds.ACK, "jobs", offset=1, seq=0)
        self.leave()
        self.cluster.run(ACCEPT_TIMEOUT_S + 1.2)
        self.assert_nothing_is_kept()


class WhileRegisteringTests(SettlementTestsMixin, LeavingCase):
    def begin_change(self):
        self.cluster.delay_reads(lambda: 0.2)
        self.cluster.lead(2)
        self.cluster.run(0.1)

    def finish_change(self):
        self.cluster.run(1)


class OutageTests(LeavingCase):
    """The leader keeps its consumers but refuses their requests, as it does while its Redis is down."""

    def setUp(self):
        super().setUp()
        self.outage = self.patch(self.cluster.nodes[1].clients.nodes, "leads", lambda realm, queue: False)

    def assert_only_the_second_job_is_dead(self):
        self.cluster.run(2 * ACCEPT_TIMEOUT_S + 2)
        self.outage.restore()
        self.consume(self.eve)
        self.cluster.run(0.5)
        self.assertEqual(self.deliveries(self.eve), [(1, b"1", 2)])
        self.assertEqual(self.waiting(1), 1)
        self.assertNotIn(self.bob.connection.session, self.cluster.nodes[3].clients.sessions)

    def test_refused_release_uses_no_attempt(self):
        self.bob.send(kinds.NACK, "jobs", RELEASE, offset=1, seq=0)
        self.leave()
        self.assert_only_the_second_job_is_dead()

    def test_unseen_job_uses_no_attempt(self):
        self.bob.send(kinds.UNCONSUME, "jobs", {"keep": [2]})
        self.leave()
        self.assert_only_the_second_job_is_dead()

    def test_ack_that_has_failed_uses_no_attempt(self):
        self.bob.send(kinds.ACK, "jobs", offset=1, seq=0)
        self.cluster.run(ACCEPT_TIMEOUT_S + 1.2)
        self.leave()
        self.cluster.run()
        self.assertEqual(self.cluster.nodes[1].core.queues.hosted.sessions, {})
        self.assert_only_the_second_job_is_dead()

    def test_failed_ack_is_forgotten_after_the_outage(self):
        self.bob.send(kinds.UNCONSUME, "jobs")  # Otherwise the job would return to him.
        self.bob.send(kinds.ACK, "jobs", offset=1, seq=0)
        self.cluster.run(ACCEPT_TIMEOUT_S + 1.2)
        (consumer,) = self.cluster.nodes[3].clients.sessions[self.bob.connection.session].values()
        self.assertEqual(consumer.unconfirmed, {1})

        self.outage.restore()
        self.cluster.run(2)
        self.assertEqual(consumer.unconfirmed, set())


class RedeliveryTests(LeavingCase):
    def test_job_that_has_come_back_after_a_release_uses_its_attempt(self):
        self.cluster.mute.add(1)  # The release is never answered.
        self.bob.send(kinds.NACK, "jobs", {"released": True, "delay_ms": 500}, offset=1, seq=0)
        self.cluster.run(0.2)
        self.cluster.mute.clear()
        self.cluster.run(1)
        self.assertEqual(self.deliveries(self.bob), [(1, b"1", 1)])
        self.leave()
        self.cluster.run(0.5)
        self.assertEqual(self.waiting(1), 0)


class UnnoticedChangeTests(SettlementTestsMixin, LeavingCase):
    def begin_change(self):
        self.cluster.lead(2)

    def finish_change(self):
        self.cluster.run()
