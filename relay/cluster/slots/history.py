"""Durable histories of a cluster: publications go to the group that has their channel, pages come from this node.

    append ─▶ by group, in pieces ─▶ ``line`` ─▶ done, with offset and epoch, when this node has it in its store
    read   ─▶ this node catches up with the others, then its store

``IHistory``'s promise, with "as safe as the store makes it": a majority of the nodes has it on the disk. Channels of
different groups have no order among them.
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
"""Of a command, for a publication beside its frame and names, at most."""


@implementer(ISharedHistory)
class SlotHistory:
    """``command_bytes_max``: the longest that the groups take (``cluster.proposal_bytes_max``)."""

    def __init__(self, slots: SlotManager, command_bytes_max: int) -> None:
        self._slots = slots
        self._pieces = CommandBatcher(slots, command_bytes_max, _place, appends_of, _take)

    def append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        """Store publications."""
        self._pieces.send(batch, done)

    def read(self, wanted: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """A part of a channel's history."""
        try:
            slot = self._slots.of(wanted.realm, wanted.channel)
        except RelayError as error:
            done(HistoryResult("", 1, 0, error=error))
            return

        def look(error: RelayError | None) -> None:
            def found(page: HistoryResult) -> None:
                if error is not None and page.error is None and page.last < wanted.after:
                    # Who asks has seen more than this node has, or knows another history.
                    page = HistoryResult(
                        "", 1, 0, error=Unavailable(f"this node cannot catch up with the others: {error}")
                    )
                done(page)

            slot.view.history.read(wanted, found)

        if wanted.limit:
            # What was acknowledged anywhere is in the answer; without a majority it is what this node has.
            slot.catch_up(look)
        else:
            look(None)

    def purge(self, realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        """Forget a channel's publications."""
        try:
            slot = self._slots.of(realm, channel)
        except RelayError as error:
            done(error)
            return
        slot.line.send(PurgeChannel(realm, channel), lambda entry, error: done(error))


def _place(append: HistoryAppend) -> tuple[str, str, int]:
    names = len(append.realm) + len(append.channel) + len(append.key)
    return append.realm, append.channel, len(append.frame) + 4 * names + ROW_BYTES


def _take(append: HistoryAppend, found: HistoryAppend) -> None:
    append.offset, append.epoch, append.repeated, append.error = found.offset, found.epoch, found.repeated, found.error
