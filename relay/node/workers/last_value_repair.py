"""Brings the workers' last values together again after one of them has been unresponsive.

Nothing is sent to a worker that counts as lost. When it returns, two steps repair the tables:

1. A secondary worker hands worker 0 the changes that its own clients made in the meantime.
2. It then replaces its table with a copy of worker 0's (``last_value_order``).

A replicated cluster needs no handover, because its log decides.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from relay.core.hub import Hub
from relay.core.last_values.table import ChannelKey, LastValueCache
from relay.errors import RelayError
from relay.interfaces.records import LastValue
from relay.internode.peer_rpc import Answer, WorkerRpc
from relay.node.workers.last_value_batches import split_into_batches

IN_FLIGHT_MS: Final = 1000
"""The age up to which a change may have been sent into a link that was already dead.

It is shorter than the silence after which a worker counts as lost, so nothing from before a pause is repeated.
"""
CHANGED: Final = "changed last values"
OUTDATED: Final = "last values are outdated"


class PrimaryRepair:
    """Worker 0's side of the repair."""

    def __init__(self, table: LastValueCache, rpc: WorkerRpc) -> None:
        self._table = table
        self._rpc = rpc
        self._lost_workers: set[int] = set()
        rpc.register_callback(CHANGED, list[LastValue], self._apply_changes)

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
        answer(None, None)


class SecondaryRepair:
    """A secondary worker's side of the repair. ``fetch_copy`` starts its second step."""

    def __init__(self, hub: Hub, table: LastValueCache, rpc: WorkerRpc, fetch_copy: Callable[[], None]) -> None:
        self._hub = hub
        self._rpc = rpc
        self._fetch_copy = fetch_copy
        self._is_cut_off = False
        self._own_changes: OrderedDict[ChannelKey, LastValue] = OrderedDict()
        """The changes by this worker's clients that worker 0 may have missed, oldest first."""
        self._needs_handover = False
        table.observe(self._record_change)
        rpc.register_callback(OUTDATED, None, lambda worker, _, answer: self._repair())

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
        if self._is_cut_off:
            return

        self._forget_delivered_changes(int(self._hub.unix_time() * 1000))
        for batch in split_into_batches(self._own_changes.values()):
            self._rpc.notify(0, CHANGED, batch)
        # The link keeps the order, so this answer confirms the changes, and the copy includes them.
        self._rpc.request(0, CHANGED, [], None, self._handover_ended)
        self._fetch_copy()

    def _handover_ended(self, result: None, error: RelayError | None) -> None:
        if error is None:  # Otherwise the link is down, and its return starts another repair.
            self._needs_handover = False
