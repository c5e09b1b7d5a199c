"""Links to nodes that no file names: found by registries, heard of from other nodes, forgotten when they stay away.

::

    registry ─ address ─▶ probe ─ who is there ─▶ dialler ─▶ link
    a node that links by itself ── its address ───▶ │  └─ lost for ``forget_s`` ─▶ forgotten
    a hub that another node has a link to ────────▶ │

Up to ``direct_max`` nodes every one links to every other. Who comes later, where there are hubs, links to those alone,
and ``relay.cluster.routing.multihop.router`` carries its messages through them. Links that stand are left as they are.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import attrs
import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import clientFromString
from twisted.internet.protocol import Factory
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.cluster.links.frames import LANES
from relay.cluster.links.handshake import ANYBODY, Handshake, Hello
from relay.cluster.links.link import IncomingLink, OutgoingLink
from relay.cluster.links.transport import TcpTransport
from relay.cluster.routing.multihop.codec import HUB, PathAdvertisement
from relay.config.addresses import PORT_MAX, host_and_port, written
from relay.errors import RemoteProtocolError
from relay.util.log_throttle import LogThrottle

log = Logger(namespace="relay.cluster.mesh")

PROBE_S: Final = 5.0
"""Until who is dialled for the first time has said who it is."""
REPEAT_S: Final = 60.0


class DialBackTransport(TcpTransport):
    """Dials back who has linked and names a port alone: at the address that it came from."""

    def __init__(self, node: int, *more: Any) -> None:
        super().__init__(*more)
        self._node = node
        self._accepted = self.incoming  # of the object whose port they come to

    def also(self, other: DialBackTransport) -> None:
        """Accept the links of another purpose, too."""
        self.others[other.purpose] = other
        other._accepted = self.incoming

    def there(self) -> set[int]:
        """The nodes with links both ways. The one to a machine that has vanished stands until TCP gives up; the one
        from it is cut when it falls silent."""
        heard = {link.node for link in self._accepted if link.purpose == self.purpose and not link.ended}
        return {node for node in heard if self.stands(node)}

    def _came(self, link: IncomingLink, hello: Hello) -> None:
        if hello.node == self._node:
            link.end()  # this node found itself
            return
        if hello.address.isascii() and hello.address.isdecimal():
            assert link.transport is not None
            host, port = getattr(link.transport.getPeer(), "host", ""), int(hello.address)
            address = endpoint_of(written(host, port)) if host and 0 < port <= PORT_MAX else ""
            hello = msgspec.structs.replace(hello, address=address)
            dialer = self.others.get(hello.purpose, self).dialers.get(hello.node)
            if dialer is not None and dialer.link is None and address:
                dialer.address = address  # the one that another node told may hold there only
        super()._came(link, hello)

    def point(self, node: int, address: str) -> None:
        """As ``add``; a node that does not answer where it was is dialled there from now on."""
        self.add(node, address)
        if self.dialers[node].absent:
            self.dialers[node].address = address

    def address_of(self, node: int) -> str:
        """Where ``node`` is dialled; '': it is not."""
        dialer = self.dialers.get(node)
        return "" if dialer is None else dialer.address

    def stands(self, node: int) -> bool:
        """Whether frames to ``node`` are taken."""
        dialer = self.dialers.get(node)
        return dialer is not None and dialer.link is not None and dialer.link.stands

    def forget(self, node: int) -> None:
        """As if it had never been there."""
        self.dialers.pop(node).stop()


class AbsenceTracker:
    """For how long nodes have been away."""

    def __init__(self, now_s: Callable[[], float], forget_s: float) -> None:
        self._now_s = now_s
        self._forget_s = forget_s
        self._since: dict[int, float] = {}

    def overdue(self, away: Iterable[int]) -> list[int]:
        """Those of ``away`` that were among them at each call for ``forget_s``."""
        now = self._now_s()
        self._since = {node: self._since.get(node, now) for node in away}
        return [node for node, since in self._since.items() if now - since > self._forget_s]


class AddressProbe:
    """One connection, to hear which node is at an address. ``done(node, why)``: 0, and why, when none has said so."""

    def __init__(
        self,
        address: str,
        handshake: Handshake,
        reactor: Any,
        done: Callable[[int, str], object],
    ) -> None:
        self._done = done
        self._node = 0
        self._link: OutgoingLink | None = None
        self._late = reactor.callLater(PROBE_S, self.end)
        factory = Factory.forProtocol(lambda: OutgoingLink(handshake, (0,) * LANES, self._up, self._lost))
        factory.noisy = False
        self._connecting: Deferred[Any] = clientFromString(reactor, endpoint_of(address)).connect(factory)

    def begin(self) -> None:
        """From now on ``done`` may be called."""
        self._connecting.addCallbacks(self._connected, self._failed)

    def end(self) -> None:
        """It took too long, or is not wanted any more."""
        if self._link is not None:
            self._link.end()
        else:
            self._connecting.cancel()

    def _connected(self, link: OutgoingLink) -> None:
        if not link.ended:
            self._link = link

    def _up(self, link: OutgoingLink, hello: Hello) -> None:
        self._node = hello.node
        link.end()

    def _lost(self, link: OutgoingLink, why: RemoteProtocolError | None) -> None:
        self._tell(str(why or "it closes the connection, or says nothing"))

    def _failed(self, failure: Failure) -> None:
        self._tell(failure.getErrorMessage())

    def _tell(self, why: str) -> None:
        if self._late.active():
            self._late.cancel()
        self._done(self._node, why)


@attrs.frozen(kw_only=True)
class PeerFinderOptions:
    """``nodes_max``: that are dialled. ``direct_max``: see the module; a hub has more than ``nodes_max`` here."""

    nodes_max: int
    direct_max: int
    forget_s: float


class PeerFinder:
    """One per node, whose number is ``node``. ``stays(node)``: that one is never forgotten."""

    def __init__(
        self,
        node: int,
        links: DialBackTransport,
        random: Callable[[], float],
        options: PeerFinderOptions,
        stays: Callable[[int], bool] = lambda node: False,
    ) -> None:
        self._node = node
        self._links = links
        self._random = random
        self._options = options
        self._stays = stays
        self._at: dict[str, int] = {}  # which node was found at an address
        self._asked: dict[str, AddressProbe] = {}
        self._known: Mapping[int, PathAdvertisement] = {}
        self._absences = AbsenceTracker(links.reactor.seconds, options.forget_s)
        self._seldom = LogThrottle(links.reactor, REPEAT_S)

    @property
    def crowded(self) -> bool:
        """Whether this node makes no more links but to hubs."""
        return len(self._known.keys() | self._links.dialers.keys()) >= self._options.direct_max

    def stop(self) -> None:
        """Ask no more."""
        for probe in list(self._asked.values()):
            probe.end()

    def found(self, addresses: Iterable[str]) -> None:
        """A registry has seen them, as ``HOST:PORT``."""
        dialers, options = self._links.dialers, self._options
        if self.crowded and any(each.role == HUB for each in self._known.values()):
            return
        # In any order: where not all are asked at once, none is always left out.
        for address in sorted(addresses, key=lambda _: self._random()):
            node = self._at.get(address)
            if node == self._node or node in dialers or address in self._asked:
                continue
            if len(dialers) + len(self._asked) >= options.nodes_max:
                if self._seldom.due("many") is not None:
                    log.error(
                        "more than {most} other nodes are in the mesh (mesh.nodes_max); this node leaves out {address}",
                        most=options.nodes_max, address=address,
                    )  # fmt: skip
                return
            if len(self._asked) >= options.direct_max:
                return
            self._ask(address)

    def learn(self, known: Mapping[int, PathAdvertisement]) -> None:
        """Who there is, by what the linked nodes say."""
        self._known = known
        for path in known.values():
            if path.role == HUB:
                self.dial(path)

    def dial(self, path: PathAdvertisement) -> None:
        """Link to a node where another one reaches it."""
        links = self._links
        if links.stands(path.node) or path.node in links.dropped or not _is_tcp(path.address):
            return
        if path.node in links.dialers or len(links.dialers) < self._options.nodes_max:
            links.point(path.node, path.address)

    def look(self) -> None:
        """Forget those who are gone for good."""
        links = self._links
        for node in self._absences.overdue(n for n in links.dialers.keys() - links.there() if not self._stays(n)):
            links.forget(node)
        for address, node in list(self._at.items()):
            if node != self._node and node not in links.dialers:
                del self._at[address]

    def _ask(self, address: str) -> None:
        def done(node: int, why: str) -> None:
            del self._asked[address]
            if node:
                self._at[address] = node
                if node != self._node and node not in self._links.dropped:
                    self._links.add(node, endpoint_of(address))
            elif self._seldom.due(address) is not None:
                log.info("no node answers at {address}: {why}", address=address, why=why)

        probe = self._asked[address] = AddressProbe(address, self._links.handshake(ANYBODY), self._links.reactor, done)
        probe.begin()


def endpoint_of(address: str) -> str:
    """Twisted's client endpoint string for ``HOST:PORT``."""
    host, port = host_and_port(address)
    return f"tcp:{host.replace(':', chr(92) + ':')}:{port}"


def _is_tcp(address: str) -> bool:
    """Whether it is an endpoint that another node may have this one dial."""
    try:
        clientFromString(None, address)  # only its syntax is looked at
    except (ValueError, TypeError, KeyError, IndexError, OSError):
        return False
    return address.startswith(("tcp:", "tcp6:"))
