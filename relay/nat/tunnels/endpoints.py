"""The public endpoints of tunnels.

A tunnel exposes a service of a relay client (the tunnel client) to external clients. Each endpoint balances the
external connections across one or more tunnels of the same user.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from math import log
from typing import Protocol

from relay.errors import Denied, Full, RelayError, Unavailable
from relay.nat.tunnels.metered_stream import MeteredStream
from relay.nat.tunnels.mux_session import ServerMuxSession
from relay.nat.tunnels.quotas import Account, create_buckets
from relay.util.addresses import NetworkFilter
from relay.util.timer_wheel import TimerWheel
from relay.wire.tunnels.frames import StreamOpenInfo
from relay.wire.tunnels.messages import TunnelRequest
from relay.wire.tunnels.stream import Sink


class Ingress(Protocol):
    """The public entry point of a tunnel endpoint: a port or a proxy route."""

    port: int
    url: str

    def changed(self) -> None:
        """Handle a change in the endpoint's tunnels or their availability."""

    def secret_for(self, tunnel: Tunnel) -> bytes:
        """Return a new secret that authenticates the tunnel client when it sends datagrams directly over UDP.

        Return b'' if this ingress does not support that.
        """

    def send_datagram(self, tunnel: Tunnel, flow: int, data: bytes) -> None:
        """Send a datagram from the tunnel client to the external client that ``flow`` identifies."""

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
        self.healthy = True
        self.bytes = [0, 0]
        self.streams = self.opened = self.refused = self.credit = 0
        self._buckets = create_buckets(request.bytes_per_s_max, wheel.clock.seconds())

    @property
    def label(self) -> str:
        """Identifies the tunnel among those of all nodes."""
        return f"{self.mux_session.label}-{self.number}"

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


class TunnelEndpoint:
    """A public tunnel name, with its port or proxy route (the ingress) and the tunnels that serve it.

    Args:
        request: The first tunnel's request, with the name and host filled in.
        make_ingress: Creates the ingress. It may raise ``RelayError``.
    """

    def __init__(
        self, request: TunnelRequest, owner: tuple[str, str], make_ingress: Callable[[TunnelEndpoint], Ingress]
    ) -> None:
        self.request = request
        self.owner = owner
        self.tunnels: list[Tunnel] = []
        self.refused = 0
        self._networks = NetworkFilter(request.allow, request.deny)
        self.ingress = make_ingress(self)

    def usable_tunnels(self) -> list[Tunnel]:
        """Return the healthy tunnels whose client is connected. If there are none, return all healthy tunnels."""
        healthy = [tunnel for tunnel in self.tunnels if tunnel.healthy]
        return [tunnel for tunnel in healthy if tunnel.mux_session.attached] or healthy

    def choose_tunnel(self, host: str) -> Tunnel:
        """Choose the tunnel for a new connection from ``host``. Raises ``Denied`` or ``Unavailable``."""
        try:
            if not self._networks.admits(host):
                raise Denied("this address may not use this tunnel")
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


def _affinity(tunnel: Tunnel, host: str) -> float:
    """Score a tunnel by weighted rendezvous hashing.

    With this method, removing a tunnel reassigns only the clients that were using it.
    """
    digest = blake2b(f"{host} {tunnel.mux_session.lease.ticket} {tunnel.number}".encode(), digest_size=6).digest()
    return -tunnel.request.weight / log((int.from_bytes(digest) + 1) / (2**48 + 1))
