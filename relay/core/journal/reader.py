"""Delivers the entries of one realm's session journal to this node's persistent sessions, once each and in order.

Most sessions share the reader's position, so an entry costs nothing for those that do not subscribe to it. A session
that comes from another node has a position of its own until it has caught up.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay import errors
from relay.core.channel_access import is_excluded
from relay.core.channels.event_filters import is_from, subscribers_of
from relay.core.journal.entries import BEGINNING, JOURNAL_REALM, Position, decode_entry, journal_channel, position_of
from relay.interfaces.records import HistoryQuery, HistoryResult, Publication
from relay.util.coroutines import defer_outcome
from relay.util.log_throttle import LogThrottle
from relay.wire import kinds
from relay.wire.audience import UNRESTRICTED
from relay.wire.binary import frame_name

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.journal.cursor import JournalCursor
    from relay.core.sessions.session import Session
    from relay.interfaces import IHistory

log = Logger()

POLL_S: Final = 1.0
"""The time between reads. A node is not notified of the entries in a snapshot, or while it is cut off from Redis."""
CHECKPOINTS_PER_JOURNAL: Final = 4
"""How often every session's position is stored while the journal's contents are replaced once.

A session that receives nothing is not written otherwise, and its stored position would drop out of the journal.
"""
CHECKPOINT_SESSIONS_PER_TICK: Final = 250
ENTRIES_MISSING: Final = "the journal no longer has all that the session missed (stored_sessions.journal_bytes_max)"


class JournalReader:
    """Reads one realm's journal.

    Attributes:
        position: The last entry that was read, or None until the end of the journal has been found.
        cursors: The cursor of each session that receives entries.
    """

    def __init__(self, hub: Hub, store: IHistory, realm: str) -> None:
        self.position: Position | None = None
        self.cursors: dict[Session, JournalCursor] = {}
        self._hub = hub
        self._store = store
        self._realm = realm
        self._catching_up: dict[JournalCursor, None] = {}
        self._starting: dict[JournalCursor, None] = {}
        self._newest_live_copy = BEGINNING
        self._is_reading = False
        self._needs_read = False
        self._bytes_since_checkpoint = 0
        self._awaiting_checkpoint: list[Session] = []
        self._log_throttle = LogThrottle(hub.clock, period_s=60.0)
        hub.wheel.call_later(POLL_S, self._poll)

    def add(self, cursor: JournalCursor) -> None:
        """Start delivering entries to a session."""
        self.cursors[cursor.session] = cursor
        if cursor.own_position is not None:
            self._catching_up[cursor] = None
        if self._catching_up or self.position is None:
            self._request_read()

    def remove(self, cursor: JournalCursor) -> None:
        """Stop delivering entries to a session. A reader without sessions stops, and must not be used again."""
        del self.cursors[cursor.session]
        self._catching_up.pop(cursor, None)
        self._starting.pop(cursor, None)

    def follow(self, name: str) -> None:
        """Record that one more session needs a name or pattern. This class reads all entries anyway."""

    def unfollow(self, name: str) -> None:
        """Undo one call of ``follow``."""

    def is_following(self, name: str) -> bool:
        """Return whether all entries of a name or pattern after ``position`` will be delivered."""
        return self.position is not None

    def start_later(self, cursor: JournalCursor) -> None:
        """Have a session's subscriptions set again once more names are being followed."""
        self._starting[cursor] = None

    def _start_subscriptions(self) -> None:
        for cursor in self._starting:
            assert cursor.session.persistent is not None
            cursor.session.persistent.mark_core_changed()
        self._starting.clear()

    def end_offset(self) -> int:
        """Return the highest offset that this node has delivered, either from the journal or as a live copy."""
        assert self.position is not None
        if is_in_epoch(self.position, self._newest_live_copy.epoch):
            return max(self.position.offset, self._newest_live_copy.offset)
        return self.position.offset

    def live_copy_received(self, epoch: str, offset: int) -> None:
        """Record that an entry's live copy is being delivered, possibly before the entry has been read."""
        if epoch != self._newest_live_copy.epoch or offset > self._newest_live_copy.offset:
            self._newest_live_copy = Position(epoch, offset, at_ms=0)

    def entry_stored(self, epoch: str, entry: Publication) -> None:
        """Deliver a new entry, or read the journal if that entry is not the next one for every session."""
        position = self.position
        if position is None or self._catching_up or not is_in_epoch(position, epoch):
            self._request_read()
        elif entry.offset == position.offset + 1:
            self._deliver(epoch, entry, position.offset)
            self._advance(epoch, [entry])
        elif entry.offset > position.offset:
            self._request_read()

    # --- reading ------------------------------------------------------------------------------------------------------

    def _poll(self) -> None:
        if self.cursors:
            self._hub.wheel.call_later(POLL_S, self._poll)
            self._request_read()

    def _request_read(self) -> None:
        self._needs_read = True
        if not self._is_reading:
            self._is_reading = True
            self._hub.clock.callLater(0, lambda: Deferred.fromCoroutine(self._read_to_end()))

    async def _read_to_end(self) -> None:
        try:
            if self.position is None:
                await self._find_end()
            while self.cursors and (self._needs_read or self._catching_up):
                self._needs_read = False
                await self._read_once()
        except errors.RelayError as error:
            if self._log_throttle.check("read") is not None:
                log.warn("the session journal cannot be read; retrying: {error}", error=str(error))
        finally:
            self._is_reading = False

    async def _read_once(self) -> None:
        assert self.position is not None
        await self._read_after(self.position)
        await self._catch_up()

    async def _catch_up(self) -> None:
        """Read a page for the sessions that are furthest behind."""
        if self._catching_up:
            await self._read_after(min(self._own_positions(), key=lambda position: position.offset))

    async def _read_page(
        self, *, after: int = 0, before: int = 0, backwards: bool = False, limit: int = 0
    ) -> HistoryResult:
        limits = self._hub.config.history
        query = HistoryQuery(
            JOURNAL_REALM,
            journal_channel(self._realm),
            after=after,
            before=before,
            limit=limit or limits.page_messages_max,
            bytes_max=limits.page_bytes_max,
            backwards=backwards,
        )
        page: HistoryResult = await defer_outcome(partial(self._store.read, query))
        if page.error is not None:
            raise page.error
        if page.stale:
            raise errors.Unavailable("this node cannot reach a majority of the cluster")
        return page

    async def _find_end(self) -> None:
        self.position = end_of_journal(await self._read_page(backwards=True, limit=1))
        self._start_subscriptions()

    async def _read_after(self, start: Position) -> None:
        """Read one page, and deliver it to the sessions whose positions it follows."""
        page = await self._read_page(after=start.offset)
        if not is_in_epoch(start, page.epoch) or start.offset > page.last:
            await self._relocate_positions(start.epoch)
            return

        end = start
        for entry in page.publications:
            if entry.offset > end.offset + 1:
                self._report_loss(self._cursors_between(page.epoch, start.offset, entry.offset - 2))
            self._deliver(page.epoch, entry, start.offset)
            end = position_of(page.epoch, entry)
        if not page.publications and start.offset < page.last:
            self._report_loss(self._cursors_between(page.epoch, start.offset, page.last - 1))
            end = _end_of_empty_page(page)

        if is_between(self.position, page.epoch, start.offset, end.offset):
            self._advance(page.epoch, page.publications)
            self.position = end
        self._advance_own_positions(list(self._catching_up), page.epoch, start, end)
        if end.offset < page.last:
            self._needs_read = True

    def _deliver(
        self,
        epoch: str,
        entry: Publication,
        start_offset: int,
        is_included: Callable[[JournalCursor], bool] = lambda cursor: True,
    ) -> None:
        """Deliver an entry of a page that begins after ``start_offset``, and is complete for the included cursors."""
        realm = self._hub.realms.get(self._realm)
        if realm is None:
            return

        try:
            event = decode_entry(entry)
        except errors.RemoteProtocolError as error:
            log.error(
                "entry {offset} of the journal is damaged and was skipped: {error}", offset=entry.offset, error=error
            )
            channel = frame_name(entry.frame)
            waiting = filter(is_included, self._cursors_between(epoch, start_offset, entry.offset - 1))
            for waiter in waiting:
                if not channel or waiter.covers(channel, epoch, entry.offset):
                    waiter.session.report_loss(errors.Gone(ENTRIES_MISSING), may_discard=False)
            return

        receivers = []
        for session in subscribers_of(realm, event.name):
            cursor = self.cursors.get(session)
            if cursor is None or not is_between(cursor.position, epoch, start_offset, entry.offset - 1):
                continue
            if not is_included(cursor) or is_excluded(session, event.name):
                continue
            is_echo = event.flags & kinds.NO_ECHO and is_from(event, session)
            if not is_echo and cursor.covers(event.name, epoch, entry.offset):
                receivers.append(session)
        if event.get(kinds.KEPT) and event.get(kinds.AUDIENCE) in UNRESTRICTED:
            _supersede_last_values(receivers, event.name)
        if receivers:
            self._hub.deliver_accepted(event, receivers, skip=None, policy=None)

    # --- positions ----------------------------------------------------------------------------------------------------

    def _own_positions(self) -> set[Position]:
        return {cursor.own_position for cursor in self._catching_up if cursor.own_position is not None}

    def _cursors_between(self, epoch: str, first: int, last: int) -> list[JournalCursor]:
        return [cursor for cursor in self.cursors.values() if is_between(cursor.position, epoch, first, last)]

    def _advance(self, epoch: str, entries: Sequence[Publication]) -> None:
        """Move the shared position past ``entries``, and start a checkpoint if one is due."""
        for entry in entries:
            self.position = position_of(epoch, entry)
        self._count_toward_checkpoint(sum(entry.size for entry in entries))

    def _count_toward_checkpoint(self, size: int) -> None:
        self._bytes_since_checkpoint += size
        if self._bytes_since_checkpoint * CHECKPOINTS_PER_JOURNAL > self._hub.config.stored_sessions.journal_bytes_max:
            self._start_checkpoint()

    def _advance_own_positions(
        self, cursors: Iterable[JournalCursor], epoch: str, start: Position, end: Position
    ) -> None:
        for cursor in cursors:
            if not is_between(cursor.own_position, epoch, start.offset, end.offset):
                continue
            cursor.is_verified = True
            cursor.own_position = end
            if end == self.position and all(map(self.is_following, cursor.names)):
                cursor.own_position = None
                del self._catching_up[cursor]
                assert cursor.session.persistent is not None
                cursor.session.persistent.mark_changed()

    def _report_loss(self, cursors: Iterable[JournalCursor]) -> None:
        for cursor in cursors:
            cursor.session.report_loss(errors.Gone(ENTRIES_MISSING))

    def _start_checkpoint(self) -> None:
        if not self._awaiting_checkpoint:
            self._bytes_since_checkpoint = 0
            self._awaiting_checkpoint = list(self.cursors)
            self._continue_checkpoint()

    def _continue_checkpoint(self) -> None:
        for session in self._awaiting_checkpoint[-CHECKPOINT_SESSIONS_PER_TICK:]:
            if session in self.cursors and session.persistent is not None:
                session.persistent.mark_changed()
        del self._awaiting_checkpoint[-CHECKPOINT_SESSIONS_PER_TICK:]
        if self._awaiting_checkpoint:
            self._hub.wheel.call_later(0, self._continue_checkpoint)

    # --- a new epoch --------------------------------------------------------------------------------------------------

    async def _relocate_positions(self, old_epoch: str) -> None:
        """Move the positions in ``old_epoch`` to the current one, after a Redis failover or the restore of a backup."""
        assert self.position is not None
        outdated = [position for position in {self.position, *self._own_positions()} if position.epoch == old_epoch]
        successors = await self._find_successors(outdated)

        for cursor in self.cursors.values():
            if cursor.position not in successors:
                continue
            successor = successors[cursor.position]
            cursor.limit_start_offsets(successor.offset)
            if cursor.own_position is not None:
                cursor.own_position = successor
            if successor == BEGINNING:
                self._report_loss([cursor])

        self.position = successors.get(self.position, self.position)
        self._needs_read = True
        self._start_checkpoint()

    async def _find_successors(self, positions: list[Position]) -> dict[Position, Position]:
        """For each position, find the last entry up to it that has survived, or ``BEGINNING`` if there is none.

        The end of the journal may have been lost, and its offsets reused. The new entries then have later times.
        """
        successors = dict.fromkeys(positions, BEGINNING)
        remaining = sorted(positions)
        before = max((position.offset for position in positions), default=0) + 1
        while remaining:
            page = await self._read_page(before=before, backwards=True)
            if not page.publications:
                break
            for entry in page.publications:
                while remaining and entry.offset <= remaining[-1].offset and entry.at_ms <= remaining[-1].at_ms:
                    successors[remaining.pop()] = position_of(page.epoch, entry)
                before = entry.offset
        return successors


def end_of_journal(page: HistoryResult) -> Position:
    """Return the position after the last entry, given a page that was read backwards from the end."""
    return position_of(page.epoch, page.publications[0]) if page.publications else _end_of_empty_page(page)


def is_in_epoch(position: Position, epoch: str) -> bool:
    """Return whether a position can be compared with the offsets of ``epoch``."""
    return position.epoch == epoch or position == BEGINNING


def is_between(position: Position | None, epoch: str, first: int, last: int) -> bool:
    """Return whether a position is within an inclusive range of offsets."""
    return position is not None and first <= position.offset <= last and is_in_epoch(position, epoch)


def _supersede_last_values(sessions: Iterable[Session], channel: str) -> None:
    """Keep new subscriptions from getting an older last value, which their history has until its own write is done."""
    for session in sessions:
        subscription = session.subscriptions.get(channel)
        if subscription is not None and subscription.recovery is not None:
            subscription.recovery.skip_last_value()


def _end_of_empty_page(page: HistoryResult) -> Position:
    return Position(page.epoch, page.last, at_ms=0) if page.last else BEGINNING
