"""Delivers a session journal without receiving the entries that only other nodes need.

A gap between offsets is normal here, so it cannot reveal a loss. Instead, the reader skips offsets only while it is
*live*: it has everything up to an end that the feed has reported, and the feed has not been interrupted since. In every
other case, it reads all entries as its base class does.

An entry is delivered only once the store has confirmed it. Until then, a failover can lose it together with its
idempotency key, and the publisher's retry would reach the sessions as a second message.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import TYPE_CHECKING, Final

from relay.core.journal.entries import position_of
from relay.core.journal.reader import JournalReader, is_between, is_in_epoch

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.journal.cursor import JournalCursor
    from relay.core.journal.entries import Position
    from relay.core.journal.feed import JournalEnd, OpenFeed
    from relay.interfaces import IHistory
    from relay.interfaces.records import HistoryResult, Publication

BUFFERED_BYTES_MAX: Final = 8_388_608
SEARCHED_NAMES_MAX: Final = 1000
"""With more names, as after the loss of a node, sending them for each page costs more than reading all entries."""


class SelectiveReader(JournalReader):
    """Reads one realm's journal through the feed that ``open_feed`` returns."""

    def __init__(self, hub: Hub, store: IHistory, realm: str, open_feed: OpenFeed) -> None:
        super().__init__(hub, store, realm)
        self._cursor_counts: Counter[str] = Counter()
        self._new_names: set[str] = set()
        """The names that were added since the latest read began."""
        self._unconfirmed_names: set[str] = set()
        self._live_from: Position | None = None
        self._interruption_count = 0
        self._buffered: deque[tuple[str, Publication]] = deque()
        """The entries that arrived during a read. The shared position stands still, so that sessions can reach it."""
        self._buffered_bytes = 0
        self._written_bytes = 0
        self._confirmed_epoch = ""
        self._confirmed_offset = 0
        self._feed = open_feed(realm, self)

    def remove(self, cursor: JournalCursor) -> None:
        """Stop delivering entries to a session, and close the feed after the last one."""
        super().remove(cursor)
        if not self.cursors:
            self._feed.close()

    def follow(self, name: str) -> None:
        """Add a name or pattern to the feed, unless another session already needs it."""
        self._cursor_counts[name] += 1
        if self._cursor_counts[name] == 1:
            self._new_names.add(name)
            self._unconfirmed_names.add(name)
            self._feed.follow(name)
            self._request_read()

    def unfollow(self, name: str) -> None:
        """Undo one call of ``follow``."""
        self._cursor_counts[name] -= 1
        if not self._cursor_counts[name]:
            del self._cursor_counts[name]
            self._new_names.discard(name)
            self._unconfirmed_names.discard(name)
            self._feed.unfollow(name)

    def is_following(self, name: str) -> bool:
        """Return whether all entries of a name or pattern after ``position`` will be delivered."""
        return name not in self._unconfirmed_names

    # --- the feed -----------------------------------------------------------------------------------------------------

    def entry_stored(self, epoch: str, entry: Publication) -> None:
        """Deliver an entry from the feed, now or after the current read."""
        self._buffered.append((epoch, entry))
        self._buffered_bytes += entry.size
        if not self._is_confirmed(epoch, entry.offset):
            self._request_read()
        if not self._is_reading:
            self._deliver_buffered()
        elif self._buffered_bytes > BUFFERED_BYTES_MAX:
            self.feed_interrupted()

    def feed_interrupted(self) -> None:
        """Read all entries until the feed is known to work again."""
        self._live_from = None
        self._interruption_count += 1
        self._buffered.clear()
        self._buffered_bytes = 0
        self._request_read()

    def _is_live(self, epoch: str) -> bool:
        if self._live_from is None or self.position is None:
            return False
        has_reached_feed = self.position.offset >= self._live_from.offset
        return has_reached_feed and is_in_epoch(self.position, epoch) and is_in_epoch(self._live_from, epoch)

    def _is_confirmed(self, epoch: str, offset: int) -> bool:
        if not self._feed.needs_confirmation or not offset:
            return True
        return epoch == self._confirmed_epoch and offset <= self._confirmed_offset

    async def _confirm(self, epoch: str, offset: int) -> None:
        if not self._is_confirmed(epoch, offset):
            await self._feed.confirm(epoch)
            self._confirmed_epoch = epoch
            self._confirmed_offset = offset

    def _deliver_buffered(self) -> None:
        while self._buffered:
            epoch, entry = self._buffered[0]
            if self._is_live(epoch) and not self._is_confirmed(epoch, entry.offset):
                return
            self._buffered.popleft()
            self._buffered_bytes -= entry.size
            if self.position is None or not self._is_live(epoch):
                self.feed_interrupted()
            elif entry.offset > self.position.offset:
                self._deliver(epoch, entry, self.position.offset, lambda cursor: cursor.own_position is None)
                self.position = position_of(epoch, entry)

    # --- reading ------------------------------------------------------------------------------------------------------

    async def _read_page(
        self, *, after: int = 0, before: int = 0, backwards: bool = False, limit: int = 0
    ) -> HistoryResult:
        page = await super()._read_page(after=after, before=before, backwards=backwards, limit=limit)
        await self._confirm(page.epoch, page.last)
        return page

    async def _read_once(self) -> None:
        # The names and sessions that are added from now on have to wait for the next read.
        self._new_names.clear()
        arrivals = set(self._catching_up)
        try:
            await self._advance_shared_position()
            self._unconfirmed_names &= self._new_names
            self._start_subscriptions()
            arrivals.intersection_update(self._catching_up)
            if arrivals and not await self._catch_up_by_search(arrivals):
                await self._catch_up()
        finally:
            self._deliver_buffered()

    async def _advance_shared_position(self) -> None:
        assert self.position is not None
        interruption_count = self._interruption_count
        end = await self._feed.find_end()
        if end is not None:
            await self._confirm(end.position.epoch, end.position.offset)
        if end is None or interruption_count != self._interruption_count:
            self._live_from = None
            await self._read_after(self.position)
        elif self._is_live(end.position.epoch) and self.position.offset <= end.position.offset:
            self._skip_to(end)
        else:
            self._live_from = end.position
            self._written_bytes = end.written_bytes
            await self._read_after(self.position)

    def _skip_to(self, end: JournalEnd) -> None:
        self._deliver_buffered()
        if any(epoch != end.position.epoch for epoch, _ in self._buffered):
            self.feed_interrupted()  # These entries were never confirmed, but some may have survived the failover.
        assert self.position is not None
        if self._is_live(end.position.epoch) and self.position.offset < end.position.offset:
            self.position = end.position
        self._count_toward_checkpoint(max(0, end.written_bytes - self._written_bytes))
        self._written_bytes = end.written_bytes

    async def _catch_up_by_search(self, cursors: set[JournalCursor]) -> bool:
        """Move sessions one page toward the shared position. Return False if that takes a read of all entries."""
        target = self.position
        assert target is not None
        positions = {cursor.own_position for cursor in cursors if cursor.own_position is not None}
        names = {name for cursor in cursors for name in cursor.names}
        are_behind = all(is_between(position, target.epoch, first=0, last=target.offset) for position in positions)
        if not are_behind or len(names) > SEARCHED_NAMES_MAX:
            return False

        start = min(positions, key=lambda position: position.offset)
        end = target
        if start.offset < target.offset:
            page = await self._feed.search(names, start.offset, target.offset)
            if page is None or page.end.epoch != target.epoch:
                return False
            for entry in page.entries:
                self._deliver(target.epoch, entry, start.offset, lambda cursor: cursor in cursors)
            end = page.end
        self._advance_own_positions(cursors.intersection(self._catching_up), target.epoch, start, end)
        return True
