"""Applies the cluster's replicated last values to this node's table.

    log ─▶ apply_committed ─┬▶ table                  store ─▶ merge_stored ─▶ table, unless it has a newer value
    copy ─▶ adopt ──────────┴▶ later, once the channel has been quiet for ``QUIET_MS``

A last value (retained message) reaches other nodes in two ways: at once as a live event, and later through the Raft
log. As a result, the log may be out of date for a channel that has just changed. Once the channel has had no
publications for a while, the value in the log is authoritative, so all nodes end up with the same value. Values from
the log are not sent to subscribers, which already received them live.

A value may never reach the log, for example because its node could not reach a majority of the cluster. Such a value is
eventually replaced by the value in the log.

For a secondary worker outside a replicated cluster, the changes that worker 0 repeats take the place of the log.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Final

from relay.core.last_values.data_import import LastValueImport
from relay.core.last_values.table import LastValueCache, LastValueEntry, Uncommitted, content_of
from relay.interfaces.records import LastValue
from relay.util.bounded_table import BoundedTable
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.interfaces.storage import ILastValues

VALUES_PER_ITERATION: Final = 2000
"""The number of stored values processed per reactor iteration."""
DELETED_MAX: Final = 10_000
"""The number of deletions remembered, so that older values from the store do not undo them."""
QUIET_MS: Final = 3000
"""How long a channel must be quiet before its latest published value is assumed to be in the Raft log.

A published value is written to the log within ``last_values.WRITE_S``.
"""
RETRY_S: Final = 1.0
SKEW_MS: Final = 1000
"""How far the times of one publication may differ, because each process counts from its arrival."""
CONFIRM_S: Final = 5.0
"""How long a published value may be missing from the log before the log's value is read instead."""


class ReplicatedLastValues:
    """Keeps a node's ``LastValueCache`` consistent with the cluster's log and store."""

    def __init__(self, hub: Hub, table: LastValueCache) -> None:
        self._hub = hub
        self.table = table
        self._postponed: dict[tuple[str, str], LastValue] = {}
        self._deleted: BoundedTable[tuple[str, str], int] = BoundedTable(DELETED_MAX)
        self._import: LastValueImport | None = None
        self._retry_scheduled = False

    def reconcile(self, reread: Callable[[Callable[[], Collection[tuple[str, str]]]], object]) -> None:
        """Start checking periodically for published values that have not reached the log, and replacing them.

        Args:
            reread: Called as ``reread(overdue)`` every ``CONFIRM_S`` seconds. ``overdue()`` returns the (realm,
                channel) pairs whose published values have not reached the log in time. ``reread`` must read the log's
                current values for these channels and pass them to ``apply_committed``.
        """
        unconfirmed = self.table.unconfirmed = {}
        clock = self._hub.clock

        def overdue() -> set[tuple[str, str]]:
            before_s = clock.seconds() - CONFIRM_S
            return {key for key, at_s in unconfirmed.items() if at_s <= before_s}

        def poll() -> None:
            self._hub.wheel.call_later(CONFIRM_S, poll)
            reread(overdue)

        self._hub.wheel.call_later(CONFIRM_S, poll)

    def merge_stored(self, values: Sequence[LastValue], done: Callable[[], None]) -> None:
        """Merge values recently read from the store, at most one per channel, and then call ``done``."""
        now_ms = int(self._hub.unix_time() * 1000)
        for value in values[:VALUES_PER_ITERATION]:
            cached = self.table.get(value.realm, value.channel)
            if cached is None or cached.event is None:
                has_newer = self._deleted.get((value.realm, value.channel), -1) >= value.at_ms
            elif value.epoch and cached.event.get(kinds.EPOCH) == value.epoch:
                has_newer = cached.event.get(kinds.OFFSET, 0) >= value.offset
            else:
                has_newer = cached.at_ms >= value.at_ms
            if not has_newer:
                self.table.load_value(value, now_ms)

        if len(values) > VALUES_PER_ITERATION:
            self._hub.clock.callLater(0, self.merge_stored, values[VALUES_PER_ITERATION:], done)
        else:
            done()

    def prepare_import(self, local_store: ILastValues) -> LastValueImport:
        """Return the import of the values that this node stored while it ran standalone."""
        self._import = LastValueImport(self._hub, self.table, local_store)
        return self._import

    def apply_committed(self, values: Sequence[LastValue]) -> None:
        """Apply values that were committed to the log, in order."""
        if self.table.unconfirmed:
            for value in values:
                self.table.unconfirmed.pop((value.realm, value.channel), None)
        if self._import is not None:
            self._import.committed(values)

        now_ms = int(self._hub.unix_time() * 1000)
        for value in values:
            self.table.note_commit(value.realm, value.channel)
            self._apply(value, now_ms, now_ms - QUIET_MS)

    def adopt(self, value: LastValue, requested_ms: int) -> None:
        """Apply a value or deletion from a complete copy, which was requested at ``requested_ms``."""
        if self.table.history_kind(value.channel):
            self._adopt_from_history(value)
        elif self._import is None or not self._import.is_waiting(value.realm, value.channel):
            self._adopt_without_history(value, requested_ms)

    def _adopt_from_history(self, value: LastValue) -> None:
        cached = self.table.get(value.realm, value.channel)
        event = None if cached is None else cached.event
        if event is not None and (event.get(kinds.EPOCH), event.get(kinds.OFFSET)) == (value.epoch, value.offset):
            return

        entry = self.table.entry_of(value)
        if entry.event is None:
            self.table.remove(value.realm, value.channel)
        else:
            self.table.cache(value.realm, entry.event, value.at_ms, value.expires_ms)

    def _adopt_without_history(self, value: LastValue, requested_ms: int) -> None:
        self._apply(value, int(self._hub.unix_time() * 1000), requested_ms - QUIET_MS)

    def _apply(self, value: LastValue, now_ms: int, quiet_since_ms: int) -> bool:
        """Make ``value`` the committed one, and return whether it has replaced another in the table.

        A live value that has arrived after ``quiet_since_ms`` may be newer, so it stays in the table for now.
        """
        table = self.table
        key = value.realm, value.channel
        self._postponed.pop(key, None)
        if not value.frame:
            self._deleted[key] = value.at_ms

        cached = table.get(*key)
        mark = table.uncommitted.pop(key, None) if table.uncommitted else None
        arrived_ms = 0 if mark is None else mark.arrived_ms
        if cached is not None and cached.event is not None and cached.event.get(kinds.KEPT):
            arrived_ms = cached.at_ms

        is_replaced = False
        committed = None if _is_live_value(value, cached, mark) else table.entry_of(value)
        if committed is not None and _differs(cached, committed):
            if quiet_since_ms < arrived_ms <= now_ms:
                self._postpone(value, Uncommitted(arrived_ms, committed, b"" if mark is None else mark.frame))
            else:
                table.load_value(value, now_ms)
                is_replaced = True
        table.report_committed(*key)
        return is_replaced

    def _postpone(self, value: LastValue, mark: Uncommitted) -> None:
        self._postponed[value.realm, value.channel] = value
        if self.table.uncommitted is not None and not value.epoch:
            self.table.uncommitted[value.realm, value.channel] = mark
        if not self._retry_scheduled:
            self._retry_scheduled = True
            self._hub.clock.callLater(RETRY_S, self._retry_postponed)

    def _retry_postponed(self) -> None:
        self._retry_scheduled = False
        now_ms = int(self._hub.unix_time() * 1000)
        for value in list(self._postponed.values()):
            self._apply(value, now_ms, now_ms - QUIET_MS)


class WorkerLastValues(ReplicatedLastValues):
    """Keeps a secondary worker's table consistent with that of worker 0, if there is no Raft log."""

    def _adopt_without_history(self, value: LastValue, requested_ms: int) -> None:
        # The link keeps the order, so the copy already reflects what this worker had published when it asked.
        if self._apply(value, int(self._hub.unix_time() * 1000), requested_ms):
            self.table.store_again(value)


def _is_live_value(value: LastValue, cached: LastValueEntry | None, mark: Uncommitted | None) -> bool:
    """Return whether ``value`` is the one that arrived live. This usual case needs no decoding."""
    if cached is None or mark is None or not value.frame or mark.frame != value.frame:
        return False
    return cached.at_ms == mark.arrived_ms and not _is_skewed(cached, value)


def _is_skewed(cached: LastValueEntry, other: LastValue | LastValueEntry) -> bool:
    return abs(cached.at_ms - other.at_ms) > SKEW_MS or abs(cached.expires_ms - other.expires_ms) > SKEW_MS


def _differs(cached: LastValueEntry | None, committed: LastValueEntry) -> bool:
    if cached is None or cached.event is None:
        return committed.event is not None
    return _is_skewed(cached, committed) or content_of(cached.event) != content_of(committed.event)
