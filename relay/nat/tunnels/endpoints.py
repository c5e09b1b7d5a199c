"""A name that visitors reach, and the tunnels behind it: one, or several of the same user."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from math import log
from typing import Final, Protocol

from relay.errors import Denied, Full, RelayError, Unavailable
from relay.nat.tunnels.metered_stream import MeteredStream
from relay.nat.tunnels.mux_session import ServerMuxSession
from relay.nat.tunnels.quotas import Account, buckets
from relay.util.addresses import NetworkFilter
from relay.util.timer_wheel import TimerWheel
from relay.wire.tunnels.frames import StreamOpenInfo
from relay.wire.tunnels.messages import TunnelRequest
from relay.wire.tunnels.stream import Sink

INWARDS: Final = 0
OUTWARDS: Final = 1
"""From visitors to the client, and back."""


class Ingress(Protocol):
    """Where the visitors of a name come in: a port, or a route of the proxy."""

    port: int
    url: str

    def changed(self) -> None:
        """The name has other tunnels, or other ones are usable."""

    def secret_for(self, tunnel: Tunnel) -> bytes:
        """A new secret of its shortcut; b'' where there is none."""

    def answer(self, tunnel: Tunnel, flow: int, data: bytes) -> None:
        """A datagram for a visitor has come through the carrier."""

    def close(self) -> None:
        """Let nobody in any more; who is in stays."""


class Tunnel:
    """One client's share of a name. ``bytes``: by direction. ``streams``: now; ``opened``, ``refused``: ever."""

    def __init__(
        self,
        name: TunnelEndpoint,
        carrier: ServerMuxSession,
        number: int,
        wanted: TunnelRequest,
        account: Account,
        wheel: TimerWheel,
    ) -> None:
        self.name = name
        self.carrier = carrier
        self.number = number
        self.wanted = wanted
        self.account = account
        self.wheel = wheel
        self.healthy = True
        self.bytes = [0, 0]
        self.streams = self.opened = self.refused = self.credit = 0
        self._buckets = buckets(wanted.bytes_per_s_max, wheel.clock.seconds())

    def open(self, sink: Sink, host: str = "", port: int = 0, to_host: str = "", to_port: int = 0) -> MeteredStream:
        """A stream to the client, for a visitor. Raises ``Full``."""
        account = self.account
        try:
            if account.streams >= account.quota.streams_max:
                raise Full(f"the user has {account.streams} connections, its limit (streams_max of its quota)")
            if account.spent:
                raise Full(account.spent)
            return MeteredStream(self, StreamOpenInfo(self.number, host, port, to_host, to_port), sink)
        except Full:
            self.refused += 1
            raise

    def count(self, direction: int, size: int) -> float:
        """So many bytes pass. For how many seconds no more may; infinity: not today."""
        account = self.account
        self.bytes[direction] += size
        account.today += size
        if 0 < account.quota.bytes_per_day_max < account.today:
            return float("inf")
        if self._buckets is None and account.buckets is None:
            return 0.0
        now = self.wheel.clock.seconds()
        return max(each[direction].take(size, now) for each in (self._buckets, account.buckets) if each is not None)

    def lets_pass(self, direction: int, size: int) -> bool:
        """Count a datagram, unless it is beyond the rate or the quota."""
        if self.count(direction, 0) or self.account.spent:
            self.refused += 1
            return False
        self.count(direction, size)
        return True


class TunnelEndpoint:
    """``wanted``: what its first tunnel asked for, with the name and the host filled in. ``make_door`` may raise
    ``RelayError``."""

    def __init__(
        self, wanted: TunnelRequest, owner: tuple[str, str], make_door: Callable[[TunnelEndpoint], Ingress]
    ) -> None:
        self.wanted = wanted
        self.owner = owner
        self.tunnels: list[Tunnel] = []
        self.refused = 0
        self._networks = NetworkFilter(wanted.allow, wanted.deny)
        self.door = make_door(self)

    def usable(self) -> list[Tunnel]:
        """Those whose service answers. Those of clients that are away only when there are no others."""
        healthy = [each for each in self.tunnels if each.healthy]
        return [each for each in healthy if each.carrier.attached] or healthy

    def choose(self, host: str) -> Tunnel:
        """The tunnel for a new visitor from ``host``. Raises ``Denied`` or ``Unavailable``."""
        try:
            if not self._networks.admits(host):
                raise Denied("this address may not use this tunnel")
            usable = self.usable()
            if not usable:
                raise Unavailable("no service behind this tunnel answers")
        except RelayError:
            self.refused += 1
            raise
        if len(usable) == 1:
            return usable[0]
        if self.wanted.balance == "sticky":
            return max(usable, key=lambda each: _affinity(each, host))
        # Smooth weighted round robin: weights 2 and 1 give a, b, a.
        weights = [each.wanted.weight if self.wanted.balance == "weighted" else 1 for each in usable]
        for each, weight in zip(usable, weights, strict=True):
            each.credit += weight
        chosen = max(usable, key=lambda each: each.credit)
        chosen.credit -= sum(weights)
        return chosen


def _affinity(tunnel: Tunnel, host: str) -> float:
    """Rendezvous hashing with weights: when a tunnel goes, only its visitors move."""
    digest = blake2b(f"{host} {tunnel.carrier.lease.ticket} {tunnel.number}".encode(), digest_size=6).digest()
    return -tunnel.wanted.weight / log((int.from_bytes(digest) + 1) / (2**48 + 1))
