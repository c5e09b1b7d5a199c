"""A TURN allocation and its packet forwarding (RFC 8656 sections 9 to 12).

An allocation gives one client a UDP port on the server, called the relayed port. The server uses that port to send and
receive datagrams on the client's behalf. A permission allows traffic to and from one peer's IP address. A channel is a
short number that stands for a peer's address and port.

::

    client ── ChannelData: number u16 · length u16 · data ──▶ channel ───▶ relayed port ──▶ peer
           ── Send indication ───────────────────────────────▶ permission ─▶
    client ◀─ ChannelData, or a Data indication ◀──────────── permission ◀─ relayed port ◀── peer

Forwarding does not check expiry times; ``expire`` removes stale permissions and channels.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any, Final, Protocol

from relay.nat.ice import stun
from relay.nat.ice.stun import HostPort, StunMessage
from relay.nat.ice.turn.accounts import Account
from relay.nat.ice.turn.claims import parse_claims
from relay.nat.ice.turn.peer_policy import PeerPolicy, Verdict

CHANNEL: Final = struct.Struct(">HH")
HEAD_BYTES: Final = CHANNEL.size
"""The overhead in bytes that is charged to the quotas for each packet, so that empty packets also count."""
DATA_BYTES_MAX: Final = 65_000
"""The largest payload that still fits in a datagram as a Data indication."""

_pack = CHANNEL.pack
_unpack = CHANNEL.unpack_from


class ClientTransport(Protocol):
    """The UDP port or stream connection over which the server communicates with TURN clients.

    ``padded`` is True for a stream connection, on which each frame is padded to a multiple of 4 bytes.
    """

    allocations: dict[Any, Allocation]
    padded: bool

    def send(self, datagrams: Sequence[bytes], address: Any) -> None:
        """Send datagrams to a client, dropping those that cannot be sent."""

    def released(self) -> None:
        """Handle the end of one of this transport's allocations."""


class RelayedPort(Protocol):
    """The UDP socket through which an allocation exchanges data with peers."""

    def send(self, datagrams: Sequence[bytes], address: HostPort) -> None:
        """Send datagrams to a peer, dropping those that cannot be sent."""


class RelayState:
    """The state that all of a server's allocations share: an index by relayed address, and traffic counters."""

    __slots__ = ("allocations_by_address", "bytes", "dropped", "packets")

    def __init__(self) -> None:
        self.allocations_by_address: dict[HostPort, Allocation] = {}
        self.packets = 0
        self.bytes = 0
        self.dropped = 0


class ChannelBinding:
    """Binds a channel number to a peer.

    ``is_external`` is True if the data goes out over the network, and False if the peer is another allocation on this
    node.
    """

    __slots__ = ("expires_at", "is_external", "number", "peer")

    def __init__(self, number: int, peer: HostPort, is_external: bool, until: float) -> None:
        self.number = number
        self.peer = peer
        self.is_external = is_external
        self.expires_at = until


class Allocation:
    """One client's relayed address, with its permissions and channels.

    Attributes:
        expires_at: When the allocation expires unless it is refreshed.
        expires_at_max: When the allocation expires regardless of refreshes.
        next_expiry_at: The earliest time at which the allocation or any of its permissions or channels can expire.
        allocate_reply: The transaction ID of the Allocate request and the response to it. If the client retransmits the
            request, it gets the same response.
    """

    __slots__ = (
        "account",
        "allocate_reply",
        "bytes_to_client",
        "bytes_to_peers",
        "channels",
        "channels_by_peer",
        "claims",
        "client",
        "expires_at",
        "expires_at_max",
        "next_expiry_at",
        "permissions",
        "relayed_address",
        "relayed_port",
        "traffic",
        "transport",
        "username",
    )

    def __init__(
        self,
        transport: ClientTransport,
        client: Any,
        relay: RelayedPort,
        relayed: HostPort,
        username: str,
        account: Account,
        traffic: RelayState,
    ) -> None:
        self.transport = transport
        self.client = client
        self.relayed_port = relay
        self.relayed_address = relayed
        self.username = username
        self.claims = parse_claims(username)
        self.account = account
        self.traffic = traffic
        self.bytes_to_client = self.bytes_to_peers = 0
        self.expires_at = self.expires_at_max = self.next_expiry_at = 0.0
        self.allocate_reply = b"", b""
        self.permissions: dict[str, tuple[float, Verdict]] = {}
        self.channels: dict[int, ChannelBinding] = {}
        self.channels_by_peer: dict[HostPort, ChannelBinding] = {}

    def forward_channel_data(self, datagrams: Sequence[bytes]) -> None:
        """Forward a client's ChannelData messages to their peers.

        Each message must be at least 4 bytes long. Consecutive messages for the same channel are sent as one batch.
        """
        payloads: list[bytes] = []
        current_channel = None
        for datagram in datagrams:
            number, size = _unpack(datagram)
            channel = self.channels.get(number)
            if channel is None or len(datagram) < size + 4:
                self.traffic.dropped += 1
                continue
            if channel is not current_channel:
                if current_channel is not None:
                    self.send_to_peer(payloads, current_channel.peer, current_channel.is_external)
                payloads = []
                current_channel = channel
            payloads.append(datagram[4 : size + 4])
        if current_channel is not None:
            self.send_to_peer(payloads, current_channel.peer, current_channel.is_external)

    def send_to_peer(self, payloads: list[bytes], peer: HostPort, is_external: bool) -> None:
        """Relay datagrams to a permitted peer, subject to the quotas.

        ``is_external`` is False if the peer is another allocation on this node, to which the datagrams are passed
        directly.
        """
        account = self.account
        traffic = self.traffic
        size = sum(map(len, payloads))
        # Fast path: the account covers the whole batch.
        if account.prepaid_bytes >= size + HEAD_BYTES * len(payloads):
            account.prepaid_bytes -= size + HEAD_BYTES * len(payloads)
        else:
            payloads = [data for data in payloads if account.charge(len(data) + HEAD_BYTES)]
            size = sum(map(len, payloads))

        if is_external:
            self.relayed_port.send(payloads, peer)
        else:
            local_allocation = traffic.allocations_by_address.get(peer)
            if local_allocation is None:
                traffic.dropped += len(payloads)
                return
            local_allocation.forward_to_client([(data, self.relayed_address) for data in payloads])
        traffic.packets += len(payloads)
        traffic.bytes += size
        self.bytes_to_peers += size

    def forward_to_client(self, batch: Sequence[tuple[bytes, HostPort]]) -> None:
        """Forward datagrams from the relayed port to the client."""
        account = self.account
        traffic = self.traffic
        transport = self.transport
        frames: list[bytes] = []
        relayed_bytes = 0
        for data, peer in batch:
            size = len(data)
            if peer[0] not in self.permissions or size > DATA_BYTES_MAX:
                traffic.dropped += 1
                continue
            if not account.charge(size + HEAD_BYTES):
                continue

            channel = self.channels_by_peer.get(peer)
            if channel is None:
                # Indications get no response, so their transaction IDs only need to be distinct.
                attributes = {stun.XOR_PEER_ADDRESS: [peer], stun.DATA: data}
                transaction = (traffic.packets + len(frames)).to_bytes(stun.TRANSACTION_BYTES)
                indication = StunMessage(stun.DATA_METHOD, stun.INDICATION, transaction, attributes)
                frames.append(stun.encode(indication, fingerprint=False))
            elif transport.padded:
                frames.append(_pack(channel.number, size) + data + bytes(-size % 4))
            else:
                frames.append(_pack(channel.number, size) + data)
            relayed_bytes += size

        if frames:
            self.bytes_to_client += relayed_bytes
            traffic.bytes += relayed_bytes
            traffic.packets += len(frames)
            transport.send(frames, self.client)

    def apply_policy(self, policy: PeerPolicy) -> None:
        """Update the permissions to match a new ``policy``, and remove the channels that it forbids."""
        for host, (until, _) in list(self.permissions.items()):
            verdict = policy.verdict(host)
            if verdict == "refused":
                del self.permissions[host]
            else:
                self.permissions[host] = until, verdict

        for channel in list(self.channels.values()):
            host, port = channel.peer
            verdict = policy.verdict(host)
            if verdict == "refused" or (channel.is_external and not policy.may_send_externally(verdict, port)):
                del self.channels[channel.number]
                del self.channels_by_peer[channel.peer]

    def expire(self, now: float) -> None:
        """Remove expired permissions and channels, and update ``next_expiry_at``."""
        self.permissions = {
            host: (until, verdict) for host, (until, verdict) in self.permissions.items() if until > now
        }
        self.channels = {number: channel for number, channel in self.channels.items() if channel.expires_at > now}
        self.channels_by_peer = {channel.peer: channel for channel in self.channels.values()}

        expiry_times = [self.expires_at]
        expiry_times += [until for until, _ in self.permissions.values()]
        expiry_times += [channel.expires_at for channel in self.channels.values()]
        self.next_expiry_at = min(expiry_times)
