"""Keeps track of which node is at each discovered address, for a cluster whose nodes are not listed in ``peers``.

A *probe* is a link handshake with the purpose ``PROBE``. It tells both sides the other's authenticated hello, and then
the connection is closed. Unlike a link, it succeeds between nodes that must not work together, such as two with the
same number, and neither side records the other. ``founding`` draws the conclusions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from twisted.logger import Logger

from relay.cluster.links.handshake import ANY_NODE, PROBE, REFUSED_PROTOCOL, REFUSED_VERSION, Hello
from relay.cluster.membership.peer_finder import AddressProbe, DialBackTransport, is_tcp_endpoint
from relay.config._server_address import parse_endpoint
from relay.config.addresses import format_host_port
from relay.interfaces import IRegistry
from relay.util.log_throttle import LogThrottle
from relay.util.node_ids import NodeId

log = Logger()

FORGET_S: Final = 60.0
"""An address is forgotten once it has neither been discovered nor answered for this long."""
REPEAT_S: Final = 60.0


class Survey:
    """Probes the addresses that discovery reports, and those from which other nodes probe this one.

    Args:
        on_change: Called after each probe, whichever side began it.

    Attributes:
        hellos: The latest hello from each address. An entry is removed when a probe of its address fails.
        incompatible: The addresses of nodes that cannot be probed, because they run another version of relay.
    """

    def __init__(
        self, links: DialBackTransport, registries: Sequence[IRegistry], on_change: Callable[[], object]
    ) -> None:
        self.hellos: dict[str, Hello] = {}
        self.incompatible: set[str] = set()
        self._links = links
        self._registries = registries
        self._on_change = on_change
        self._seen_at_s: dict[str, float] = {}  # when each address was last discovered, or last answered
        self._unexplored: set[str] = set()
        self._probes: dict[str, AddressProbe] = {}
        self.is_running = False
        self._log_throttle = LogThrottle(links.reactor, REPEAT_S)

    @property
    def is_exploring(self) -> bool:
        """Whether the first probe of some address has yet to finish."""
        return bool(self._unexplored)

    def start(self, port: int) -> None:
        """Start discovering addresses, and announce that this node accepts links on ``port``."""
        self.is_running = True
        for registry in self._registries:
            registry.start(port, self._addresses_found)

    def stop(self) -> None:
        """Stop discovery, and abort all probes."""
        if not self.is_running:
            return
        self.is_running = False
        for registry in self._registries:
            registry.stop()
        for probe in list(self._probes.values()):
            probe.end()

    def refresh(self, is_current: Callable[[Hello], bool]) -> None:
        """Probe every address again, except those whose latest hello ``is_current``."""
        cutoff_s = self._links.reactor.seconds() - FORGET_S
        for address, seen_at_s in list(self._seen_at_s.items()):
            if address in self._probes:
                continue
            hello = self.hellos.get(address)
            if seen_at_s < cutoff_s:
                del self._seen_at_s[address]
                self.hellos.pop(address, None)
                self.incompatible.discard(address)
            elif hello is None or not is_current(hello):
                self._probe(address)

    def probe_received(self, hello: Hello) -> None:
        """Record that another node has probed this one."""
        if not self.is_running or not is_tcp_endpoint(hello.address):
            return
        server = parse_endpoint(hello.address)
        address = format_host_port(server.host, server.port)
        if self._remember(address):
            self.hellos[address] = hello
            self._on_change()

    def _addresses_found(self, addresses: Iterable[str]) -> None:
        for address in addresses:
            is_new = address not in self._seen_at_s
            if self._remember(address) and is_new:
                self._unexplored.add(address)
                self._probe(address)

    def _remember(self, address: str) -> bool:
        """Add or renew an address. Return False if there is no room for it."""
        addresses_max = self._links.options.links_max
        if address not in self._seen_at_s and len(self._seen_at_s) >= addresses_max:
            if self._log_throttle.check("many") is not None:
                log.error(
                    "cluster.find leads to more than {most} addresses (cluster.links_max); this node skips {address}",
                    most=addresses_max,
                    address=address,
                )
            return False
        self._seen_at_s[address] = self._links.reactor.seconds()
        return True

    def _probe(self, address: str, use_previous_secret: bool = False) -> None:
        if not self.is_running:
            return
        links = self._links
        handshake = links.create_handshake(ANY_NODE, purpose=PROBE, use_previous_secret=use_previous_secret)

        def done(node: NodeId, reason: str) -> None:
            del self._probes[address]
            if not self.is_running:
                return
            if not node and handshake.peer is not None and links.has_previous_secret and not use_previous_secret:
                self._probe(address, use_previous_secret=True)  # A node answered, but did not accept this one.
                return

            self._unexplored.discard(address)
            self.incompatible.discard(address)
            if node:
                assert handshake.peer is not None
                self._remember(address)
                self.hellos[address] = handshake.peer
            else:
                self._probe_failed(address, probe.refusal, reason)
            self._on_change()

        probe = self._probes[address] = links.create_probe(address, handshake, done)
        probe.begin()

    def _probe_failed(self, address: str, refusal: int, reason: str) -> None:
        self.hellos.pop(address, None)
        if refusal in (REFUSED_VERSION, REFUSED_PROTOCOL):
            self.incompatible.add(address)
        if self._log_throttle.check(f"{address} {refusal}") is not None:
            log.info("no node of this cluster answers at {address}: {why}", address=address, why=reason)
