"""Batches outgoing records, sending one frame to each peer node at the end of a reactor iteration.

A node also tells its peers which channels, users and procedures it has. This is called its *interest*. Within a frame,
changes to the interest come before the messages. If a client subscribes and then sends a message, the peer therefore
knows about the subscription in time to route a reply. Interest changes are sent in small steps, and only while the link
is not congested.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from twisted.internet.interfaces import IReactorTime

from relay.interfaces import INodeTransport
from relay.interfaces.links import ConfirmingTransport
from relay.internode.codec import (
    BATCH_BYTES_MAX,
    INTEREST_ACK,
    LANE,
    counts_record,
    interest_record,
    join_records,
    plain_record,
)
from relay.internode.interest import InterestCursor, LocalInterest
from relay.util.node_ids import NodeMask

if TYPE_CHECKING:
    from relay.internode.peers import PeerNode

CONGESTED_RETRY_S: Final = 0.05
"""The delay before retrying interest changes on a congested link."""

OnSent = Callable[[bool], object]
"""Receives whether some records have been handed on to all their peers."""


class PostponedRecord(NamedTuple):
    """A record that waits for earlier lookups. It is for the link that was current when it was queued."""

    peer: PeerNode
    link_number: int
    record: bytes
    message_count: int


class RecordBatcher:
    """Buffers and flushes the records for all peer nodes.

    ``peers`` is the list of all peers, which the caller keeps up to date.

    Attributes:
        postponed_bytes: The size of the records that are waiting for lookups.
        sent_bytes: The size of all records that have been sent, added up over the peers.
        congested_mask: The peers whose queue was more than half full at the latest flush.
    """

    def __init__(
        self,
        peers: Sequence[PeerNode],
        transport: INodeTransport,
        interest: LocalInterest,
        clock: IReactorTime,
        at_turn_end: Callable[[Callable[[], None]], object],
        queue_bytes_max: int,
        answer_s: float,
    ) -> None:
        self._postpone: Callable[[PostponedRecord], None] | None = None
        self.postponed_bytes = 0
        self.sent_bytes = 0
        self.congested_mask: NodeMask = 0
        self._refused_mask: NodeMask = 0  # The peers for which the current flush has lost a frame.
        self._awaiting_flush: list[tuple[NodeMask, OnSent]] = []
        self._confirming_transport = transport if isinstance(transport, ConfirmingTransport) else None
        self._peers = peers
        self._transport = transport
        self._interest = interest
        self._clock = clock
        self._at_turn_end = at_turn_end
        self._queue_bytes_max = queue_bytes_max
        self._answer_s = answer_s
        self._flush_scheduled = False

    def send(self, peer: PeerNode, record: bytes, count: int = 1) -> None:
        """Queue ``record`` to be sent at the end of this reactor iteration.

        ``count`` is what the record adds to the number of messages sent to the peer.
        """
        if self._postpone is None:
            self.send_now(peer, record, count)
        else:
            self.postponed_bytes += len(record)
            self._postpone(PostponedRecord(peer, peer.link_number, record, count))

    def start_postponing(self, postpone: Callable[[PostponedRecord], None]) -> None:
        """Pass new records to ``postpone``, which must have them sent after the lookups so far."""
        self._postpone = postpone

    def stop_postponing(self) -> None:
        """Queue new records at once again."""
        self._postpone = None

    def send_postponed(self, postponed: PostponedRecord) -> None:
        """Queue records whose wait is over, unless their link has been replaced."""
        peer, link_number, record, count = postponed
        self.postponed_bytes -= len(record)
        if peer.link_number == link_number:
            self.send_now(peer, record, count)

    @contextmanager
    def sending_now(self) -> Iterator[None]:
        """Make ``send`` act like ``send_now`` within a ``with`` block."""
        postpone = self._postpone
        self._postpone = None
        try:
            yield
        finally:
            self._postpone = postpone

    def send_now(self, peer: PeerNode, record: bytes, count: int = 1) -> None:
        """Like ``send``, for a record that has already waited for the lookups before it."""
        peer.records.append(record)
        peer.sent += count
        peer.record_bytes += len(record)
        if not self._flush_scheduled:
            self.flush_later()

    def when_sent(self, node_mask: NodeMask, callback: OnSent) -> None:
        """Call ``callback`` once the records that ``send_now`` has just queued for some peers have left this process.

        If a server carries the links, that is when it has accepted them. It has ``answer_s`` to do so.
        """
        self._awaiting_flush.append((node_mask, callback))
        self.flush_later()

    def flush_later(self) -> None:
        """Schedule a flush for the end of this reactor iteration."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._at_turn_end(self.flush)

    def flush(self) -> None:
        """Send everything that is queued for every peer."""
        self._flush_scheduled = False
        self.congested_mask = 0
        self._refused_mask = 0
        for peer in self._peers:
            if peer.counts and self._postpone is not None:  # Counts also confirm that all earlier records were sent.
                self.send(peer, counts_record(peer.counts), count=0)
                peer.counts = []
            cursor = peer.interest_cursor
            if peer.records or peer.counts or peer.ack_due or (cursor is not None and not cursor.is_caught_up):
                self._flush_peer(peer)
            if peer.has_backlog and self.waiting_bytes(peer) * 2 > self._queue_bytes_max:
                self.congested_mask |= peer.interest.bit
        if self._awaiting_flush:
            self._confirm_flush()

    def _confirm_flush(self) -> None:
        """Call the ``when_sent`` callbacks, in order, once the fate of all their frames is known."""
        waiting = self._awaiting_flush
        self._awaiting_flush = []
        refused_mask = self._refused_mask
        unconfirmed_mask = 0
        for node_mask, _ in waiting:
            unconfirmed_mask |= node_mask & ~refused_mask

        def finish() -> None:
            for node_mask, callback in waiting:
                callback(not node_mask & (refused_mask | unconfirmed_mask))

        def confirmed(bit: NodeMask, is_accepted: bool) -> None:
            nonlocal refused_mask, unconfirmed_mask
            if not is_accepted:
                refused_mask |= bit
            unconfirmed_mask &= ~bit
            if not unconfirmed_mask and timeout.active():
                timeout.cancel()
                finish()

        if self._confirming_transport is None or not unconfirmed_mask:
            unconfirmed_mask = 0
            finish()
            return
        timeout = self._clock.callLater(self._answer_s, finish)
        for peer in [peer for peer in self._peers if peer.interest.bit & unconfirmed_mask]:
            self._confirming_transport.when_accepted(peer.node, partial(confirmed, peer.interest.bit))

    def waiting_bytes(self, peer: PeerNode) -> int:
        """Return the number of unsent bytes for a peer, here and in the transport."""
        return self.postponed_bytes + peer.record_bytes + self._transport.waiting_bytes(peer.node, LANE)

    def has_room_for_all(self, node_mask: NodeMask) -> bool:
        """Return whether the queues of some peers are at most half full."""
        for peer in self._peers:
            if peer.interest.bit & node_mask and self.waiting_bytes(peer) * 2 > self._queue_bytes_max:
                return False
        return True

    def _flush_peer(self, peer: PeerNode) -> None:
        records = peer.records
        counts = peer.counts
        peer.records = []
        peer.counts = []
        self.sent_bytes += peer.record_bytes
        peer.record_bytes = 0
        if not peer.is_linked:
            self._refused_mask |= peer.interest.bit
            return

        cursor = peer.interest_cursor
        has_changes = cursor is not None and not cursor.is_caught_up
        congested = has_changes and self._transport.waiting_bytes(peer.node, LANE) * 2 > self._queue_bytes_max
        if peer.ack_due and not congested:  # the peer takes an ack to mean that our interest is current
            peer.ack_due = False
            records.insert(0, plain_record(INTEREST_ACK, peer.interest_ack))
        if counts:
            records.append(counts_record(counts))

        if has_changes and cursor is not None:
            if not congested:
                version, changes, reset = cursor.next_changes()
                records.insert(0, interest_record(version, changes, reset=reset))
                if not cursor.is_caught_up:
                    self._clock.callLater(0, self.flush_later)
            else:
                self._clock.callLater(CONGESTED_RETRY_S, self.flush_later)

        self._write_records(peer, records)
        peer.has_backlog = self._transport.waiting_bytes(peer.node, LANE) > 0

    def _write_records(self, peer: PeerNode, records: list[bytes]) -> None:
        start = size = 0
        for index, record in enumerate(records):
            if size and size + len(record) > BATCH_BYTES_MAX:
                self._write_frame(peer, records[start:index])
                start = index
                size = 0
            size += len(record)
        if start < len(records):
            self._write_frame(peer, records[start:])

    def _write_frame(self, peer: PeerNode, records: list[bytes]) -> None:
        accepted = self._transport.send(peer.node, LANE, join_records(records))
        if not accepted:
            self._refused_mask |= peer.interest.bit
        if not accepted and peer.interest_cursor is not None:
            # The link is overfull or lost. The frame may have contained interest changes, so resend them.
            peer.has_missed = True
            peer.interest_cursor = InterestCursor(self._interest, self._interest.boot, peer.acked_version)
