"""A base test case with three nodes that replicate stored sessions."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.clusters.whole_cluster import WholeCluster
from relay.test.support.fixtures.mqtt import CONFIG, PUBACK, MqttClient, MqttNode, ack, subscribe


class StoredSessionCase(SynchronousTestCase):
    """Three nodes; ``bob`` is a client of node 2."""

    def begin(self, **more: Any) -> None:
        self.all = WholeCluster(self.mktemp(), CONFIG, **more)
        self.addCleanup(self.all.close)
        self.bob = self.connected(2, "bob")

    def connected(self, node: int, name: str, **more: Any) -> MqttClient:
        """Connect a client. The packets that followed its CONNACK are in its ``got``."""
        client = MqttNode(core=self.all.cores[node]).client(name, **more)
        client.welcome, *client.inbox = self.all.until(client.receive)
        client.inbox += self.exchange(client)
        return client

    def exchange(self, client: MqttClient, *data: bytes) -> list[Any]:
        """Send ``data``, and return the packets that come back."""
        client.send_raw(*data)
        self.all.run(0.15)
        return client.receive()

    def holders(self, device: str) -> list[int]:
        """Return the nodes that have a session for ``device``."""
        cores = self.all.cores
        return [
            node for node in cores if any(session.device == device for session in cores[node].hub.sessions.values())
        ]

    def subscribe_and_disconnect(self, name: str = "ann", node: int = 1) -> None:
        """Create a persistent session that is subscribed to ``t``, and disconnect its client."""
        client = self.connected(node, name, clean=False)
        self.exchange(client, subscribe(1, "t", options=1))
        client.lose()
        self.all.run(0.1)

    def payloads(self, client: MqttClient) -> list[bytes]:
        """Acknowledge publications until no more arrive, and return their payloads."""
        payloads = []
        packets = client.inbox
        while packets:
            payloads += [packet.payload for packet in packets]
            packets = self.exchange(client, *[ack(PUBACK, packet.id) for packet in packets])
        return payloads
