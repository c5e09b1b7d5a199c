"""Reliable, ordered links between nodes over a bus that may lose, duplicate and delay packets.

This module does no I/O. Every packet has the following big-endian layout, and is one of five kinds:

::

    kind u8 · node u64 · newest link version u8 · oldest link version u8 ·
    local_id u32 · remote_id u32 · round u32 · gap_round u32 · sent u64 · received u64 · bytes

    HEARTBEAT   broadcast periodically          STATE   to one node: the header only
    BYE         broadcast on shutdown           PART    to one node: a fragment of a frame; LAST: its final fragment

The first line is the same in every link version, and packets of an incompatible one are ignored. The kind has the bit
``HAS_VERSIONS``. The nodes that do not set it send no versions and check none, but ignore a kind that they do not know.

A link is the logical connection between two nodes, and is identified by a pair of numbers. Each time a node discovers a
peer, it picks a new number and sends it in the field ``local_id``. It repeats the peer's number in the field
``remote_id``, once it knows that number. The link is up when the peer has sent back the same pair, and it ends when
either number changes. Packets from an earlier link are therefore ignored, and both ends agree on which data was lost.

The sender numbers its fragments in the field ``sent``, and buffers them until the peer acknowledges them in the field
``received``. The receiver detects a gap when a number is skipped. It reports the gap, and the sender resends everything
from the first missing fragment. Nothing is retransmitted because of a timeout, so a slow broker receives no extra load.

The sender counts its retransmissions, and puts that count in the field ``round`` of every packet. To report a gap, the
receiver takes the ``round`` of the packet that revealed the gap, and sends it back in the field ``gap_round``. The
sender can therefore ignore reports that predate its last retransmission.

Data that is sent during a broker outage is delivered afterwards, unless the link has timed out.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from struct import Struct
from typing import Final

from zope.interface import implementer

from relay.bridges.brokers.interfaces import ALL
from relay.errors import RemoteProtocolError
from relay.interfaces import INodeTransport, IRaftReceiver
from relay.interfaces.link_version import LINK_VERSION, LINK_VERSION_MIN, IncompatibleNodes, is_compatible

HEARTBEAT, BYE, STATE, PART, LAST = range(1, 6)
HAS_VERSIONS: Final = 0x80
_SENDER: Final = Struct(">BQBB")
_LINK: Final = Struct(">IIIIQQ")
_HEAD_BYTES: Final = _SENDER.size + _LINK.size
_NO_LINK: Final = bytes(_LINK.size)
_NOT_A_PACKET: Final = "received a message that is not from a relay node"
FRAGMENT_BYTES_MAX: Final = 256 << 10
"""The maximum size of a fragment. It is well below the default message size limit of NATS and Kafka, which is 1 MB."""
PACKET_BYTES_MAX: Final = FRAGMENT_BYTES_MAX + _HEAD_BYTES


class BusPeer:
    """The state of the link to one peer node."""

    __slots__ = (
        "ack_due",
        "fragments",
        "gap_round",
        "last_seen_at",
        "local_id",
        "node",
        "received",
        "remote_id",
        "round",
        "sent",
        "unacked",
        "unacked_bytes",
        "up",
    )

    def __init__(self, node: int, local_id: int, remote_id: int, now: float) -> None:
        self.node = node
        self.local_id = local_id
        self.remote_id = remote_id
        self.last_seen_at = now
        self.up = False
        self.sent = 0
        self.unacked: deque[tuple[int, bytes]] = deque()  # unacknowledged (kind, fragment); the last is number ``sent``
        self.unacked_bytes = 0
        self.round = 1
        self.received = 0
        self.fragments: list[bytes] = []  # fragments of the frame being reassembled
        self.gap_round = 0  # the peer's latest round that had a gap
        self.ack_due = False  # whether ``received`` still needs to be acknowledged


@implementer(INodeTransport)
class BusTransport:
    """Implements ``INodeTransport`` on top of an unreliable bus.

    Args:
        node: A non-zero number, chosen at random for each run of the process.
        publish: Called as ``publish(to, packet)`` to send a packet. It must not call back into this object.
        warn: Called with a description of each problem.
        queue_bytes_max: The limit on unacknowledged bytes per peer, which also limits the frame size.

    Attributes:
        echo_at: When this node last received one of its own packets.
        incompatible_nodes: The nodes that are ignored because of their link version.
    """

    def __init__(
        self,
        node: int,
        publish: Callable[[int, bytes], None],
        now: Callable[[], float],
        warn: Callable[[str], None],
        queue_bytes_max: int,
        silent_s: float,
        nodes_max: int,
    ) -> None:
        self.node = node
        self.echo_at = now()
        self.incompatible_nodes = IncompatibleNodes(now)
        self._publish = publish
        self._now = now
        self._warn = warn
        self._queue_bytes_max = queue_bytes_max
        self._silent_s = silent_s
        self._nodes_max = nodes_max
        self._receiver: IRaftReceiver
        self._links: dict[int, BusPeer] = {}
        self._link_count = 0

    def set_receiver(self, receiver: IRaftReceiver) -> None:
        """Set the receiver of link events and frames. Call this before any other method."""
        self._receiver = receiver

    def discovered_nodes(self) -> list[int]:
        """Return the nodes from which something has arrived."""
        return list(self._links)

    def poll(self) -> None:
        """Send heartbeats and drop silent peers. Call this several times per ``silent_s``."""
        self._publish(ALL, self._pack_sender(HEARTBEAT) + _NO_LINK)
        for link in list(self._links.values()):
            if self._now() - link.last_seen_at > self._silent_s:
                self.drop(link.node)
            else:
                self._transmit(link, STATE, link.sent)

    def acknowledge(self) -> None:
        """Send an acknowledgement to every peer from which unacknowledged data has arrived."""
        for link in self._links.values():
            if link.ack_due:
                self._transmit(link, STATE, link.sent)

    def leave(self) -> None:
        """Announce that this node is shutting down."""
        self._publish(ALL, self._pack_sender(BYE) + _NO_LINK)

    def check_sender(self, packet: bytes) -> tuple[int, int] | None:
        """Return the kind and the sender of a packet from another, compatible node. Only take note of any other."""
        if len(packet) < _SENDER.size or not HEARTBEAT <= packet[0] & ~HAS_VERSIONS <= LAST:
            self._warn(_NOT_A_PACKET)
            return None

        marked_kind, node, version, least = _SENDER.unpack_from(packet)
        kind = marked_kind & ~HAS_VERSIONS
        if node == self.node:
            self.echo_at = self._now()
        elif marked_kind & HAS_VERSIONS and is_compatible(version, least):
            return kind, node
        elif kind == BYE:
            self.incompatible_nodes.forget(f"node {node}")
        else:
            self.incompatible_nodes.record(f"node {node}")
        return None

    def packet_received(self, packet: bytes) -> None:
        """Handle a packet received from the bus."""
        sender = self.check_sender(packet)
        if sender is None:
            return
        if len(packet) < _HEAD_BYTES:
            self._warn(_NOT_A_PACKET)
            return

        kind, node = sender
        remote_id, local_id, round_, gap_round, sent, received = _LINK.unpack_from(packet, _SENDER.size)
        if kind == BYE:
            self.drop(node)
            return

        link = self._link_for(node, remote_id, local_id)
        if link is None or kind == HEARTBEAT or (remote_id, local_id) != (link.remote_id, link.local_id):
            return
        link.last_seen_at = self._now()
        if not link.up:
            link.up = True
            self._transmit(link, STATE, 0)
            self._receiver.linked(node)

        self._handle_ack(link, received, gap_round)
        if kind != STATE and sent == link.received + 1:
            self._handle_fragment(link, kind, packet[_HEAD_BYTES:])
        elif sent > link.received and link.gap_round < round_:
            link.gap_round = round_
            self._transmit(link, STATE, link.sent)

    # --- INodeTransport ---------------------------------------------------------------------------------------------

    def send(self, node: int, lane: int, frame: bytes) -> bool:
        link = self._links.get(node)
        if link is None or not link.up or link.unacked_bytes + len(frame) > self._queue_bytes_max:
            return False

        link.unacked_bytes += len(frame)
        for start in range(0, len(frame), FRAGMENT_BYTES_MAX):
            end = start + FRAGMENT_BYTES_MAX
            kind = PART if end < len(frame) else LAST
            fragment = frame[start:end]
            link.unacked.append((kind, fragment))
            link.sent += 1
            self._transmit(link, kind, link.sent, fragment)
        return True

    def waiting_bytes(self, node: int, lane: int) -> int:
        """Return the number of bytes that ``node`` has not acknowledged."""
        link = self._links.get(node)
        return 0 if link is None else link.unacked_bytes

    def drop(self, node: int) -> None:
        """Close the link to ``node``. The next packet from that node starts a new link."""
        link = self._links.pop(node, None)
        if link is not None and link.up:
            self._receiver.unlinked(node)

    # ---

    def _link_for(self, node: int, remote_id: int, local_id: int) -> BusPeer | None:
        """Find or create the link to ``node``, for a packet that it sent. Return None if there are too many peers.

        ``remote_id`` is the peer's number for the link, and ``local_id`` is this node's number as the peer knows it. A
        ``remote_id`` that is higher than the known one replaces the existing link with a new one.
        """
        link = self._links.get(node)
        if link is not None and remote_id <= link.remote_id:
            return link
        if link is None and len(self._links) >= self._nodes_max:
            self._warn(f"more than {self._nodes_max} other nodes are on the bus (bus.nodes_max); ignoring the rest")
            return None

        if link is None:
            self._link_count += 1
            own_id = self._link_count
        else:
            # Keep our number when only the peer's has changed, or the two ends would renumber each other forever.
            own_id = link.local_id
        self.drop(node)
        link = self._links[node] = BusPeer(node, own_id, remote_id, self._now())
        if local_id != link.local_id:
            self._transmit(link, STATE, 0)
        return link

    def _transmit(self, link: BusPeer, kind: int, sent: int, fragment: bytes = b"") -> None:
        link.ack_due = False
        state = _LINK.pack(link.local_id, link.remote_id, link.round, link.gap_round, sent, link.received)
        self._publish(link.node, self._pack_sender(kind) + state + fragment)

    def _pack_sender(self, kind: int) -> bytes:
        return _SENDER.pack(kind | HAS_VERSIONS, self.node, LINK_VERSION, LINK_VERSION_MIN)

    def _handle_ack(self, link: BusPeer, received: int, gap_round: int) -> None:
        while link.unacked and link.sent - len(link.unacked) < received:
            _, fragment = link.unacked.popleft()
            link.unacked_bytes -= len(fragment)

        if gap_round == link.round:
            link.round += 1
            first_unacked = link.sent - len(link.unacked) + 1
            for number, (kind, fragment) in enumerate(link.unacked, first_unacked):
                self._transmit(link, kind, number, fragment)

    def _handle_fragment(self, link: BusPeer, kind: int, fragment: bytes) -> None:
        link.received += 1
        link.ack_due = True
        link.fragments.append(fragment)
        try:
            if not fragment or (len(link.fragments) - 1) * FRAGMENT_BYTES_MAX > self._queue_bytes_max:
                raise RemoteProtocolError("a frame is empty, or larger than bus.messages allows")
            if kind == LAST:
                frame = b"".join(link.fragments)
                link.fragments = []
                self._receiver.received(link.node, frame)
        except RemoteProtocolError as error:
            self._warn(f"a node has sent an unreadable message: {error}")
            self.drop(link.node)
