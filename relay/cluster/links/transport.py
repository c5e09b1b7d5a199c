"""Maintains TCP links to all other nodes, implementing :class:`relay.interfaces.INodeTransport`.

Each node dials every other node. A node sends on the links that it dialled, and receives on the links that it accepted.
Two nodes that dial each other at the same time therefore never create a redundant connection. When a link is lost, the
attempt to dial it again also shows whether the peer is alive::

    waiting ──time──▶ dialling ──connected──▶ handshake ──────▶ up ──lost──▶ dialling at once ──failed──▶ unreachable
       ▲                 │ failed                  │ refused     │ protocol error, or a second early break       │
       └─────────────────┴─────────────────────────┴─────────────┴───────────────────────────────────────────────┘

The delay between attempts doubles from ``retry_s_min`` to ``retry_s_max``, with jitter. It is reset once a link has
lasted ``STABLE_S`` seconds.

A link breaks *early* if it lasts less than ``STABLE_S`` seconds. After one early break, the node is still redialled
immediately, so that a node that dies just after starting is detected quickly. After two early breaks in a row, further
attempts are delayed. Without this delay, a network that breaks every link would cause constant handshakes.

A node that is not in the configuration may connect if it knows the secret. It is treated as a node that is joining the
cluster, and is dialled at the address in its hello (its first handshake message). A removed node (see
``membership.removed_nodes``) is no longer dialled, unless it sends something that may need a response.

A known node whose hello announces a different address may have moved. However, an announced address is not always
reachable from this node. Attempts therefore alternate between the old address and the new one until a link is
established.

Raft traffic and client messages use separate ``TcpTransport`` objects, each with its own outgoing links. All incoming
connections arrive on one port, where the Raft transport accepts them. The ``purpose`` field of the hello then
determines which transport receives the connection's frames.

By default, the delay between attempts starts at 25 to 50 ms and grows to 2 seconds. A removed node that sends votes or
entries gets a link back because the local log may be the outdated one. A node in ``peers`` that was never a voter or
learner is dialled, because it may join.
"""

from __future__ import annotations

from collections.abc import Callable
from ipaddress import IPv6Address
from typing import Any, Final

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IAddress, IDelayedCall
from twisted.internet.protocol import Factory
from twisted.internet.task import LoopingCall
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.cluster.links.frames import KEEPALIVE
from relay.cluster.links.handshake import (
    PROBE,
    RAFT,
    REFUSED_SECRET,
    REFUSED_VERSION,
    Handshake,
    Hello,
    LinkRefused,
)
from relay.cluster.links.link import IncomingLink, OutgoingLink
from relay.cluster.links.link_log import LinkLog
from relay.config._server_address import parse_endpoint
from relay.errors import RemoteProtocolError
from relay.interfaces import INodeTransport, IRaftReceiver
from relay.interfaces.link_version import IncompatibleNodes
from relay.util.backoff import backoff_s, equal_jitter
from relay.util.dialer import dialer_for
from relay.util.node_ids import NodeId
from relay.util.reactor_interface import IReactor
from relay.wire.secure import KEY_BYTES

POLL_INTERVAL_S: Final = 1.0
"""The interval at which links are checked for silence."""
HANDSHAKES_PER_SOURCE_MAX: Final = 8
"""The maximum number of unfinished handshakes from one remote address.

The limit is high enough for several nodes on one host, or behind one NAT, to start at the same time. It is no more than
an eighth of the default ``links_max``, so one address cannot use up all connections.
"""
STABLE_S: Final = 2.0
"""The number of seconds that a link must last to count as a successful attempt, which resets the backoff."""


@attrs.frozen(kw_only=True)
class LinkOptions:
    """Limits and timeouts for links."""

    frame_bytes_max: int = 4 << 20  # above the largest append: a 2 MiB proposal after 512 KiB of others
    lane_bytes_max: tuple[int, int, int] = (4 << 20, 32 << 20, 4 << 20)  # queued per node, for each lane
    links_max: int = 64  # concurrent incoming connections
    handshake_s: float = 5.0
    stalled_polls_max: int = 10  # a link that makes no progress for this many polls is aborted
    retry_s_min: float = 0.05
    retry_s_max: float = 2.0
    repeat_s: float = 60.0


@implementer(INodeTransport)
class TcpTransport:
    """Dials and accepts links, and passes incoming frames to ``receiver``.

    Args:
        hello: Builds this node's hello (its first handshake message) for the given peer.
        check: Examines a peer's hello, and returns ``(code, reason)`` to refuse the peer or None to accept it.
        on_hello: Called with the peer's hello after each successful handshake.
        refused: Called when the handshake of an outgoing link is refused.
        previous_secret_for: While the secret is being changed, returns the previous one that is shared with a peer.
    """

    def __init__(
        self,
        reactor: IReactor,
        secret: bytes,
        hello: Callable[[int], Hello],
        check: Callable[[Hello], tuple[int, str] | None],
        on_hello: Callable[[Hello], object],
        refused: Callable[[int, LinkRefused], object],
        random: Callable[[], float],
        random_bytes: Callable[[int], bytes],
        options: LinkOptions | None = None,
        purpose: int = RAFT,
        secret_for: Callable[[Hello], bytes] | None = None,
        previous_secret_for: Callable[[Hello], bytes] | None = None,
    ) -> None:
        self.reactor = reactor
        self.purpose = purpose
        self.siblings: dict[int, TcpTransport] = {}
        """The other transports whose incoming links this one accepts, keyed by the ``purpose`` in a link's hello."""
        self.port: Any = None
        self.options = options or LinkOptions()
        self.receiver: IRaftReceiver | None = None
        self.incoming: dict[IncomingLink, None] = {}  # oldest first
        self.dialers: dict[int, Dialer] = {}
        self.dropped: dict[int, str] = {}  # removed nodes and their last addresses
        self.refusals = 0  # links that were refused or ended with a protocol error
        self.incompatible_nodes = IncompatibleNodes(reactor.seconds)  # by host
        self._secret = secret
        self._secret_for = secret_for
        self._previous_secret_for = previous_secret_for
        self._hello = hello
        self._check = check
        self._on_hello = on_hello
        self._on_refused = refused
        self._random = random
        self._random_bytes = random_bytes
        self._stopped = False
        self.link_log = LinkLog(reactor, self.options.repeat_s, "" if purpose == RAFT else " for messages")
        self._poller = LoopingCall(self._poll)
        self._poller.clock = reactor

    @property
    def has_previous_secret(self) -> bool:
        """Whether the secret is being changed, so that a peer may know only the previous one."""
        return self._previous_secret_for is not None

    # --- lifecycle ------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start dialling, and start checking links for silence."""
        self._poller.start(POLL_INTERVAL_S, now=False)
        for dialer in list(self.dialers.values()):
            dialer.dial()

    def stop(self) -> None:
        """End all links."""
        self._stopped = True
        if self._poller.running:
            self._poller.stop()
        for dialer in list(self.dialers.values()):
            dialer.stop()
        for link in list(self.incoming):
            link.end()

    def set_receiver(self, receiver: IRaftReceiver) -> None:
        """Report frames and link events to ``receiver``, starting with the links that are already up."""
        self.receiver = receiver
        for node, dialer in self.dialers.items():
            if dialer.link is not None and dialer.link.is_established:
                receiver.linked(node)

    def add(self, node: NodeId, address: str) -> None:
        """Dial ``node`` at ``address``, a Twisted client endpoint string.

        If the node has already been added, nothing changes.
        """
        if node not in self.dialers:
            self.dropped.pop(node, None)
            dialer = self.dialers[node] = Dialer(self, node, address)
            if self._poller.running:
                dialer.dial()

    def absent_nodes(self) -> set[NodeId]:
        """Return the nodes that could not be dialled, and have not been reached since."""
        return {node for node, dialer in self.dialers.items() if dialer.is_absent}

    # --- INodeTransport ---------------------------------------------------------------------------------------------

    def send(self, node: NodeId, lane: int, frame: bytes) -> bool:
        """Queue ``frame``. Return False if there is no link or the queue for ``lane`` is full."""
        dialer = self.dialers.get(node)
        return dialer is not None and dialer.link is not None and dialer.link.send(lane, frame)

    def waiting_bytes(self, node: NodeId, lane: int) -> int:
        """Return the number of bytes queued for ``node`` in ``lane``."""
        dialer = self.dialers.get(node)
        return dialer.link.lane_bytes[lane] if dialer is not None and dialer.link is not None else 0

    def drop(self, node: NodeId) -> None:
        """End the links to ``node``, and stop dialling it.

        Dialling resumes if the node is added again, or if it sends a frame other than a keepalive.
        """
        for other in self.siblings.values():
            other.drop(node)
        for link in list(self.incoming):
            if link.node == node and link.purpose != self.purpose:
                link.end()
        dialer = self.dialers.pop(node, None)
        if dialer is not None:
            self.dropped[node] = dialer.address
            dialer.stop()

    # --- incoming -----------------------------------------------------------------------------------------------------

    def accept(self, address: IAddress | None) -> IncomingLink | None:
        """Return the protocol for a new connection, or None to close it."""
        if self._stopped:
            return None

        source = _source(address)
        handshakes: dict[str, list[IncomingLink]] = {}  # pending handshakes by source, oldest first
        for existing in self.incoming:
            if not existing.node:
                handshakes.setdefault(existing.source, []).append(existing)

        evicted = None
        from_source = handshakes.get(source, [])
        if len(from_source) >= HANDSHAKES_PER_SOURCE_MAX:
            evicted = from_source[0]
        elif len(self.incoming) >= self.options.links_max:
            # Evict from the source with the most pending handshakes. An attacker can then block a node only by using as
            # many addresses as there are free links, or the node's own address.
            largest = max(handshakes.values(), key=len, default=None)
            if largest is None:
                self.refusals += 1
                reason = f"there are {self.options.links_max} links, the limit (cluster.links_max)"
                self.link_log.inbound_refused(_host(address), reason)
                return None
            evicted = largest[0]
        if evicted is not None:
            del self.incoming[evicted]
            evicted.end()

        link = IncomingLink(
            self.create_handshake(),
            self.options.frame_bytes_max,
            self._link_accepted,
            self._receive,
            self._incoming_lost,
            source,
        )
        self.incoming[link] = None
        return link

    def _link_accepted(self, link: IncomingLink, hello: Hello) -> None:
        self._on_hello(hello)
        if hello.purpose == PROBE:
            link.close()
            return

        owner = self.siblings.get(hello.purpose, self)
        link.received = owner._receive
        link.deframer.frame_bytes_max = owner.options.frame_bytes_max

        if hello.node in self.dropped:
            self.dropped[hello.node] = hello.address or self.dropped[hello.node]
            if owner is not self:
                link.end()  # a removed node keeps only its Raft links, so that it can learn of its removal
                return
        elif hello.address:
            owner.add(hello.node, hello.address)

        if hello.node in owner.dialers:
            owner.dialers[hello.node].address_announced(hello.address, hello.boot)
            owner.dialers[hello.node].retry_now()

    def _receive(self, node: NodeId, frame: bytes) -> None:
        if node in self.dropped and frame != KEEPALIVE:
            self.add(node, self.dropped[node])
        if self.receiver is not None:
            self.receiver.received(node, frame)

    def _incoming_lost(self, link: IncomingLink, error: RemoteProtocolError | None) -> None:
        self.incoming.pop(link, None)
        if error is None:
            return

        self.refusals += 1
        host = _host(link.transport.getPeer() if link.transport is not None else None)
        if link.node:
            self.link_log.ended(link.node, host, error, dialled=False)
        else:
            self.link_log.inbound_refused(host, error)
        # Anybody can connect, so only a node that knows the secret may raise a problem.
        if isinstance(error, LinkRefused) and error.refusal == REFUSED_VERSION and error.trusted:
            self.incompatible_nodes.record(host)

    # --- outgoing -----------------------------------------------------------------------------------------------------

    def create_handshake(self, node: NodeId = 0, *, purpose: int = 0, use_previous_secret: bool = False) -> Handshake:
        """Create the handshake for a link to ``node``, or for an incoming link if ``node`` is 0.

        Args:
            purpose: What the link is for, if that is not this transport's traffic.
        """
        ephemeral = self._random_bytes(KEY_BYTES) if self._secret else b""
        return Handshake(
            self._secret,
            ephemeral,
            self._hello,
            self._check,
            node,
            purpose or self.purpose,
            secret_for=self._previous_secret_for if use_previous_secret else self._secret_for,
            previous_secret_for=self._previous_secret_for,
        )

    def linked(self, node: NodeId, hello: Hello) -> None:
        """Report that the link to ``node`` is established."""
        self._on_hello(hello)
        self.link_log.changed(node, is_up=True)
        if self.receiver is not None:
            self.receiver.linked(node)

    def unlinked(self, node: NodeId) -> None:
        """Report that the established link to ``node`` was lost."""
        self.link_log.changed(node, is_up=False)
        if self.receiver is not None:
            self.receiver.unlinked(node)

    def unreachable(self, node: NodeId) -> None:
        """Report that the link was lost and the immediate redial failed."""
        if self.receiver is not None:
            self.receiver.unreachable(node)

    def refused(self, node: NodeId, address: object, error: RemoteProtocolError) -> None:
        """Report that the handshake of an outgoing link failed."""
        self.refusals += 1
        self.link_log.refused(node, _host(address), error)
        if isinstance(error, LinkRefused):
            if error.refusal == REFUSED_VERSION:
                self.incompatible_nodes.record(_host(address))
            self._on_refused(node, error)

    def ended(self, node: NodeId, address: object, error: RemoteProtocolError) -> None:
        """Report that the established link to ``node`` ended with a protocol error."""
        self.refusals += 1
        self.link_log.ended(node, _host(address), error, dialled=True)

    def retry_delay_s(self, attempts: int) -> float:
        """Return the delay in seconds after ``attempts`` failed attempts."""
        options = self.options
        return equal_jitter(backoff_s(options.retry_s_min, options.retry_s_max, attempts), 1.0 - self._random())

    # --- liveness checks ----------------------------------------------------------------------------------------------

    def _poll(self) -> None:
        """Abort links that are silent, stalled or too slow to complete the handshake."""
        self.link_log.log_summaries()
        established_polls_max = self.options.stalled_polls_max
        handshake_polls_max = self.options.handshake_s / POLL_INTERVAL_S

        for link in list(self.incoming):
            if link.data_arrived and link.node and not link.ended:
                link.stalled_polls = 0
            else:
                link.stalled_polls += 1
            link.data_arrived = False
            limit = established_polls_max if link.node else handshake_polls_max
            if link.stalled_polls >= limit:
                link.end()

        for dialer in list(self.dialers.values()):
            outgoing = dialer.link
            if outgoing is None:
                continue
            if outgoing.is_established and not outgoing.is_stalled():
                outgoing.stalled_polls = 0
            else:
                outgoing.stalled_polls += 1
            limit = established_polls_max if outgoing.is_established else handshake_polls_max
            if outgoing.stalled_polls >= limit:
                outgoing.end()


class AcceptFactory(Factory):
    """The Twisted factory for incoming links."""

    noisy = False

    def __init__(self, transport: TcpTransport) -> None:
        self._transport = transport

    def buildProtocol(self, addr: Any) -> Any:
        return self._transport.accept(addr)


class _DialFactory(Factory):
    noisy = False

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer

    def buildProtocol(self, addr: Any) -> Any:
        return self._dialer.build_link(addr)


class Dialer:
    """Maintains the outgoing link to one node, reconnecting with exponential backoff."""

    __slots__ = (
        "_alternative",
        "_announced",
        "_attempts",
        "_connecting",
        "_dial_call",
        "_established_at_s",
        "_keep_backoff",
        "_peer_address",
        "_probing",
        "_short_lived_count",
        "_stopped",
        "_transport",
        "_use_alternative",
        "_use_previous_secret",
        "address",
        "established_count",
        "link",
        "node",
    )

    def __init__(self, transport: TcpTransport, node: NodeId, address: str) -> None:
        self.node = node
        self.link: OutgoingLink | None = None  # set while connected
        self.established_count = 0  # the number of times the link was established
        self._transport = transport
        self.address = address
        self._announced = "", 0  # the address and boot ID in the node's last hello
        self._alternative = ""  # another address to try, until a link is up
        self._use_alternative = False  # the next attempt uses the alternative address
        self._peer_address: object = address
        self._attempts = 0  # failures since a link last lasted STABLE_S
        self._short_lived_count = 0  # consecutive short-lived links, with no failed connection in between
        self._established_at_s = 0.0  # when the last link was established
        self._keep_backoff = False  # the delay is not caused by an absent node, so ``retry_now`` must not skip it
        self._probing = False  # this attempt decides whether the node is unreachable
        self._stopped = False
        self._use_previous_secret = False  # this attempt follows one in which the current secret was refused
        self._dial_call: IDelayedCall | None = None
        self._connecting: Deferred[Any] | None = None

    @property
    def is_absent(self) -> bool:
        """Whether dialling has failed and the node has not been reached since."""
        return self._attempts > 0 and self.link is None

    def dial(self) -> None:
        """Connect, unless already connected or connecting."""
        self._dial_call = None
        if self._stopped or self.link is not None or self._connecting is not None:
            return
        if self._use_alternative and self._alternative:
            self.address, self._alternative = self._alternative, self.address
        self._use_alternative = False

        dialer = dialer_for(self._transport.reactor, parse_endpoint(self.address))
        connecting: Deferred[Any] = dialer.connect(_DialFactory(self))
        self._connecting = connecting
        connecting.addCallbacks(self._connected, self._connect_failed)

    def address_announced(self, address: str, boot: int) -> None:
        """Record the address in an authenticated hello from the node."""
        old_address, old_boot = self._announced
        self._announced = (address, boot)
        if address in ("", self.address):
            self._end_link_to_earlier_boot(boot)
            return

        if old_address not in ("", address) and old_boot != boot:
            # It has restarted elsewhere. A link to its old host can look healthy until TCP times out.
            self._transport.link_log.address_changed(self.node, address)
            self._alternative = address
            self._use_alternative = True
            if self.link is not None:
                self.link.end()
            elif self._connecting is not None:
                self._connecting.cancel()
                if self._dial_call is None:
                    self.dial()
        elif self.link is None or not self.link.is_established:
            self._alternative = address

    def _end_link_to_earlier_boot(self, boot: int) -> None:
        """End the link if the node has restarted since it was made, because its name may now lead to another host."""
        link = self.link
        if link is not None and link.handshake.peer is not None and link.handshake.peer.boot != boot:
            link.end()

    def retry_now(self) -> None:
        """Skip the remaining backoff, because the node is known to be up."""
        if self._dial_call is not None and self._dial_call.active() and not self._keep_backoff:
            self._dial_call.cancel()
            self.dial()

    def stop(self) -> None:
        """End the link and stop dialling."""
        self._stopped = True
        if self._dial_call is not None and self._dial_call.active():
            self._dial_call.cancel()
        if self._connecting is not None:
            self._connecting.cancel()
        if self.link is not None:
            self.link.end()

    def build_link(self, address: object) -> OutgoingLink:
        """Build the protocol for a new connection."""
        self._peer_address = address
        handshake = self._transport.create_handshake(self.node, use_previous_secret=self._use_previous_secret)
        return OutgoingLink(handshake, self._transport.options.lane_bytes_max, self._link_up, self._link_lost)

    def _connected(self, link: OutgoingLink) -> None:
        self._connecting = None
        if link.ended:
            return
        self.link = link
        transport: Any = link.transport
        if hasattr(transport, "setTcpNoDelay"):
            transport.setTcpNoDelay(True)

    def _connect_failed(self, failure: Failure) -> None:
        self._connecting = None
        self._use_previous_secret = False
        if self._stopped or failure.check(CancelledError):
            return

        if self._attempts == 0:
            self._transport.link_log.connect_failed(self.node, self.address, failure.getErrorMessage())
        self._short_lived_count = 0
        if self._probing:
            self._probing = False
            self._transport.unreachable(self.node)
        self._retry()

    def _link_up(self, link: OutgoingLink, hello: Hello) -> None:
        self.link = link
        self.established_count += 1
        self._alternative = ""
        self._established_at_s = self._transport.reactor.seconds()
        self._probing = False
        self._transport.linked(self.node, hello)

    def _link_lost(self, link: OutgoingLink, error: RemoteProtocolError | None) -> None:
        self.link = None
        used_previous_secret = self._use_previous_secret
        self._use_previous_secret = False
        if link.was_up:
            self._established_link_lost(error)
            return
        if self._stopped:
            return
        refusal = error.refusal if isinstance(error, LinkRefused) and error.by_peer else None
        if refusal == REFUSED_SECRET and not used_previous_secret and self._transport.has_previous_secret:
            self._use_previous_secret = True
            self.dial()
            return

        if error is not None:
            self._transport.refused(self.node, self._peer_address, error)
        if self._probing:
            # The port accepts connections but the handshake failed, so the node is starting or stopping.
            self._probing = False
            self._transport.unreachable(self.node)
        self._retry()

    def _established_link_lost(self, error: RemoteProtocolError | None) -> None:
        """Handle the loss of an established link."""
        transport = self._transport
        transport.unlinked(self.node)
        if self._stopped:
            return
        if error is not None:
            transport.ended(self.node, self._peer_address, error)

        if transport.reactor.seconds() - self._established_at_s >= STABLE_S:
            self._attempts = self._short_lived_count = 0
        else:
            self._short_lived_count += 1

        self._probing = error is None
        if self._probing and self._short_lived_count <= 1:
            self.dial()
        else:
            self._schedule_dial(max(self._short_lived_count - 2, 0), keep_backoff=True)

    def _retry(self) -> None:
        if not self._stopped:
            self._use_alternative = bool(self._alternative)
            self._schedule_dial(self._attempts, keep_backoff=False)
            self._attempts += 1

    def _schedule_dial(self, attempts: int, *, keep_backoff: bool) -> None:
        self._keep_backoff = keep_backoff
        transport = self._transport
        self._dial_call = transport.reactor.callLater(transport.retry_delay_s(attempts), self.dial)


def _host(address: object) -> str:
    """Return the host of ``address``, for logging."""
    return getattr(address, "host", None) or str(address)


def _source(address: object) -> str:
    """Return the key under which connections from one source are counted against the limits.

    For IPv4, the key is the IP address. For IPv6, it is the /64 network, because a single host can usually use every
    address in that network.
    """
    host = _host(address)
    if ":" not in host:
        return host
    try:
        ip = IPv6Address(host)
    except ValueError:
        return host
    if ip.ipv4_mapped is not None:
        return str(ip.ipv4_mapped)
    network = int(ip) >> 64 << 64
    return str(IPv6Address(network))
