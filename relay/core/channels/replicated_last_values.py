"""Applies the cluster's replicated last values to this node's table.

    log ─▶ learn ─┬▶ table                            store ─▶ found ─▶ table, unless it has a newer value
                  └▶ later, once the channel has been quiet for ``QUIET_MS``

A last value (retained message) reaches other nodes in two ways: at once as a live event, and later through the Raft
log. As a result, the log may be out of date for a channel that has just changed. Once the channel has had no
publications for a while, the value in the log is authoritative, so all nodes end up with the same value. Values from
the log are not sent to subscribers, which already received them live.

A value may never reach the log, for example because its node could not reach a majority of the cluster. Such a value is
eventually replaced by the value in the log.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Final

from relay.core.channels.last_value_import import LastValueImport
from relay.interfaces.records import LastValue
from relay.util.bounded_table import BoundedTable
from relay.wire import kinds
from relay.wire.restricted_frames import decode_stored_event

if TYPE_CHECKING:
    from relay.core.channels.last_values import LastValueCache
    from relay.core.hub import Hub
    from relay.interfaces.storage import ILastValues
    from relay.wire.message import Message

VALUES_PER_ITERATION: Final = 2000
"""The number of stored values processed per reactor iteration."""
DELETED_MAX: Final = 10_000
"""The number of deletions remembered, so that older values from the store do not undo them."""
QUIET_MS: Final = 3000
"""How long a channel must be quiet before its latest published value is assumed to be in the Raft log.

A published value is written to the log within ``last_values.WRITE_S``.
"""
RETRY_S: Final = 1.0
CONFIRM_S: Final = 5.0
"""How long a published value may be missing from the log before the log's value is read instead."""


class ReplicatedLastValues:
    """Keeps a node's ``LastValueCache`` consistent with the cluster's log and store."""

    def __init__(self, hub: Hub, table: LastValueCache) -> None:
        self._hub = hub
        self._table = table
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
        unconfirmed = self._table.unconfirmed = {}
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
            cached = self._table.get(value.realm, value.channel)
            if cached is None or cached.event is None:
                has_newer = self._deleted.get((value.realm, value.channel), -1) >= value.at_ms
            elif value.epoch and cached.event.get(kinds.EPOCH) == value.epoch:
                has_newer = cached.event.get(kinds.OFFSET, 0) >= value.offset
            else:
                has_newer = cached.at_ms >= value.at_ms
            if not has_newer:
                self._table.load_value(value, now_ms)

        if len(values) > VALUES_PER_ITERATION:
            self._hub.clock.callLater(0, self.merge_stored, values[VALUES_PER_ITERATION:], done)
        else:
            done()

    def prepare_import(self, local_store: ILastValues) -> LastValueImport:
        """Return the import of the values that this node stored while it ran standalone."""
        self._import = LastValueImport(self._hub, self._table, local_store)
        return self._import

    def apply_committed(self, values: Sequence[LastValue]) -> None:
        """Apply values that were committed to the log, in order."""
        if self._table.unconfirmed:
            for value in values:
                self._table.unconfirmed.pop((value.realm, value.channel), None)
        if self._import is not None:
            self._import.committed(values)
        self._apply(values)

    def _apply(self, values: Sequence[LastValue]) -> None:
        now_ms = int(self._hub.unix_time() * 1000)
        for value in values:
            key = value.realm, value.channel
            self._postponed.pop(key, None)
            if not value.frame:
                self._deleted[key] = value.at_ms

            cached = self._table.get(*key)
            if cached is None or cached.event is None:
                self._table.load_value(value, now_ms)
            elif not value.frame or _differs(cached.event, decode_stored_event(value.frame)):
                if 0 <= now_ms - cached.at_ms < QUIET_MS:
                    self._postponed[key] = value
                else:
                    self._table.load_value(value, now_ms)

        if self._postponed and not self._retry_scheduled:
            self._retry_scheduled = True
            self._hub.clock.callLater(RETRY_S, self._retry_postponed)

    def _retry_postponed(self) -> None:
        self._retry_scheduled = False
        self._apply(list(self._postponed.values()))


def _differs(event: Message, other: Message) -> bool:
    fields = kinds.FROM_SESSION, kinds.AUDIENCE
    return event.body != other.body or any(event.get(field) != other.get(field) for field in fields)
