"""A base test case with three nodes that share a queue."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.config.queues import QueueRule
from relay.test.support.clusters.queue_cluster import Cluster
from relay.test.support.fixtures.core import FakeClient
from relay.wire import kinds
from relay.wire.message import Message


class QueueClusterCase(SynchronousTestCase):
    """Provides a cluster of three nodes, and helpers for the queue ``jobs``."""

    def setUp(self) -> None:
        self.cluster = Cluster(3, QueueRule(pattern="**", backoff_s_min=0.0, absence_s=2.0))

    def connect(self, node: int, user: str = "", **more: Any) -> FakeClient:
        """Connect a client to ``node``."""
        return self.cluster.nodes[node].core.connect(user, **more)

    def consume(self, guest: FakeClient, credits: int = 10) -> None:
        """Start consuming ``jobs``."""
        seq = guest.send(kinds.CONSUME, "jobs", credits=credits)
        self.cluster.run()
        self.assertEqual(guest.reply_to(seq).kind, kinds.REPLY)

    def put(self, guest: FakeClient, *bodies: bytes, **more: Any) -> list[Message]:
        """Enqueue messages, and return the replies."""
        seqs = [guest.send(kinds.PUSH, "job", body, queue="jobs", **more) for body in bodies]
        self.cluster.run(0.2)
        return [guest.reply_to(seq) for seq in seqs]

    def deliveries(self, guest: FakeClient) -> list[tuple[int, bytes, int]]:
        """Return the offset, body and delivery count of each new delivery."""
        return [(push.get(kinds.OFFSET), push.body, push.get(kinds.DELIVERIES)) for push in guest.receive(kinds.PUSH)]

    def ack(self, guest: FakeClient, offset: int) -> Message:
        """Acknowledge a message, and return the reply."""
        seq = guest.send(kinds.ACK, "jobs", offset=offset)
        self.cluster.run(0.2)
        return guest.reply_to(seq)

    def waiting(self, node: int) -> int:
        """Return the number of waiting messages according to ``node``, which must be the leader."""
        queue = self.cluster.nodes[node].core.queues.registry.find("default", "jobs")
        assert queue is not None
        return queue.waiting
