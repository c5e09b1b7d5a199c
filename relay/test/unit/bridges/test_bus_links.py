"""Tests for links over a message bus that drops, duplicates and delays messages, and for the NATS wire protocol."""

from __future__ import annotations

import random
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay.bridges.brokers.bus_transport import PACKET_BYTES_MAX, PIECE_BYTES_MAX, BusTransport
from relay.bridges.brokers.interfaces import ALL, ConnectionParams
from relay.bridges.brokers.nats_protocol import LINE_BYTES_MAX, NatsMessage, NatsProtocol
from relay.config.bridges import Bus
from relay.errors import RemoteProtocolError
from relay.interfaces import INodeTransport

SILENT_S = 10.0
ROOM = 1 << 20


class End:
    """A node. ``got``: the frames of each link that it has had, ``sent`` likewise."""

    def __init__(self, world: World, node: int, nodes_max: int = 8) -> None:
        self.got: list[list[bytes]] = []
        self.sent: list[list[bytes]] = []
        self.up: set[int] = set()
        self.warnings: list[str] = []
        self.links = BusTransport(node, world.say, lambda: world.now, self.warnings.append, ROOM, SILENT_S, nodes_max)
        self.links.use(self)  # type: ignore[arg-type]  # as much of IRaftReceiver as a bus calls

    def send(self, to: int, frame: bytes) -> bool:
        """Whether it was taken."""
        taken = self.links.send(to, 1, frame)
        if taken:
            self.sent[-1].append(frame)
        return taken

    def received(self, node: int, frame: bytes) -> None:
        """As ``IRaftReceiver``."""
        assert node in self.up
        if frame == b"nonsense":
            raise RemoteProtocolError("nonsense")
        self.got[-1].append(frame)

    def linked(self, node: int) -> None:
        """As above."""
        assert node not in self.up
        self.up.add(node)
        self.got.append([])
        self.sent.append([])

    def unlinked(self, node: int) -> None:
        """As above."""
        self.up.remove(node)


class World:
    """Nodes that have met. ``in_flight``: packets in the broker."""

    def __init__(self, count: int = 2, nodes_max: int = 8) -> None:
        self.now = 0.0
        self.in_flight: list[tuple[int, bytes]] = []
        self.ends = {node: End(self, node, nodes_max) for node in range(1, count + 1)}
        self.settle()

    def say(self, to: int, packet: bytes) -> None:
        """To the broker."""
        assert len(packet) <= PACKET_BYTES_MAX
        self.in_flight += [(each, packet) for each in self.ends if to in (ALL, each)]

    def settle(self) -> None:
        """The broker works, and nodes look a few times."""
        for _ in range(4):
            for end in self.ends.values():
                end.links.poll()
            for _ in range(100_000):
                if not self.in_flight:
                    break
                self.deliver(0)
            assert not self.in_flight, "they answer each other for ever"

    def deliver(self, at: int) -> None:
        """One packet arrives."""
        to, packet = self.in_flight.pop(at)
        self.ends[to].links.packet_received(packet)


class LinkTests(SynchronousTestCase):
    """The promise of ``INodeTransport``, and more: nothing is lost while a link stands."""

    def chaos(self, seed: int, silences: bool) -> World:
        """Two nodes send while the broker does what it likes."""
        chance, world = random.Random(seed), World()
        for number in range(300):
            end, way = world.ends[node := chance.choice((1, 2))], world.in_flight
            draw = chance.random()
            if draw < 0.25:
                end.send(3 - node, b"%d" % number * (PIECE_BYTES_MAX // 2 if draw < 0.005 else 1))
            elif draw < 0.33:
                world.now += chance.choice((0, 0, 0, SILENT_S + 1)) if silences else 0
                end.links.poll()
            elif draw < 0.38:
                end.links.acknowledge()
            elif way and draw < 0.44:
                del way[chance.randrange(len(way))]
            elif way and draw < 0.48:
                way.append(chance.choice(way))
            for _ in range(min(len(way), chance.randrange(3))):
                world.deliver(0 if chance.random() < 0.9 else chance.randrange(len(way)))
        world.settle()
        return world

    def test_frames_arrive_once_in_order(self):
        """All frames arrive once and in order, and nothing is kept afterwards."""
        for seed in range(40):
            one, two = self.chaos(seed, silences=False).ends.values()
            self.assertTrue((one.got, two.got) == (two.sent, one.sent), seed)
            self.assertEqual((one.links.waiting_bytes(2, 1), two.links.waiting_bytes(1, 1), len(one.got)), (0, 0, 1))

    def test_failed_link_delivers_prefix_and_reconnects(self):
        """What arrives on a link is the beginning of what was sent on one, and the nodes meet again."""
        for seed in range(60):
            world = self.chaos(seed, silences=True)
            one, two = world.ends.values()
            self.assertTrue(one.send(2, b"last") and two.send(1, b"last"), seed)
            world.settle()
            for receiver, sender in ((one, two), (two, one)):
                self.assertTrue(receiver.got[-1] == sender.sent[-1], seed)
                for got in receiver.got:
                    self.assertTrue(any(sent[: len(got)] == got for sent in sender.sent), seed)
                frames = [each for got in receiver.got for each in got]
                self.assertEqual(len(frames), len(set(frames)), seed)

    def test_slow_broker_gets_no_retransmissions(self):
        """It is not sent anything again, however long it takes."""
        world = World()
        one = world.ends[1]
        verifyObject(INodeTransport, one.links)
        one.send(2, b"once")
        for _ in range(10):
            one.links.poll()
        said = []
        while world.in_flight:
            said.append(world.in_flight[0][1])
            world.deliver(0)
        self.assertEqual(sum(each.endswith(b"once") for each in said), 1)

    def test_buffer_per_node_is_bounded(self):
        """No more is kept for a node than its limit."""
        world = World()
        one = world.ends[1]
        self.assertEqual([one.send(2, b"x" * ROOM), one.send(2, b"y"), one.send(3, b"y")], [True, False, False])
        world.settle()
        self.assertTrue(one.send(2, b"y"))

    def test_goodbye_or_silence_ends_link(self):
        """Either ends the link."""
        world = World(3)
        world.ends[2].links.leave()
        while world.in_flight:
            world.deliver(0)
        self.assertEqual(world.ends[1].up, {3})
        world.now += SILENT_S + 1
        world.ends[1].links.poll()
        self.assertEqual(world.ends[1].up, set())

    def test_nodes_over_limit_are_ignored(self):
        """Nodes beyond the limit are ignored, and that is said."""
        end = World(3, nodes_max=1).ends[1]
        self.assertEqual(len(end.up), 1)
        self.assertIn("bus.nodes_max", end.warnings[0])

    def test_invalid_frame_restarts_link(self):
        """A packet of nobody's is ignored; a frame that means nothing ends its link, and another begins."""
        world = World()
        one, two = world.ends.values()
        two.links.packet_received(b"hello")
        one.send(2, b"nonsense")
        world.settle()
        self.assertEqual((len(two.warnings), len(two.got), two.up, one.up), (2, 2, {1}, {2}))


class Line(StringTransport):
    """With what TCP has."""

    def setTcpNoDelay(self, enabled: bool) -> None:
        """Nothing is delayed."""


def nats() -> tuple[NatsProtocol, list[NatsMessage]]:
    """A connection with one subscription, and what comes for it."""
    came: list[NatsMessage] = []
    protocol = NatsProtocol(ConnectionParams(Clock(), Bus(kind="nats", servers=("127.0.0.1:1",)), "bus", "n1"))
    protocol.makeConnection(Line())
    protocol.subscribe("a.>", came.append)
    return protocol, came


STREAM = (
    b'INFO {"max_payload":9}\r\nMSG a.b 0 4\r\n\r\n\r\n\r\nPING\r\nMSG a.c 0 back 0\r\n\r\n'
    b"HMSG a.d 0  18 20\r\nNATS/1.0\r\nk: v\r\n\r\nhi\r\nHMSG a 0 16 16\r\nNATS/1.0 503\r\n\r\n\r\n"
)


class NatsBytesTests(SynchronousTestCase):
    """What a server sends."""

    @settings(max_examples=50, deadline=None)
    @given(st.lists(st.integers(0, len(STREAM)), max_size=20).map(sorted))
    def test_messages_are_independent_of_chunking(self, cuts: list[int]):
        """The messages are the same however the bytes come."""
        protocol, came = nats()
        for piece in map(STREAM.__getitem__, map(slice, [0, *cuts], [*cuts, None])):
            protocol.dataReceived(piece)
        wanted: list[Any] = [
            NatsMessage("a.b", "", b"\r\n\r\n", {}),
            NatsMessage("a.c", "back", b"", {}),
            NatsMessage("a.d", "", b"hi", {"k": "v"}),
            NatsMessage("a", "", b"", {}, "503"),
        ]
        self.assertEqual((came, protocol.info.max_payload, protocol.error), (wanted, 9, ""))

    def test_other_protocol_ends_connection(self):
        """Anything else ends the connection with a reason."""
        for data in (b"MSG a 7 0\r\n\r\n", b"MSG a 0 -1\r\n", b"INFO [\r\n", b"PONG\r\n", b"x" * (LINE_BYTES_MAX + 1)):
            protocol, _ = nats()
            protocol.dataReceived(data)
            self.assertIn("invalid NATS protocol data", protocol.error)
