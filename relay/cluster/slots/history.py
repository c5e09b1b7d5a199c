"""Durable channel history for a cluster: appends go through the channel's Raft group, and reads use the local replica.

An append completes, with its offset and epoch, once a majority has it on disk and this node has stored it. A read first
waits for this node to catch up. There is no ordering between channels in different groups.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from zope.interface import implementer

from relay.cluster.slots.batching import CommandBatcher
from relay.cluster.slots.manager import SlotManager
from relay.errors import RelayError, Unavailable
from relay.interfaces import ISharedHistory
from relay.interfaces.records import HistoryAppend, HistoryQuery, HistoryResult
from relay.interfaces.slot_commands import PurgeChannel, appends_of

ROW_BYTES: Final = 96
"""An upper bound for a publication's overhead in a command, excluding its frame and names."""


@implementer(ISharedHistory)
class SlotHistory:
    """The replicated history store. ``command_bytes_max`` is ``cluster.proposal_bytes_max``."""

    def __init__(self, slots: SlotManager, command_bytes_max: int) -> None:
        self._slots = slots
        self._pieces = CommandBatcher(slots, command_bytes_max, _routing_key, appends_of, _take)

    def append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        """Store publications."""
        self._pieces.send(batch, done)

    def read(self, wanted: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """Read a page of a channel's history."""
        try:
            slot = self._slots.of(wanted.realm, wanted.channel)
        except RelayError as error:
            done(HistoryResult("", 1, 0, error=error))
            return

        def caught_up(error: RelayError | None) -> None:
            def found(page: HistoryResult) -> None:
                if error is not None and page.error is None and page.last < wanted.after:
                    # The client has seen more than this node has, or its position is from another epoch.
                    page = HistoryResult(
                        "", 1, 0, error=Unavailable(f"this node cannot catch up with the others: {error}")
                    )
                done(page)

            slot.view.history.read(wanted, found)

        if wanted.limit:
            # Include everything acknowledged on any node. Without a majority, fall back to the local data.
            slot.catch_up(caught_up)
        else:
            caught_up(None)

    def purge(self, realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        """Delete a channel's publications."""
        try:
            slot = self._slots.of(realm, channel)
        except RelayError as error:
            done(error)
            return
        slot.line.send(PurgeChannel(realm, channel), lambda entry, error: done(error))


def _routing_key(append: HistoryAppend) -> tuple[str, str, int]:
    names = len(append.realm) + len(append.channel) + len(append.key)
    return append.realm, append.channel, len(append.frame) + 4 * names + ROW_BYTES


def _take(append: HistoryAppend, found: HistoryAppend) -> None:
    append.offset, append.epoch, append.repeated, append.error = found.offset, found.epoch, found.repeated, found.error
