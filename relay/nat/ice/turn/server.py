"""Authenticates and handles TURN requests (RFC 8656), without I/O.

    Allocate           Create a relayed UDP port for the client. EVEN-PORT may reserve the next port for 30 s.
    Refresh            Extend the allocation by up to an hour. A lifetime of 0 deletes it.
    CreatePermission   Allow traffic to and from peer addresses for 300 s.
    ChannelBind        Bind a channel number to a peer's address and port for 600 s.

The server stores nothing for an unauthenticated request. It replies with a nonce, in a response that is at most three
times the size of the request. A client whose credentials have expired cannot create an allocation, but can continue to
use and refresh an allocation that it already has. Revoking the token behind the credentials ends both.

TCP to peers (RFC 6062), DTLS, DONT-FRAGMENT, dual-stack allocations and SHA-256 integrity are not supported.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Any, Final, NamedTuple, Protocol

from relay.config.direct import Turn
from relay.errors import RemoteProtocolError, Unauthenticated
from relay.nat.ice import stun
from relay.nat.ice.binding import AMPLIFICATION_MAX
from relay.nat.ice.stun import HostPort, StunMessage
from relay.nat.ice.turn import accounts
from relay.nat.ice.turn.allocation import Allocation, ChannelBinding, ClientTransport, RelayedPort, RelayState
from relay.nat.ice.turn.claims import TurnClaims, encode_claims, key_id_of, parse_claims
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
RESERVE_NEXT_PORT: Final = 0x80
MESSAGE_BYTES_MAX: Final = 65_555
USERNAME_LENGTH_MAX: Final = 2048

UNAUTHORIZED: Final = 401
FORBIDDEN: Final = 403
ALLOCATION_MISMATCH: Final = 437
STALE_NONCE: Final = 438
UNSUPPORTED_FAMILY: Final = 440
WRONG_CREDENTIALS: Final = 441
UNSUPPORTED_TRANSPORT: Final = 442
PEER_FAMILY_MISMATCH: Final = 443
QUOTA_REACHED: Final = 486
INSUFFICIENT_CAPACITY: Final = 508

REASONS: Final = {
    stun.BAD_REQUEST: "Bad Request",
    UNAUTHORIZED: "Unauthorized",
    FORBIDDEN: "Forbidden",
    stun.UNKNOWN_ATTRIBUTE: "Unknown Attribute",
    ALLOCATION_MISMATCH: "Allocation Mismatch",
    STALE_NONCE: "Stale Nonce",
    UNSUPPORTED_FAMILY: "Address Family not Supported",
    WRONG_CREDENTIALS: "Wrong Credentials",
    UNSUPPORTED_TRANSPORT: "Unsupported Transport Protocol",
    PEER_FAMILY_MISMATCH: "Peer Address Family Mismatch",
    QUOTA_REACHED: "Allocation Quota Reached",
    INSUFFICIENT_CAPACITY: "Insufficient Capacity",
}

FindNodeKey = Callable[[str], bytes]
"""Returns the key of the node with a key ID, or by default this node's key."""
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


class _Reservation(NamedTuple):
    """A relayed port that is held for a later Allocate request."""

    port: RelayedPort
    address: HostPort
    account: accounts.Account
    expires_at: float


class _Refusal(Exception):
    """Rejects a request with a STUN error code."""


class TurnServer:
    """Manages TURN allocations. ``refused`` counts rejected requests by error code.

    ``wall`` returns Unix time, for credentials. ``clock`` is used for all other timing. ``on_quota`` is called with
    the username when an allocation is refused because of a quota. ``secret`` is the configured secret, or finds the
    nodes' keys if there is none. ``check_not_revoked`` raises ``Unauthenticated`` for a revoked token.
    """

    def __init__(
        self,
        config: Turn,
        secret: bytes | FindNodeKey,
        allocator: RelayAllocator,
        clock: Callable[[], float],
        wall: Callable[[], float],
        on_quota: Callable[[str], None] = lambda username: None,
        check_not_revoked: Callable[[TurnClaims], None] = lambda login: None,
    ) -> None:
        self.traffic = RelayState()
        self.accounts = accounts.Accounts(config, clock)
        self.refused = dict.fromkeys(REASONS, 0)
        self._on_quota = on_quota
        self._check_not_revoked = check_not_revoked
        self._config = config
        self._secret = secret
        self._allocator = allocator
        self._clock = clock
        self._wall = wall
        self._peer_policy = PeerPolicy(config, allocator.is_own, allocator.own_ports)
        self._reserved: dict[bytes, _Reservation] = {}
        self._methods = {
            stun.REFRESH: self._refresh,
            stun.CREATE_PERMISSION: self._create_permission,
            stun.CHANNEL_BIND: self._bind_channel,
        }

    def reconfigure(self, config: Turn, secret: bytes | FindNodeKey) -> None:
        """Use a new configuration and secret, and stop relaying to the peers that it forbids."""
        has_new_networks = (config.allow, config.deny) != (self._config.allow, self._config.deny)
        self._config = self.accounts.config = config
        self._secret = secret
        self._peer_policy = PeerPolicy(config, self._allocator.is_own, self._allocator.own_ports)
        if has_new_networks:  # Each verdict may open a socket, which is too slow for every reload.
            for allocation in self.traffic.allocations_by_address.values():
                allocation.apply_policy(self._peer_policy)

    def credentials(
        self, realm: str, user: str, left_s: float = math.inf, login: TurnClaims | None = None
    ) -> tuple[str, str]:
        """Return a username and password for ``user``.

        They expire after the configured ``credentials_s`` or after ``left_s`` seconds, whichever is shorter, and end
        when ``login`` is revoked.
        """
        secret = self._find_secret()
        key_id = key_id_of(secret) if callable(self._secret) else ""
        expires_at = self._wall() + min(self._config.credentials_s, left_s)
        return accounts.credentials(secret, realm, user, expires_at, encode_claims(user, login, key_id))

    def receive(self, transport: ClientTransport, datagram: bytes, client: Any) -> None:
        """Handle a STUN message other than a binding request."""
        try:
            request = stun.decode(datagram, MESSAGE_BYTES_MAX)
        except RemoteProtocolError:
            return

        allocation = transport.allocations.get(client)
        if request.kind == stun.INDICATION and request.method == stun.SEND and allocation is not None:
            self._send(allocation, request)
        elif request.kind == stun.REQUEST and (request.method == stun.ALLOCATE or request.method in self._methods):
            key = b""
            try:
                key = self._authenticate(datagram, request, client, allocation)
                response = self._handle_request(transport, client, request, key)
            except _Refusal as refusal:
                response = self._error_response(request, refusal.args[0], client, key)
            if key or len(response) <= AMPLIFICATION_MAX * len(datagram):
                transport.send([response], client)

    def tick(self) -> None:
        """Expire allocations, permissions, channels and reservations. Call this about once a second."""
        now = self._clock()
        for allocation in list(self.traffic.allocations_by_address.values()):
            if allocation.expires_at <= now or self._is_revoked(allocation.claims):
                self.release(allocation)
            elif allocation.next_expiry_at <= now:
                allocation.expire(now)

        expired_tokens = [token for token, reservation in self._reserved.items() if reservation.expires_at <= now]
        for token in expired_tokens:
            reservation = self._reserved.pop(token)
            self._allocator.close(reservation.port)
            self.accounts.release(reservation.account)
        self.accounts.sweep()

    def release(self, allocation: Allocation) -> None:
        """Delete an allocation and close its port."""
        del self.traffic.allocations_by_address[allocation.relayed_address]
        del allocation.transport.allocations[allocation.client]
        self._allocator.close(allocation.relayed_port)
        self.accounts.release(allocation.account)
        allocation.transport.released()

    def stop(self) -> None:
        """Release all allocations and reserved ports."""
        for allocation in list(self.traffic.allocations_by_address.values()):
            self.release(allocation)
        while self._reserved:
            _, reservation = self._reserved.popitem()
            self._allocator.close(reservation.port)

    def _find_secret(self, key_id: str = "") -> bytes:
        """Return the secret for a key ID, or by default the one with which this node signs."""
        return self._secret(key_id) if callable(self._secret) else self._secret

    def _is_revoked(self, claims: TurnClaims) -> bool:
        try:
            self._check_not_revoked(claims)
        except Unauthenticated:
            return True
        return False

    def _authenticate(
        self, datagram: bytes, request: StunMessage, client: HostPort, allocation: Allocation | None
    ) -> bytes:
        """Authenticate a request and return the user's key (RFC 8489 section 9.2.4)."""
        if not request.signed_bytes:
            raise _Refusal(UNAUTHORIZED)
        username = request.attributes.get(stun.USERNAME)
        realm = request.attributes.get(stun.REALM)
        nonce = request.attributes.get(stun.NONCE)
        if username is None or realm is None or nonce is None or len(username) > USERNAME_LENGTH_MAX:
            raise _Refusal(stun.BAD_REQUEST)

        claims = parse_claims(username)
        key = accounts.derive_key(self._find_secret(claims.key_id), username)
        now = self._wall()
        owns_allocation = allocation is not None and allocation.username == username
        is_current = owns_allocation or accounts.is_username_current(username, now)
        if not stun.is_signed(datagram, request, key) or not is_current or self._is_revoked(claims):
            raise _Refusal(UNAUTHORIZED)
        if not accounts.is_nonce_valid(self._find_secret(), client, nonce, now):
            raise _Refusal(STALE_NONCE)
        return key

    def _error_response(self, request: StunMessage, code: int, client: HostPort, key: bytes) -> bytes:
        self.refused[code] += 1
        result: Attributes = {stun.ERROR_CODE: (code, REASONS[code])}
        if code in (UNAUTHORIZED, STALE_NONCE):
            nonce = accounts.nonce_for(self._find_secret(), client, int(self._wall()) + accounts.NONCE_S)
            result |= {stun.REALM: accounts.REALM, stun.NONCE: nonce}
        elif code == stun.UNKNOWN_ATTRIBUTE:
            result[stun.UNKNOWN_ATTRIBUTES] = stun.unknown_attributes(request)
        return stun.encode_response(request, result, key)

    def _handle_request(self, transport: ClientTransport, client: Any, request: StunMessage, key: bytes) -> bytes:
        if stun.unknown_attributes(request):
            raise _Refusal(stun.UNKNOWN_ATTRIBUTE)
        allocation = transport.allocations.get(client)
        if request.method == stun.ALLOCATE:
            if allocation is None:
                return self._allocate(transport, client, request, key)
            transaction, response = allocation.allocate_reply
            if request.transaction != transaction:
                raise _Refusal(ALLOCATION_MISMATCH)
            return response  # The client has retransmitted its request.

        if allocation is None:
            raise _Refusal(ALLOCATION_MISMATCH)
        if allocation.username != request.attributes[stun.USERNAME]:
            raise _Refusal(WRONG_CREDENTIALS)
        return stun.encode_response(request, self._methods[request.method](allocation, request.attributes), key)

    # --- the methods ----------------------------------------------------------------------------------------------

    def _allocate(self, transport: ClientTransport, client: Any, request: StunMessage, key: bytes) -> bytes:
        requested = request.attributes
        now = self._clock()
        if stun.REQUESTED_TRANSPORT not in requested:
            raise _Refusal(stun.BAD_REQUEST)
        if requested[stun.REQUESTED_TRANSPORT] != UDP:
            raise _Refusal(UNSUPPORTED_TRANSPORT)

        result: Attributes = {}
        if stun.RESERVATION_TOKEN in requested:
            if stun.EVEN_PORT in requested or stun.REQUESTED_ADDRESS_FAMILY in requested:
                raise _Refusal(stun.BAD_REQUEST)
            if requested[stun.RESERVATION_TOKEN] not in self._reserved:
                raise _Refusal(INSUFFICIENT_CAPACITY)
            relay, relayed, account, _ = self._reserved.pop(requested[stun.RESERVATION_TOKEN])
        else:
            (relay, relayed, account), *reserved = self._open_ports(requested)
            for next_port in reserved:
                token = result[stun.RESERVATION_TOKEN] = self._allocator.random_bytes(8)
                self._reserved[token] = _Reservation(*next_port, expires_at=now + RESERVED_S)

        allocation = Allocation(transport, client, relay, relayed, requested[stun.USERNAME], account, self.traffic)
        allocation.expires_at_max = now + self._config.allocation_s_max
        transport.allocations[client] = self.traffic.allocations_by_address[relayed] = allocation
        self._allocator.serve(relay, allocation)

        result |= {stun.XOR_RELAYED_ADDRESS: relayed, stun.XOR_MAPPED_ADDRESS: stun.normalize_address(client)}
        # A lifetime of 0 would delete the allocation, whereas 1 is raised to the minimum.
        result |= self._refresh(allocation, {stun.LIFETIME: requested.get(stun.LIFETIME) or 1})
        response = stun.encode_response(request, result, key)
        allocation.allocate_reply = request.transaction, response
        return response

    def _open_ports(self, requested: Attributes) -> list[tuple[RelayedPort, HostPort, accounts.Account]]:
        """Open a relayed port, and also the next port if the client asked to reserve it.

        Each port counts against the quotas.
        """
        config = self._config
        is_ipv6 = FAMILIES.get(requested.get(stun.REQUESTED_ADDRESS_FAMILY, 1))
        host = next((address for address in config.addresses if (":" in address) is is_ipv6), None)
        if host is None:
            raise _Refusal(UNSUPPORTED_FAMILY)
        count = 2 if requested.get(stun.EVEN_PORT, 0) & RESERVE_NEXT_PORT else 1
        if len(self.traffic.allocations_by_address) + len(self._reserved) + count > config.allocations_max:
            raise _Refusal(INSUFFICIENT_CAPACITY)

        acquired = []
        for _ in range(count):
            account = self.accounts.acquire(requested[stun.USERNAME])
            if account is not None:
                acquired.append(account)

        step = 2 if stun.EVEN_PORT in requested else 1
        ports = range(config.port_min + config.port_min % step, config.port_max + 2 - count, step)
        opened = self._allocator.open(host, ports, count) if len(acquired) == count else []
        if not opened:
            for account in acquired:
                self.accounts.release(account)
            if len(acquired) < count:
                self._on_quota(requested[stun.USERNAME])
                raise _Refusal(QUOTA_REACHED)
            raise _Refusal(INSUFFICIENT_CAPACITY)

        if config.public_address and not is_ipv6:
            host = config.public_address
        public_host = stun.canonical_host(host)
        return [(relay, (public_host, port), account) for (relay, port), account in zip(opened, acquired, strict=True)]

    def _refresh(self, allocation: Allocation, requested: Attributes) -> Attributes:
        now = self._clock()
        lifetime = requested.get(stun.LIFETIME, LIFETIME_S)
        if not lifetime:
            self.release(allocation)
            return {stun.LIFETIME: 0}
        allocation.expires_at = min(allocation.expires_at_max, now + min(max(lifetime, LIFETIME_S), LIFETIME_S_MAX))
        allocation.next_expiry_at = min(allocation.next_expiry_at, allocation.expires_at)
        return {stun.LIFETIME: max(0, round(allocation.expires_at - now))}

    def _create_permission(self, allocation: Allocation, requested: Attributes) -> Attributes:
        """Install permissions for all the listed peers. If any peer is not allowed, install none."""
        verdicts: dict[str, Verdict] = {}
        hosts = {host for host, _ in requested.get(stun.XOR_PEER_ADDRESS, ())}
        if not hosts:
            raise _Refusal(stun.BAD_REQUEST)
        if len(hosts | allocation.permissions.keys()) > self._config.peers_max:
            raise _Refusal(INSUFFICIENT_CAPACITY)
        for host in hosts:
            if (":" in host) != (":" in allocation.relayed_address[0]):
                raise _Refusal(PEER_FAMILY_MISMATCH)
            verdicts[host] = self._peer_policy.verdict(host)
            if verdicts[host] == "refused":
                raise _Refusal(FORBIDDEN)

        until = self._clock() + PERMISSION_S
        allocation.permissions |= {host: (until, verdict) for host, verdict in verdicts.items()}
        allocation.next_expiry_at = min(allocation.next_expiry_at, until)
        return {}

    def _bind_channel(self, allocation: Allocation, requested: Attributes) -> Attributes:
        number = requested.get(stun.CHANNEL_NUMBER, 0)
        peers = requested.get(stun.XOR_PEER_ADDRESS, ())
        if number not in CHANNELS or len(peers) != 1:
            raise _Refusal(stun.BAD_REQUEST)
        peer = peers[0]
        if allocation.channels.get(number) is not allocation.channels_by_peer.get(peer):
            raise _Refusal(stun.BAD_REQUEST)
        if number not in allocation.channels and len(allocation.channels) >= self._config.peers_max:
            raise _Refusal(INSUFFICIENT_CAPACITY)
        is_local = peer in self.traffic.allocations_by_address
        if not is_local and not self._peer_policy.may_send_externally(self._peer_policy.verdict(peer[0]), peer[1]):
            raise _Refusal(FORBIDDEN)

        self._create_permission(allocation, requested)
        channel = ChannelBinding(number, peer, not is_local, self._clock() + CHANNEL_S)
        allocation.channels[number] = allocation.channels_by_peer[peer] = channel
        return {}

    def _send(self, allocation: Allocation, request: StunMessage) -> None:
        peers = request.attributes.get(stun.XOR_PEER_ADDRESS)
        data = request.attributes.get(stun.DATA)
        permission = allocation.permissions.get(peers[0][0]) if peers else None
        if not peers or permission is None or data is None or stun.unknown_attributes(request):
            self.traffic.dropped += 1
            return

        peer = peers[0]
        _, verdict = permission
        is_external = peer not in self.traffic.allocations_by_address and self._peer_policy.may_send_externally(
            verdict, peer[1]
        )
        allocation.send_to_peer([data], peer, is_external)
