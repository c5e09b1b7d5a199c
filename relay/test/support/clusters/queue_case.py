"""A base test case with three nodes that share a queue."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.config.queues import QueueRule
from relay.test.support.clusters.queue_cluster import Cluster
from relay.test.support.fixtures.core import Guest
from relay.wire import kinds
from relay.wire.message import Message


class ThreeNodes(SynchronousTestCase):
    """What the tests of a cluster do."""

    def setUp(self) -> None:
        self.cluster = Cluster(3, QueueRule(pattern="**", backoff_s_min=0.0, absence_s=2.0))

    def guest(self, node: int, user: str = "", **more: Any) -> Guest:
        """A client of a node."""
        return self.cluster.nodes[node].core.guest(user, **more)

    def consume(self, guest: Guest, credits: int = 10) -> None:
        """Take from ``jobs``."""
        seq = guest.send(kinds.CONSUME, "jobs", credits=credits)
        self.cluster.run()
        self.assertEqual(guest.answer(seq).kind, kinds.REPLY)

    def put(self, guest: Guest, *bodies: bytes, **more: Any) -> list[Message]:
        """The answers."""
        seqs = [guest.send(kinds.PUSH, "job", each, queue="jobs", **more) for each in bodies]
        self.cluster.run(0.2)
        return [guest.answer(seq) for seq in seqs]

    def got(self, guest: Guest) -> list[tuple[int, bytes, int]]:
        """Number, body and how many deliveries of what came."""
        return [(m.get(kinds.OFFSET), m.body, m.get(kinds.DELIVERIES)) for m in guest.take(kinds.PUSH)]

    def ack(self, guest: Guest, offset: int) -> Message:
        """Done; the answer."""
        seq = guest.send(kinds.ACK, "jobs", offset=offset)
        self.cluster.run(0.2)
        return guest.answer(seq)

    def waiting(self, node: int) -> int:
        """How many messages the queue has, as its leader knows."""
        queue = self.cluster.nodes[node].core.queues.registry.find("default", "jobs")
        assert queue is not None
        return queue.waiting
