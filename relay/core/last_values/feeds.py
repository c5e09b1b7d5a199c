"""Keeps a log of the last values of each viewed pattern, and knows whether those logs are current.

    the table's committed values, or Redis ─▶ Feed ─▶ ``views``

A feed never takes a value from a live publication, which can be lost, late or refused. While any feed exists, the
process confirms every ``CHECK_S`` that it lacks no acknowledged value. Without one, nothing here runs.

A log is compacted. All views of its pattern share it, and each only remembers a number in it. A slow viewer
therefore costs nothing, and skips the values that were replaced before it asked.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Coroutine, Iterator
from heapq import heapify, heappop, heappush
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from twisted.logger import Logger

from relay import errors
from relay.core.authorization import pattern_reaches
from relay.core.last_values.base import BaseLastValues, LastValueEntry, content_of
from relay.core.sessions.session import buffered_bytes
from relay.util.coroutines import start_coroutine
from relay.wire.names import PatternTable

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.util.scheduler import Job

log = Logger()

CHECK_S: Final = 1.0
FRESH_S: Final = 3.0
"""How long a successful check counts, from its start. An election fits into that."""
TICK_S: Final = 0.25
LINGER_S: Final = 30.0
"""How long a feed outlives its last view, so that a page which is opened next need not load it again."""
LINGERING_MAX: Final = 16
"""The number of feeds without a view. They count against no session's limits, and each makes its changes cost more."""
FEED_BYTES: Final = 2048
"""The estimated memory cost of an empty feed."""
NO_SPACE: Final = "the views of this node take too much memory (last_values.bytes_max); view a narrower pattern"
ENTRY_BYTES: Final = 384
"""The estimated memory cost of an entry, excluding its message and name."""
REMOVALS_MIN: Final = 1000
"""A removal is remembered for at least this many further changes."""


class LastValueLog:
    """The latest change of each channel, numbered. An entry whose event is None is a removal.

    Args:
        owns_events: Whether the events count towards ``bytes``, because no table holds them anyway.

    Attributes:
        entries: The latest change of each channel, by name.
        head: The number of the latest change.
        floor: The number of the latest removal that has been forgotten. A viewer from before that must start again.
        bytes: The estimated memory use.
    """

    def __init__(self, owns_events: bool) -> None:
        self.entries: dict[str, LastValueEntry] = {}
        self.head = 0
        self.floor = 0
        self.bytes = 0
        self._owns_events = owns_events
        self._changes: list[LastValueEntry] = []
        """All entries in the order of their numbers. One that has been replaced since has the size 0."""
        self._compact_at = 2 * REMOVALS_MIN
        self._expiries: list[tuple[int, int, LastValueEntry]] = []

    def put(self, source: LastValueEntry, now_ms: int) -> None:
        """Record a value or a removal, unless it changes nothing. A value that has expired is a removal."""
        entry = LastValueEntry(source.realm, source.name) if 0 < source.expires_ms <= now_ms else source.copy()
        previous = self.entries.get(entry.name)
        if _is_same(previous, entry):
            return
        if previous is not None:
            self.bytes -= previous.size
            previous.size = 0
            previous.event = None

        self.head += 1
        entry.number = self.head
        entry.size = ENTRY_BYTES + len(entry.name)
        if entry.event is not None and self._owns_events:
            entry.size += buffered_bytes(entry.event)
        self.bytes += entry.size
        self.entries[entry.name] = entry
        self._changes.append(entry)
        if entry.event is not None and entry.expires_ms:
            heappush(self._expiries, (entry.expires_ms, entry.number, entry))

        if len(self._changes) >= self._compact_at:
            self._compact()

    def take_expired(self, now_ms: int) -> LastValueEntry | None:
        """Return a value whose time is up, or None. The caller must pass it to ``put``."""
        while self._expiries and self._expiries[0][0] <= now_ms:
            _, _, entry = heappop(self._expiries)
            if entry.size:
                return entry
        return None

    def changes_after(self, number: int) -> Iterator[LastValueEntry]:
        """Yield the latest change of each channel that has changed since ``number``, oldest first."""
        changes = self._changes
        for index in range(bisect_right(changes, number, key=attrgetter("number")), len(changes)):
            if changes[index].size:
                yield changes[index]

    def _compact(self) -> None:
        """Drop the replaced entries and the old removals."""
        forget_until = self.head - max(REMOVALS_MIN, len(self.entries) // 2)
        for entry in self._changes[: bisect_right(self._changes, forget_until, key=attrgetter("number"))]:
            if entry.size and entry.event is None:
                del self.entries[entry.name]
                self.floor = entry.number
                self.bytes -= entry.size
                entry.size = 0

        self._changes = [entry for entry in self._changes if entry.size]
        self._compact_at = 2 * (len(self._changes) + REMOVALS_MIN)
        self._expiries = [expiry for expiry in self._expiries if expiry[2].size]
        heapify(self._expiries)


def _is_same(previous: LastValueEntry | None, entry: LastValueEntry) -> bool:
    if previous is None or previous.event is None:
        return entry.event is None
    has_same_times = (previous.at_ms, previous.expires_ms) == (entry.at_ms, entry.expires_ms)
    return has_same_times and content_of(previous.event) == content_of(entry.event)


class Feed:
    """The log of one pattern, and its state.

    Attributes:
        viewers: The number of views that use it, by their owner.
        waiting: The functions to call once, at the next change of the log or of its being current.
        has_loaded: Whether the log has had all values at least once.
        is_outdated: Whether the values have to be loaded, or loaded again.
        changed_while_loading: While the values are being loaded, the channels whose loaded value may be too old.
        is_closed: Whether it is no longer fed. If it still has viewers, it did not fit into memory.
    """

    def __init__(self, realm: str, pattern: str, values: LastValueLog) -> None:
        self.realm = realm
        self.pattern = pattern
        self.log = values
        self.viewers: Counter[str] = Counter()
        self.waiting: dict[Callable[[], None], None] = {}
        self.has_loaded = False
        self.is_outdated = True
        self.changed_while_loading: set[str] | None = None
        self.is_closed = False


class LastValueFeeds:
    """A process's feeds.

    Attributes:
        bytes: Their estimated memory use, which ``last_values.bytes_max`` limits.
    """

    def __init__(self, hub: Hub, table: BaseLastValues) -> None:
        self.bytes = 0
        self._hub = hub
        self._table = table
        self._feeds: dict[tuple[str, str], Feed] = {}
        self._lingering: dict[Feed, float] = {}
        """The feeds without a view, oldest first, and when each is closed."""
        self._patterns: PatternTable[Feed] = PatternTable()
        self._confirmed_s = -math.inf
        self._check_error: errors.RelayError | None = None
        self._is_checking = False
        self._has_checked = False
        self._is_ticking = False
        self._was_fresh = False

    def __len__(self) -> int:
        return len(self._feeds)

    def count_viewed(self) -> int:
        """Return the number of feeds that have a view."""
        return len(self._feeds) - len(self._lingering)

    # --- viewers --------------------------------------------------------------------------------------------------

    def acquire(self, realm: str, pattern: str, owner: str) -> Feed:
        """Return a pattern's feed for one more view, which must ``release`` it. Raises ``LimitExceeded``.

        Args:
            owner: The view's user, or the session of a guest.
        """
        feed = self._feeds.get((realm, pattern))
        if feed is None:
            return self._create(realm, pattern, owner)
        self._lingering.pop(feed, None)
        feed.viewers[owner] += 1
        return feed

    def release(self, feed: Feed, owner: str) -> None:
        """Remove a view. After its last one, a feed that has loaded any values is kept for ``LINGER_S``."""
        feed.viewers[owner] -= 1
        if not feed.viewers[owner]:
            del feed.viewers[owner]
        if feed.viewers:
            return
        if not feed.has_loaded or not feed.log.entries:
            self._close(feed)
            return

        self._lingering[feed] = self._hub.clock.seconds() + LINGER_S
        if len(self._lingering) > LINGERING_MAX:
            self._close(next(iter(self._lingering)))

    def stale_reason(self, feed: Feed) -> str:
        """Return why a feed may lack a value that was acknowledged ``FRESH_S`` ago, or "" if it lacks none."""
        if self._table.completeness.unshared_reason:
            return self._table.completeness.unshared_reason
        if not self._is_fresh:
            return str(self._check_error or "the node could not confirm its last values in time")
        if feed.is_outdated or feed.changed_while_loading is not None:
            return "the node is loading the last values"
        return ""

    @property
    def is_behind(self) -> bool:
        """Whether the process is cut off or catching up, so that its values may be worse than a viewer's own."""
        return not self._is_fresh and self._check_error is not None and self._check_error.temporary

    @property
    def _is_fresh(self) -> bool:
        return self._hub.clock.seconds() < self._confirmed_s + FRESH_S

    def _make_room(self, size: int, realm: str, owners: Collection[str]) -> bool:
        """Close the feeds of others until ``size`` more bytes fit. Return False if that would be unfair.

        Feeds without a view go first. Then a feed may grow at the expense of those who hold more. Feeds with the same
        viewers are weighed together, so one user's many small views add up, and nobody loses a view for sharing it
        with such a user.

        Args:
            owners: The viewers of the feed that needs the room.
        """
        while self.bytes + size > self._hub.config.last_values.bytes_max:
            if self._lingering:
                self._close(next(iter(self._lingering)))
                continue
            holdings: dict[tuple[str, frozenset[str]], list[Feed]] = {}
            for feed in self._feeds.values():
                holdings.setdefault((feed.realm, frozenset(feed.viewers)), []).append(feed)
            own = holdings.pop((realm, frozenset(owners)), [])
            heaviest = max(holdings.values(), key=_size_of, default=[])
            if _size_of(heaviest) <= _size_of(own) + size:
                return False
            self._close(max(heaviest, key=lambda feed: feed.log.bytes))
        return True

    def _create(self, realm: str, pattern: str, owner: str) -> Feed:
        if not self._make_room(FEED_BYTES, realm, (owner,)):
            raise errors.LimitExceeded(NO_SPACE)
        if not self._feeds:
            self._table.on_committed.append(self._table_changed)
        values = LastValueLog(owns_events=not self._table.is_in_memory)
        feed = self._feeds[realm, pattern] = Feed(realm, pattern, values)
        feed.viewers[owner] = 1  # Before the load, which may have to make room on the owner's behalf.
        self._patterns.add(pattern, feed)
        self.bytes += FEED_BYTES

        if not self._is_ticking:
            self._is_ticking = True
            self._hub.wheel.call_later(TICK_S, self._tick)
        if self._is_checking:
            self._load(feed)
        else:
            self._is_checking = True
            _start(self._check_while_viewed())
        return feed

    def _close(self, feed: Feed) -> None:
        if feed.is_closed:
            return
        feed.is_closed = True
        del self._feeds[feed.realm, feed.pattern]
        self._lingering.pop(feed, None)
        self._patterns.remove(feed.pattern, feed)
        self.bytes -= FEED_BYTES + feed.log.bytes
        feed.log = LastValueLog(owns_events=False)
        if not self._feeds:
            self._table.on_committed.remove(self._table_changed)
        self._wake(feed)

    def _wake(self, feed: Feed) -> None:
        if feed.waiting:
            self._hub.scheduler.run_later(_call_each(list(feed.waiting)))
            feed.waiting = {}

    # --- changes --------------------------------------------------------------------------------------------------

    def put(self, entry: LastValueEntry) -> None:
        """Pass a committed value or removal to the feeds that match its channel."""
        now_ms = self._now_ms()
        for feed in tuple(self._patterns.match(entry.name)):
            if feed.realm == entry.realm and pattern_reaches(feed.pattern, entry.name):
                if feed.changed_while_loading is not None:
                    feed.changed_while_loading.add(entry.name)
                self._record(feed, entry, now_ms)

    def reload(self, *, unless_loading: bool = False) -> None:
        """Read all values again, because changes may have been missed. The viewers get the differences."""
        for feed in list(self._feeds.values()):
            if not unless_loading or feed.changed_while_loading is None:
                feed.is_outdated = True
                self._load(feed)

    def _table_changed(self, realm: str, name: str) -> None:
        if self._patterns.match(name):
            self.put(self._table.get_committed(realm, name))

    def _record(self, feed: Feed, entry: LastValueEntry, now_ms: int) -> None:
        if feed.is_closed:
            return
        head = feed.log.head
        size = feed.log.bytes
        feed.log.put(entry, now_ms)
        self.bytes += feed.log.bytes - size

        if feed.log.bytes > size and not self._make_room(0, feed.realm, feed.viewers):
            self._close(feed)
        elif feed.log.head != head and feed.has_loaded:
            self._wake(feed)

    def _now_ms(self) -> int:
        return int(self._hub.unix_time() * 1000)

    def _tick(self) -> None:
        for feed, until_s in list(self._lingering.items()):
            if until_s <= self._hub.clock.seconds():
                self._close(feed)
        self._hub.scheduler.run(self._remove_expired())
        self._report_freshness()

    def _remove_expired(self) -> Job:
        now_ms = self._now_ms()
        for feed in list(self._feeds.values()):
            while (entry := feed.log.take_expired(now_ms)) is not None:
                self._record(feed, entry, now_ms)
                yield
            yield

        self._is_ticking = bool(self._feeds)
        if self._is_ticking:
            self._hub.wheel.call_later(TICK_S, self._tick)

    # --- checks ---------------------------------------------------------------------------------------------------

    async def _check_while_viewed(self) -> None:
        try:
            while self._feeds:
                await self._check()
                self._report_freshness()
                if not self._has_checked:
                    # Redis keeps its list of changes only from the first check on, so loading has waited for that.
                    self._has_checked = True
                    self.reload()
                should_retry = self._check_error is not None and self._check_error.temporary
                await self._hub.wheel.sleep(TICK_S if should_retry else CHECK_S)
        finally:
            self._is_checking = self._has_checked = False

    async def _check(self) -> None:
        started_s = self._hub.clock.seconds()  # The process may be paused before it handles the answers.
        try:
            await self._table.completeness.confirm()
        except errors.RelayError as error:
            self._check_error = error.with_traceback(None)
        else:
            self._check_error = None
            self._confirmed_s = started_s

    def _report_freshness(self) -> None:
        if self._is_fresh != self._was_fresh:
            self._was_fresh = not self._was_fresh
            for feed in self._feeds.values():
                self._wake(feed)

    # --- loading --------------------------------------------------------------------------------------------------

    def _load(self, feed: Feed) -> None:
        if self._has_checked and feed.changed_while_loading is None:
            _start(self._load_until_current(feed))

    async def _load_until_current(self, feed: Feed) -> None:
        while feed.is_outdated and not feed.is_closed:
            feed.is_outdated = False
            changed = feed.changed_while_loading = set()
            try:
                await self._load_once(feed, changed)
            except errors.RelayError:
                feed.is_outdated = True  # The node reports the store's outage.
                await self._hub.wheel.sleep(CHECK_S)
        feed.changed_while_loading = None
        self._wake(feed)

    async def _load_once(self, feed: Feed, changed: set[str]) -> None:
        unseen = set(feed.log.entries)
        async for entries in self._table.read_committed(feed.realm, feed.pattern):
            if feed.is_closed:
                break
            now_ms = self._now_ms()
            for entry in entries:
                unseen.discard(entry.name)
                if entry.name not in changed:
                    self._record(feed, entry, now_ms)

        for name in unseen - changed:
            self._record(feed, LastValueEntry(feed.realm, name), self._now_ms())
        feed.has_loaded = True


def _size_of(feeds: list[Feed]) -> int:
    return sum(FEED_BYTES + feed.log.bytes for feed in feeds)


def _call_each(functions: list[Callable[[], None]]) -> Job:
    for function in functions:
        with log.failuresHandled("answering a view has failed"):
            function()
        yield


def _start(coroutine: Coroutine[Any, Any, None]) -> None:
    start_coroutine(coroutine).addErrback(lambda failure: log.failure("a feed of last values has failed", failure))
