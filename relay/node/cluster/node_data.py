"""Backs up and restores what a cluster does not replicate: each node's outboxes, last-seen times and stored files.

The node that serves a backup has every node open a snapshot, and then reads one after another::

    backup.open     backup, log_bytes_max ─▶ a ``Snapshot``
    backup.read     backup, size ─▶ the next encoded records; empty at the end
    backup.close    backup

The node that restores the backup takes the data of them all, when it first starts.
"""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator
from contextlib import ExitStack, closing
from itertools import takewhile
from pathlib import Path
from typing import Annotated, Any, Final

from msgspec import Meta, Struct
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from relay import errors
from relay.config import Config
from relay.core.internode.interfaces import PeerRequests
from relay.interfaces.backup_records import FileRecord, LastSeenRecord, OutboxRecord, Record, SlotRecord
from relay.interfaces.problems import Problem
from relay.interfaces.records import QueuePut
from relay.node.cluster.record_stream import RecordStream
from relay.node.data_layout import slots_directory
from relay.store import stored_files
from relay.store.backup_file import BackupReader
from relay.store.sqlite.store import SqliteStore
from relay.store.sqlite.tools.export import RESTORE
from relay.store.sqlite.tools.records import StoreRecords
from relay.util.atomic_write import TEMPORARY_SUFFIX, sync_directory
from relay.util.node_ids import NodeId
from relay.wire.internode import worker_of

OPEN: Final = "backup.open"
READ: Final = "backup.read"
CLOSE: Final = "backup.close"
ANSWER_S: Final = 8.0
"""How long a node may take to answer. It is less than the time for which the command waits."""
IDLE_S: Final = 120.0
"""A snapshot that is not read for this long is closed. A read of 0 bytes keeps it open."""
SNAPSHOTS_MAX: Final = 8
MARKER: Final = "import.node-data"
"""An empty file that lies beside a staged backup until the node has taken the nodes' data from it."""

BackupId = Annotated[str, Meta(pattern=r"^[\w-]+\Z")]


class Snapshot(Struct, frozen=True):
    """Describes the snapshot that a node has opened.

    Attributes:
        size: Its estimated size in bytes.
        unfinished_import: The node's problem ``import``, or "". A backup lacks what has yet to be imported.
    """

    size: int
    unfinished_import: str


class NodeSnapshots:
    """Serves the snapshots of this node's own data, and asks the other nodes for theirs.

    Args:
        members: Returns the cluster's permanent nodes.
        is_stopping: Returns whether this node has begun to stop.
        problems: Returns this node's problems with the cluster.
        in_thread: Runs a blocking function in another thread.
    """

    def __init__(
        self,
        config: Config,
        requests: PeerRequests,
        members: Callable[[], Iterable[NodeId]],
        is_stopping: Callable[[], bool],
        problems: Callable[[], Iterable[Problem]],
        in_thread: Callable[..., Awaitable[Any]],
        clock: IReactorTime,
    ) -> None:
        self._config = config
        self._requests = requests
        self._members = members
        self._is_stopping = is_stopping
        self._problems = problems
        self._in_thread = in_thread
        self._clock = clock
        self._streams: dict[str, tuple[RecordStream, IDelayedCall]] = {}
        self._is_stopped = False
        requests.register(OPEN, tuple[BackupId, int], lambda request: self._open(*request))
        requests.register(READ, tuple[str, int], lambda request: self._read(*request))
        requests.register(CLOSE, str, self._close)

    # --- asking all nodes ---------------------------------------------------------------------------------------------

    async def open_all(self, backup: str, log_bytes_max: int) -> dict[NodeId, Snapshot | errors.RelayError]:
        """Have every node open a snapshot, and return its description or the node's error."""
        linked = [process for process in self._requests.peers() if not worker_of(process)]
        nodes = sorted({self._requests.node, *self._members(), *linked})
        snapshots = await self._requests.call_each(nodes, OPEN, (backup, log_bytes_max), Snapshot, ANSWER_S)
        return dict(zip(nodes, snapshots, strict=True))

    async def read_from(self, node: NodeId, backup: str, size: int) -> bytes:
        """Return the next bytes of a node's snapshot. Raises ``RelayError``."""
        try:
            data: bytes = await self._requests.call(node, READ, (backup, size), bytes, ANSWER_S)
        except errors.RelayError as error:
            raise errors.Unavailable(f"node {node} has failed during the backup ({error}); start it again") from None
        return data

    def close_all(self, backup: str) -> None:
        """Have every node close its snapshot."""
        self._close(backup)
        for node in self._requests.peers():
            if not worker_of(node):
                self._requests.notify(node, CLOSE, backup)

    # --- serving this node's data -------------------------------------------------------------------------------------

    def stop(self) -> None:
        """Close this node's snapshots."""
        self._is_stopped = True
        for backup in list(self._streams):
            self._close(backup)

    async def _open(self, backup: str, log_bytes_max: int) -> Snapshot:
        if len(self._streams) >= SNAPSHOTS_MAX:
            raise errors.Full(f"it is already part of {SNAPSHOTS_MAX} backups")
        stream, size = await self._run_in_thread(_open_snapshot, self._config, backup, log_bytes_max)
        if self._is_stopped or self._is_stopping():
            # It may have handed its outboxes over to a node whose snapshot was taken earlier.
            stream.close()
            raise errors.Unavailable("it is stopping")
        self._streams[backup] = stream, self._clock.callLater(IDLE_S, self._close, backup)
        imports = (problem.message for problem in self._problems() if problem.kind == "import")
        return Snapshot(size, unfinished_import=next(imports, ""))

    async def _read(self, backup: str, size: int) -> bytes:
        if backup not in self._streams:
            raise errors.NotFound("it has closed its snapshot")
        stream, timeout = self._streams[backup]
        timeout.reset(IDLE_S)
        return bytes(await self._run_in_thread(stream.read, size))

    def _close(self, backup: str) -> None:
        if backup in self._streams:
            stream, timeout = self._streams.pop(backup)
            if timeout.active():
                timeout.cancel()
            stream.close()

    async def _run_in_thread(self, function: Callable[..., Any], *arguments: object) -> Any:
        try:
            return await self._in_thread(function, *arguments)
        except (sqlite3.Error, OSError) as error:
            raise errors.Unavailable(f"reading its data has failed: {error}") from None


def _open_snapshot(config: Config, backup: str, log_bytes_max: int) -> tuple[RecordStream, int]:
    """Return the stream of a node's own data, and the size of its stored files."""
    paths = [] if config.store.kind == "memory" else [os.path.join(config.data, config.store.file)]
    directory = stored_files.directory_of(config.data, config.files)
    with ExitStack() as resources:
        stores = [resources.enter_context(closing(StoreRecords(path))) for path in paths]
        has_files = config.files is not None and _claim_files(directory, backup, resources)
        size = stored_files.total_size(directory) if has_files else 0

        def records() -> Generator[Record]:
            for store in stores:
                with closing(store):
                    yield from store.outboxes_and_last_seen_times()
            if has_files:
                yield from stored_files.read_files(directory)

        return RecordStream(records(), resources.pop_all(), paths, log_bytes_max), size


def _claim_files(directory: Path, backup: str, resources: ExitStack) -> bool:
    """Return whether this node is the one to read ``directory``, which several nodes may share."""
    claim = directory / f"backup-{backup}{TEMPORARY_SUFFIX}"
    try:
        claim.touch(exist_ok=False)
    except FileExistsError:
        return False
    except OSError:
        return True  # The disk may be full. If several nodes read the files, the backup is only larger.
    resources.callback(claim.unlink, missing_ok=True)
    return True


def restore_node_data(config: Config) -> None:
    """Take the nodes' data from a staged backup, if that is still to be done. Raises ``ConfigError``.

    Call this before the node opens its store. If a crash makes it start again, some events are delivered twice.
    """
    directory = slots_directory(config.data)
    marker = directory / MARKER
    if not (marker.exists() and (directory / RESTORE).exists()):
        return

    store_path = os.path.join(config.data, config.store.file)
    store = SqliteStore(store_path, config.store, lambda: int(time.time() * 1000), os.urandom)
    store.open()
    try:
        with open(directory / RESTORE, "rb") as file:
            records = takewhile(lambda record: not isinstance(record, SlotRecord), BackupReader(file))
            stored_files.write_files(stored_files.directory_of(config.data, config.files), _store_rows(store, records))
        store.presence.flush()
        store.run_once()
        marker.unlink()
        sync_directory(directory)
    except (OSError, errors.RelayError) as error:
        raise errors.ConfigError(f"{directory / RESTORE} cannot be restored: {error}") from None
    finally:
        store.stop()


def _store_rows(store: SqliteStore, records: Iterable[Record]) -> Iterator[FileRecord]:
    """Write the outboxes and last-seen times among ``records`` to ``store``, and yield the parts of files."""
    for record in records:
        if isinstance(record, FileRecord):
            yield record
        elif isinstance(record, OutboxRecord):
            _store_events(store, record)
        elif isinstance(record, LastSeenRecord):
            store.presence.seen(record.rows)
            store.run_once()


def _store_events(store: SqliteStore, record: OutboxRecord) -> None:
    puts = [
        QueuePut(
            record.realm, record.name, row.frame, row.at_ms, expires_ms=row.expires_ms, ordering_key=row.ordering_key
        )
        for row in record.rows
    ]
    store.queues.put(puts, lambda stored: None)
    store.run_once()
    for put in puts:
        if put.error is not None:
            raise put.error
