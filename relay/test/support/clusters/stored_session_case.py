"""A base test case with three nodes that replicate stored sessions."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.clusters.whole_cluster import WholeCluster
from relay.test.support.fixtures.mqtt import CONFIG, MqttClient, MqttNode, ack, subscribe


class Case(SynchronousTestCase):
    """Three nodes; ``bob`` is a client of node 2."""

    def begin(self, **more: Any) -> None:
        self.all = WholeCluster(self.mktemp(), CONFIG, **more)
        self.addCleanup(self.all.close)
        self.bob = self.connected(2, "bob")

    def connected(self, node: int, name: str, **more: Any) -> MqttClient:
        """A client, with all that came with its welcome in ``got``."""
        client = MqttNode(core=self.all.cores[node]).client(name, **more)
        client.welcome, *client.got = self.all.until(client.heard)
        client.got += self.said(client)
        return client

    def said(self, client: MqttClient, *data: bytes) -> list[Any]:
        """What came after sending this."""
        client.raw(*data)
        self.all.run(0.15)
        return client.heard()

    def holders(self, device: str) -> list[int]:
        """The nodes that have a session of it."""
        cores = self.all.cores
        return [node for node in cores if any(each.device == device for each in cores[node].hub.sessions.values())]

    def away(self, name: str = "ann", node: int = 1) -> None:
        """A client has subscribed to ``t`` and left."""
        client = self.connected(node, name, clean=False)
        self.said(client, subscribe(1, "t", options=1))
        client.lose()
        self.all.run(0.1)

    def payloads(self, client: MqttClient) -> list[bytes]:
        """What it got with its welcome, and gets for acknowledging that."""
        found, got = [], client.got
        while got:
            found += [each.payload for each in got]
            got = self.said(client, *[ack(0x40, each.id) for each in got])
        return found
