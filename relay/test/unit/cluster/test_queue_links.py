"""Tests that no queue request or delivery is silently lost when links are congested or stall in one direction."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from relay.cluster.routing.queue_transport import BACKLOG_QUEUES, QueueTransport
from relay.core.queues.cluster.leader import QueueLeader
from relay.core.queues.cluster.proxy import QueueProxy
from relay.interfaces import IQueueRouting
from relay.test.support.clusters.message_cluster import MemoryTransport, MessageCluster
from relay.test.support.fixtures.core import Guest
from relay.test.support.fixtures.queue import QueueCore
from relay.wire import kinds

QUEUE_BYTES = 10_000
BODY = bytes(4000)


class Narrow(MemoryTransport):
    """Refuses frames when its lane is full, as a link does."""

    def send(self, node: int, lane: int, frame: bytes) -> bool:
        return self.waiting_bytes(node, lane) < 3 * QUEUE_BYTES and super().send(node, lane, frame)


@implementer(IQueueRouting)
class Nodes(QueueTransport):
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
        for node, core in enumerate(cores, 1):
            nodes = Nodes(node, self.messages[node])
            clients = QueueProxy(core.hub, nodes, core.queues.hosted, core.router.behind, f"s{node}")
            host = QueueLeader(core.hub, nodes, core.queues)
            nodes.attach(host, clients, core.hub.wheel)
            core.queues.join(clients)

    def transport(self, node: int) -> MemoryTransport:
        return Narrow(self, node)


class Links(SynchronousTestCase):
    """Ann is a client of the leader, bob of the other node."""

    def setUp(self) -> None:
        self.cluster = Cluster()
        self.ann, self.bob = self.cluster.guest(1, "ann"), self.cluster.guest(2, "bob")

    def held(self, node: int, seconds: float) -> None:
        """Nothing leaves ``node`` for so long; then time passes."""
        transport = self.cluster.transports[node]
        transport.held.add(3 - node)
        self.cluster.settle(seconds)
        transport.held.clear()
        transport.carry(3 - node)
        self.cluster.settle(3.0)

    def put(self, guest: Guest, count: int) -> list[int]:
        """One in each turn; their ``seq``."""
        seqs = []
        for _ in range(count):
            seqs.append(guest.send(kinds.PUSH, "job", BODY, queue="jobs"))
            self.cluster.settle()
        return seqs

    def consume(self) -> None:
        """Bob begins."""
        self.bob.send(kinds.CONSUME, "jobs", credits=100)
        self.cluster.settle()

    def got(self) -> list[int]:
        """The numbers of bob's messages."""
        return [each.get(kinds.OFFSET) for each in self.bob.take(kinds.PUSH)]

    def test_puts_survive_congested_link(self):
        """More than the link takes are all stored, in order."""
        self.cluster.transports[2].held.add(1)
        seqs = self.put(self.bob, 20)
        self.held(2, 0.2)
        self.assertEqual([self.bob.answer(seq).get(kinds.OFFSET) for seq in seqs], list(range(1, 21)))

    def test_deliveries_survive_congested_link(self):
        """The same the other way."""
        self.consume()
        self.cluster.transports[1].held.add(2)
        self.put(self.ann, 20)
        self.held(1, 0.2)
        self.assertEqual(self.got(), list(range(1, 21)))

    def test_backlog_is_full(self):
        """Both nodes go on as after a lost link."""
        count = BACKLOG_QUEUES * QUEUE_BYTES // len(BODY) + 10
        self.consume()
        self.cluster.transports[1].held.add(2)
        self.put(self.ann, count)
        self.held(1, 0.2)
        self.assertEqual(self.got(), list(range(1, count + 1)))

    def test_consumer_recovers_after_leader_drops_it(self):
        """It has given up a consumer whose node never missed it: that one goes on all the same."""
        self.consume()
        self.held(2, 7.0)
        self.put(self.ann, 1)
        self.assertEqual(self.got(), [1])

    def test_ended_sessions_messages_are_redelivered_early(self):
        """A session has ended where the leader was given up: others get what it held before its lease is over."""
        self.consume()
        self.put(self.ann, 1)
        self.cluster.transports[1].held.add(2)
        self.cluster.settle(7.0)
        self.bob.send(kinds.GOODBYE, "", seq=0)
        self.held(1, 11.0)
        self.ann.send(kinds.CONSUME, "jobs")
        self.cluster.settle(6.0)
        self.assertEqual(len(self.ann.take(kinds.PUSH)), 1)
