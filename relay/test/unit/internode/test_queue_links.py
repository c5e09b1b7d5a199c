"""Tests that no queue request or delivery is silently lost when links are congested or stall in one direction."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from relay.config.queues import QueueRule
from relay.core.queues.cluster.leader import QueueLeader
from relay.core.queues.cluster.proxy import QueueProxy
from relay.core.queues.migration import export_consumers, import_consumers
from relay.interfaces import IQueueRouting
from relay.internode.queue_transport import BACKLOG_QUEUES, QueueTransport
from relay.test.support.clusters.message_cluster import MemoryTransport, MessageCluster
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.queue import QueueCore
from relay.wire import kinds
from relay.wire.internode import QueueRequest
from relay.wire.message import Message

QUEUE_BYTES = 10_000
BODY = bytes(4000)


class BoundedTransport(MemoryTransport):
    """Refuses frames when its lane is full, as a link does."""

    def send(self, node: int, lane: int, frame: bytes) -> bool:
        return self.waiting_bytes(node, lane) < 3 * QUEUE_BYTES and super().send(node, lane, frame)


@implementer(IQueueRouting)
class FixedLeaderTransport(QueueTransport):
    """Node 1 leads."""

    def leader(self, realm: str, queue: str) -> int:
        return 1

    def leads(self, realm: str, queue: str) -> bool:
        return self._node == 1


class Cluster(MessageCluster):
    """Two nodes with queues."""

    def __init__(self) -> None:
        first = QueueCore(prefix="s1")
        cores = first, QueueCore(clock=first.clock, prefix="s2")
        super().__init__(2, made=cores, queue_bytes_max=QUEUE_BYTES)
        self.leaders = {}
        for node, core in enumerate(cores, 1):
            nodes = FixedLeaderTransport(node, self.messages[node])
            clients = QueueProxy(core.hub, nodes, core.queues.hosted, core.router.sequencer, f"s{node}")
            host = self.leaders[node] = QueueLeader(core.hub, nodes, core.queues)
            nodes.attach(host, clients, core.hub.wheel)
            core.queues.join(clients)

    def transport(self, node: int) -> MemoryTransport:
        return BoundedTransport(self, node)


def counted_attempts(cluster, delivery):
    """Return how many of ``deliveries_max`` a job has used, including this delivery."""
    queue = cluster.cores[1].queues.registry.find("default", "jobs")
    return queue.find_entry(delivery.get(kinds.OFFSET)).deliveries


class StoppingTests(SynchronousTestCase):
    """Bob has one job, on a stopping node that does not lead the queue."""

    def setUp(self):
        self.cluster = Cluster()
        self.ann = self.cluster.connect(1, "ann")
        self.bob = self.cluster.connect(2, "bob")
        self.bob.send(kinds.CONSUME, "jobs", credits=10, lease_ms=5000)
        self.put()
        self.bob.receive(kinds.PUSH)
        self.consumers = self.cluster.cores[2].queues.sessions
        self.consumers.stop_delivering()
        self.cluster.settle()

    def put(self):
        self.ann.send(kinds.PUSH, "job", b"x", queue="jobs")
        self.cluster.settle()

    def test_consumer_gets_no_new_job(self):
        self.put()
        self.assertEqual(self.bob.receive(kinds.PUSH), [])

    def test_later_consumer_gets_no_job(self):
        late = self.cluster.connect(2, "cy")
        late.send(kinds.CONSUME, "jobs")
        self.put()
        self.assertEqual(late.receive(kinds.PUSH), [])

    def test_job_runs_until_it_is_acknowledged(self):
        self.assertTrue(self.consumers.has_running_jobs())
        self.bob.send(kinds.ACK, "jobs", offset=1)
        self.cluster.settle()
        self.assertFalse(self.consumers.has_running_jobs())

    def test_job_runs_only_while_its_lease_is_renewed(self):
        self.cluster.settle(4)
        self.bob.send(kinds.RENEW, "jobs", offset=1)
        self.cluster.settle(4)
        self.assertTrue(self.consumers.has_running_jobs())
        self.cluster.settle(2)
        self.assertFalse(self.consumers.has_running_jobs())

    def attempts_of_next_delivery(self):
        self.ann.send(kinds.CONSUME, "jobs")
        self.cluster.settle(60)
        return counted_attempts(self.cluster, self.ann.receive(kinds.PUSH)[0])

    def test_next_handler_sees_the_delivery_that_the_stop_cut_short(self):
        self.cluster.leaders[1].lost(2)
        self.ann.send(kinds.CONSUME, "jobs")
        self.cluster.settle(60)
        self.assertEqual(self.ann.receive(kinds.PUSH)[0].get(kinds.DELIVERIES), 2)

    def test_end_of_the_session_is_not_counted(self):
        (session,) = self.consumers.sessions
        self.cluster.cores[2].sessions.end(session, "stopping")
        self.assertEqual(self.attempts_of_next_delivery(), 1)

    def test_exit_of_the_node_is_not_counted(self):
        self.cluster.leaders[1].lost(2)
        self.assertEqual(self.attempts_of_next_delivery(), 1)

    def test_migrated_session_that_never_resumes_is_not_counted(self):
        (session,) = self.consumers.sessions
        records = export_consumers(self.consumers, session)
        session.peer = None
        self.consumers._is_stopping = False  # It now stands for the session's new node.
        (hosted,) = self.cluster.cores[1].queues.hosted.sessions.values()
        hosted["jobs"].is_dismissed = False  # The queue's leader has changed too.
        import_consumers(self.consumers, session, records)
        self.cluster.settle(1)
        self.consumers.ended(session)
        self.assertEqual(self.attempts_of_next_delivery(), 1)

    def test_leader_is_told_again_with_each_registration(self):
        (consumers,) = self.cluster.cores[1].queues.hosted.sessions.values()
        consumers["jobs"].is_dismissed = False  # A new leader would not know.
        self.consumers.lost(1)
        self.cluster.settle(1)
        self.cluster.leaders[1].lost(2)
        self.assertEqual(self.attempts_of_next_delivery(), 1)


class LostNodeTests(SynchronousTestCase):
    """Bob consumes on the node that does not lead the queue, and Ann later takes over from him."""

    def setUp(self):
        self.cluster = Cluster()
        self.ann = self.cluster.connect(1, "ann")
        self.bob = self.cluster.connect(2, "bob", features=["resume"])
        self.ann.send(kinds.PUSH, "job", b"x", queue="jobs")
        self.cluster.settle(1)

    def start_job(self, is_in_process=False):
        (session,) = self.cluster.cores[2].hub.sessions.values()
        session.is_in_process = is_in_process
        self.bob.send(kinds.CONSUME, "jobs")
        self.cluster.settle()
        self.assertEqual(len(self.bob.receive(kinds.PUSH)), 1)

    def next_attempts(self, within_s=7):
        self.ann.send(kinds.CONSUME, "jobs")
        self.cluster.settle(within_s)
        jobs = self.ann.receive(kinds.PUSH)
        self.numbers = [job.get(kinds.DELIVERIES) for job in jobs]
        return [counted_attempts(self.cluster, job) for job in jobs]

    def cut_off_and_return(self, after_s=7):
        self.cluster.partition(2)
        self.cluster.settle(after_s)
        self.cluster.join(2)
        self.cluster.settle(2)

    def test_client_that_disconnects_during_its_registration_gets_no_job(self):
        self.bob.send(kinds.CONSUME, "jobs")
        self.bob.disconnect()
        self.cluster.settle(1)
        self.assertEqual(self.next_attempts(within_s=1), [1])

    def test_buffered_request_does_not_make_a_client_seem_connected(self):
        self.bob.send(kinds.CONSUME, "jobs")
        self.bob.send(kinds.CONSUME, "jobs", credits=2)
        self.bob.disconnect()
        self.cluster.settle(1)
        self.assertEqual(self.next_attempts(within_s=1), [1])

    def test_crash_of_an_outside_consumers_node_is_not_counted(self):
        self.start_job()
        self.cluster.kill(2)
        self.assertEqual(self.next_attempts(), [1])

    def test_next_handler_sees_the_delivery_that_a_nodes_crash_cut_short(self):
        self.start_job()
        self.cluster.kill(2)
        self.next_attempts()
        self.assertEqual(self.numbers, [2])

    def test_attempt_that_goes_on_after_a_cut_is_numbered_once(self):
        self.start_job()
        self.cut_off_and_return()
        self.bob.disconnect()
        self.next_attempts()
        self.assertEqual(self.numbers, [2])

    def return_after_being_abandoned(self):
        (before,) = self.cluster.cores[1].queues.hosted.sessions
        self.cut_off_and_return(after_s=40)
        (after,) = self.cluster.cores[1].queues.hosted.sessions
        self.assertIsNot(after, before)

    def test_refunded_attempt_of_an_abandoned_session_is_numbered_once(self):
        self.start_job()
        self.return_after_being_abandoned()
        self.bob.disconnect()
        self.assertEqual((self.next_attempts(), self.numbers), ([2], [2]))

    def test_attempt_of_a_migrated_and_abandoned_session_is_numbered_once(self):
        self.start_job()
        consumers = self.cluster.cores[2].queues.sessions
        (session,) = consumers.sessions
        import_consumers(consumers, session, export_consumers(consumers, session))
        self.cluster.settle(1)
        self.return_after_being_abandoned()
        self.bob.disconnect()
        self.assertEqual((self.next_attempts(), self.numbers), ([2], [2]))

    def test_claims_of_the_largest_prefetch_reach_the_leader(self):
        requests = []
        self.cluster.leaders[1].handle_request = lambda node, realm, request, message: requests.append(request)
        held = tuple(range(100_000, 110_000))
        counts = tuple((number, 1 + number % 300) for number in held[1:])
        claims = QueueRequest(held=held, doubtful=held[::2], delivery_counts=counts)
        self.cluster.cores[2].queues.sessions.nodes.ask(1, "default", claims, Message(kinds.CONSUME, "jobs"))
        self.cluster.settle()
        self.assertEqual(requests, [claims])

    def test_attempt_whose_claim_is_withdrawn_stays_numbered(self):
        self.start_job()
        self.return_after_being_abandoned()
        proxy = self.cluster.cores[2].queues.sessions
        (consumers,) = proxy.sessions.values()
        consumers["jobs"].held.clear()  # as after an ack that has failed
        proxy.join(consumers["jobs"])
        self.cluster.settle(1)
        self.assertEqual([job.get(kinds.DELIVERIES) for job in self.bob.receive(kinds.PUSH)], [2])

    def test_failed_attempt_of_an_abandoned_session_is_numbered_once(self):
        self.start_job(is_in_process=True)
        self.return_after_being_abandoned()
        self.bob.disconnect()
        self.assertEqual((self.next_attempts(), self.numbers), ([2], [2]))

    def test_queue_can_count_the_crash_of_an_outside_consumers_node(self):
        self.start_job()
        queue = self.cluster.cores[1].queues.registry.find("default", "jobs")
        queue.set_rule(QueueRule(pattern="jobs", count_stops=True))
        self.cluster.kill(2)
        self.assertEqual(self.next_attempts(), [2])

    def test_crash_of_a_plugins_process_is_counted(self):
        self.start_job(is_in_process=True)
        self.cluster.kill(2)
        self.assertEqual(self.next_attempts(), [2])

    def test_consumers_crash_before_that_of_its_node_is_counted(self):
        self.start_job()
        self.bob.disconnect()
        self.cluster.settle()
        self.cluster.kill(2)
        self.assertEqual(self.next_attempts(), [2])

    def test_consumers_crash_after_its_node_has_returned_is_counted(self):
        self.start_job()
        self.cut_off_and_return()
        self.bob.disconnect()
        self.assertEqual(self.next_attempts(), [2])

    def test_consumer_keeps_its_job_if_its_node_returns(self):
        self.start_job()
        self.cut_off_and_return()
        self.bob.send(kinds.ACK, "jobs", offset=1)
        self.assertEqual((self.next_attempts(), self.bob.receive(kinds.PUSH, kinds.ERROR)), ([], []))

    def test_leaving_a_frozen_node_is_not_counted(self):
        self.start_job()
        self.cluster.clock.rightNow += 4
        self.bob.disconnect()
        self.assertEqual(self.next_attempts(), [1])

    def test_ending_a_session_on_a_frozen_node_is_not_counted(self):
        self.start_job()
        self.cluster.clock.rightNow += 4
        self.bob.send(kinds.GOODBYE, "", seq=0)
        self.assertEqual(self.next_attempts(), [1])

    def test_claim_by_an_abandoned_session_is_not_counted(self):
        self.start_job()
        self.cluster.partition(2)
        self.cluster.settle(40)
        self.cluster.clock.rightNow += 4
        self.bob.disconnect()
        self.cluster.join(2)
        self.cluster.settle(2)
        self.assertEqual(self.next_attempts(within_s=35), [1])


class LinkTests(SynchronousTestCase):
    """Ann is a client of the leader, bob of the other node."""

    def setUp(self) -> None:
        self.cluster = Cluster()
        self.ann = self.cluster.connect(1, "ann")
        self.bob = self.cluster.connect(2, "bob")

    def stall(self, node: int, seconds: float) -> None:
        """Stall the link from ``node`` for ``seconds``, and then let it catch up."""
        transport = self.cluster.transports[node]
        transport.held.add(3 - node)
        self.cluster.settle(seconds)
        transport.held.clear()
        transport.carry(3 - node)
        self.cluster.settle(3.0)

    def put(self, guest: FakeClient, count: int) -> list[int]:
        """Enqueue ``count`` messages, one per reactor iteration, and return their sequence numbers."""
        seqs = []
        for _ in range(count):
            seqs.append(guest.send(kinds.PUSH, "job", BODY, queue="jobs"))
            self.cluster.settle()
        return seqs

    def consume(self) -> None:
        self.bob.send(kinds.CONSUME, "jobs", credits=100)
        self.cluster.settle()

    def delivered_offsets(self) -> list[int]:
        """Return the offsets of the messages that Bob received."""
        return [message.get(kinds.OFFSET) for message in self.bob.receive(kinds.PUSH)]

    def test_puts_survive_congested_link(self):
        self.cluster.transports[2].held.add(1)
        seqs = self.put(self.bob, 20)
        self.stall(2, 0.2)
        self.assertEqual([self.bob.reply_to(seq).get(kinds.OFFSET) for seq in seqs], list(range(1, 21)))

    def test_deliveries_survive_congested_link(self):
        self.consume()
        self.cluster.transports[1].held.add(2)
        self.put(self.ann, 20)
        self.stall(1, 0.2)
        self.assertEqual(self.delivered_offsets(), list(range(1, 21)))

    def test_backlog_is_full(self):
        """When the backlog overflows, both nodes recover as they do from a lost link."""
        count = BACKLOG_QUEUES * QUEUE_BYTES // len(BODY) + 10
        self.consume()
        self.cluster.transports[1].held.add(2)
        self.put(self.ann, count)
        self.stall(1, 0.2)
        self.assertEqual(self.delivered_offsets(), list(range(1, count + 1)))

    def test_consumer_recovers_after_leader_drops_it(self):
        """The stall is one-way, so the consumer's node never notices that the leader dropped it."""
        self.consume()
        self.stall(2, 7.0)
        self.put(self.ann, 1)
        self.assertEqual(self.delivered_offsets(), [1])

    def test_ended_sessions_messages_are_redelivered_early(self):
        """The session ends while its node cannot hear the leader. Its lease has not yet expired."""
        self.consume()
        self.put(self.ann, 1)
        self.cluster.transports[1].held.add(2)
        self.cluster.settle(7.0)
        self.bob.send(kinds.GOODBYE, "", seq=0)
        self.stall(1, 11.0)
        self.ann.send(kinds.CONSUME, "jobs")
        self.cluster.settle(6.0)
        self.assertEqual(len(self.ann.receive(kinds.PUSH)), 1)
