"""The names and patterns (*filters*) whose publications go through the session journal.

They are rows of a shared table, so every node knows them even while a subscriber's node is down. A node adds the rows
that its sessions need. The lowest-numbered node deletes those that no node has needed in two consecutive sweeps.

Beyond 5,000 distinct filters in all realms together, new ones are widened, as to ``devices.*.commands``, so the journal
gets more topics than it needs. Beyond 10,000, they are widened to all of their realm's topics. A filter stops counting
about two minutes after its last subscription has ended.

The table also has a row for each shared subscription with a queue (``relay.core.channels.group_queues``).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.internet.defer import Deferred, gatherResults
from twisted.logger import Logger

from relay.core.journal.freshness import FilterFreshness
from relay.errors import RelayError
from relay.util.log_throttle import LogThrottle
from relay.wire.names import GROUP_PREFIX, PatternTable, group_parts

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.sessions.session import Session
    from relay.wire.message import Message

log = Logger()

TABLE: Final = "journal"
FIND_NEEDED: Final = "journal.find_needed"
ROWS_PER_WIDTH: Final = 5000
"""Whenever the table has grown by this many rows, new filters are widened by one more step (see ``_covering_rows``)."""
WRITES_MAX: Final = 64
ROWS_PER_REQUEST: Final = 500
RETRY_S: Final = 1.0
SWEEP_S: Final = 60.0
"""The time between sweeps. It is much longer than the takeover of a lost node's sessions."""

Filter = tuple[str, str]
"""A realm, and a name or pattern."""

_decode_row: Final = msgspec.json.Decoder(Filter).decode


class JournalFilters:
    """One process's copy of the table.

    Attributes:
        by_realm: The filters of each realm that has any.
        groups_by_realm: The names of the groups, by their patterns.
        on_group_changed: Called with the realm and the name of a group whose row was added or deleted.
        on_group_unneeded: Awaited before and after the sweep deletes a group's row. It may raise ``RelayError``.
    """

    def __init__(self, hub: Hub) -> None:
        self.by_realm: dict[str, PatternTable[str]] = {}
        self.groups_by_realm: dict[str, PatternTable[str]] = {}
        self.on_group_changed: list[Callable[[str, str], object]] = []
        self.on_group_unneeded: list[Callable[[str, str], Awaitable[None]]] = []
        self.freshness = FilterFreshness(hub)
        self._hub = hub
        self._rows: set[Filter] = set()
        self._session_counts: Counter[Filter] = Counter()
        self._needed_rows: dict[Filter, set[Filter]] = {}
        """For each row, the filters of local sessions that rely on it."""
        self._unregistered: set[Filter] = set()
        self._unneeded_at_last_sweep: set[Filter] = set()
        self._is_registering = False
        self._is_sweep_scheduled = False
        self._log_throttle = LogThrottle(hub.clock, period_s=60.0)

    def serve(self, requests: PeerRequests) -> None:
        """Answer the requests of other processes."""
        self.freshness.serve(requests)
        requests.register(FIND_NEEDED, list[Filter], lambda rows: [row for row in rows if row in self._needed_rows])

    def matches(self, realm: str, channel: str) -> bool:
        """Return whether any filter matches a channel."""
        patterns = self.by_realm.get(realm)
        return patterns is not None and bool(patterns.match(channel))

    def row_changed(self, value: bytes | None, before: bytes | None) -> None:
        """Apply a change to the shared table."""
        if value is not None:
            self._add_row(_decode_row(value))
        elif before is not None:
            self._remove_row(_decode_row(before))

    def has_row(self, row: Filter) -> bool:
        """Return whether the table has exactly this row."""
        return row in self._rows

    def _place_of(self, name: str) -> tuple[dict[str, PatternTable[str]], str]:
        """Return the index that a row belongs in, and its pattern there."""
        if name.startswith(GROUP_PREFIX):
            return self.groups_by_realm, group_parts(name)[1]
        return self.by_realm, name

    def _notify(self, row: Filter) -> None:
        if _is_group(row):
            for callback in self.on_group_changed:
                callback(*row)

    def _add_row(self, row: Filter) -> None:
        realm, name = row
        self._rows.add(row)
        self.freshness.row_added(row)
        index, pattern = self._place_of(name)
        index.setdefault(realm, PatternTable()).add(pattern, name)
        self._notify(row)
        self._schedule_sweep()

    def _remove_row(self, row: Filter) -> None:
        if row not in self._rows:
            return
        realm, name = row
        self._rows.remove(row)
        self.freshness.row_removed(row)
        index, pattern = self._place_of(name)
        index[realm].remove(pattern, name)
        if not len(index[realm]):
            del index[realm]
        self._notify(row)

        # A session may have subscribed during the sweep, or Redis may have lost the row.
        self._unregistered.update(self._needed_rows.pop(row, ()))
        self._start_registering()

    # --- the filters of local sessions --------------------------------------------------------------------------------

    def acquire(self, needed: Filter) -> None:
        """Record that one more session needs a filter, and register it in the background if necessary."""
        self._session_counts[needed] += 1
        if not self._use_existing_row(needed):
            self._unregistered.add(needed)
            self._start_registering()

    def release(self, needed: Filter) -> None:
        """Undo one call of ``acquire``."""
        self._session_counts[needed] -= 1
        if self._session_counts[needed]:
            return
        del self._session_counts[needed]
        self._unregistered.discard(needed)
        for row in self._needed_rows.keys() & _covering_rows(needed):
            self._needed_rows[row].discard(needed)
            if not self._needed_rows[row]:
                del self._needed_rows[row]

    def is_registered(self, needed: Filter) -> bool:
        """Return whether the table has a row for a filter that was acquired."""
        return needed not in self._unregistered

    def is_in_effect(self, needed: Filter) -> bool:
        """Return whether a filter is registered, and all processes that acknowledge publications know that."""
        rows = [row for row in _covering_rows(needed) if needed in self._needed_rows.get(row, ())]
        return self.is_registered(needed) and all(map(self.freshness.is_known_everywhere, rows))

    def check_publication(self, session: Session, request: Message) -> None:
        """Raise ``Unavailable`` if a stored session could miss a publication. See ``FilterFreshness.is_in_doubt``."""
        realm = session.realm.name
        has_filters = realm in self.by_realm or realm in self.groups_by_realm
        self.freshness.check_publication(session, request, has_filters=has_filters)

    def _use_existing_row(self, needed: Filter) -> bool:
        for row in _covering_rows(needed):
            if row in self._rows:
                self._needed_rows.setdefault(row, set()).add(needed)
                self._unregistered.discard(needed)
                return True
        return False

    def _start_registering(self) -> None:
        if self._unregistered and not self._is_registering:
            self._is_registering = True
            self._hub.clock.callLater(0, self._register_batch)

    def _register_batch(self) -> None:
        if not self._unregistered:
            self._is_registering = False
            return

        writes = []
        for needed in list(islice(self._unregistered, WRITES_MAX)):
            if not self._use_existing_row(needed):
                row = _new_row(needed, len(self._rows))
                writes.append(Deferred.fromCoroutine(self._write_row(row, msgspec.json.encode(row))))

        def written(successes: list[bool]) -> None:
            if all(successes):
                self._hub.clock.callLater(0, self._register_batch)
            else:
                self._hub.wheel.call_later(RETRY_S, self._register_batch)

        gatherResults(writes).addCallback(written)

    async def _write_row(self, row: Filter, value: bytes | None) -> bool:
        """Store a row, or delete it if ``value`` is None. Return whether that succeeded."""
        assert self._hub.shared_tables is not None
        try:
            await self._hub.shared_tables.put(TABLE, row_name(row), value)
        except RelayError as error:
            if self._log_throttle.check("write") is not None:
                log.warn("the filters of persistent sessions could not be stored; retrying: {error}", error=str(error))
            return False
        return True

    # --- deleting unneeded rows ---------------------------------------------------------------------------------------

    def _schedule_sweep(self) -> None:
        if self._rows and not self._is_sweep_scheduled:
            self._is_sweep_scheduled = True
            self._hub.wheel.call_later(SWEEP_S, lambda: Deferred.fromCoroutine(self._sweep()))

    async def _sweep(self) -> None:
        previous = self._unneeded_at_last_sweep
        self._unneeded_at_last_sweep = set()
        try:
            unneeded = await self._find_unneeded_rows()
            self._unneeded_at_last_sweep = unneeded - previous
            for row in unneeded & previous:
                await self._empty_queue(row)  # This comes first, because only the row leads to the queue.
                if not await self._write_row(row, None):
                    break
                await self._empty_queue(row)
        except RelayError as error:
            log.info("unneeded filters of persistent sessions will be deleted later: {error}", error=str(error))
        finally:
            self._is_sweep_scheduled = False
            self._schedule_sweep()

    async def _empty_queue(self, row: Filter) -> None:
        if _is_group(row) and row not in self._needed_rows:
            for callback in self.on_group_unneeded:
                await callback(*row)

    async def _find_unneeded_rows(self) -> set[Filter]:
        """Return the rows that no process needs, or none if another process does the sweeps. Raises ``RelayError``."""
        requests = self._hub.peer_requests
        tables = self._hub.shared_tables
        if requests is None or tables is None or any(peer < requests.node for peer in requests.peers()):
            return set()

        await tables.synchronize()  # This fails on a node that is cut off, and so cannot ask the others.
        unneeded = self._rows - self._needed_rows.keys()
        for peer in requests.peers():
            rows = list(unneeded)
            for start in range(0, len(rows), ROWS_PER_REQUEST):
                needed = await requests.call(peer, FIND_NEEDED, rows[start : start + ROWS_PER_REQUEST], list[Filter])
                unneeded.difference_update(needed)
        return unneeded


def row_name(row: Filter) -> str:
    """Return the name of a row in the shared table. Its value is the row as JSON."""
    return "\n".join(row)


def rows_for(filters: Iterable[Filter]) -> set[Filter]:
    """Return the rows that an empty table needs for ``filters``."""
    rows: set[Filter] = set()
    for needed in filters:
        if rows.isdisjoint(_covering_rows(needed)):
            rows.add(_new_row(needed, len(rows)))
    return rows


def _new_row(needed: Filter, row_count: int) -> Filter:
    """Return the row to add for a filter, to a table of ``row_count`` rows."""
    candidates = _covering_rows(needed)
    return candidates[min(row_count // ROWS_PER_WIDTH, len(candidates) - 1)]


def _is_group(row: Filter) -> bool:
    return row[1].startswith(GROUP_PREFIX)


def _covering_rows(needed: Filter) -> list[Filter]:
    """Return a filter and its wider forms, such as ``devices.17.commands``, ``devices.*.commands`` and ``**``.

    A fleet in which each device has its own topic would otherwise fill the key-value store.
    """
    if _is_group(needed):
        return [needed]
    realm, pattern = needed
    segments = pattern.split(".")
    if len(segments) > 2:
        segments[1:-1] = ["*"] * (len(segments) - 2)
    elif segments[-1] != "**":
        segments[-1] = "*"
    return [needed, (realm, ".".join(segments)), (realm, "**")]
