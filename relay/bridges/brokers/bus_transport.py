"""Reliable, ordered links between nodes over a bus that may lose, duplicate and delay packets.

This module does no I/O. Every packet has the following layout, and is one of five kinds:

::

    kind u8 · node u64 · mine u32 · yours u32 · round u32 · again u32 · sent u64 · received u64 · bytes     big-endian

    HERE    broadcast heartbeat                 STATE   to one node: the header only
    BYE     broadcast on shutdown               PART    to one node: a fragment of a frame; LAST: its final fragment

A link is the logical connection between two nodes, and is identified by a pair of numbers. Each time a node discovers a
peer, it picks a new number and sends it in the field ``mine``. It repeats the peer's number in the field ``yours``,
once it knows that number. The link is up when the peer has sent back the same pair, and it ends when either number
changes. Packets from an earlier link are therefore ignored, and both ends agree on which data was lost.

The sender numbers its fragments in the field ``sent``, and buffers them until the peer acknowledges them in the field
``received``. Retransmission works in rounds, and each packet carries the sender's current ``round``. If the receiver
detects a gap, it copies that round number into the field ``again`` of its reply. The sender then starts a new round,
and resends everything from the first missing fragment. Nothing is retransmitted because of a timeout, so a slow broker
receives no extra load. Data that is sent during a broker outage is delivered afterwards, unless the link has timed out.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from struct import Struct
from typing import Final

from zope.interface import implementer

from relay.bridges.brokers.interfaces import ALL
from relay.errors import RemoteProtocolError
from relay.interfaces import IRaftReceiver, IRaftTransport

HERE, BYE, STATE, PART, LAST = range(1, 6)
_HEAD: Final = Struct(">BQIIIIQQ")
PIECE_BYTES_MAX: Final = 256 << 10
"""The maximum size of a fragment. It is well below the default message size limit of NATS and Kafka, which is 1 MB."""
PACKET_BYTES_MAX: Final = PIECE_BYTES_MAX + _HEAD.size


class BusPeer:
    """The state of the link to one peer node."""

    __slots__ = (
        "again", "coming", "heard_at", "kept", "kept_bytes", "mine", "node", "owes", "received", "round", "sent", "up",
        "yours",
    )  # fmt: skip

    def __init__(self, node: int, mine: int, yours: int, now: float) -> None:
        self.node = node
        self.mine = mine
        self.yours = yours
        self.heard_at = now
        self.up = False
        self.sent = 0
        self.kept: deque[tuple[int, bytes]] = deque()  # unacknowledged (kind, fragment); the last is number ``sent``
        self.kept_bytes = 0
        self.round = 1
        self.received = 0
        self.coming: list[bytes] = []  # fragments of the frame being reassembled
        self.again = 0  # the peer's latest round that had a gap
        self.owes = False  # whether ``received`` still needs to be acknowledged


@implementer(IRaftTransport)
class BusTransport:
    """Implements ``IRaftTransport`` on top of an unreliable bus.

    Args:
        node: A non-zero number, chosen at random for each run of the process.
        say: Called as ``say(to, packet)`` to send a packet. It must not call back into this object.
        warn: Called with a description of each problem.
        queue_bytes_max: The limit on unacknowledged bytes per peer, which also limits the frame size.

    Attributes:
        echo_at: When this node last received one of its own packets.
    """

    def __init__(
        self, node: int, say: Callable[[int, bytes], None], now: Callable[[], float], warn: Callable[[str], None],
        queue_bytes_max: int, silent_s: float, nodes_max: int,
    ) -> None:  # fmt: skip
        self.node = node
        self.echo_at = now()
        self._say = say
        self._now = now
        self._warn = warn
        self._queue_bytes_max = queue_bytes_max
        self._silent_s = silent_s
        self._nodes_max = nodes_max
        self._receiver: IRaftReceiver
        self._links: dict[int, BusPeer] = {}
        self._link_count = 0

    def use(self, receiver: IRaftReceiver) -> None:
        """Set the receiver of link events and frames. Call this before any other method."""
        self._receiver = receiver

    def look(self) -> None:
        """Send heartbeats and drop silent peers. Call this several times per ``silent_s``."""
        self._say(ALL, _HEAD.pack(HERE, self.node, 0, 0, 0, 0, 0, 0))
        for link in list(self._links.values()):
            if self._now() - link.heard_at > self._silent_s:
                self.drop(link.node)
            else:
                self._transmit(link, STATE, link.sent)

    def acknowledge(self) -> None:
        """Send an acknowledgement to every peer from which unacknowledged data has arrived."""
        for link in self._links.values():
            if link.owes:
                self._transmit(link, STATE, link.sent)

    def leave(self) -> None:
        """Announce that this node is shutting down."""
        self._say(ALL, _HEAD.pack(BYE, self.node, 0, 0, 0, 0, 0, 0))

    def heard(self, packet: bytes) -> None:
        """Handle a packet received from the bus."""
        if len(packet) < _HEAD.size or not HERE <= packet[0] <= LAST:
            self._warn("received a message that is not from a relay node")
            return
        kind, node, yours, mine, round_, again, sent, received = _HEAD.unpack_from(packet)
        if node == self.node:
            self.echo_at = self._now()
            return
        if kind == BYE:
            self.drop(node)
            return
        link = self._link_for(node, yours, mine)
        if link is None or kind == HERE or (yours, mine) != (link.yours, link.mine):
            return
        link.heard_at = self._now()
        if not link.up:
            link.up = True
            self._transmit(link, STATE, 0)
            self._receiver.linked(node)
        self._taken(link, received, again)
        if kind != STATE and sent == link.received + 1:
            self._piece(link, kind, packet[_HEAD.size :])
        elif sent > link.received and link.again < round_:
            link.again = round_
            self._transmit(link, STATE, link.sent)

    # --- IRaftTransport ---------------------------------------------------------------------------------------------

    def send(self, node: int, lane: int, frame: bytes) -> bool:
        link = self._links.get(node)
        if link is None or not link.up or link.kept_bytes + len(frame) > self._queue_bytes_max:
            return False
        link.kept_bytes += len(frame)
        for at in range(0, len(frame), PIECE_BYTES_MAX):
            end = at + PIECE_BYTES_MAX
            kind, piece = PART if end < len(frame) else LAST, frame[at:end]
            link.kept.append((kind, piece))
            link.sent += 1
            self._transmit(link, kind, link.sent, piece)
        return True

    def waiting_bytes(self, node: int, lane: int) -> int:
        """Return the number of bytes that ``node`` has not acknowledged."""
        link = self._links.get(node)
        return 0 if link is None else link.kept_bytes

    def drop(self, node: int) -> None:
        """Close the link to ``node``. The next packet from that node starts a new link."""
        link = self._links.pop(node, None)
        if link is not None and link.up:
            self._receiver.unlinked(node)

    # ---

    def _link_for(self, node: int, yours: int, mine: int) -> BusPeer | None:
        """Find or create the link that a packet's ``mine`` and ``yours`` numbers identify.

        Return None if there are too many peers.
        """
        link = self._links.get(node)
        if link is not None and yours <= link.yours:
            return link
        if link is None and len(self._links) >= self._nodes_max:
            self._warn(f"more than {self._nodes_max} other nodes are on the bus (bus.nodes_max); ignoring the rest")
            return None
        if link is None:
            self._link_count += 1
        self.drop(node)
        # Keep our number when only the peer's has changed, or the two ends would renumber each other forever.
        link = self._links[node] = BusPeer(node, self._link_count if link is None else link.mine, yours, self._now())
        if mine != link.mine:
            self._transmit(link, STATE, 0)
        return link

    def _transmit(self, link: BusPeer, kind: int, sent: int, piece: bytes = b"") -> None:
        link.owes = False
        head = _HEAD.pack(kind, self.node, link.mine, link.yours, link.round, link.again, sent, link.received)
        self._say(link.node, head + piece)

    def _taken(self, link: BusPeer, received: int, again: int) -> None:
        while link.kept and link.sent - len(link.kept) < received:
            link.kept_bytes -= len(link.kept.popleft()[1])
        if again == link.round:
            link.round += 1
            for number, (kind, piece) in enumerate(link.kept, link.sent - len(link.kept) + 1):
                self._transmit(link, kind, number, piece)

    def _piece(self, link: BusPeer, kind: int, piece: bytes) -> None:
        link.received += 1
        link.owes = True
        link.coming.append(piece)
        try:
            if not piece or (len(link.coming) - 1) * PIECE_BYTES_MAX > self._queue_bytes_max:
                raise RemoteProtocolError("a frame is empty, or larger than bus.messages allows")
            if kind == LAST:
                frame, link.coming = b"".join(link.coming), []
                self._receiver.received(link.node, frame)
        except RemoteProtocolError as error:
            self._warn(f"a node has sent an unreadable message: {error}")
            self.drop(link.node)
