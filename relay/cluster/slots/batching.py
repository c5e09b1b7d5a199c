"""Splits a batch of writes into Raft commands: one for each Raft group, or several if the writes are large.

If two batches write to the same Raft group, their results are reported in the order in which the batches were sent. For
example, suppose that the first batch writes to groups 2 and 3, and the second only to group 2. If group 3 is slow, the
result of the second batch is delayed too, until the first batch has finished.

The order matters because queue messages and the events of shared subscriptions are delivered in the order in which
these results are reported.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from relay.cluster.slots.interfaces import AppliedEntry, ReplicaStore
from relay.cluster.slots.manager import SlotGroup, SlotManager
from relay.errors import Full, LimitExceeded, RelayError, Unavailable
from relay.interfaces.slot_commands import Operation

COMMAND_BYTES_MAX: Final = 262_144
"""The size limit of one command. An item that exceeds the limit gets a command of its own."""
COMMAND_ITEMS_MAX: Final = 2000
"""The maximum number of items in one command."""
ANY_OWNER_BYTES: Final = 1 << 62
"""More than any channel or queue holds."""


class _Batch:
    """A batch whose result has not been reported yet.

    ``remaining`` is the number of its commands that have not finished. Each Raft group has a queue of unreported
    batches, and ``queues`` lists the queues that contain this batch.
    """

    __slots__ = ("queues", "remaining", "report")

    def __init__(self, remaining: int, queues: list[deque[_Batch]], report: Callable[[], object]) -> None:
        self.remaining = remaining
        self.queues = queues
        self.report = report


class CommandBatcher[Item]:
    """Proposes batches of items to the Raft groups that own them, and collects the results.

    Args:
        bytes_max: The maximum size of a command, in bytes (``cluster.proposal_bytes_max``).
        locate: Returns three things for an item: its realm, its channel or queue name, and its approximate size. The
            realm and name determine the Raft group.
        operation: Builds the operation for a list of items.
        record_result: Called with an item and the result of applying it, to copy the result into the item.
        checked: Whether the items are new messages. New messages have a timestamp (``at_ms``) that must be checked, and
            count against the storage limits.
        room_needed: Given a new message and its size, returns how many bytes must be free to store it.
        owner_bytes: Returns the size of the channel or queue that a new message would enlarge, if any.
        admit: Returns those of one command's items that may be proposed, and sets the ``error`` of the others.
    """

    def __init__(
        self,
        slots: SlotManager,
        bytes_max: int,
        locate: Callable[[Item], tuple[str, str, int]],
        operation: Callable[[Sequence[Item]], Operation],
        record_result: Callable[[Item, Any], object],
        *,
        checked: bool = True,
        room_needed: Callable[[Item, int], int] = lambda item, size: size,
        owner_bytes: Callable[[ReplicaStore, Item], int | None] = lambda store, item: None,
        admit: Callable[[list[Item]], list[Item]] = lambda items: items,
    ) -> None:
        self._slots = slots
        self._bytes_max = bytes_max
        self._locate = locate
        self._build_operation = operation
        self._record_result = record_result
        self._checked = checked
        self._room_needed = room_needed
        self._owner_bytes = owner_bytes
        self._admit = admit
        self._queues_by_group: defaultdict[int, deque[_Batch]] = defaultdict(deque)

    def send(self, batch: Sequence[Item], done: Callable[[Sequence[Item]], object]) -> None:
        """Propose ``batch``, and call ``done(batch)`` once every item is stored or has its ``error`` set."""
        groups: dict[int, tuple[SlotGroup, list[tuple[Item, int]]]] = {}
        clock = self._slots.time
        is_clock_skewed = self._checked and clock.skew_s
        for item in batch:
            realm, name, size = self._locate(item)
            try:
                slot = self._slots.group_for(realm, name)
                if size > self._bytes_max:
                    raise LimitExceeded(
                        f"the cluster replicates at most {self._bytes_max} bytes at once (cluster.proposal_bytes_max)"
                    )
                # Bridges read the system clock, and so does a worker until it has been told the cluster's time.
                if is_clock_skewed and clock.is_from_system_clock(item.at_ms):  # type: ignore[attr-defined]  # see ``checked``
                    raise Unavailable("this node's clock is wrong, so it assigns no timestamps; use another node")
                try:
                    slot.check_writable(realm, size if self._checked else 0, ANY_OWNER_BYTES)
                except Full:
                    # Asking only now saves two calls for each message while the store has room for everybody.
                    slot.check_writable(realm, self._room_needed(item, size), self._owner_bytes(slot.store, item))
            except RelayError as error:
                item.error = error  # type: ignore[attr-defined]  # all records have it
                continue
            _, sized_items = groups.setdefault(slot.number, (slot, []))
            sized_items.append((item, size))

        limit = min(COMMAND_BYTES_MAX, self._bytes_max)
        pieces = [
            (slot, admitted)
            for slot, items in groups.values()
            for piece in split_by_size(items, limit)
            if (admitted := self._admit(piece))
        ]
        if not pieces:
            done(batch)
            return

        pending = _Batch(len(pieces), [self._queues_by_group[number] for number in groups], partial(done, batch))
        for queue in pending.queues:
            queue.append(pending)

        def stored(piece: Sequence[Item], entry: AppliedEntry | None, error: RelayError | None) -> None:
            if entry is None:
                for item in piece:
                    item.error = error  # type: ignore[attr-defined]  # as above
            else:
                for item, result in zip(piece, entry.batch, strict=True):
                    self._record_result(item, result)
            pending.remaining -= 1
            _report_in_order(pending)

        for slot, piece in pieces:
            slot.proposer.send(self._build_operation(piece), partial(stored, piece))


def _report_in_order(ended: _Batch) -> None:
    """Report the result of each finished batch that has no earlier, unreported batch in any of its Raft groups."""
    candidates = [queue[0] for queue in ended.queues]
    while candidates:
        batch = candidates.pop()
        if not batch.remaining and all(queue and queue[0] is batch for queue in batch.queues):
            for queue in batch.queues:
                queue.popleft()
            candidates += [queue[0] for queue in batch.queues if queue]
            batch.report()


def split_by_size[Item](items: list[tuple[Item, int]], limit: int) -> Iterator[list[Item]]:
    """Split ``(item, size)`` pairs into lists that each fit in one command."""
    piece: list[Item] = []
    piece_bytes = 0
    for item, size in items:
        piece_bytes += size
        if piece and (piece_bytes > limit or len(piece) >= COMMAND_ITEMS_MAX):
            yield piece
            piece = []
            piece_bytes = size
        piece.append(item)
    yield piece
