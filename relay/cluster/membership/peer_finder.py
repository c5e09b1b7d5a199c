"""Creates and removes links to nodes that are discovered at run time instead of being configured.

This node dials another node in three cases:

- A registry (a service discovery mechanism) reports an address. The address is first probed to learn the node's ID.
- The other node connects to this one, and so reveals its address.
- A peer advertises the other node as a hub (see below).

Dialling stops once the other node has been absent for ``forget_s`` seconds.

As long as there are at most ``direct_max`` nodes, each node connects to every other node, forming a full mesh. Beyond
that size, a new node connects only to the hubs, provided that there are any. A hub is a node that always connects to
all other nodes. ``relay.internode.multihop.router`` forwards messages between nodes that have no direct link.
Existing links are kept when the mesh reaches its limit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import attrs
import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.protocol import Factory
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.cluster.links.frames import LANES
from relay.cluster.links.handshake import ANY_NODE, PROBE, REFUSED_VERSION, Handshake, Hello, LinkRefused
from relay.cluster.links.link import IncomingLink, OutgoingLink
from relay.cluster.links.transport import TcpTransport
from relay.config._server_address import format_endpoint, parse_endpoint
from relay.config.addresses import PORT_MAX, format_host_port, host_and_port
from relay.errors import RemoteProtocolError
from relay.internode.multihop.codec import HUB, PathAdvertisement
from relay.util.dialer import dialer_for
from relay.util.log_throttle import LogThrottle
from relay.util.node_ids import NodeId
from relay.util.reactor_interface import IReactor

log = Logger()

PROBE_S: Final = 5.0
"""How long the node at a newly discovered address may take to complete a handshake."""
REPEAT_S: Final = 60.0


class DialBackTransport(TcpTransport):
    """A transport that can connect back to a peer that has advertised only its port.

    It takes the host from the source address of the peer's incoming connection.
    """

    def __init__(self, node: NodeId, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._node = node
        self._accepted = self.incoming  # the incoming links of the transport that owns the port

    def share_port_with(self, other: DialBackTransport) -> None:
        """Also accept incoming links for the transport ``other``, so that two kinds of traffic can share one port."""
        self.siblings[other.purpose] = other
        other._accepted = self.incoming
        other.incompatible_nodes = self.incompatible_nodes

    def connected_nodes(self) -> set[int]:
        """Return the nodes that have links in both directions.

        An outgoing link alone does not show that a node is alive. If the node's host disappears, that link stays open
        until TCP times out. An incoming link, by contrast, is closed when nothing arrives on it for a while.
        """
        incoming_nodes = {link.node for link in self._accepted if link.purpose == self.purpose and not link.ended}
        return {node for node in incoming_nodes if self.is_established(node)}

    def _link_accepted(self, link: IncomingLink, hello: Hello) -> None:
        if hello.node == self._node and hello.purpose != PROBE:
            link.end()  # this node found itself
            return

        if hello.address.isascii() and hello.address.isdecimal():
            assert link.transport is not None
            host = getattr(link.transport.getPeer(), "host", "")
            port = int(hello.address)
            address = endpoint_of(format_host_port(host, port)) if host and 0 < port <= PORT_MAX else ""
            hello = msgspec.structs.replace(hello, address=address)
            dialer = self.siblings.get(hello.purpose, self).dialers.get(hello.node)
            if dialer is not None and dialer.link is None and address and hello.purpose != PROBE:
                dialer.address = address  # an address learned from another node may be valid only on that node
        super()._link_accepted(link, hello)

    def dial_at(self, node: NodeId, address: str) -> None:
        """Start dialling ``node`` at ``address``.

        If the node is already being dialled, its address is changed only if it is unreachable at the current address.
        """
        self.add(node, address)
        if self.dialers[node].is_absent:
            self.dialers[node].address = address

    def address_of(self, node: NodeId) -> str:
        """Return the address at which ``node`` is dialled, or '' if it is not dialled."""
        dialer = self.dialers.get(node)
        return "" if dialer is None else dialer.address

    def is_established(self, node: NodeId) -> bool:
        """Return whether the outgoing link to ``node`` is established."""
        dialer = self.dialers.get(node)
        return dialer is not None and dialer.link is not None and dialer.link.is_established

    def create_probe(self, address: str, handshake: Handshake, done: Callable[[int, str], object]) -> AddressProbe:
        """Return a probe of the discovered ``HOST:PORT``, which also records an incompatible node there."""

        def finished(node: NodeId, reason: str) -> None:
            if probe.refusal == REFUSED_VERSION:
                host, _ = host_and_port(address)
                self.incompatible_nodes.record(host)
            done(node, reason)

        probe = AddressProbe(endpoint_of(address), handshake, self.reactor, finished)
        return probe

    def stop_dialling(self, node: NodeId) -> None:
        """Stop dialling ``node``, without recording it as removed."""
        self.dialers.pop(node).stop()


class AbsenceTracker:
    """Tracks how long nodes have been absent."""

    def __init__(self, now_s: Callable[[], float], forget_s: float) -> None:
        self._now_s = now_s
        self._forget_s = forget_s
        self._absent_since: dict[int, float] = {}

    def overdue(self, absent: Iterable[int]) -> list[int]:
        """Record that the nodes in ``absent`` are currently absent.

        Return the nodes that have been absent without interruption for more than ``forget_s`` seconds.
        """
        now = self._now_s()
        self._absent_since = {node: self._absent_since.get(node, now) for node in absent}
        return [node for node, since in self._absent_since.items() if now - since > self._forget_s]


class AddressProbe:
    """Connects to a Twisted client endpoint once to learn which node is there.

    The result is passed to ``done(node, reason)``. On failure, ``node`` is 0 and ``reason`` says why.

    Attributes:
        refusal: The code with which the other side refused the handshake, or 0.
        is_refusal_trusted: Whether that side has proved the secret, or none is configured.
    """

    def __init__(
        self,
        endpoint: str,
        handshake: Handshake,
        reactor: IReactor,
        done: Callable[[int, str], object],
        timeout_s: float = PROBE_S,
    ) -> None:
        self.refusal = 0
        self.is_refusal_trusted = False
        self._done = done
        self._node = 0
        self._link: OutgoingLink | None = None
        self._timeout = reactor.callLater(timeout_s, self.end)
        factory = Factory.forProtocol(lambda: OutgoingLink(handshake, (0,) * LANES, self._link_up, self._link_lost))
        factory.noisy = False
        dialer = dialer_for(reactor, parse_endpoint(endpoint))
        self._connecting: Deferred[Any] = dialer.connect(factory)

    def begin(self) -> None:
        """Start handling the outcome of the connection attempt that the constructor began.

        ``done`` is never called before this method is.
        """
        self._connecting.addCallbacks(self._connected, self._failed)

    def end(self) -> None:
        """Abort the probe."""
        if self._link is not None:
            self._link.end()
        else:
            self._connecting.cancel()

    def _connected(self, link: OutgoingLink) -> None:
        if not link.ended:
            self._link = link

    def _link_up(self, link: OutgoingLink, hello: Hello) -> None:
        self._node = hello.node
        link.end()

    def _link_lost(self, link: OutgoingLink, error: RemoteProtocolError | None) -> None:
        if isinstance(error, LinkRefused) and error.by_peer:
            self.refusal = error.refusal
            self.is_refusal_trusted = error.trusted
        self._finish(str(error or "it closed the connection or did not respond"))

    def _failed(self, failure: Failure) -> None:
        self._finish(failure.getErrorMessage())

    def _finish(self, reason: str) -> None:
        if self._timeout.active():
            self._timeout.cancel()
        self._done(self._node, reason)


@attrs.frozen(kw_only=True)
class PeerFinderOptions:
    """Limits for ``PeerFinder``.

    Attributes:
        nodes_max: The maximum number of nodes to dial.
        direct_max: The largest mesh in which every node connects directly to every other node. A hub always connects to
            every node, so a hub sets this higher than ``nodes_max``.
        forget_s: The time after which an absent node is no longer dialled.
    """

    nodes_max: int
    direct_max: int
    forget_s: float


class PeerFinder:
    """Decides which discovered nodes this node dials.

    Absent nodes are eventually dropped, except those for which the function ``is_permanent`` returns True.
    """

    def __init__(
        self,
        node: NodeId,
        links: DialBackTransport,
        random: Callable[[], float],
        options: PeerFinderOptions,
        is_permanent: Callable[[int], bool] = lambda node: False,
    ) -> None:
        self._node = node
        self._links = links
        self._random = random
        self._options = options
        self._is_permanent = is_permanent
        self._node_by_address: dict[str, int] = {}  # which node was found at an address
        self._probes: dict[str, AddressProbe] = {}
        self._is_stopped = False
        self._advertised: Mapping[int, PathAdvertisement] = {}
        self._absences = AbsenceTracker(links.reactor.seconds, options.forget_s)
        self._log_throttle = LogThrottle(links.reactor, REPEAT_S)

    @property
    def at_direct_limit(self) -> bool:
        """Whether this node knows of at least ``direct_max`` others. New links are then made only to hubs."""
        return len(self.discovered_nodes()) >= self._options.direct_max

    @property
    def is_probing(self) -> bool:
        """Whether a discovered address has yet to reveal its node."""
        return bool(self._probes)

    def discovered_nodes(self) -> set[NodeId]:
        """Return the nodes that this node dials or that its peers advertise."""
        return self._advertised.keys() | self._links.dialers.keys()

    def stop(self) -> None:
        """Abort all probes."""
        self._is_stopped = True
        for probe in list(self._probes.values()):
            probe.end()

    def add_addresses(self, addresses: Iterable[str]) -> None:
        """Probe the ``HOST:PORT`` addresses that a registry has discovered."""
        dialers = self._links.dialers
        options = self._options
        if self.at_direct_limit and any(path.role == HUB for path in self._advertised.values()):
            return

        # Shuffled, so that no address is skipped every time when only some can be probed.
        for address in sorted(addresses, key=lambda _: self._random()):
            node = self._node_by_address.get(address)
            if node == self._node or node in dialers or address in self._probes:
                continue
            if len(dialers) + len(self._probes) >= options.nodes_max:
                if self._log_throttle.check("many") is not None:
                    log.error(
                        "more than {most} other nodes are in the mesh (mesh.nodes_max); this node skips {address}",
                        most=options.nodes_max,
                        address=address,
                    )
                return
            if len(self._probes) >= options.direct_max:
                return
            self._probe(address)

    def paths_changed(self, advertised: Mapping[int, PathAdvertisement]) -> None:
        """Record the nodes that peers advertise, and dial the hubs among them."""
        self._advertised = advertised
        for path in advertised.values():
            if path.role == HUB:
                self.dial(path)

    def dial(self, path: PathAdvertisement) -> None:
        """Dial a node at the address that a peer advertised."""
        links = self._links
        if links.is_established(path.node) or path.node in links.dropped or not is_tcp_endpoint(path.address):
            return
        if path.node in links.dialers or len(links.dialers) < self._options.nodes_max:
            links.dial_at(path.node, path.address)

    def poll(self) -> None:
        """Stop dialling nodes that have been absent for too long."""
        links = self._links
        disconnected = links.dialers.keys() - links.connected_nodes()
        absent = [node for node in disconnected if not self._is_permanent(node)]
        for node in self._absences.overdue(absent):
            links.stop_dialling(node)

        for address, node in list(self._node_by_address.items()):
            if node != self._node and node not in links.dialers:
                del self._node_by_address[address]

    def _probe(self, address: str, use_previous_secret: bool = False) -> None:
        handshake = self._links.create_handshake(ANY_NODE, use_previous_secret=use_previous_secret)
        has_other_secret = self._links.has_previous_secret and not use_previous_secret

        def done(node: NodeId, reason: str) -> None:
            del self._probes[address]
            if node:
                self._node_by_address[address] = node
                if node != self._node and node not in self._links.dropped:
                    self._links.add(node, endpoint_of(address))
            elif has_other_secret and handshake.peer is not None and not self._is_stopped:
                self._probe(address, use_previous_secret=True)  # A node answered, but did not accept this one.
            elif self._log_throttle.check(address) is not None:
                log.info("no node answers at {address}: {why}", address=address, why=reason)

        probe = self._probes[address] = self._links.create_probe(address, handshake, done)
        probe.begin()


def endpoint_of(address: str) -> str:
    """Convert ``HOST:PORT`` to a Twisted client endpoint string."""
    return format_endpoint("tcp", *host_and_port(address))


def is_tcp_endpoint(address: str) -> bool:
    """Return whether ``address`` is a valid TCP endpoint, the only kind accepted from other nodes."""
    try:
        parse_endpoint(address)
    except ValueError:
        return False
    return address.startswith("tcp:")
