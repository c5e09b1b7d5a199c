"""Authenticates and handles TURN requests (RFC 8656), without I/O.

    Allocate           Create a relayed UDP port for the client. EVEN-PORT may reserve the next port for 30 s.
    Refresh            Extend the allocation by up to an hour. A lifetime of 0 deletes it.
    CreatePermission   Allow traffic to and from peer addresses for 300 s.
    ChannelBind        Bind a channel number to a peer's address and port for 600 s.

The server stores nothing for an unauthenticated request. It replies with a nonce, in a response that is at most three
times the size of the request. A client whose credentials have expired cannot create an allocation, but can continue to
use and refresh an allocation that it already has.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Any, Final, Protocol

from relay.config.direct import Turn
from relay.errors import RemoteProtocolError
from relay.nat.ice import stun
from relay.nat.ice.binding import AMPLIFICATION_MAX
from relay.nat.ice.stun import HostPort, StunMessage
from relay.nat.ice.turn import accounts as accounts
from relay.nat.ice.turn.allocation import Allocation, ChannelBinding, ClientTransport, RelayedPort, RelayState
from relay.nat.ice.turn.peer_policy import PeerPolicy, Verdict

LIFETIME_S: Final = 600
LIFETIME_S_MAX: Final = 3600
PERMISSION_S: Final = 300
CHANNEL_S: Final = 600
RESERVED_S: Final = 30
CHANNELS: Final = range(0x4000, 0x8000)
"""The valid channel numbers. RFC 8656 stops at 0x4FFF, but RFC 5766 clients use numbers up to 0x7FFF."""
UDP: Final = 17
FAMILIES: Final = {1: False, 2: True}
"""Maps each REQUESTED-ADDRESS-FAMILY value to whether it means IPv6."""
RESERVE: Final = 0x80
MESSAGE_BYTES_MAX: Final = 65_555

REASONS: Final = {
    400: "Bad Request",
    401: "Unauthorized",
    403: "Forbidden",
    420: "Unknown Attribute",
    437: "Allocation Mismatch",
    438: "Stale Nonce",
    440: "Address Family not Supported",
    441: "Wrong Credentials",
    442: "Unsupported Transport Protocol",
    443: "Peer Address Family Mismatch",
    486: "Allocation Quota Reached",
    508: "Insufficient Capacity",
}

Attributes = dict[int, Any]
"""STUN attributes by number, as in ``StunMessage``."""


class RelayAllocator(Protocol):
    """Provides the TURN server with sockets, address information and randomness."""

    def open(self, host: str, ports: range, count: int) -> list[tuple[RelayedPort, int]]:
        """Open ``count`` consecutive ports, starting at one of the numbers in ``ports``. Return [] on failure."""

    def serve(self, relay: RelayedPort, allocation: Allocation) -> None:
        """Deliver the datagrams that arrive on ``relay`` to ``allocation``."""

    def close(self, relay: RelayedPort) -> None:
        """Close a relayed port."""

    def is_own(self, host: str) -> bool:
        """Return whether the address belongs to this host."""

    def own_ports(self) -> Collection[int]:
        """Return the ports on which the node listens."""

    def random_bytes(self, size: int) -> bytes:
        """Return cryptographically secure random bytes."""


class _Refusal(Exception):
    """Rejects a request with a STUN error code."""


class TurnServer:
    """Manages TURN allocations. ``refused`` counts rejected requests by error code.

    ``wall`` returns Unix time, for credentials. ``clock`` is used for all other timing. ``on_quota`` is called with
    the username when an allocation is refused because of a quota.
    """

    def __init__(
        self,
        config: Turn,
        secret: bytes,
        allocator: RelayAllocator,
        clock: Callable[[], float],
        wall: Callable[[], float],
        on_quota: Callable[[str], None] = lambda username: None,
    ) -> None:
        self.traffic = RelayState()
        self.accounts = accounts.Accounts(config, clock)
        self.refused = dict.fromkeys(REASONS, 0)
        self._on_quota = on_quota
        self._config = config
        self._secret = secret
        self._allocator = allocator
        self._clock = clock
        self._wall = wall
        self._peers = PeerPolicy(config, allocator.is_own, allocator.own_ports)
        self._reserved: dict[bytes, tuple[RelayedPort, HostPort, accounts.Account, float]] = {}
        self._methods = {
            stun.REFRESH: self._refresh,
            stun.CREATE_PERMISSION: self._permit,
            stun.CHANNEL_BIND: self._bind,
        }

    def reconfigure(self, config: Turn, secret: bytes) -> None:
        """Use a new configuration and secret for future requests."""
        self._config = self.accounts.config = config
        self._secret = secret
        self._peers = PeerPolicy(config, self._allocator.is_own, self._allocator.own_ports)

    def credentials(self, realm: str, user: str, left_s: float = math.inf) -> tuple[str, str]:
        """Return a username and password for ``user``.

        They expire after the configured ``credentials_s`` or after ``left_s`` seconds, whichever is shorter.
        """
        return accounts.credentials(self._secret, realm, user, self._wall() + min(self._config.credentials_s, left_s))

    def receive(self, wire: ClientTransport, datagram: bytes, client: Any) -> None:
        """Handle a STUN message other than a binding request."""
        try:
            request = stun.decode(datagram, MESSAGE_BYTES_MAX)
        except RemoteProtocolError:
            return
        allocation = wire.allocations.get(client)
        if request.kind == stun.INDICATION and request.method == stun.SEND and allocation is not None:
            self._send(allocation, request)
        elif request.kind == stun.REQUEST and (request.method == stun.ALLOCATE or request.method in self._methods):
            key = b""
            try:
                key = self._key(datagram, request, client, allocation)
                response = self._handle_request(wire, client, request, key)
            except _Refusal as refusal:
                response = self._error(request, refusal.args[0], client, key)
            if key or len(response) <= AMPLIFICATION_MAX * len(datagram):
                wire.send([response], client)

    def tick(self) -> None:
        """Expire allocations, permissions, channels and reservations. Call this about once a second."""
        now = self._clock()
        for allocation in [each for each in self.traffic.by_relayed.values() if each.due <= now]:
            if allocation.until <= now:
                self.release(allocation)
            else:
                allocation.expire(now)
        for token in [token for token, (*_, until) in self._reserved.items() if until <= now]:
            relay, _, account, _ = self._reserved.pop(token)
            self._allocator.close(relay)
            self.accounts.release(account)
        self.accounts.sweep()

    def release(self, allocation: Allocation) -> None:
        """Delete an allocation and close its port."""
        del self.traffic.by_relayed[allocation.relayed], allocation.wire.allocations[allocation.client]
        self._allocator.close(allocation.relay)
        self.accounts.release(allocation.account)
        allocation.wire.released()

    def stop(self) -> None:
        """Release all allocations and reserved ports."""
        for allocation in list(self.traffic.by_relayed.values()):
            self.release(allocation)
        while self._reserved:
            self._allocator.close(self._reserved.popitem()[1][0])

    def _key(self, datagram: bytes, request: StunMessage, client: HostPort, allocation: Allocation | None) -> bytes:
        """Authenticate a request and return the user's key (RFC 8489 section 9.2.4)."""
        if not request.signed:
            raise _Refusal(401)
        username, realm, nonce = (request.attributes.get(each) for each in (stun.USERNAME, stun.REALM, stun.NONCE))
        if username is None or realm is None or nonce is None:
            raise _Refusal(400)
        key, now = accounts.key_of(self._secret, username), self._wall()
        owns_allocation = allocation is not None and allocation.username == username
        if not stun.is_signed(datagram, request, key) or not (owns_allocation or accounts.is_current(username, now)):
            raise _Refusal(401)
        if not accounts.is_fresh(self._secret, client, nonce, now):
            raise _Refusal(438)
        return key

    def _error(self, request: StunMessage, code: int, client: HostPort, key: bytes) -> bytes:
        self.refused[code] += 1
        result: Attributes = {stun.ERROR_CODE: (code, REASONS[code])}
        if code in (401, 438):
            nonce = accounts.nonce_for(self._secret, client, int(self._wall()) + accounts.NONCE_S)
            result |= {stun.REALM: accounts.REALM, stun.NONCE: nonce}
        elif code == stun.UNKNOWN_ATTRIBUTE:
            result[stun.UNKNOWN_ATTRIBUTES] = stun.unknown_in(request)
        return stun.reply(request, result, key)

    def _handle_request(self, wire: ClientTransport, client: Any, request: StunMessage, key: bytes) -> bytes:
        if stun.unknown_in(request):
            raise _Refusal(stun.UNKNOWN_ATTRIBUTE)
        allocation = wire.allocations.get(client)
        if request.method == stun.ALLOCATE and allocation is None:
            return self._allocate(wire, client, request, key)
        if (
            allocation is not None
            and request.method == stun.ALLOCATE
            and request.transaction == allocation.allocate_reply[0]
        ):
            return allocation.allocate_reply[1]
        if allocation is None or request.method == stun.ALLOCATE:
            raise _Refusal(437)
        if allocation.username != request.attributes[stun.USERNAME]:
            raise _Refusal(441)
        return stun.reply(request, self._methods[request.method](allocation, request.attributes), key)

    # --- the methods ----------------------------------------------------------------------------------------------

    def _allocate(self, wire: ClientTransport, client: Any, request: StunMessage, key: bytes) -> bytes:
        requested, now = request.attributes, self._clock()
        if requested.get(stun.REQUESTED_TRANSPORT) != UDP:
            raise _Refusal(442 if stun.REQUESTED_TRANSPORT in requested else 400)
        result: Attributes = {}
        if stun.RESERVATION_TOKEN in requested:
            if stun.EVEN_PORT in requested or stun.REQUESTED_ADDRESS_FAMILY in requested:
                raise _Refusal(400)
            if requested[stun.RESERVATION_TOKEN] not in self._reserved:
                raise _Refusal(508)
            relay, relayed, account, _ = self._reserved.pop(requested[stun.RESERVATION_TOKEN])
        else:
            (relay, relayed, account), *reserved = self._ports(requested)
            for each in reserved:
                token = result[stun.RESERVATION_TOKEN] = self._allocator.random_bytes(8)
                self._reserved[token] = (*each, now + RESERVED_S)
        allocation = Allocation(wire, client, relay, relayed, requested[stun.USERNAME], account, self.traffic)
        allocation.ends = now + self._config.allocation_s_max
        wire.allocations[client] = self.traffic.by_relayed[relayed] = allocation
        self._allocator.serve(relay, allocation)
        result |= {stun.XOR_RELAYED_ADDRESS: relayed, stun.XOR_MAPPED_ADDRESS: stun.plain(client)}
        response = stun.reply(
            request, result | self._refresh(allocation, {stun.LIFETIME: requested.get(stun.LIFETIME) or 1}), key
        )
        allocation.allocate_reply = request.transaction, response
        return response

    def _ports(self, requested: Attributes) -> list[tuple[RelayedPort, HostPort, accounts.Account]]:
        """Open a relayed port, and also the next port if the client asked to reserve it.

        Each port counts against the quotas.
        """
        config = self._config
        is_ipv6 = FAMILIES.get(requested.get(stun.REQUESTED_ADDRESS_FAMILY, 1))
        host = next((each for each in config.addresses if (":" in each) is is_ipv6), None)
        if host is None:
            raise _Refusal(440)
        count = 2 if requested.get(stun.EVEN_PORT, 0) & RESERVE else 1
        if len(self.traffic.by_relayed) + len(self._reserved) + count > config.allocations_max:
            raise _Refusal(508)
        acquired = [each for _ in range(count) if (each := self.accounts.acquire(requested[stun.USERNAME])) is not None]
        step = 2 if stun.EVEN_PORT in requested else 1
        ports = range(config.port_min + config.port_min % step, config.port_max + 2 - count, step)
        opened = self._allocator.open(host, ports, count) if len(acquired) == count else []
        if not opened:
            for each in acquired:
                self.accounts.release(each)
            if len(acquired) < count:
                self._on_quota(requested[stun.USERNAME])
            raise _Refusal(508 if len(acquired) == count else 486)
        named = stun.written(host if is_ipv6 else config.public_address or host)
        return [(relay, (named, port), account) for (relay, port), account in zip(opened, acquired, strict=True)]

    def _refresh(self, allocation: Allocation, requested: Attributes) -> Attributes:
        now, lifetime = self._clock(), requested.get(stun.LIFETIME, LIFETIME_S)
        if not lifetime:
            self.release(allocation)
            return {stun.LIFETIME: 0}
        allocation.until = min(allocation.ends, now + min(max(lifetime, LIFETIME_S), LIFETIME_S_MAX))
        allocation.due = min(allocation.due, allocation.until)
        return {stun.LIFETIME: max(0, round(allocation.until - now))}

    def _permit(self, allocation: Allocation, requested: Attributes) -> Attributes:
        """Install permissions for all the listed peers. If any peer is not allowed, install none."""
        verdicts: dict[str, Verdict] = {}
        hosts = {host for host, _ in requested.get(stun.XOR_PEER_ADDRESS, ())}
        if not hosts:
            raise _Refusal(400)
        if len(hosts | allocation.permissions.keys()) > self._config.peers_max:
            raise _Refusal(508)
        for host in hosts:
            if (":" in host) != (":" in allocation.relayed[0]):
                raise _Refusal(443)
            verdicts[host] = self._peers.verdict(host)
            if verdicts[host] == "refused":
                raise _Refusal(403)
        until = self._clock() + PERMISSION_S
        allocation.permissions |= {host: (until, verdict) for host, verdict in verdicts.items()}
        allocation.due = min(allocation.due, until)
        return {}

    def _bind(self, allocation: Allocation, requested: Attributes) -> Attributes:
        number, peers = requested.get(stun.CHANNEL_NUMBER, 0), requested.get(stun.XOR_PEER_ADDRESS, ())
        if number not in CHANNELS or len(peers) != 1:
            raise _Refusal(400)
        peer = peers[0]
        if allocation.channels.get(number) is not allocation.by_peer.get(peer):
            raise _Refusal(400)
        if number not in allocation.channels and len(allocation.channels) >= self._config.peers_max:
            raise _Refusal(508)
        is_local = peer in self.traffic.by_relayed
        if not is_local and not self._peers.may_send_externally(self._peers.verdict(peer[0]), peer[1]):
            raise _Refusal(403)
        self._permit(allocation, requested)
        channel = ChannelBinding(number, peer, not is_local, self._clock() + CHANNEL_S)
        allocation.channels[number] = allocation.by_peer[peer] = channel
        return {}

    def _send(self, allocation: Allocation, request: StunMessage) -> None:
        peers, data = request.attributes.get(stun.XOR_PEER_ADDRESS), request.attributes.get(stun.DATA)
        permission = allocation.permissions.get(peers[0][0]) if peers else None
        if not peers or permission is None or data is None or stun.unknown_in(request):
            self.traffic.dropped += 1
            return
        is_external = peers[0] not in self.traffic.by_relayed and self._peers.may_send_externally(
            permission[1], peers[0][1]
        )
        allocation.to_peer([data], peers[0], is_external)
