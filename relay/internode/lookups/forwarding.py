"""Has the table send a round's records on while it looks their names up, which saves a trip to it and back.

This is possible if the round has nothing but records, and the table's server also carries the links to all peers. The
receivers, the frames and the counts are the same as after a separate lookup.

Invariant:
    Forwarded records are on their links once the round is submitted, behind all earlier frames. They are never sent
    again, even if the round fails or times out. The peers that then do not answer count as ``unsure``.
    A sender that needs no counts is answered when the table has replied, or else with ``NotHandedOn``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from twisted.internet.defer import Deferred

from relay.core.internode.lookups import ForwardedRow, SharedNameTable
from relay.internode.batcher import PostponedRecord
from relay.internode.codec import BATCH_BYTES_MAX, join_records
from relay.internode.interest import HERE, Key
from relay.internode.lookups.hosts import HostResolver
from relay.internode.outbound import report_tally
from relay.internode.peers import PeerNodes
from relay.internode.queries import PendingQueries
from relay.internode.uncounted import tally_without_counts
from relay.util.node_ids import NodeMask
from relay.util.timer_wheel import TimerWheel
from relay.wire.internode import Done

FRAME_START: Final = join_records([])


class NamedRecord(NamedTuple):
    """A record for the receivers of one user or channel.

    Attributes:
        number: The number of the query for its counts, or 0 if its sender waits only until it has been handed on.
        done: Receives the result, if its sender waits for one.
    """

    key: Key
    record: bytes
    number: int
    done: Done | None


Outgoing = NamedRecord | PostponedRecord


class RoundForwarder:
    """Passes the records of rounds to ``table``. ``get_queries`` returns the process's unanswered queries."""

    def __init__(
        self,
        table: SharedNameTable,
        peers: PeerNodes,
        hosts: HostResolver,
        wheel: TimerWheel,
        get_queries: Callable[[], PendingQueries],
    ) -> None:
        self._table = table
        self._peers = peers
        self._batcher = peers.batcher
        self._hosts = hosts
        self._wheel = wheel
        self._get_queries = get_queries

    def forward(self, outgoing: Sequence[Outgoing]) -> Deferred[Any] | None:
        """Send records in order, or return None if they need a separate lookup. The batcher must have been flushed."""
        usable_mask = self._peers.usable_mask
        size = sum(len(item.record) for item in outgoing)
        if size >= BATCH_BYTES_MAX or not self._batcher.has_room_for_all(usable_mask):
            return None  # Only the batcher splits frames, and drops what a peer has no room for.

        rows: list[ForwardedRow] = []
        for item in outgoing:
            if isinstance(item, NamedRecord):
                rows.append((item.key, self._hosts.find_without_table(item.key), item.record))
            elif item.peer.link_number == item.link_number and item.peer.interest.bit & usable_mask:
                rows.append((None, item.peer.interest.bit, item.record))
            else:
                return None
        sending = self._table.forward(self._hosts.describe_peers(usable_mask), HERE, FRAME_START, rows)
        if sending is None:
            return None

        self._batcher.postponed_bytes -= size
        # Race with the peers' counts, which use another connection than the table's reply, and can arrive first.
        queries = self._get_queries()
        uncounted: list[tuple[int, Done]] = []
        for row, item in enumerate(outgoing):
            if not isinstance(item, NamedRecord) or item.done is None:
                continue
            if item.number:
                queries.begin(item.number, usable_mask, partial(report_tally, item.done))
            else:
                uncounted.append((row, item.done))
        if uncounted:
            self._wheel.call_later(self._peers.options.answer_s, partial(_report_hand_over, None, uncounted))
            sending.addCallback(_report_hand_over, uncounted)
        return sending.addCallback(self._forwarded, outgoing, usable_mask)

    def _forwarded(self, masks: Sequence[NodeMask] | None, outgoing: Sequence[Outgoing], awaited: NodeMask) -> None:
        if masks is None:
            return
        queries = self._get_queries()
        for item, node_mask in zip(outgoing, masks, strict=True):
            for peer in self._peers.in_mask(node_mask):
                peer.sent += 1 if isinstance(item, NamedRecord) else item.message_count
                self._batcher.sent_bytes += len(item.record)
            if isinstance(item, NamedRecord) and item.number:
                queries.rule_out(awaited & ~node_mask, item.number)


def _report_hand_over(masks: Sequence[NodeMask] | None, uncounted: list[tuple[int, Done]]) -> Sequence[NodeMask] | None:
    """Answer the senders that need no counts, given the receivers of each row or None, and return ``masks``.

    This runs both for the table's reply and for the timeout. Whichever is first empties ``uncounted``.
    """
    senders = uncounted.copy()
    uncounted.clear()
    for row, done in senders:
        done(tally_without_counts(None if masks is None else masks[row]))
    return masks
