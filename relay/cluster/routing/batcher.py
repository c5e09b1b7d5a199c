"""What leaves for other nodes: records gathered in a turn, one frame for each node at its end.

What this node has stands before the messages of the same turn: who hears of a member there, and then from it, may
answer at once. It is told in steps, and only while the link takes it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from twisted.internet.interfaces import IReactorTime

from relay.cluster.routing.codec import BATCH_BYTES_MAX, HEARD, LANE, counts_record, frame_of, have_record, plain_record
from relay.cluster.routing.interest import InterestCursor, LocalInterest
from relay.interfaces import IRaftTransport

if TYPE_CHECKING:
    from relay.cluster.routing.peers import PeerNode

CROWDED_S: Final = 0.05
"""A link that takes nothing now is told what this node has after so long."""


class RecordBatcher:
    """One per node. ``everybody``: the other nodes, a list that grows."""

    def __init__(
        self,
        everybody: Sequence[PeerNode],
        transport: IRaftTransport,
        interest: LocalInterest,
        clock: IReactorTime,
        at_turn_end: Callable[[Callable[[], None]], object],
        queue_bytes_max: int,
    ) -> None:
        self._everybody = everybody
        self._transport = transport
        self._interest = interest
        self._clock = clock
        self._at_turn_end = at_turn_end
        self._queue_bytes_max = queue_bytes_max
        self._scheduled = False

    def send(self, neighbour: PeerNode, record: bytes) -> None:
        """Have ``record`` leave at the end of this turn."""
        neighbour.records.append(record)
        neighbour.sent += 1
        neighbour.size += len(record)
        if not self._scheduled:
            self.flush_later()

    def flush_later(self) -> None:
        """At the end of this turn: something is to be told."""
        if not self._scheduled:
            self._scheduled = True
            self._at_turn_end(self.flush)

    def flush(self) -> None:
        """Write what this turn has gathered."""
        self._scheduled = False
        for each in self._everybody:
            if each.records or each.counts or each.owes or not (each.telling is None or each.telling.done):
                self._flush(each)

    def waiting_bytes(self, neighbour: PeerNode) -> int:
        """What has not left for it."""
        return neighbour.size + self._transport.waiting_bytes(neighbour.node, LANE)

    def _flush(self, neighbour: PeerNode) -> None:
        records, neighbour.records, neighbour.size = neighbour.records, [], 0
        counts, neighbour.counts = neighbour.counts, []
        if not neighbour.up:
            return
        telling = neighbour.telling
        tells = telling is not None and not telling.done
        crowded = tells and self._transport.waiting_bytes(neighbour.node, LANE) * 2 > self._queue_bytes_max
        if neighbour.owes and not crowded:  # who is told that it was heard takes this node's news for complete
            neighbour.owes = False
            records.insert(0, plain_record(HEARD, neighbour.known_so_far))
        if counts:
            records.append(counts_record(counts))
        if tells and telling is not None:
            if not crowded:
                version, changes, reset = telling.next()
                records.insert(0, have_record(version, changes, reset=reset))
                if not telling.done:
                    self._clock.callLater(0, self.flush_later)
            else:
                self._clock.callLater(CROWDED_S, self.flush_later)
        self._write(neighbour, records)
        neighbour.busy = self._transport.waiting_bytes(neighbour.node, LANE) > 0

    def _write(self, neighbour: PeerNode, records: list[bytes]) -> None:
        at, size = 0, 0
        for number, record in enumerate(records):
            if size and size + len(record) > BATCH_BYTES_MAX:
                self._write_frame(neighbour, records[at:number])
                at, size = number, 0
            size += len(record)
        if at < len(records):
            self._write_frame(neighbour, records[at:])

    def _write_frame(self, neighbour: PeerNode, records: list[bytes]) -> None:
        if not self._transport.send(neighbour.node, LANE, frame_of(records)) and neighbour.telling is not None:
            # Full beyond all limits, or lost: if what this node has was in it, it is told again.
            neighbour.telling = InterestCursor(self._interest, self._interest.boot, neighbour.heard)
