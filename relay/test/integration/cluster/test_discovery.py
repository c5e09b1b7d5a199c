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
from relay.cluster.membership.discovery import DnsDiscovery, MulticastDiscovery, announcement, parse_announcement
from relay.cluster.membership.peer_finder import AbsenceTracker
from relay.cluster.mesh import Mesh, link_options
from relay.cluster.routing.multihop.codec import HUB
from relay.cluster.routing.multihop.router import MultiHopRouter
from relay.config.addresses import host_and_port, multicast_group, written
from relay.interfaces import IRegistry
from relay.test.support.fixtures import reactor
from relay.test.support.fixtures.reactor import ReactorTestCase
from relay.test.support.polling import until_twisted

LOOK_S = 0.02


class WordsTests(SynchronousTestCase):
    """What is read and written."""

    def test_announcement_needs_secret_and_name(self):
        """A port for who has the secret and the name; nothing else is believed."""
        sent = announcement(b"secret", "mesh", 7400)
        self.assertEqual(parse_announcement(b"secret", "mesh", sent), 7400)
        for secret, name, datagram in (
            (b"other", "mesh", sent),
            (b"secret", "other", sent),
            (b"secret", "mesh", sent[:-1]),
            (b"secret", "mesh", b""),
            (b"secret", "mesh", announcement(b"secret", "mesh", 0)),
            (b"secret", "mesh", announcement(b"secret", "mesh", 65_536)),
        ):
            self.assertEqual(parse_announcement(secret, name, datagram), 0)

    def test_addresses_are_parsed_with_clear_errors(self):
        """As people write them; what is wrong says what was expected."""
        for text, pair in (("a.b:1", ("a.b", 1)), ("[::1]:7400", ("::1", 7400)), (" h:65535\n", ("h", 65_535))):
            self.assertEqual(host_and_port(text), pair)
            self.assertEqual(written(*pair), text.strip())
        for text in ("host", "host:", ":1", "h:0", "h:65536", "h:x", "h:²"):
            self.assertIn("expected HOST:PORT", str(self.assertRaises(ValueError, host_and_port, text)))
        self.assertIn("in brackets", str(self.assertRaises(ValueError, host_and_port, "::1:7400")))
        self.assertEqual(multicast_group("239.255.74.0:7400"), ("239.255.74.0", 7400))
        for text in ("10.0.0.1:7400", "ff02::1", "example.com:7400"):
            self.assertRaises(ValueError, multicast_group, text)


class Ether:
    """What ``MulticastDiscovery`` needs of a reactor and a transport, on a machine whose network comes up later."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.callLater = self.clock.callLater
        self.seconds = self.clock.seconds
        self.up = False
        self.said: list[bytes] = []

    def listenMulticast(self, port: int, protocol: Any, listenMultiple: bool) -> Ether:
        """At once."""
        protocol.transport = self
        protocol.startProtocol()
        return self

    def stopListening(self) -> None:
        """Nothing to do."""

    def setOutgoingInterface(self, interface: str) -> Deferred[None]:  # noqa: N802
        """Fails without a network."""
        return succeed(None) if self.up else fail(OSError(99, "Cannot assign requested address"))

    def joinGroup(self, group: str, interface: str) -> Deferred[None]:  # noqa: N802
        """As above."""
        return succeed(None) if self.up else fail(OSError(19, "No such device"))

    def write(self, datagram: bytes, address: tuple[str, int]) -> None:
        """Kept."""
        self.said.append(datagram)


class LateNetwork(SynchronousTestCase):
    """A node that starts before the machine's network."""

    def test_node_announces_itself_once_network_is_up(self):
        """It announces itself as soon as there is one; and tries no more when it has stopped."""
        for interface in ("", "10.0.0.7"):
            ether = Ether()
            node = MulticastDiscovery(b"s", "mesh", ("239.255.74.0", 7400), interface, 2.0, ether)
            node.start(7400, lambda addresses: None)
            ether.clock.advance(2)
            self.assertEqual(ether.said, [])
            ether.up = True
            ether.clock.advance(2)
            self.assertEqual(len(ether.said), 1)
            node.stop()
            ether.up = False
            node.start(7400, lambda addresses: None)
            node.stop()
            self.assertEqual(ether.clock.getDelayedCalls(), [])


@implementer(IRegistry)
class Told:
    """A registry that says what the test says."""

    def start(self, port: int, found: Callable[[Iterable[str]], object]) -> None:
        """Kept."""
        self.port = port
        self.found = found

    def stop(self) -> None:
        """Nothing runs."""


class Finding(ReactorTestCase):
    """Nodes in one process, over loopback."""

    def setUp(self) -> None:
        super().setUp()
        self.patch(mesh_module, "POLL_INTERVAL_S", LOOK_S)
        self.patch(reactor, "LIMIT_S", 120.0)
        self.away_s = 0.0  # passes only when a test wants it: nobody is forgotten for a slow handshake
        self.patch(peer_finder, "AbsenceTracker", lambda now_s, forget_s: AbsenceTracker(lambda: self.away_s, forget_s))

    async def forgets(self, node: Mesh) -> None:
        """Time passes until it dials nobody."""
        while node.links.dialers:
            self.away_s += LOOK_S
            await self.later(LOOK_S)

    def node(self, number: int, nodes_max: int = 8, name: str = "mesh", direct_max: int = 0) -> tuple[Mesh, Told]:
        """One that takes links."""
        told = Told()
        options = link_options(65_536, 65_536, nodes_max)
        node = Mesh(
            name,
            b"s",
            number,
            [told],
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
        return node, told

    def stands(self, node: Mesh, *others: int) -> bool:
        """Whether it can send to them, and to no other."""
        dialers = node.links.dialers
        return {each for each, dialer in dialers.items() if dialer.link and dialer.link.is_established} == set(others)

    def test_discovered_nodes_link_and_are_forgotten(self):
        """Both have a link when one has found the other, itself and nobody; who is gone is forgotten, and found again
        under another number."""

        async def body() -> None:
            (first, told), (second, other) = self.node(1), self.node(2)
            here, there = (f"127.0.0.1:{each.port}" for each in (told, other))
            told.found([here, there, "127.0.0.1:1"])
            await until_twisted(self.reactor, lambda: self.stands(first, 2) and self.stands(second, 1))
            told.found([here, there])
            second.stop()
            await self.forgets(first)
            third, other = self.node(3)
            told.found([f"127.0.0.1:{other.port}"])
            await until_twisted(self.reactor, lambda: self.stands(first, 3) and self.stands(third, 1))

        self.drive(body)

    def test_vanished_node_is_forgotten(self):
        """A node whose own link is gone is forgotten, though the link to it still stands."""

        async def body() -> None:
            (first, told), (second, other) = self.node(1), self.node(2)
            told.found([f"127.0.0.1:{other.port}"])
            await until_twisted(
                self.reactor, lambda: first.links.connected_nodes() == {2} and second.links.connected_nodes() == {1}
            )
            second.links.forget(1)
            await self.forgets(first)

        self.drive(body)

    def test_late_node_links_to_hub_and_few_others(self):
        """Who comes when there are ``direct_max`` links to the hub and few others, and has a way to everybody."""

        async def body() -> None:
            nodes: dict[int, tuple[Mesh, MultiHopRouter, Told]] = {}
            addresses: list[str] = []
            for number in range(1, 9):
                node, told = self.node(number, direct_max=0 if number == 1 else 3)
                routes = MultiHopRouter(
                    number,
                    number,
                    node.links,
                    self.reactor,
                    address=node.links.address_of,
                    forwarded_bytes_max=65_536,
                    role=HUB if number == 1 else 0,
                    on_paths=node.finder.learn,
                )
                routes.start(Mock(spec=["linked", "unlinked", "unreachable"]))
                self.addCleanup(routes.stop)
                node.links.set_receiver(routes)
                nodes[number] = node, routes, told
                # It finds the one before it, hears of the hub there, and then sees all.
                told.found(addresses[-1:])
                addresses.append(f"127.0.0.1:{told.port}")
                await until_twisted(self.reactor, partial(everybody, routes, range(1, number)))
                told.found(addresses)
            await until_twisted(self.reactor, lambda: self.stands(nodes[1][0], *range(2, 9)))
            await until_twisted(self.reactor, partial(everybody, nodes[8][1], range(1, 8)))
            self.assertEqual(set(nodes[8][0].links.dialers), {1, 7})

        def everybody(routes: MultiHopRouter, others: range) -> bool:
            """The hub directly."""
            return all(routes.route(each).hops for each in others) and (not others or 1 in routes.peers[1].hops[:1])

        self.drive(body)

    def test_nodes_over_limit_are_not_linked(self):
        """One more than ``nodes_max`` is neither dialled nor let in."""

        async def body() -> None:
            (first, told), (_, second), (third, other) = self.node(1, nodes_max=1), self.node(2), self.node(3)
            told.found([f"127.0.0.1:{second.port}"])
            await until_twisted(self.reactor, lambda: self.stands(first, 2))
            told.found([f"127.0.0.1:{other.port}"])
            other.found([f"127.0.0.1:{told.port}"])
            await until_twisted(self.reactor, lambda: first.links.refusals > 0)
            self.assertEqual((list(first.links.dialers), list(third.links.dialers)), ([2], []))

        self.drive(body)

    def test_names_are_resolved_repeatedly(self):
        """All addresses of a name, again and again; one without any is no reason to stop."""

        async def body() -> None:
            found: list[str] = []
            names = DnsDiscovery([("localhost", 7), ("nobody.invalid", 7)], LOOK_S, self.reactor)
            self.addCleanup(names.stop)
            names.start(1, found.extend)
            await until_twisted(self.reactor, lambda: found.count("127.0.0.1:7") > 2)
            self.assertLessEqual(set(found), {"127.0.0.1:7", "[::1]:7"})

        self.drive(body)
