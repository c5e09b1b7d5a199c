"""Small tables replicated to every node through the key-value store, such as user memberships and revoked tokens.

    put(table, name, value)  ─▶ committed by a majority ─▶ ``changed(value, before)`` on this node and all others
    want(table, name, value) ─▶ written in the background, and retried until it succeeds

A node that was offline gets the changes when it catches up. The name of a row can be long, so its key in the store is a
hash of the name. The name cannot be recovered from the key, so the value must contain whatever is needed to identify
the row.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from relay import errors
from relay.core.internode.interfaces import ISynchronizedTables, row_digest
from relay.keys.kv.commands import Delete, Event, Put, Txn
from relay.keys.kv.internal_keys import SHARED_PREFIX
from relay.keys.kv_client import KeyValueClient

log = Logger()

RETRY_S: Final = 1.0
"""The delay between attempts of a background write."""
PENDING_MAX: Final = 100_000
"""The maximum number of pending background writes."""
FLUSH_S_MAX: Final = 2.0
FLUSH_POLL_S: Final = 0.01
PAGE: Final = 1000
PAGE_BYTES: Final = 1_048_576

Changed = Callable[[bytes | None, bytes | None], object]
"""Called with a row's new and previous values. None means that the row does not exist."""
MarkDamaged = Callable[[str, bool], object]
"""Called after each change, with the row's key and whether its value is now undecodable."""


@implementer(ISynchronizedTables)
class ReplicatedTables:
    """Reads and writes the shared tables on one node.

    ``tables`` maps the name of each table to the function that is called when one of its rows changes.
    """

    def __init__(
        self,
        clock: IReactorTime,
        tables: Mapping[str, Changed],
        mark_damaged: MarkDamaged = lambda key, is_damaged: None,
    ) -> None:
        self._mark_damaged = mark_damaged
        self._clock = clock
        self._tables = tables
        self.on_changed: list[Callable[[str, str, bytes | None], object]] = []
        """Callbacks that receive the table, key and value of each replicated change.

        They are called while the Raft log entries are being applied.
        """
        self._keys: KeyValueClient | None = None
        self._values: dict[str, bytes] = {}
        self._pending: dict[str, bytes | None] = {}
        self._writing: Deferred[None] | None = None
        self._stop_listening: Callable[[], None] | None = None

    # --- lifecycle ------------------------------------------------------------------------------------------------

    def start(self, keys: KeyValueClient) -> None:
        """Load the tables from the key-value store and start following changes."""
        self._keys = keys
        self._stop_listening = keys.listen(SHARED_PREFIX, self._keys_changed)
        self._keys_changed(None)
        self._start_writing()

    async def flush(self) -> None:
        """Wait for the background writes, for at most ``FLUSH_S_MAX``."""
        deadline_s = self._clock.seconds() + FLUSH_S_MAX
        while self._pending and self._clock.seconds() < deadline_s:
            await deferLater(self._clock, FLUSH_POLL_S)

    def stop(self) -> None:
        """Stop following changes, and cancel the background write."""
        if self._stop_listening is not None:
            self._stop_listening()
        if self._writing is not None:
            self._writing.cancel()

    # --- ISharedTables --------------------------------------------------------------------------------------------

    async def put(self, table: str, name: str, value: bytes | None) -> None:
        """Write or delete a row, and wait until a majority has the change. Raises ``RelayError``."""
        key = row_key(table, name)
        if key in self._pending:
            self._pending[key] = value  # An earlier background write must not undo this one.
        step = Delete(key) if value is None else Put(key, value)
        await self._require_keys().execute(Txn((step,)))

    async def synchronize(self) -> None:
        """Wait until every committed change has taken effect in this process. Raises ``RelayError``."""
        await self._require_keys().read_barrier()
        await deferLater(self._clock, 0)  # ``_notify`` calls the handlers in the next reactor iteration.

    def _require_keys(self) -> KeyValueClient:
        if self._keys is None:
            raise errors.Unavailable("the cluster has not started yet")
        return self._keys

    def want(self, table: str, name: str, value: bytes | None) -> None:
        """Queue a background write, or a deletion if ``value`` is None. Raises ``Full``."""
        key = row_key(table, name)
        if len(self._pending) >= PENDING_MAX and key not in self._pending:
            raise errors.Full(f"{PENDING_MAX} changes are waiting for a majority of the cluster; try again later")
        self._pending.pop(key, None)
        self._pending[key] = value
        self._start_writing()

    def write_for_worker(self, table: str, name: str, value: bytes | None) -> None:
        """Queue a background write on behalf of a worker process.

        The table's change callback in this process is notified without waiting for the write to be replicated.
        """
        key = row_key(table, name)
        before = self._pending.get(key, self._values.get(key))
        self.want(table, name, value)
        self._notify(key, value, before)

    # --- writing --------------------------------------------------------------------------------------------------

    def _start_writing(self) -> None:
        if self._keys is not None and self._pending and self._writing is None:
            writing = self._writing = Deferred.fromCoroutine(self._write_all(self._keys))
            writing.addBoth(self._writing_finished)

    async def _write_all(self, keys: KeyValueClient) -> None:
        while self._pending:
            oldest_writes = list(self._pending.items())[: keys.state.limits.txn_operations_max]
            batch = dict(oldest_writes)
            steps = tuple(Delete(key) if value is None else Put(key, value) for key, value in batch.items())
            try:
                await keys.execute(Txn(steps))
            except errors.RelayError as error:
                log.warn("could not replicate shared table changes; retrying: {error}", error=error)
                await deferLater(self._clock, RETRY_S)
                continue

            for key, value in batch.items():
                if key in self._pending and self._pending[key] == value:
                    del self._pending[key]
                    if self._values.get(key) != value:
                        self._notify(key, self._values.get(key), value)  # a later write from another node won

    def _writing_finished(self, result: object) -> None:
        self._writing = None
        if isinstance(result, Failure) and self._stop_listening is not None:
            log.failure("replicating shared table changes failed", failure=result)

    # --- change notifications -------------------------------------------------------------------------------------

    def _keys_changed(self, events: list[Event] | None) -> None:
        if events is not None:
            for event in events:
                self._update_row(event.pair.key, None if event.deleted else event.pair.value)
            return

        # At start-up, or after a snapshot replaced the state, compare everything.
        assert self._keys is not None
        current: dict[str, bytes] = {}
        start = SHARED_PREFIX
        while start:
            pairs, start = self._keys.range(SHARED_PREFIX, start, None, PAGE, PAGE_BYTES)
            current.update((pair.key, pair.value) for pair in pairs)

        for key in self._values.keys() - current.keys():
            self._update_row(key, None)
        for key, value in current.items():
            self._update_row(key, value)

    def _update_row(self, key: str, value: bytes | None) -> None:
        before = self._values.get(key)
        if value == before:
            return
        if value is None:
            del self._values[key]
        else:
            self._values[key] = value

        for callback in self.on_changed:
            callback(table_of(key), key, value)
        if key not in self._pending:  # otherwise this node has a newer write pending
            self._notify(key, value, before)

    def _notify(self, key: str, value: bytes | None, before: bytes | None) -> None:
        on_change = self._tables.get(table_of(key))
        if on_change is not None:  # otherwise the table belongs to a later release
            # Deferred, because entries are being applied right now.
            self._clock.callLater(0, apply_change, on_change, self._mark_damaged, key, value, before)


def apply_change(
    on_change: Changed, mark_damaged: MarkDamaged, key: str, value: bytes | None, before: bytes | None
) -> None:
    """Pass a row's change to its table. A row that cannot be decoded is reported, and affects no other."""
    is_damaged = False
    try:
        on_change(value, before)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        is_damaged = value is not None
        log.error("the shared row {key} is damaged: {error}", key=key, error=str(error))
    mark_damaged(key, is_damaged)


def table_of(key: str) -> str:
    """Return the name of the table to which a row's key belongs."""
    return key.removeprefix(SHARED_PREFIX).partition(".")[0]


def row_key(table: str, name: str) -> str:
    """Return the key that stores a row."""
    return f"{SHARED_PREFIX}{table}.{row_digest(name)}"
