"""Durable channel history for a cluster: appends go through the channel's Raft group, and reads use the local replica.

An append completes once a majority of the group has it on disk and this node has applied it. The result gives the
publication's offset and the history's epoch. Publications on channels in different groups have no defined order.

A read first waits for the local replica to catch up with the leader. If the replica cannot catch up, the read returns
the local data, marked as stale. If there is no local data, the read fails instead, because an empty result would
suggest that publications were lost.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from msgspec import structs
from zope.interface import implementer

from relay.cluster.slots.batching import CommandBatcher
from relay.cluster.slots.interfaces import ReplicaStore
from relay.cluster.slots.manager import SlotManager
from relay.errors import RelayError, Unavailable
from relay.interfaces import IRunHistory, ISharedHistory
from relay.interfaces.records import HistoryAppend, HistoryQuery, HistoryResult
from relay.interfaces.slot_commands import PurgeChannel, appends_of

ROW_BYTES: Final = 96
"""The maximum overhead in bytes of a publication in a command, not counting the frame, realm name and channel name."""
FRAME_BYTES: Final = 5
"""The maximum overhead, in bytes, of each frame after the first in a run.

A *run* is a series of consecutive publications on one channel that are appended as a single item.
"""


@implementer(ISharedHistory, IRunHistory)
class SlotHistory:
    """The replicated history store. ``command_bytes_max`` is ``cluster.proposal_bytes_max``."""

    def __init__(self, slots: SlotManager, command_bytes_max: int) -> None:
        self._slots = slots
        self._command_bytes_max = command_bytes_max
        self._batcher = CommandBatcher(
            slots, command_bytes_max, _locate_append, appends_of, _record_result, owner_bytes=_owner_bytes
        )

    def append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        """Store publications."""
        self._batcher.send(batch, done)

    def takes_run(self, realm: str, channel: str, count: int, size: int) -> bool:
        """Return whether ``count`` publications, of ``size`` bytes in total, can be appended as a single item (a run).

        They can if they fit in one command.
        """
        size += _overhead_bytes(len(realm) + len(channel), count - 1)
        return size <= self._command_bytes_max

    def read(self, query: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """Read a page of a channel's history."""
        try:
            slot = self._slots.group_for(query.realm, query.channel)
        except RelayError as error:
            done(HistoryResult(epoch="", first=1, last=0, error=error))
            return

        def read_local(error: RelayError | None) -> None:
            if error is None:
                slot.store.history.read(query, done)
            elif slot.group.leader and not slot.caught_up:
                done(_unavailable_result(f"this node is still catching up with the others: {error}"))
            else:
                slot.store.history.read(query, lambda page: done(_stale_result(page, query, error)))

        if query.limit or not slot.caught_up or slot.stall_reason():
            slot.catch_up(read_local)
        else:
            read_local(None)  # A new subscription needs only a position, and receives what follows it as events.

    def purge(self, realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        """Delete a channel's publications."""
        try:
            slot = self._slots.group_for(realm, channel)
        except RelayError as error:
            done(error)
            return
        slot.proposer.send(PurgeChannel(realm, channel), lambda entry, error: done(error))


def _stale_result(page: HistoryResult, query: HistoryQuery, error: RelayError) -> HistoryResult:
    """Return the result of a read from a replica that could not catch up.

    The page is marked as stale. If it is empty, or ends before the reader's position, it would suggest that
    publications were lost, so an error is returned instead.
    """
    if page.error is not None:
        return page
    if page.first > page.last or page.last < query.after:
        return _unavailable_result(f"this node cannot catch up with the others: {error}")
    return structs.replace(page, stale=True)


def _unavailable_result(reason: str) -> HistoryResult:
    return HistoryResult(epoch="", first=1, last=0, error=Unavailable(reason))


def _locate_append(append: HistoryAppend) -> tuple[str, str, int]:
    overhead = _overhead_bytes(len(append.realm) + len(append.channel) + len(append.key), len(append.more))
    return append.realm, append.channel, len(append.frame) + sum(map(len, append.more)) + overhead


def _owner_bytes(store: ReplicaStore, append: HistoryAppend) -> int | None:
    return store.growing_channel_bytes(append)


def _overhead_bytes(name_characters: int, extra_frames: int) -> int:
    return ROW_BYTES + 4 * name_characters + FRAME_BYTES * extra_frames


def _record_result(append: HistoryAppend, result: HistoryAppend) -> None:
    append.offset = result.offset
    append.epoch = result.epoch
    append.repeated = result.repeated
    append.error = result.error
    append.partly_stored = result.partly_stored
