"""Tests for node discovery: announcements, name lookups and the limit on discovered nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from secrets import token_bytes
from typing import Any
from unittest.mock import Mock

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from relay.cluster import mesh as mesh_module
from relay.cluster.links.transport import AcceptFactory
from relay.cluster.membership import peer_finder
from relay.cluster.membership.discovery import DnsDiscovery, MulticastDiscovery, encode_announcement, parse_announcement
from relay.cluster.membership.peer_finder import AbsenceTracker
from relay.cluster.mesh import Mesh, link_options
from relay.config.addresses import format_host_port, host_and_port, multicast_group
from relay.interfaces import IRegistry
from relay.internode.multihop.codec import HUB
from relay.internode.multihop.router import MultiHopRouter
from relay.test.support.fixtures.reactor import ReactorTestCase
from relay.test.support.polling import until_twisted

POLL_INTERVAL_S = 0.02


class WordsTests(SynchronousTestCase):
    def test_announcement_needs_secret_and_name(self):
        sent = encode_announcement(b"secret", "mesh", 7400)
        self.assertEqual(parse_announcement(b"secret", "mesh", sent), 7400)
        for secret, name, datagram in (
            (b"other", "mesh", sent),
            (b"secret", "other", sent),
            (b"secret", "mesh", sent[:-1]),
            (b"secret", "mesh", b""),
            (b"secret", "mesh", encode_announcement(b"secret", "mesh", 0)),
            (b"secret", "mesh", encode_announcement(b"secret", "mesh", 65_536)),
        ):
            self.assertEqual(parse_announcement(secret, name, datagram), 0)

    def test_addresses_are_parsed_with_clear_errors(self):
        for text, pair in (("a.b:1", ("a.b", 1)), ("[::1]:7400", ("::1", 7400)), (" h:65535\n", ("h", 65_535))):
            self.assertEqual(host_and_port(text), pair)
            self.assertEqual(format_host_port(*pair), text.strip())
        for text in ("host", "host:", ":1", "h:0", "h:65536", "h:x", "h:²"):
            self.assertIn("expected HOST:PORT", str(self.assertRaises(ValueError, host_and_port, text)))
        self.assertIn("in brackets", str(self.assertRaises(ValueError, host_and_port, "::1:7400")))
        self.assertEqual(multicast_group("239.255.74.0:7400"), ("239.255.74.0", 7400))
        for text in ("10.0.0.1:7400", "ff02::1", "example.com:7400"):
            self.assertRaises(ValueError, multicast_group, text)


class FakeNetwork:
    """The reactor and transport of ``MulticastDiscovery``, on a host whose network comes up late."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.callLater = self.clock.callLater
        self.seconds = self.clock.seconds
        self.up = False
        self.sent: list[bytes] = []

    def listenMulticast(self, port: int, protocol: Any, listenMultiple: bool) -> FakeNetwork:
        protocol.transport = self
        protocol.startProtocol()
        return self

    def stopListening(self) -> None:
        pass

    def setOutgoingInterface(self, interface: str) -> Deferred[None]:  # noqa: N802
        return succeed(None) if self.up else fail(OSError(99, "Cannot assign requested address"))

    def joinGroup(self, group: str, interface: str) -> Deferred[None]:  # noqa: N802
        return succeed(None) if self.up else fail(OSError(19, "No such device"))

    def write(self, datagram: bytes, address: tuple[str, int]) -> None:
        self.sent.append(datagram)


class LateNetworkTests(SynchronousTestCase):
    def test_node_announces_itself_once_network_is_up(self):
        for interface in ("", "10.0.0.7"):
            network = FakeNetwork()
            node = MulticastDiscovery(b"s", "mesh", ("239.255.74.0", 7400), interface, 2.0, network)
            node.start(7400, lambda addresses: None)
            network.clock.advance(2)
            self.assertEqual(network.sent, [])
            network.up = True
            network.clock.advance(2)
            self.assertEqual(len(network.sent), 1)
            node.stop()
            network.up = False
            node.start(7400, lambda addresses: None)
            node.stop()
            self.assertEqual(network.clock.getDelayedCalls(), [])


@implementer(IRegistry)
class ManualDiscovery:
    """A discovery source. The test reports addresses by calling ``found``."""

    def start(self, port: int, found: Callable[[Iterable[str]], object]) -> None:
        self.port = port
        self.found = found

    def stop(self) -> None:
        pass


class DiscoveryTests(ReactorTestCase):
    """Runs several nodes in one process, over loopback."""

    def setUp(self) -> None:
        super().setUp()
        self.patch(mesh_module, "POLL_INTERVAL_S", POLL_INTERVAL_S)
        self.away_s = 0.0  # advanced by hand, so that a slow handshake cannot expire a peer
        self.patch(peer_finder, "AbsenceTracker", lambda now_s, forget_s: AbsenceTracker(lambda: self.away_s, forget_s))

    async def wait_until_peers_forgotten(self, node: Mesh) -> None:
        """Advance the absence clock until ``node`` dials no peers."""
        while node.links.dialers:
            self.away_s += POLL_INTERVAL_S
            await self.later(POLL_INTERVAL_S)

    def start_node(
        self, number: int, nodes_max: int = 8, name: str = "mesh", direct_max: int = 0
    ) -> tuple[Mesh, ManualDiscovery]:
        discovery = ManualDiscovery()
        options = link_options(65_536, 65_536, nodes_max)
        node = Mesh(
            name,
            b"s",
            number,
            [discovery],
            self.reactor,
            lambda: 0.0,
            token_bytes,
            nodes_max=nodes_max,
            forget_s=0.1,
            options=options,
            direct_max=direct_max,
        )
        port = self.reactor.listenTCP(0, AcceptFactory(node.links), interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        self.addCleanup(node.stop)
        node.start(port.getHost().port)
        return node, discovery

    def is_linked_to_exactly(self, node: Mesh, *others: int) -> bool:
        dialers = node.links.dialers
        return {peer for peer, dialer in dialers.items() if dialer.link and dialer.link.is_established} == set(others)

    def test_discovered_nodes_link_and_are_forgotten(self):
        """Discovery by one side is enough. The node's own address and a dead address do no harm."""

        async def body() -> None:
            first, discovery = self.start_node(1)
            second, other = self.start_node(2)
            here, there = (f"127.0.0.1:{source.port}" for source in (discovery, other))
            discovery.found([here, there, "127.0.0.1:1"])
            await until_twisted(
                self.reactor, lambda: self.is_linked_to_exactly(first, 2) and self.is_linked_to_exactly(second, 1)
            )
            discovery.found([here, there])
            second.stop()
            await self.wait_until_peers_forgotten(first)
            third, other = self.start_node(3)
            discovery.found([f"127.0.0.1:{other.port}"])
            await until_twisted(
                self.reactor, lambda: self.is_linked_to_exactly(first, 3) and self.is_linked_to_exactly(third, 1)
            )

        self.drive(body)

    def test_vanished_node_is_forgotten(self):
        """The peer is forgotten once its incoming link is gone, even though the outgoing link is still up."""

        async def body() -> None:
            first, discovery = self.start_node(1)
            second, other = self.start_node(2)
            discovery.found([f"127.0.0.1:{other.port}"])
            await until_twisted(
                self.reactor, lambda: first.links.connected_nodes() == {2} and second.links.connected_nodes() == {1}
            )
            second.links.stop_dialling(1)
            await self.wait_until_peers_forgotten(first)

        self.drive(body)

    def test_late_node_links_to_hub_and_few_others(self):
        """A node that joins after ``direct_max`` is reached still has a route to every other node."""

        async def body() -> None:
            nodes: dict[int, tuple[Mesh, MultiHopRouter, ManualDiscovery]] = {}
            addresses: list[str] = []
            for number in range(1, 9):
                node, discovery = self.start_node(number, direct_max=0 if number == 1 else 3)
                routes = MultiHopRouter(
                    number,
                    number,
                    node.links,
                    self.reactor,
                    address=node.links.address_of,
                    forwarded_bytes_max=65_536,
                    role=HUB if number == 1 else 0,
                    on_paths=node.finder.paths_changed,
                )
                routes.start(Mock(spec=["linked", "unlinked", "unreachable"]))
                self.addCleanup(routes.stop)
                node.links.set_receiver(routes)
                nodes[number] = node, routes, discovery
                # Each node finds its predecessor, learns of the hub from it, and then reaches all nodes.
                discovery.found(addresses[-1:])
                addresses.append(f"127.0.0.1:{discovery.port}")
                await until_twisted(self.reactor, partial(reaches_all, routes, range(1, number)))
                discovery.found(addresses)
            await until_twisted(self.reactor, lambda: self.is_linked_to_exactly(nodes[1][0], *range(2, 9)))
            await until_twisted(self.reactor, partial(reaches_all, nodes[8][1], range(1, 8)))
            self.assertEqual(set(nodes[8][0].links.dialers), {1, 7})

        def reaches_all(routes: MultiHopRouter, others: range) -> bool:
            """Return whether all ``others`` are reachable, and the hub directly."""
            return all(routes.route(other).hops for other in others) and (not others or 1 in routes.peers[1].hops[:1])

        self.drive(body)

    def test_nodes_over_limit_are_not_linked(self):
        async def body() -> None:
            first, discovery = self.start_node(1, nodes_max=1)
            _, second = self.start_node(2)
            third, other = self.start_node(3)
            discovery.found([f"127.0.0.1:{second.port}"])
            await until_twisted(self.reactor, lambda: self.is_linked_to_exactly(first, 2))
            discovery.found([f"127.0.0.1:{other.port}"])
            other.found([f"127.0.0.1:{discovery.port}"])
            await until_twisted(self.reactor, lambda: first.links.refusals > 0)
            self.assertEqual((list(first.links.dialers), list(third.links.dialers)), ([2], []))

        self.drive(body)

    def test_names_are_resolved_repeatedly(self):
        async def body() -> None:
            addresses: list[str] = []
            names = DnsDiscovery("localhost", 7, POLL_INTERVAL_S, self.reactor)
            self.addCleanup(names.stop)
            names.start(1, addresses.extend)
            await until_twisted(self.reactor, lambda: addresses.count("127.0.0.1:7") > 2)
            self.assertLessEqual(set(addresses), {"127.0.0.1:7", "[::1]:7"})

        self.drive(body)

    def test_name_without_an_address_is_looked_up_again(self):
        async def body() -> None:
            answers: list[object] = []
            names = DnsDiscovery("nobody.invalid", 7, POLL_INTERVAL_S, self.reactor)
            self.addCleanup(names.stop)
            names.start(1, answers.append)
            await until_twisted(self.reactor, lambda: answers[:2] == [[], []])

        self.drive(body)
