"""Replicates users' channel memberships and revoked tokens to all workers.

Worker 0 orders the changes and broadcasts them, and each worker then calls the table's ``changed(value, before)``
handler. A worker that starts later receives all rows.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.core.channels.memberships import MEMBERS, MembershipStore
from relay.core.internode.interfaces import ISynchronizedTables, PeerRequests
from relay.keys.shared_tables import Changed, MarkDamaged, ReplicatedTables, apply_change

log = Logger()

Row = tuple[str, str, bytes | None]
"""A table, a row name and a value, which is None if the row was deleted."""
ROWS_MAX: Final = 1000
"""The most rows in one message."""


@implementer(ISynchronizedTables)
class WorkerTables:
    """One worker's copy of the shared tables.

    ``number`` is the worker's number, and ``tables`` maps each table to its change handler.
    """

    def __init__(
        self,
        number: int,
        tables: Mapping[str, Changed],
        rpc: Callable[[], PeerRequests],
        mark_damaged: MarkDamaged = lambda key, is_damaged: None,
    ) -> None:
        self._mark_damaged = mark_damaged
        self._number = number
        self._tables = tables
        self._rpc = rpc
        self._rows: dict[tuple[str, str], bytes] = {}
        self._membership_store: MembershipStore | None = None

    def keep_memberships(self, store: MembershipStore, stored: list[Row]) -> None:
        """In worker 0, apply the stored memberships and store all changes. Call this before other workers start."""
        self._membership_store = store
        self._apply_rows(stored)

    def serve(self, rpc: PeerRequests) -> None:
        """Register the handlers for changes. Worker 0 sends its own changes to itself, like any other worker."""
        if self._number:
            rpc.register("changed", list[Row], self._apply_rows)
        else:
            rpc.register("put", Row, self._put)
            rpc.register("want", Row, self._want)
            rpc.register("synchronize", None, lambda _: None)

    def serve_cluster(self, rpc: PeerRequests, shared: ReplicatedTables) -> None:
        """Register worker 0's RPC handlers for a node that is part of a cluster.

        In a cluster, Raft orders the changes instead of worker 0. Changes are written to ``shared``, the replicated
        tables. When ``shared`` reports a change, worker 0 passes it on to the other workers, using the reported key as
        the row's name.
        """

        def changed(table: str, key: str, value: bytes | None) -> None:
            if table in self._tables:
                self._update_row(table, key, value)
                rpc.notify_all("changed", [(table, key, value)])

        rpc.register("put", Row, lambda row: shared.put(*row))
        rpc.register("want", Row, lambda row: shared.write_for_worker(*row))
        rpc.register("synchronize", None, lambda _: shared.synchronize())
        shared.on_changed.append(changed)

    def send_all_rows(self, worker: int) -> None:
        """In worker 0, send all rows to a worker that has just connected."""
        if not self._number:
            rows = [(table, name, value) for (table, name), value in self._rows.items()]
            for start in range(0, len(rows), ROWS_MAX):
                self._rpc().notify(worker, "changed", rows[start : start + ROWS_MAX])

    # --- IShared --------------------------------------------------------------------------------------------------

    async def put(self, table: str, name: str, value: bytes | None) -> None:
        """Set or delete a row on all workers. May raise ``RelayError``."""
        await self._rpc().call(0, "put", (table, name, value), None)

    async def synchronize(self) -> None:
        """Wait for all committed changes. Worker 0 sends them ahead of its response."""
        await self._rpc().call(0, "synchronize", None, None)

    def want(self, table: str, name: str, value: bytes | None) -> None:
        """Set a row without waiting, or delete it if ``value`` is None."""
        self._rpc().call(0, "want", (table, name, value), None).addErrback(_log_failure)

    async def _put(self, row: Row) -> None:
        self._broadcast(row)
        table, name, value = row
        if table == MEMBERS and self._membership_store is not None:
            await self._membership_store.write(name, value)

    def _want(self, row: Row) -> None:
        self._broadcast(row)
        table, name, value = row
        if table == MEMBERS and self._membership_store is not None:
            self._membership_store.write_soon(name, value)

    def _broadcast(self, row: Row) -> None:
        self._apply_rows([row])
        self._rpc().notify_all("changed", [row])

    def _apply_rows(self, rows: list[Row]) -> None:
        for table, name, value in rows:
            before = self._update_row(table, name, value)
            if value != before:
                apply_change(self._tables[table], self._mark_damaged, name, value, before)

    def _update_row(self, table: str, name: str, value: bytes | None) -> bytes | None:
        """Update the local copy of a row and return its previous value."""
        before = self._rows.pop((table, name), None)
        if value is not None:
            self._rows[table, name] = value
        return before


def _log_failure(failure: Failure) -> None:
    log.warn("updating a table on all workers failed: {error}", error=failure.getErrorMessage())
