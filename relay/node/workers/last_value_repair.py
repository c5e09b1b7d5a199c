"""Brings the workers' last values together again after one of them has been unresponsive.

Workers learn of each other's last values only from live publications, and none are sent to a worker that counts as
lost. When it returns, two steps repair the tables:

1. A secondary worker hands worker 0 the changes that its own clients made in the meantime.
2. It then replaces its table with worker 0's, except for the channels that change while that table is on its way.

Timestamps cannot decide this, because a worker that wakes up stamps old publications with the present time. A
replicated cluster needs no repair, because its log corrects every table.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from relay import errors
from relay.cluster.routing.internal_rpc import Answer, InternalRpc
from relay.cluster.routing.remote_history import PIECE_BYTES
from relay.core.channels.last_values import LastValueCache
from relay.core.channels.replicated_last_values import VALUES_PER_ITERATION
from relay.core.hub import Hub
from relay.interfaces.records import LastValue
from relay.wire import kinds

ChannelKey = tuple[str, str]
"""A realm and a channel."""

IN_FLIGHT_MS: Final = 1000
"""The age up to which a change may have been sent into a link that was already dead.

It is shorter than the silence after which a worker counts as lost, so nothing from before a pause is repeated.
"""
RETRY_S: Final = 1.0
CHANGED: Final = "changed last values"
OUTDATED: Final = "last values are outdated"
SEND_TABLE: Final = "send current last values"
TABLE_PART: Final = "current last values"


def _end_of_batch(values: Sequence[LastValue], start: int) -> int:
    """Return the index after the last of the values, from ``start`` on, that go into one record."""
    size = 0
    end = start
    while end < len(values) and end - start < VALUES_PER_ITERATION and size < PIECE_BYTES:
        size += len(values[end].frame)
        end += 1
    return end


def send_in_batches(
    rpc: InternalRpc,
    worker: int,
    method: str,
    values: Sequence[LastValue],
    done: Callable[[errors.RelayError | None], object],
    start: int = 0,
) -> None:
    """Send ``values[start:]`` to ``worker``, and then call ``done``. Each batch waits for the previous one's answer."""
    if start == len(values):
        done(None)
        return
    end = _end_of_batch(values, start)

    def answered(result: object, error: errors.RelayError | None) -> None:
        if error is None:
            send_in_batches(rpc, worker, method, values, done, end)
        else:
            done(error)

    rpc.request(worker, method, values[start:end], None, answered)


class PrimaryRepair:
    """Worker 0's side of the repair. ``count`` is the number of workers."""

    def __init__(self, table: LastValueCache, rpc: InternalRpc, count: int) -> None:
        self._table = table
        self._rpc = rpc
        self._count = count
        self._lost_workers: set[int] = set()
        rpc.register(CHANGED, list[LastValue], self._apply_changes)
        rpc.register(SEND_TABLE, None, self._send_table)

    def worker_lost(self, worker: int) -> None:
        """Record that a worker has exited or gone silent."""
        self._lost_workers.add(worker)

    def worker_ready(self, worker: int) -> None:
        """Tell a returning worker to repair its table."""
        if worker in self._lost_workers:
            self._lost_workers.discard(worker)
            self._rpc.notify(worker, OUTDATED, None)

    def _apply_changes(self, worker: int, values: list[LastValue], answer: Answer) -> None:
        for value in values:
            self._table.correct(value)
        # The other workers may already have fetched a table without these changes.
        for other in range(1, self._count):
            if other != worker:
                self._rpc.notify(other, CHANGED, values)

    def _send_table(self, worker: int, _: None, answer: Answer) -> None:
        """Send all values, and answer with the channels of restricted ones, not all of which can be sent."""
        restricted = [
            (entry.realm, entry.name)
            for entry in self._table.entries()
            if entry.event is not None and entry.event.get(kinds.AUDIENCE) is not None
        ]
        values = list(self._table.records())
        send_in_batches(self._rpc, worker, TABLE_PART, values, partial(answer, restricted))


class SecondaryRepair:
    """A secondary worker's side of the repair."""

    def __init__(self, hub: Hub, table: LastValueCache, rpc: InternalRpc) -> None:
        self._hub = hub
        self._table = table
        self._rpc = rpc
        self._is_cut_off = False
        self._is_outdated = False
        self._own_changes: OrderedDict[ChannelKey, LastValue] = OrderedDict()
        """The changes by this worker's clients that worker 0 may have missed, oldest first."""
        self._needs_handover = False
        self._unconfirmed: dict[ChannelKey, int] | None = None
        """While a table is on its way: the change number of each entry that it has not mentioned yet."""
        self._published: set[ChannelKey] = set()
        """The channels that have changed since the table was requested."""
        table.observe(self._record_change)
        rpc.register(OUTDATED, None, lambda worker, _, answer: self._repair())
        rpc.register(CHANGED, list[LastValue], self._apply_changes)
        rpc.register(TABLE_PART, list[LastValue], self._apply_table_part)

    def worker_lost(self, worker: int) -> None:
        """Keep the latest changes, and all further ones, if the link to worker 0 is down."""
        if worker == 0:
            self._forget_delivered_changes(int(self._hub.unix_time() * 1000))
            self._is_cut_off = True
            self._needs_handover = True

    def worker_ready(self, worker: int) -> None:
        """Repair the tables if the link to worker 0 is back."""
        if worker == 0 and self._is_cut_off:
            self._is_cut_off = False
            self._repair()

    def _record_change(self, value: LastValue, arrived: bool) -> None:
        key = value.realm, value.channel
        if self._unconfirmed is not None:
            self._published.add(key)

        self._own_changes.pop(key, None)
        if arrived:
            return
        self._own_changes[key] = value
        self._forget_delivered_changes(value.at_ms)
        # The table limits the values, but not the deletions.
        if len(self._own_changes) > 2 * self._hub.config.last_values.values_max:
            self._own_changes.popitem(last=False)

    def _forget_delivered_changes(self, now_ms: int) -> None:
        if self._needs_handover:
            return
        changes = self._own_changes
        while changes and next(iter(changes.values())).at_ms < now_ms - IN_FLIGHT_MS:
            changes.popitem(last=False)

    def _repair(self) -> None:
        self._is_outdated = True
        if self._is_cut_off or self._unconfirmed is not None:
            return
        self._is_outdated = False

        # The link keeps the order, so the table that comes back includes these changes.
        self._forget_delivered_changes(int(self._hub.unix_time() * 1000))
        changes = list(self._own_changes.values())
        start = 0
        while start < len(changes):
            end = _end_of_batch(changes, start)
            self._rpc.notify(0, CHANGED, changes[start:end])
            start = end

        self._published = set(self._own_changes)
        self._unconfirmed = {(entry.realm, entry.name): entry.number for entry in self._table.entries()}
        self._rpc.request(0, SEND_TABLE, None, list[ChannelKey], self._table_ended)

    def _apply_changes(self, worker: int, values: list[LastValue], answer: Answer) -> None:
        for value in values:
            if self._unconfirmed is not None:
                self._published.add((value.realm, value.channel))
            self._table.correct(value)

    def _apply_table_part(self, worker: int, values: list[LastValue], answer: Answer) -> None:
        if self._unconfirmed is None:
            raise errors.Cancelled  # The request for this table has failed.
        for value in values:
            key = value.realm, value.channel
            if self._is_unchanged(key, self._unconfirmed.pop(key, 0)):
                self._table.correct(value)
        answer(None, None)

    def _is_unchanged(self, key: ChannelKey, number_at_request: int) -> bool:
        entry = self._table.get(*key)
        return key not in self._published and (0 if entry is None else entry.number) == number_at_request

    def _table_ended(self, restricted: list[ChannelKey] | None, error: errors.RelayError | None) -> None:
        unconfirmed = self._unconfirmed
        assert unconfirmed is not None
        if restricted is not None:
            self._needs_handover = False
            for key in restricted:
                unconfirmed.pop(key, None)
            now_ms = int(self._hub.unix_time() * 1000)
            for key, number in unconfirmed.items():
                if self._is_unchanged(key, number):
                    self._table.correct(LastValue(*key, b"", now_ms))

        self._unconfirmed = None
        self._published = set()
        if error is not None:
            self._hub.wheel.call_later(RETRY_S, self._repair)
        elif self._is_outdated:
            self._repair()
