"""Holds each channel's last value (retained message) in memory.

    publish with the flag retained ─┬▶ table ─▶ subscribers and requests, by name or pattern
                                    └▶ writer ─▶ store

The table also holds the last values of channels with history, so that a lookup by pattern finds them. The history store
already persists the last value of such a channel, so the table does not write it to disk.

The limits are checked once, in the publisher's process, before a value is stored or delivered. A table takes every
value that has passed that check, so it can exceed the limits by the publications that were under way together.

Every change is numbered. A new subscriber starts receiving live publications immediately. It is then sent the stored
values. Values that changed after it subscribed are skipped, because it has already received them live. Nothing is
missed or duplicated, and the table can keep changing while a slow reader consumes a million values.

A pattern searches only the table. With a history of ``kind: redis`` and another store, it therefore finds a value only
on the nodes that were running when that was published. A history cannot restrict an event to some readers, so its
channel refuses a restricted value.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from heapq import heapify, heappop, heappush
from typing import TYPE_CHECKING, Final

from sortedcontainers import SortedList
from twisted.internet.task import deferLater

from relay.core.authorization import pattern_reaches
from relay.core.last_values.base import BaseLastValues, ChannelKey, LastValueEntry, content_of, decode_event
from relay.core.last_values.corrections import TableCorrections
from relay.core.sessions.session import buffered_bytes
from relay.errors import Full
from relay.interfaces.records import LastValue
from relay.wire import kinds
from relay.wire.name_table import NameTable
from relay.wire.names import is_pattern, matches

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.last_values.writes import ValueWriter
    from relay.wire.message import Message

VALUE_BYTES: Final = 384
"""The estimated memory cost of an entry, excluding its message and name."""
SWEPT_MAX: Final = 10_000
"""The maximum number of expired values removed by one sweep."""
STALE_EXPIRIES_MAX: Final = 1000
"""Obsolete entries are purged from the expiry heap once it has this many more entries than there are values."""
READ_PER_ITERATION: Final = 1000
EXAMINED_PER_ITERATION: Final = 5000


class LastValueTable(BaseLastValues):
    """The last values that this process owns, so that a publication is committed as soon as it is in the table.

    Args:
        read_stored: Returns the values that the store had when it was opened.
        is_time_trusted: Returns whether the hub's clock can be trusted. Until it can, values that appear to have
            expired are hidden from clients but not removed.
    """

    is_in_memory = True

    def __init__(
        self,
        hub: Hub,
        writer: ValueWriter | None = None,
        read_stored: Callable[[], Sequence[LastValue]] = tuple,
        is_time_trusted: Callable[[], bool] = lambda: True,
    ) -> None:
        super().__init__(hub, writer)
        self._read_stored = read_stored
        self._is_time_trusted = is_time_trusted
        self._realms: dict[str, NameTable[LastValueEntry]] = {}
        self._sorted_names: defaultdict[str, SortedList] = defaultdict(SortedList)
        """The names in each of those tables, so that a page begins where the last has ended."""
        self._expiries: list[tuple[int, int, LastValueEntry]] = []
        """A heap of (expiry time, change number, entry)."""
        self._commit_records: dict[object, set[ChannelKey]] = {}
        self._corrections = TableCorrections(hub, self)

    def start(self) -> None:
        for value in self._read_stored():
            self.load_value(value)

    # --- changes --------------------------------------------------------------------------------------------------

    def publish(self, realm: str, event: Message, arrived: bool = False, is_will: bool = False) -> None:
        value = self._encode(realm, event)
        if not arrived:
            self.require_room(realm, event)
        self._accept(event, value, arrived)
        if self._corrections.pending:
            self._corrections.pending.pop((realm, event.name), None)
        if self.writer is not None:
            self.writer.write_published(value, arrived, is_will)

    def _accept(self, event: Message, value: LastValue, arrived: bool) -> None:
        """Put a live event in the table. ``value`` is its record."""
        self.cache(value.realm, event, value.at_ms, value.expires_ms)

    def take_from_history(self, realm: str, event: Message, at_ms: int, expires_ms: int) -> None:
        self.note_commit(realm, event.name)
        if self._corrections.pending:
            self._corrections.pending.pop((realm, event.name), None)
        self.cache(realm, event, at_ms, expires_ms)

    def cache(self, realm: str, event: Message, at_ms: int, expires_ms: int) -> None:
        """Put a value that has been accepted in the table, whatever the limits. An empty body removes the value."""
        if event.body:
            self._set(realm, event, at_ms, expires_ms)
        else:
            self.remove(realm, event.name)

    def correct(self, value: LastValue) -> None:
        """Adopt a value or deletion from another table of this node, unless this table already agrees."""
        entry = self.get(value.realm, value.channel)
        cached = None if entry is None else entry.event
        event = decode_event(value) if value.frame else None
        has_same_expiry = entry is None or entry.expires_ms == value.expires_ms
        if has_same_expiry and content_of(event) == content_of(cached):
            return

        self.replace(value, event)
        self.store_again(value)

    def replace(self, value: LastValue, event: Message | None) -> None:
        """Cache the decoded ``event`` of a value that has not arrived live, or remove the value if that is None."""
        with self.correcting(value):
            if event is None:
                self.remove(value.realm, value.channel)
            else:
                self.cache(value.realm, event, value.at_ms, value.expires_ms)

    @contextmanager
    def correcting(self, value: LastValue) -> Iterator[None]:
        """Have the subscribers corrected, if the ``with`` block gives the channel a value that is new to them."""
        key = value.realm, value.channel
        entry = self.get(*key)
        previous = None if entry is None else entry.copy()
        yield
        self._corrections.note(key, previous, is_removal=not value.frame)

    def store_again(self, value: LastValue) -> None:
        """Write a corrected value or deletion, because the outdated one may be on its way to the store."""
        if self.writer is not None and not self.history_kind(value.channel):
            self.writer.write(value)

    def load_value(self, value: LastValue) -> None:
        """Load a stored value or deletion into the table."""
        # Ignore the value if the channel's rule has changed and its last value is now stored elsewhere.
        if self.history_kind(value.channel) != ("durable" if value.epoch else ""):
            return

        now_ms = int(self._hub.unix_time() * 1000)
        has_expired = 0 < value.expires_ms <= now_ms
        if not value.frame:
            self.remove(value.realm, value.channel)
        elif not has_expired or not self._is_time_trusted():
            event = decode_event(value)
            if event is not None:
                self.cache(value.realm, event, value.at_ms, value.expires_ms)
        else:
            self.remove(value.realm, value.channel)
            if self.writer is not None and not value.epoch:
                self.writer.schedule(LastValue(value.realm, value.channel, b"", now_ms, value.expires_ms))

    def _set(self, realm: str, event: Message, at_ms: int, expires_ms: int) -> None:
        name = event.name
        table = self._realms.get(realm)
        value = None if table is None else table.get(name)
        size = _size_of(event)
        if table is None:
            table = self._realms[realm] = NameTable()
        if value is None:
            value = LastValueEntry(realm, name)
            table.put(name, value)
            self._sorted_names[realm].add(name)
            self.count += 1

        self.changes += 1
        self.bytes += size - value.size
        value.event = event
        value.at_ms = at_ms
        value.expires_ms = expires_ms
        value.number = self.changes
        value.size = size

        if expires_ms:
            if len(self._expiries) > self.count + STALE_EXPIRIES_MAX:
                self._expiries = [
                    (due, number, entry) for due, number, entry in self._expiries if entry.number == number
                ]
                heapify(self._expiries)
            heappush(self._expiries, (expires_ms, value.number, value))
        if self.on_committed:
            self.report_committed(realm, name)

    def require_room(self, realm: str, event: Message) -> None:
        if event.body and self._capacity_error(realm, event):
            self.sweep()
            if error := self._capacity_error(realm, event):
                raise Full(error)

    def _capacity_error(self, realm: str, event: Message) -> str:
        limits = self._hub.config.last_values
        value = self.get(realm, event.name)
        if value is None and self.count >= limits.values_max:
            return f"{self.count} channels have a last value, their limit (last_values.values_max)"
        growth = _size_of(event) - (0 if value is None else value.size)
        if growth > 0 and self.bytes + growth > limits.bytes_max:
            return f"all last values take {self.bytes} of {limits.bytes_max} bytes (last_values.bytes_max)"
        return ""

    def remove(self, realm: str, name: str) -> None:
        """Remove a channel's value from the table, but not from the store."""
        table = self._realms.get(realm)
        value = None if table is None else table.remove(name)
        if table is not None and value is not None:
            self.count -= 1
            self.bytes -= value.size
            value.event = None
            value.number = 0
            self._sorted_names[realm].remove(name)
            if not len(table):
                del self._realms[realm], self._sorted_names[realm]
        self.report_committed(realm, name)

    def sweep(self) -> None:
        if not self._is_time_trusted():
            return

        now_ms = int(self._hub.unix_time() * 1000)
        expiries = self._expiries
        for _ in range(SWEPT_MAX):
            if not expiries or expiries[0][0] > now_ms:
                return
            _, number, value = heappop(expiries)
            if value.number != number or value.event is None:
                continue

            is_from_history = value.event.get(kinds.EPOCH) is not None
            self.remove(value.realm, value.name)
            if self.writer is not None and not is_from_history:
                self.writer.delete_expired(value.realm, value.name, now_ms, value.expires_ms)

    # --- committed values -----------------------------------------------------------------------------------------

    def get_committed(self, realm: str, name: str) -> LastValueEntry:
        return self.get(realm, name) or LastValueEntry(realm, name)

    def list_channels(self) -> list[ChannelKey]:
        """Return each channel that has a live or a committed value. A channel can appear twice."""
        return [(realm, name) for realm, table in self._realms.items() for name in table.names()]

    async def read_committed(self, realm: str, pattern: str) -> AsyncIterator[list[LastValueEntry]]:
        names = self._find_uncommitted(realm, pattern)
        for step, entries in enumerate(self.find_in_steps(realm, pattern)):
            names += [entry.name for entry in entries]
            if step:
                await deferLater(self._hub.clock, 0)

        for start in range(0, len(names), READ_PER_ITERATION):
            if start:
                await deferLater(self._hub.clock, 0)
            yield [self.get_committed(realm, name) for name in names[start : start + READ_PER_ITERATION]]

    def _find_uncommitted(self, realm: str, pattern: str) -> list[str]:
        """Return the matching channels whose committed value may differ from the one in the table."""
        return []

    def report_committed(self, realm: str, name: str) -> None:
        """Call the functions in ``on_committed``."""
        for observer in self.on_committed:
            observer(realm, name)

    @contextmanager
    def recording_commits(self) -> Iterator[Collection[ChannelKey]]:
        """Collect the channels that are passed to ``note_commit``, which an older copy must not overwrite."""
        key = object()
        self._commit_records[key] = set()
        try:
            yield self._commit_records[key]
        finally:
            del self._commit_records[key]

    def note_commit(self, realm: str, name: str) -> None:
        """Record that a log, a history or worker 0 has just committed a change."""
        for channels in self._commit_records.values():
            channels.add((realm, name))

    # --- look-ups -------------------------------------------------------------------------------------------------

    def find(self, realm: str, pattern: str) -> list[LastValueEntry]:
        """Return the entries that match a name or pattern, in no particular order.

        The entries can still change or expire, so use ``event_of`` to read their current values.
        """
        return [entry for entries in self.find_in_steps(realm, pattern) for entry in entries]

    def find_in_steps(self, realm: str, pattern: str) -> Iterator[list[LastValueEntry]]:
        """Yield the result of ``find`` in parts that are quick to compute. A part may be empty."""
        table = self._realms.get(realm)
        if table is not None:
            for entries in table.find_in_steps(pattern):
                yield [entry for entry in entries if pattern_reaches(pattern, entry.name)]

    async def fetch_page(
        self, realm: str, pattern: str, after: str, count: int = READ_PER_ITERATION
    ) -> tuple[Iterable[LastValueEntry], str]:
        names, next_after = await self.find_names(realm, pattern, partial(pattern_reaches, pattern), after, count)
        return await self.read(realm, names), next_after

    async def find_names(
        self, realm: str, pattern: str, predicate: Callable[[str], bool], after: str, count: int
    ) -> tuple[list[str], str]:
        """Return the first ``count`` channels after ``after`` that match and satisfy ``predicate``, and the cursor.

        The cursor is "" if there are no more. An empty ``pattern`` matches every channel.
        """
        if pattern and not is_pattern(pattern):
            is_found = pattern > after and self.get(realm, pattern) is not None and predicate(pattern)
            return [pattern] if is_found else [], ""

        prefix = pattern.partition("*")[0]
        needs_matching = pattern not in ("", f"{prefix}**")
        found: list[str] = []
        while realm in self._sorted_names:
            following = self._sorted_names[realm].irange(max(prefix, after), inclusive=(prefix > after, True))
            for examined_count, name in enumerate(following, 1):
                if not name.startswith(prefix):
                    return found, ""
                if (not needs_matching or matches(pattern, name)) and predicate(name):
                    if len(found) == count:
                        return found, found[-1]
                    found.append(name)
                if examined_count == EXAMINED_PER_ITERATION:
                    after = name
                    break
            else:
                break
            await deferLater(self._hub.clock, 0)  # The names may change meanwhile, so the iterator is not kept.
        return found, ""

    async def count_by_realm(self) -> dict[str, int]:
        return {realm: len(table.names()) for realm, table in self._realms.items() if table.names()}

    async def read(self, realm: str, channels: Sequence[str]) -> list[LastValueEntry]:
        return [entry for channel in channels if (entry := self.get(realm, channel))]

    def get(self, realm: str, name: str) -> LastValueEntry | None:
        """Return a channel's entry, or None."""
        table = self._realms.get(realm)
        return None if table is None else table.get(name)

    def names(self, realm: str) -> Collection[str]:
        """Return the channels that have an entry, in no particular order."""
        table = self._realms.get(realm)
        return () if table is None else table.names()


def _size_of(event: Message) -> int:
    return buffered_bytes(event) + len(event.name) + VALUE_BYTES
