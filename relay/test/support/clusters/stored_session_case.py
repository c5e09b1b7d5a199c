"""A base test case with three nodes that replicate stored sessions."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace
from twisted.trial.unittest import SynchronousTestCase

from relay.config._permit_sections import DeniedChannels
from relay.config.auth import Permit
from relay.config.sessions import StoredSessions
from relay.test.support.clusters.whole_cluster import WholeCluster
from relay.test.support.fixtures.mqtt import CONFIG, PUBACK, MqttClient, MqttNode, Published, ack, publish, subscribe

PUBREC = 0x50
PUBREL = 0x62
PUBCOMP = 0x70


class StoredSessionCase(SynchronousTestCase):
    """Three nodes; ``bob`` is a client of node 2. They discard a session that has a gap, so its CONNACK shows that."""

    def begin(self, **more: Any) -> None:
        config = replace(CONFIG, stored_sessions=StoredSessions(discard_after_gap=True))
        self.all = WholeCluster(self.mktemp(), config, **more)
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


class StalledLinkCase(StoredSessionCase):
    """Node 1 can be cut off in such a way that its links for messages keep their backlog."""

    def cut_off(self):
        for other in (2, 3):
            self.all.slots.groups.cut(1, other)
            self.all.messages.transports[1].held.add(other)
            self.all.messages.transports[other].held.add(1)

    def mend_raft(self):
        for other in (2, 3):
            self.all.slots.groups.restore_link(1, other)

    def mend_messages(self):
        for other in (2, 3):
            for source, target in ((1, other), (other, 1)):
                transport = self.all.messages.transports[source]
                transport.held.remove(target)
                transport.carry(target)

    def mend(self):
        self.mend_raft()
        self.mend_messages()
        self.all.run(1)


class Qos2Case(StoredSessionCase):
    """``ann`` subscribes on node 1, and ``bob`` publishes to ``topic`` on node 2."""

    topic = "plain/a"

    def setUp(self):
        self.begin()
        self.last_packet_id = 0
        self.delivered = []
        self.unreleased = set()

    def deny(self, channel):
        """Let the clients that connect from now on subscribe to everything except ``channel``."""
        for core in self.all.cores.values():
            core.permit = Permit(subscribe=("**",), deny=DeniedChannels(subscribe=(channel,)))

    def listen(self, *filters):
        """Start a persistent session for ``ann``, and subscribe with QoS 2."""
        self.ann = self.connected(1, "ann", clean=False)
        self.exchange(self.ann, subscribe(1, *filters, options=2))

    def send(self, *payloads, topic=None):
        """Publish as ``bob``, and wait for each PUBREC."""
        for payload in payloads:
            self.last_packet_id += 1
            self.bob.send_raw(publish(topic or self.topic, payload, 2, self.last_packet_id))
            self.assertEqual(self.all.until(self.bob.receive), [(PUBREC, self.last_packet_id, 0)])

    def receive(self, packets):
        """Play the receiver's part of QoS 2 until the server is silent."""
        while packets:
            answers = []
            for packet in packets:
                if isinstance(packet, Published):
                    if packet.id not in self.unreleased:
                        self.delivered.append(packet.payload)
                    self.unreleased.add(packet.id)
                    answers.append(ack(PUBREC, packet.id))
                elif packet[0] == PUBREL:
                    self.unreleased.discard(packet[1])
                    answers.append(ack(PUBCOMP, packet[1]))
            packets = self.exchange(self.ann, *answers)

    def reconnect(self, node=3, **more):
        """Continue the session of ``ann``, and receive its waiting messages."""
        self.ann = self.connected(node, "ann", clean=False, **more)
        self.assertEqual(self.ann.welcome[1:], (1, 0))
        self.receive(self.ann.inbox)
