"""The queue store of a cluster: changes go through the queue's Raft group, and reads use the local replica.

Only a group's leader runs its queues (``relay.core.queues.cluster.leader``), so only the leader reads from this store.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from zope.interface import implementer

from relay.cluster.slots.batching import CommandBatcher
from relay.cluster.slots.interfaces import ReplicaStore
from relay.cluster.slots.manager import SlotManager
from relay.errors import Full, RelayError, Unavailable
from relay.interfaces import IQueueStore
from relay.interfaces.records import QueueItem, QueuePut, QueueSettlement, QueueState, without_overtaking
from relay.interfaces.slot_commands import Pause, PurgeQueue, puts_of, settles_of

ROW_BYTES: Final = 128
"""The maximum number of bytes that a message adds to a command, in addition to its frame and its names."""


@implementer(IQueueStore)
class SlotQueues:
    """The replicated queue store. ``command_bytes_max`` is ``cluster.proposal_bytes_max``."""

    def __init__(self, slots: SlotManager, command_bytes_max: int) -> None:
        self._slots = slots
        self._put_batcher = CommandBatcher(
            slots,
            command_bytes_max,
            _locate_put,
            puts_of,
            _record_put_result,
            room_needed=_room_needed,
            owner_bytes=_owner_bytes,
            admit=without_overtaking,
        )
        self._settlement_batcher = CommandBatcher(
            slots, command_bytes_max, _locate_settlement, settles_of, _record_settlement_result, checked=False
        )

    def put(self, batch: Sequence[QueuePut], done: Callable[[Sequence[QueuePut]], None]) -> None:
        """Store messages. Stored messages of the same queue are reported in order.

        Messages for a Raft group that is unavailable fail at once, and are reported in a separate call to ``done``.
        Suppose that their failure were reported only with the rest of the batch. The group could recover in the
        meantime, and a later message could be stored before the failed messages had been retried.
        """
        fitting = []
        for put in batch:
            if put.queue_bytes_max and self._size_after(put) > put.queue_bytes_max:
                put.error = Full(f"the queue is at its limit of {put.queue_bytes_max} bytes (bytes_max in its rule)")
            else:
                fitting.append(put)
        unreported = batch

        def finished(_: object) -> None:
            nonlocal unreported
            rest, unreported = unreported, ()
            done(rest)

        self._put_batcher.send(fitting, finished)
        rejected = [put for put in unreported if isinstance(put.error, Unavailable)]
        if rejected:
            unreported = [put for put in unreported if not isinstance(put.error, Unavailable)]
            done(rejected)

    def _size_after(self, put: QueuePut) -> int:
        """Return the size that the queue would have after ``put``."""
        try:
            store = self._slots.group_for(put.realm, put.queue).store
        except RelayError:
            return 0  # the batcher reports this error
        return store.queue_bytes(put.realm, put.queue) + len(put.frame) + ROW_BYTES

    def settle(
        self, batch: Sequence[QueueSettlement], done: Callable[[Sequence[QueueSettlement]], None] | None
    ) -> None:
        """Remove, postpone, dead-letter or requeue messages."""
        self._settlement_batcher.send(batch, done or (lambda _: None))

    def load(
        self,
        realm: str,
        queue: str,
        after: int,
        limit: int,
        dead: bool,
        done: Callable[[Sequence[QueueItem] | RelayError], None],
    ) -> None:
        """Read messages from the local replica."""
        try:
            slot = self._slots.group_for(realm, queue)
        except RelayError as error:
            done(error)
        else:
            slot.store.queues.load(realm, queue, after, limit, dead, done)

    def states(self, done: Callable[[Sequence[QueueState] | RelayError], None]) -> None:
        """Call ``done`` with an empty list. A group's queues are loaded when this node becomes its leader."""
        done([])

    def purge(self, realm: str, queue: str, dead: bool, done: Callable[[int | RelayError], None]) -> None:
        """Delete a queue's waiting messages, or its dead letters."""
        self._propose(realm, queue, PurgeQueue(realm, queue, dead), done)

    def pause(self, realm: str, queue: str, paused: bool, done: Callable[[RelayError | None], None]) -> None:
        """Store whether delivery from a queue is paused."""
        self._propose(realm, queue, Pause(realm, queue, paused), done)

    def _propose(self, realm: str, queue: str, operation: PurgeQueue | Pause, done: Callable[..., None]) -> None:
        try:
            slot = self._slots.group_for(realm, queue)
        except RelayError as error:
            done(error)
            return
        slot.proposer.send(operation, lambda entry, error: done(error if entry is None else entry.result))


def _locate_put(put: QueuePut) -> tuple[str, str, int]:
    name_characters = len(put.realm) + len(put.queue) + len(put.key) + len(put.ordering_key)
    return put.realm, put.queue, len(put.frame) + 4 * name_characters + ROW_BYTES


def _room_needed(put: QueuePut, size: int) -> int:
    if not put.freed_bytes:
        return size
    return max(0, len(put.frame) + ROW_BYTES - put.freed_bytes)


def _owner_bytes(store: ReplicaStore, put: QueuePut) -> int | None:
    # A message that replaces another records how a job has ended, which lets the job's queue shrink.
    return None if put.freed_bytes else store.queue_bytes(put.realm, put.queue)


def _record_put_result(put: QueuePut, result: QueuePut) -> None:
    put.number = result.number
    put.repeated = result.repeated
    put.error = result.error


def _locate_settlement(settlement: QueueSettlement) -> tuple[str, str, int]:
    characters = len(settlement.realm) + len(settlement.queue) + len(settlement.reason)
    return settlement.realm, settlement.queue, 4 * characters + ROW_BYTES


def _record_settlement_result(settlement: QueueSettlement, result: QueueSettlement) -> None:
    settlement.error = result.error
