"""Detects the type of NAT in front of a socket by comparing the addresses that STUN servers report.

The result is one of these types:

    easy       Every server saw the same address and port, so peers will see them too.
    stepping   The ports advance in small steps, so the next one can be predicted.
    random     The ports follow no pattern.
    unknown    Only one server replied.
    silent     No server replied: either none is available, or UDP is blocked.

The first server is also queried with low IP time-to-live (TTL) values. The lowest TTL that gets a reply approximates
the number of hops to that server. Hole punching uses half of that TTL for its first probes, which must pass the local
NATs but expire before they reach the peer's NAT. That is only an estimate, so later attempts try other values.

Timeouts are measured by counting calls to ``tick`` instead of reading a clock, so that a stalled process does not time
out early.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Final, Literal

import msgspec

from relay.errors import RemoteProtocolError
from relay.nat.ice import stun
from relay.nat.ice.address_policy import scope_of
from relay.nat.ice.stun import HostPort, StunMessage

Kind = Literal["easy", "stepping", "random", "unknown", "silent"]

TICK_S: Final = 0.025
SERVERS_MAX: Final = 4
STEP_MAX: Final = 16
"""If consecutively assigned ports differ by more than this, the NAT is classified as ``random``."""
TTLS: Final = (4, 6, 8, 12)
TTL_FALLBACK: Final = 7
"""The TTL for hole punching probes if none of the low TTLs in ``TTLS`` is enough to reach the server."""
TTL_PAST_ONE_ROUTER: Final = 2
TTL_UNLIMITED: Final = 64
RETRY_TICKS: Final = (4, 12, 28, 48)
REMAINING_REPLIES_TICKS: Final = 20
"""How many ticks to wait for the remaining STUN servers after the first one has replied."""
FIRST_REPLY_TICKS: Final = 80


class NatProfile(msgspec.Struct, frozen=True, omit_defaults=True):
    """The type of a NAT and how it maps addresses.

    ``outside`` is the public address that the last STUN server saw. If the NAT assigns ports in regular steps, ``step``
    is the difference between consecutive ports.
    """

    kind: Kind = "silent"
    outside: tuple[str, int] | None = None
    step: int = 0


def classify_nat(seen: Sequence[HostPort], local: Sequence[HostPort] = ()) -> NatProfile:
    """Classify a NAT from the addresses that the servers saw, given in query order."""
    if not seen:
        return NatProfile()
    last = seen[-1]
    if len(set(seen)) == 1:
        is_conclusive = len(seen) > 1 or last in local
        return NatProfile("easy" if is_conclusive else "unknown", last)

    steps = [after[1] - before[1] for before, after in pairwise(seen)]
    has_small_steps = all(0 < step <= STEP_MAX for step in steps) or all(0 < -step <= STEP_MAX for step in steps)
    if has_small_steps and len({host for host, _ in seen}) == 1:
        return NatProfile("stepping", last, min(steps, key=abs))
    return NatProfile("random", last)


def ttl_for_retry(estimated_ttl: int, failures: int) -> int:
    """Return the TTL for the opening probes of a method that has failed ``failures`` times.

    A low TTL suits a nearby peer whose NAT has no firewall. A high one is needed to reach a distant carrier NAT.
    """
    ttls = (estimated_ttl, TTL_PAST_ONE_ROUTER, TTL_UNLIMITED, TTL_PAST_ONE_ROUTER + 1, estimated_ttl * 3 // 2)
    return ttls[failures % len(ttls)]


class NatDetector:
    """Queries STUN servers to determine the NAT type and a suitable TTL (``ttl``) for hole punching probes.

    It calls ``send(datagram, address, ttl)``, where a TTL of 0 means the default. Given a ``call_id``, it also asks the
    servers for address proofs (``relay.nat.address_proofs``).
    """

    def __init__(
        self,
        servers: Sequence[HostPort],
        send: Callable[[bytes, HostPort, int], object],
        random: Callable[[int], bytes],
        call_id: bytes = b"",
    ) -> None:
        self.proofs_by_host: dict[str, bytes] = {}
        self.ttl = TTL_FALLBACK
        self.alternate_address: HostPort | None = None
        """The first server's second address and port, if it has them (RFC 5780)."""
        distinct_servers = list(dict.fromkeys(servers))
        self._mapped_by_server: dict[HostPort, HostPort | None] = dict.fromkeys(distinct_servers[:SERVERS_MAX])
        self._send = send
        self._request_attributes = {stun.ADDRESS_PROOF: call_id} if call_id else {}
        self._random = random
        self._pending: dict[bytes, tuple[HostPort, int]] = {}
        self._ticks = 0
        self._deadline_tick = FIRST_REPLY_TICKS

    @property
    def done(self) -> bool:
        """Whether all servers have replied or the wait has timed out."""
        return self._ticks >= self._deadline_tick or None not in self._mapped_by_server.values()

    @property
    def mapped_addresses(self) -> list[HostPort]:
        """This socket's public address as reported by each server that has replied so far."""
        return [address for address in self._mapped_by_server.values() if address is not None]

    def start(self) -> None:
        """Send the initial binding requests."""
        for server in list(self._mapped_by_server)[:1]:
            for ttl in TTLS:
                self._query(server, ttl)
        for server in list(self._mapped_by_server):
            self._query(server, 0)

    def tick(self) -> None:
        """Retransmit unanswered requests when due. Call this every ``TICK_S``."""
        self._ticks += 1
        if self._ticks in RETRY_TICKS:
            unanswered = [server for server, address in self._mapped_by_server.items() if address is None]
            for server in unanswered:
                self._query(server, 0)

    def receive(self, datagram: bytes, source: HostPort) -> None:
        """Handle a datagram, ignoring it unless it answers one of the requests."""
        try:
            response = stun.decode(datagram)
        except RemoteProtocolError:
            return
        server, ttl = self._pending.get(response.transaction, (None, 0))
        mapped_address = response.attributes.get(stun.XOR_MAPPED_ADDRESS)
        if server is None or server != source or response.kind != stun.SUCCESS or mapped_address is None:
            return

        if stun.ADDRESS_PROOF in response.attributes and len(self.proofs_by_host) < SERVERS_MAX:
            self.proofs_by_host[mapped_address[0]] = response.attributes[stun.ADDRESS_PROOF]
        if ttl:
            self.ttl = min(self.ttl, ttl // 2)
        self._mapped_by_server[server] = mapped_address
        self._deadline_tick = min(self._deadline_tick, self._ticks + REMAINING_REPLIES_TICKS)

        other = response.attributes.get(stun.OTHER_ADDRESS)
        if other is not None and self.alternate_address is None and scope_of(other[0]) == scope_of(server[0]):
            self.alternate_address = other
            for alternate in (other, (other[0], server[1])):
                if alternate not in self._mapped_by_server and len(self._mapped_by_server) < SERVERS_MAX:
                    self._mapped_by_server[alternate] = None
                    self._query(alternate, 0)

    def _query(self, server: HostPort, ttl: int) -> None:
        transaction = self._random(stun.TRANSACTION_BYTES)
        self._pending[transaction] = server, ttl
        request = StunMessage(stun.BINDING, stun.REQUEST, transaction, self._request_attributes)
        self._send(stun.encode(request), server, ttl)
