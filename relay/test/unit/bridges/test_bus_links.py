"""Tests for links over a message bus that drops, duplicates and delays messages, and for the NATS wire protocol."""

from __future__ import annotations

import random
import struct
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay.bridges.brokers.bus_transport import (
    BYE,
    FRAGMENT_BYTES_MAX,
    HAS_VERSIONS,
    HEARTBEAT,
    PACKET_BYTES_MAX,
    BusTransport,
)
from relay.bridges.brokers.interfaces import ALL, ConnectionParams
from relay.bridges.brokers.nats_protocol import LINE_BYTES_MAX, NatsMessage, NatsProtocol
from relay.config.bridges import Bus
from relay.errors import RemoteProtocolError
from relay.interfaces import INodeTransport
from relay.interfaces.link_version import LINK_VERSION

SILENT_S = 10.0
BUFFER_BYTES_MAX = 1 << 20


class BusNode:
    """A node. ``received_frames`` and ``sent`` have one list of frames for each link that it has had."""

    def __init__(self, bus: FakeBus, node: int, nodes_max: int = 8) -> None:
        self.received_frames: list[list[bytes]] = []
        self.sent: list[list[bytes]] = []
        self.up: set[int] = set()
        self.warnings: list[str] = []
        self.links = BusTransport(
            node, bus.publish, lambda: bus.now, self.warnings.append, BUFFER_BYTES_MAX, SILENT_S, nodes_max
        )
        self.links.set_receiver(self)  # type: ignore[arg-type]

    def send(self, to: int, frame: bytes) -> bool:
        accepted = self.links.send(to, 1, frame)
        if accepted:
            self.sent[-1].append(frame)
        return accepted

    def received(self, node: int, frame: bytes) -> None:
        assert node in self.up
        if frame == b"nonsense":
            raise RemoteProtocolError("nonsense")
        self.received_frames[-1].append(frame)

    def linked(self, node: int) -> None:
        assert node not in self.up
        self.up.add(node)
        self.received_frames.append([])
        self.sent.append([])

    def unlinked(self, node: int) -> None:
        self.up.remove(node)


class FakeBus:
    """Linked nodes on one bus. ``in_flight`` holds the packets that the broker has not delivered."""

    def __init__(self, count: int = 2, nodes_max: int = 8) -> None:
        self.now = 0.0
        self.in_flight: list[tuple[int, bytes]] = []
        self.ends = {node: BusNode(self, node, nodes_max) for node in range(1, count + 1)}
        self.settle()

    def publish(self, to: int, packet: bytes) -> None:
        assert len(packet) <= PACKET_BYTES_MAX
        self.in_flight += [(node, packet) for node in self.ends if to in (ALL, node)]

    def settle(self) -> None:
        for _ in range(4):
            for end in self.ends.values():
                end.links.poll()
            for _ in range(100_000):
                if not self.in_flight:
                    break
                self.deliver(0)
            assert not self.in_flight, "they answer each other for ever"

    def deliver(self, at: int) -> None:
        to, packet = self.in_flight.pop(at)
        self.ends[to].links.packet_received(packet)


class LinkTests(SynchronousTestCase):
    def chaos(self, seed: int, silences: bool) -> FakeBus:
        """Exchange frames between two nodes while the broker drops, duplicates and reorders packets."""
        rng = random.Random(seed)
        bus = FakeBus()
        for number in range(300):
            node = rng.choice((1, 2))
            end = bus.ends[node]
            in_flight = bus.in_flight
            draw = rng.random()
            if draw < 0.25:
                end.send(3 - node, b"%d" % number * (FRAGMENT_BYTES_MAX // 2 if draw < 0.005 else 1))
            elif draw < 0.33:
                bus.now += rng.choice((0, 0, 0, SILENT_S + 1)) if silences else 0
                end.links.poll()
            elif draw < 0.38:
                end.links.acknowledge()
            elif in_flight and draw < 0.44:
                del in_flight[rng.randrange(len(in_flight))]
            elif in_flight and draw < 0.48:
                in_flight.append(rng.choice(in_flight))
            for _ in range(min(len(in_flight), rng.randrange(3))):
                bus.deliver(0 if rng.random() < 0.9 else rng.randrange(len(in_flight)))
        bus.settle()
        return bus

    def test_frames_arrive_once_in_order(self):
        for seed in range(40):
            one, two = self.chaos(seed, silences=False).ends.values()
            self.assertTrue((one.received_frames, two.received_frames) == (two.sent, one.sent), seed)
            self.assertEqual(
                (one.links.waiting_bytes(2, 1), two.links.waiting_bytes(1, 1), len(one.received_frames)), (0, 0, 1)
            )

    def test_failed_link_delivers_prefix_and_reconnects(self):
        for seed in range(60):
            bus = self.chaos(seed, silences=True)
            one, two = bus.ends.values()
            self.assertTrue(one.send(2, b"last") and two.send(1, b"last"), seed)
            bus.settle()

            for receiver, sender in ((one, two), (two, one)):
                self.assertTrue(receiver.received_frames[-1] == sender.sent[-1], seed)
                for received in receiver.received_frames:
                    self.assertTrue(any(sent[: len(received)] == received for sent in sender.sent), seed)
                frames = [frame for received in receiver.received_frames for frame in received]
                self.assertEqual(len(frames), len(set(frames)), seed)

    def test_slow_broker_gets_no_retransmissions(self):
        bus = FakeBus()
        one = bus.ends[1]
        verifyObject(INodeTransport, one.links)
        one.send(2, b"once")
        for _ in range(10):
            one.links.poll()

        packets = []
        while bus.in_flight:
            packets.append(bus.in_flight[0][1])
            bus.deliver(0)
        self.assertEqual(sum(packet.endswith(b"once") for packet in packets), 1)

    def test_buffer_per_node_is_bounded(self):
        bus = FakeBus()
        one = bus.ends[1]
        self.assertEqual(
            [one.send(2, b"x" * BUFFER_BYTES_MAX), one.send(2, b"y"), one.send(3, b"y")], [True, False, False]
        )
        bus.settle()
        self.assertTrue(one.send(2, b"y"))

    def test_goodbye_or_silence_ends_link(self):
        bus = FakeBus(3)
        bus.ends[2].links.leave()
        while bus.in_flight:
            bus.deliver(0)
        self.assertEqual(bus.ends[1].up, {3})

        bus.now += SILENT_S + 1
        bus.ends[1].links.poll()
        self.assertEqual(bus.ends[1].up, set())

    def test_nodes_over_limit_are_ignored(self):
        end = FakeBus(3, nodes_max=1).ends[1]
        self.assertEqual(len(end.up), 1)
        self.assertIn("bus.nodes_max", end.warnings[0])

    def packet_of_a_later_release(self, kind, least):
        return struct.pack(">BQBB32x", kind | HAS_VERSIONS, 9, LINK_VERSION + 1, least)

    def test_later_release_that_speaks_this_version_is_answered(self):
        links = FakeBus(1).ends[1].links
        links.packet_received(self.packet_of_a_later_release(HEARTBEAT, LINK_VERSION))
        self.assertEqual((links.discovered_nodes(), links.incompatible_nodes.names()), ([9], []))

    def test_incompatible_node_is_reported_and_not_answered(self):
        bus = FakeBus(1)
        links = bus.ends[1].links
        links.packet_received(self.packet_of_a_later_release(HEARTBEAT, LINK_VERSION + 1))
        self.assertEqual((bus.in_flight, links.incompatible_nodes.names()), ([], ["node 9"]))

    def test_incompatible_node_is_forgotten_after_its_goodbye(self):
        links = FakeBus(1).ends[1].links
        for kind in (HEARTBEAT, BYE):
            links.packet_received(self.packet_of_a_later_release(kind, LINK_VERSION + 1))
        self.assertEqual(links.incompatible_nodes.names(), [])

    def test_truncated_packet_is_ignored(self):
        end = FakeBus(1).ends[1]
        end.links.packet_received(self.packet_of_a_later_release(HEARTBEAT, LINK_VERSION)[:-1])
        self.assertEqual((end.links.discovered_nodes(), len(end.warnings)), ([], 1))

    def test_invalid_frame_restarts_link(self):
        bus = FakeBus()
        one, two = bus.ends.values()
        two.links.packet_received(b"hello")
        one.send(2, b"nonsense")
        bus.settle()
        self.assertEqual((len(two.warnings), len(two.received_frames), two.up, one.up), (2, 2, {1}, {2}))


class FakeTcpTransport(StringTransport):
    def setTcpNoDelay(self, enabled: bool) -> None:
        pass


def subscribed_nats() -> tuple[NatsProtocol, list[NatsMessage]]:
    received: list[NatsMessage] = []
    protocol = NatsProtocol(ConnectionParams(Clock(), Bus(kind="nats", servers=("127.0.0.1:1",)), "bus", "n1"))
    protocol.makeConnection(FakeTcpTransport())
    protocol.subscribe("a.>", received.append)
    return protocol, received


STREAM = (
    b'INFO {"max_payload":9}\r\nMSG a.b 0 4\r\n\r\n\r\n\r\nPING\r\nMSG a.c 0 back 0\r\n\r\n'
    b"HMSG a.d 0  18 20\r\nNATS/1.0\r\nk: v\r\n\r\nhi\r\nHMSG a 0 16 16\r\nNATS/1.0 503\r\n\r\n\r\n"
)


class NatsBytesTests(SynchronousTestCase):
    @settings(max_examples=50)
    @given(st.lists(st.integers(0, len(STREAM)), max_size=20).map(sorted))
    def test_messages_are_independent_of_chunking(self, cuts: list[int]):
        protocol, received = subscribed_nats()
        for piece in map(STREAM.__getitem__, map(slice, [0, *cuts], [*cuts, None], strict=False)):
            protocol.dataReceived(piece)
        expected: list[Any] = [
            NatsMessage("a.b", "", b"\r\n\r\n", {}),
            NatsMessage("a.c", "back", b"", {}),
            NatsMessage("a.d", "", b"hi", {"k": "v"}),
            NatsMessage("a", "", b"", {}, "503"),
        ]
        self.assertEqual((received, protocol.info.max_payload, protocol.error), (expected, 9, ""))

    def test_other_protocol_ends_connection(self):
        for data in (b"MSG a 7 0\r\n\r\n", b"MSG a 0 -1\r\n", b"INFO [\r\n", b"PONG\r\n", b"x" * (LINE_BYTES_MAX + 1)):
            protocol, _ = subscribed_nats()
            protocol.dataReceived(data)
            self.assertIn("invalid NATS protocol data", protocol.error)
