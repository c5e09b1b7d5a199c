"""The public endpoints of tunnels.

A tunnel exposes a service of a relay client (the tunnel client) to external clients. Each endpoint balances the
external connections across one or more tunnels of the same user.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable
from hashlib import blake2b
from math import log
from typing import Final, Protocol

from relay.errors import Denied, Full, RelayError, Unavailable
from relay.nat.tunnels.forwarding import RemoteTunnel
from relay.nat.tunnels.metered_stream import MeteredStream
from relay.nat.tunnels.mux_session import ServerMuxSession
from relay.nat.tunnels.quotas import Account, create_buckets
from relay.util.addresses import NetworkFilter
from relay.util.timer_wheel import TimerWheel
from relay.wire.tunnels.frames import StreamOpenInfo
from relay.wire.tunnels.messages import TunnelRequest
from relay.wire.tunnels.stream import Sink

CLOCK_STEP_S: Final = 0.001


class ByteStream(Protocol):
    """A multiplexed stream with flow control."""

    def write(self, data: bytes) -> object:
        """Queue ``data`` for sending."""

    def pause(self) -> None:
        """Stop delivering data."""

    def resume(self) -> None:
        """Resume delivering data."""

    def close(self) -> None:
        """Close once all data has been sent."""

    def reset(self, reason: str, /) -> None:
        """Close immediately."""


class HalfCloseableStream(ByteStream, Protocol):
    """A stream whose two directions can end separately."""

    def end(self) -> None:
        """Stop writing, but continue reading."""


class Ingress:
    """The public entry point of a tunnel endpoint: a port or a proxy route. By default, the methods do nothing."""

    port = 0
    url = ""

    def listen(self) -> None:
        """Open the port, unless it is open already. Raises ``OSError``."""

    def changed(self) -> None:
        """Handle a change in the endpoint's tunnels or their availability."""

    def secret_for(self, tunnel: Tunnel) -> bytes:
        """Return a new secret that authenticates the tunnel client when it sends datagrams directly over UDP.

        Return b'' if this ingress does not support that.
        """
        return b""

    def send_datagram(self, tunnel: AnyTunnel, flow: int, data: bytes) -> None:
        """Send a datagram from the tunnel client to the external client that ``flow`` identifies."""

    def receive_forwarded(
        self, tunnel: AnyTunnel, source: Hashable, data: bytes, reply: Callable[[bytes], None]
    ) -> None:
        """Handle a datagram that another node has received from the external client ``source``."""

    def close(self) -> None:
        """Stop accepting connections, leaving existing ones open."""


class Tunnel:
    """A tunnel to one client. Several tunnels can serve the same ``TunnelEndpoint``.

    Attributes:
        bytes: The bytes transferred in each direction.
        streams: The number of open streams.
        opened: The total number of streams opened.
        refused: The total number of streams and datagrams rejected.
    """

    def __init__(
        self,
        endpoint: TunnelEndpoint,
        mux_session: ServerMuxSession,
        number: int,
        request: TunnelRequest,
        account: Account,
        wheel: TimerWheel,
    ) -> None:
        self.endpoint = endpoint
        self.mux_session = mux_session
        self.number = number
        self.request = request
        self.account = account
        self.wheel = wheel
        # A takeover must count as later than the tunnel that it replaces, even if the other node's clock is ahead.
        earlier_times = [tunnel.description.opened_at_s + CLOCK_STEP_S for tunnel in endpoint.remote_tunnels]
        self.opened_at_s = max([time.time(), *earlier_times])
        self.healthy = True
        self.bytes = [0, 0]
        self.streams = self.opened = self.refused = self.credit = 0
        self._buckets = create_buckets(request.bytes_per_s_max, wheel.clock.seconds())

    @property
    def label(self) -> str:
        """Identifies the tunnel among those of all nodes."""
        return f"{self.mux_session.label}-{self.number}"

    @property
    def is_attached(self) -> bool:
        """Whether the tunnel's client is connected."""
        return self.mux_session.attached

    def open(self, sink: Sink, host: str = "", port: int = 0, to_host: str = "", to_port: int = 0) -> MeteredStream:
        """Open a stream to the tunnel client for an external connection. Raises ``Full``."""
        account = self.account
        try:
            if account.streams >= account.quota.streams_max:
                raise Full(f"the user has {account.streams} connections, its limit (streams_max of its quota)")
            if account.daily_quota_error:
                raise Full(account.daily_quota_error)
            return MeteredStream(self, StreamOpenInfo(self.number, host, port, to_host, to_port), sink)
        except Full:
            self.refused += 1
            raise

    def charge_bytes(self, direction: int, size: int) -> float:
        """Charge ``size`` bytes against the limits, and return how many seconds to pause.

        The result is infinity if the daily quota is exceeded.
        """
        account = self.account
        self.bytes[direction] += size
        account.bytes_today += size
        if 0 < account.quota.bytes_per_day_max < account.bytes_today:
            return float("inf")
        if self._buckets is None and account.buckets is None:
            return 0.0
        now = self.wheel.clock.seconds()
        return max(pair[direction].take(size, now) for pair in (self._buckets, account.buckets) if pair is not None)

    def allow_datagram(self, direction: int, size: int) -> bool:
        """Return whether the rate limit and quota allow a datagram of ``size`` bytes, and charge for it if so."""
        if self.charge_bytes(direction, 0) or self.account.daily_quota_error:
            self.refused += 1
            return False
        self.charge_bytes(direction, size)
        return True


AnyTunnel = Tunnel | RemoteTunnel


class _ClosedIngress(Ingress):
    """Keeps only the address of an ingress."""

    def __init__(self, ingress: Ingress) -> None:
        self.url = ingress.url
        self.port = ingress.port


class TunnelEndpoint:
    """A public tunnel name, with its port or proxy route (the ingress) and the tunnels that serve it.

    Args:
        request: The first tunnel's request, with the name and host filled in.
        make_ingress: Creates the ingress. It may raise ``RelayError``.
        on_change: Called when a local tunnel opens or its availability changes.
    """

    def __init__(
        self,
        request: TunnelRequest,
        owner: tuple[str, str],
        make_ingress: Callable[[TunnelEndpoint], Ingress],
        on_change: Callable[[], None],
    ) -> None:
        self.request = request
        self.owner = owner
        self.tunnels: list[Tunnel] = []
        self.remote_tunnels: list[RemoteTunnel] = []
        self.refused = 0
        self._on_change = on_change
        self._networks = NetworkFilter(request.allow, request.deny)
        self.ingress = make_ingress(self)

    def local_tunnels_changed(self) -> None:
        """Notify the ingress and the other nodes."""
        self.ingress.changed()
        self._on_change()

    def close(self) -> None:
        """Close the ingress, and drop it, because it refers to this endpoint."""
        self.ingress.close()
        self.ingress = _ClosedIngress(self.ingress)

    def all_tunnels(self) -> list[AnyTunnel]:
        """Return the tunnels on this node and on others."""
        return [*self.tunnels, *self.remote_tunnels]

    def find_tunnel(self, label: str) -> AnyTunnel | None:
        """Return the tunnel that has ``label``, or None."""
        return next((tunnel for tunnel in self.all_tunnels() if tunnel.label == label), None)

    def usable_tunnels(self) -> list[AnyTunnel]:
        """Return the healthy tunnels whose client is connected. If there are none, return all healthy tunnels."""
        healthy = [tunnel for tunnel in self.all_tunnels() if tunnel.healthy]
        return [tunnel for tunnel in healthy if tunnel.is_attached] or healthy

    def choose_tunnel(self, host: str) -> AnyTunnel:
        """Choose the tunnel for a new connection from ``host``. Raises ``Denied`` or ``Unavailable``."""
        try:
            if not self._networks.admits(host):
                raise Denied("this address may not use this tunnel")
            if self.request.hashed_password:
                raise Denied("this tunnel has a password, which only the reverse proxy can check; use its URL")
            usable = self.usable_tunnels()
            if not usable:
                raise Unavailable("the service behind this tunnel is not responding")
        except RelayError:
            self.refused += 1
            raise

        if len(usable) == 1:
            return usable[0]
        if self.request.balance == "sticky":
            return max(usable, key=lambda tunnel: _affinity(tunnel, host))

        # Smooth weighted round robin: weights 2 and 1 give a, b, a.
        weights = [tunnel.request.weight if self.request.balance == "weighted" else 1 for tunnel in usable]
        for tunnel, weight in zip(usable, weights, strict=True):
            tunnel.credit += weight
        chosen = max(usable, key=lambda tunnel: tunnel.credit)
        chosen.credit -= sum(weights)
        return chosen


def _affinity(tunnel: AnyTunnel, host: str) -> float:
    """Score a tunnel by weighted rendezvous hashing.

    With this method, removing a tunnel reassigns only the clients that were using it.
    """
    digest = blake2b(f"{host} {tunnel.label}".encode(), digest_size=6).digest()
    return -tunnel.request.weight / log((int.from_bytes(digest) + 1) / (2**48 + 1))
