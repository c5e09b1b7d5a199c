"""The ``$backup.…`` procedures, through which ``relay cluster backup`` downloads all of a cluster's data from one node.

    start     stale ─▶ backup, size,       catch up with the cluster and take the snapshots; ``size`` is an estimate,
                       missing             and ``missing`` lists the nodes whose own data a stale backup lacks
    read      backup, offset ─▶ bytes      the next part of the file (``relay.store.backup_file``); empty at the end
    cancel    backup

The file has the keys, then each node's own data (``node_data``), and then the replicas. The caller requests one part
after another, so the node holds only one part in memory at a time.

These procedures expose the data of all realms (tenants). They therefore have their own prefix, so that permission to
call ``$raft.…`` does not include them. Only sessions in the realm ``default`` may call them.
"""

from __future__ import annotations

import secrets
import sqlite3
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from relay import app, errors
from relay.interfaces.backup_records import GroupKeyRecord, KeyRecord, Origin, Record
from relay.keys.kv.internal_keys import describes_cluster
from relay.keys.kv.state import RESERVED, KeyValueState
from relay.keys.kv_client import KeyValueClient
from relay.node.cluster.late_jobs import LateJobs
from relay.node.cluster.record_stream import RecordStream
from relay.node.room_checkpoints import checkpoint_records
from relay.store.backup_file import BackupEncoder
from relay.store.sqlite.tools.records import StoreRecords

if TYPE_CHECKING:
    from relay.cluster.slots.manager import SlotManager
    from relay.config import Config
    from relay.node.cluster.node_data import NodeSnapshots

PREFIX: Final = "$backup"
BACKUPS_MAX: Final = 2
IDLE_S: Final = 60.0
"""A backup is abandoned if its caller does not call ``read`` for this many seconds."""
KEEP_S: Final = 10.0
"""The interval at which the snapshots that wait for their turn are kept open, and their logs are checked."""
READ_BYTES: Final = 262_144
LOG_BYTES_MAX: Final = 4 << 30
"""The default limit on the total size of SQLite's write-ahead logs during a backup.

While a backup is in progress, the logs grow with everything that the node stores. The backup fails if they exceed the
limit.
"""

AnyKeyRecord = KeyRecord | GroupKeyRecord


class BackupRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The argument of ``cancel``."""

    backup: str


def key_records(state: KeyValueState) -> list[KeyRecord]:
    """Return the key-value pairs that belong in a backup.

    Keys that belong to a lease or an election are omitted, because they are meaningless in another cluster. So are
    those that describe this cluster. The checkpoints of rooms have the same prefix as those, but are included.
    """
    records = [
        KeyRecord(pair.key, pair.value)
        for pair in state.keys.pairs()
        if not (pair.lease or pair.key.startswith(RESERVED) or describes_cluster(pair.key))
    ]
    return records + checkpoint_records(state)


def group_key_records(group: str, state: KeyValueState) -> list[GroupKeyRecord]:
    """Like ``key_records``, for a key group."""
    return [GroupKeyRecord(group, record.key, record.value) for record in key_records(state)]


def create_origin(keys: Sequence[AnyKeyRecord], stores: Sequence[StoreRecords], cluster: str, now_s: float) -> Origin:
    """Describe a new backup of ``keys`` and ``stores``."""
    size = sum(len(record.key) + len(record.value) for record in keys)
    size += sum(store.size() for store in stores)
    queue_floor = max((store.queue_floor for store in stores), default=0)
    return Origin(secrets.randbits(62), size, queue_floor, cluster, int(now_s * 1000))


def iter_backup_records(keys: Sequence[AnyKeyRecord], stores: Sequence[StoreRecords]) -> Iterator[Record]:
    """Yield a backup's records.

    Keys come first, because they include the revoked tokens, which a restore should apply as early as possible.
    Sessions come last, because a session's read positions can refer to histories in any Raft group.
    """
    yield from keys
    for store in stores:
        yield from store.histories_and_queues()
    for store in stores:
        with closing(store):
            yield from store.last_values_and_sessions()


Source = Callable[[int], Awaitable[bytes]]
"""Returns up to the given number of further bytes of encoded records, and none at their end."""


class BackupStream:
    """The bytes of one backup, whose records come from one source after another.

    Args:
        close: Releases the sources.
    """

    def __init__(
        self, origin: Origin, sources: Iterable[Source], close: Callable[[], None], clock: IReactorTime
    ) -> None:
        self.close = close
        self._origin = origin
        self._sources = deque(sources)
        self._clock = clock
        self._encoder = BackupEncoder()
        self._offset = 0
        self._kept_at_s = clock.seconds()
        self._is_reading = False

    async def read(self, offset: int, size: int) -> bytes:
        """Return the bytes at ``offset``, which must be where the previous read ended, or none at the end."""
        if offset != self._offset or self._is_reading:
            raise errors.Conflict(f"the backup continues at byte {self._offset}, not {offset}; start it again")
        self._is_reading = True  # It stays set after an error, which may have lost some bytes.
        data = self._encoder.begin(self._origin) if offset == 0 else b""
        if self._sources:
            await self._keep_sources()
            data += await self._read_records(size)
        self._offset += len(data)
        self._is_reading = False
        return data

    async def _keep_sources(self) -> None:
        if self._clock.seconds() >= self._kept_at_s + KEEP_S:
            self._kept_at_s = self._clock.seconds()
            for source in self._sources:
                await source(0)

    async def _read_records(self, size: int) -> bytes:
        while self._sources:
            data = await self._sources[0](size)
            if data:
                return self._encoder.add(data)
            self._sources.popleft()
        return self._encoder.end()


def _open_replicas(
    keys: Sequence[AnyKeyRecord],
    paths: Sequence[str],
    late_jobs: LateJobs,
    cluster: str,
    now_s: float,
    log_bytes_max: int,
) -> tuple[Origin, RecordStream]:
    """Take the snapshots of the files at ``paths``. This blocks."""
    with ExitStack() as opened:
        stores = [opened.enter_context(closing(StoreRecords(path))) for path in paths]
        origin = create_origin(keys, stores, cluster, now_s)
        records = late_jobs.add_to(iter_backup_records((), stores))
        return origin, RecordStream(records, opened.pop_all(), paths, log_bytes_max)


@app.route(PREFIX)
class BackupProcedures:
    """Implements the ``$backup`` procedures.

    Args:
        own_keys: Returns this node's keys that the cluster may not have, such as tokens that were revoked before the
            cluster was created.
        stores: Returns the paths of the SQLite files to back up. It takes one argument, ``stale``. If that is false, it
            first waits until the files contain every acknowledged write.
        in_thread: Runs a blocking function in another thread.
        now_s: Returns the Unix time.
        key_groups: Returns the clients of all key groups, by name.
        nodes: Reads the data that each node keeps to itself.
        slots: The replicas of the Raft groups, unless the node keeps its queues in its own store.
    """

    def __init__(
        self,
        config: Config,
        keys: KeyValueClient,
        own_keys: Callable[[], Sequence[KeyRecord]],
        stores: Callable[[bool], Awaitable[Sequence[str]]],
        in_thread: Callable[..., Awaitable[Any]],
        now_s: Callable[[], float],
        key_groups: Callable[[], Mapping[str, KeyValueClient]],
        nodes: NodeSnapshots,
        slots: SlotManager | None,
    ) -> None:
        assert config.cluster is not None
        self._cluster = config.cluster.name
        self._read_bytes = min(READ_BYTES, config.limits.frame_bytes_max // 2)
        self._keys = keys
        self._clock: IReactorTime = keys.clock
        self._local_keys = own_keys
        self._get_store_paths = stores
        self._in_thread = in_thread
        self._now_s = now_s
        self._get_key_groups = key_groups
        self._nodes = nodes
        self._slots = slots
        self._open_backups: dict[str, tuple[BackupStream, IDelayedCall]] = {}
        self._starting_count = 0

    @app.pull
    async def start(self, stale: bool = False, log_bytes_max: int = LOG_BYTES_MAX) -> dict[str, object]:
        """Start a backup. If ``stale`` is true, use this node's data as it is, and omit nodes that do not answer."""
        if len(self._open_backups) + self._starting_count >= BACKUPS_MAX:
            raise errors.Full(f"this node is already serving {BACKUPS_MAX} backups; try again later")

        backup = secrets.token_urlsafe(16)
        self._starting_count += 1
        try:
            with ExitStack() as opened:
                # The nodes come first, because a message can move from an outbox to a replicated queue, but not back.
                opened.callback(self._nodes.close_all, backup)
                sizes, missing = await self._open_nodes(backup, stale, log_bytes_max)

                with LateJobs(None if stale else self._slots) as late_jobs:
                    paths = await self._get_store_paths(stale)
                    keys = await self._read_keys(stale)
                    origin, replicas = await self._read_in_thread(
                        _open_replicas, keys, paths, late_jobs, self._cluster, self._now_s(), log_bytes_max
                    )
                    opened.callback(replicas.close)
                    await self._get_store_paths(stale)  # This catches up again, which applies the late jobs.

                key_stream = RecordStream((record for record in keys), ExitStack(), (), log_bytes_max)
                sources = [
                    partial(self._read_in_thread, key_stream.read),
                    *(partial(self._nodes.read_from, node, backup) for node in sizes),
                    partial(self._read_in_thread, replicas.read),
                ]
                stream = BackupStream(origin, sources, opened.pop_all().close, self._clock)
        finally:
            self._starting_count -= 1

        self._open_backups[backup] = stream, self._clock.callLater(IDLE_S, self._close, backup)
        return {"backup": backup, "size": origin.size + sum(sizes.values()), "missing": missing}

    async def _open_nodes(self, backup: str, stale: bool, log_bytes_max: int) -> tuple[dict[int, int], list[str]]:
        """Have the nodes open their snapshots. Return the size of each, and what the backup will lack."""
        sizes = {}
        missing = []

        def omit(data: str, remedy: str) -> None:
            if not stale:
                raise errors.Unavailable(f"the backup would lack {data}; {remedy}, or use --stale")
            missing.append(data)

        for node, result in (await self._nodes.open_all(backup, log_bytes_max)).items():
            if isinstance(result, errors.RelayError):
                data = f"the pending events, last-seen times and stored files of node {node} ({result})"
                omit(data, remedy="start or remove that node")
                continue

            sizes[node] = result.size
            # While the whole cluster waits for an import, the stores refuse the backup, even a stale one.
            is_serving = self._slots is None or self._slots.is_serving
            if result.unfinished_import and is_serving:
                data = f"the data that node {node} has yet to import ({result.unfinished_import})"
                omit(data, remedy="wait until its problem `import` has ended")
        return sizes, missing

    async def _read_keys(self, stale: bool) -> list[AnyKeyRecord]:
        if not stale:
            await self._keys.read_barrier()
        state = self._keys.state
        local_only = [record for record in self._local_keys() if state.keys.get(record.key) is None]
        keys: list[AnyKeyRecord] = [*key_records(state), *local_only]
        for group, client in self._get_key_groups().items():
            if not stale:
                await client.read_barrier()
            keys += group_key_records(group, client.state)
        return keys

    @app.pull
    async def read(self, backup: str, offset: int) -> bytes:
        """Return the next part of a backup. An empty part means that the backup is complete. An error also ends it."""
        if backup not in self._open_backups:
            raise errors.NotFound(f"this node has no such backup, or it was idle for {IDLE_S:.0f} s; start it again")

        stream, timeout = self._open_backups[backup]
        timeout.reset(IDLE_S)
        data: bytes = b""
        try:
            data = await stream.read(offset, self._read_bytes)
            return data
        finally:
            if not data:
                self._close(backup)

    @app.pull
    def cancel(self, request: BackupRequest) -> dict[str, str]:
        """End a backup early."""
        self._close(request.backup)
        return {"backup": request.backup}

    def stop(self) -> None:
        """End all backups."""
        for backup in list(self._open_backups):
            self._close(backup)

    def _close(self, backup: str) -> None:
        if backup in self._open_backups:
            stream, timeout = self._open_backups.pop(backup)
            if timeout.active():
                timeout.cancel()
            stream.close()

    async def _read_in_thread(self, function: Callable[..., Any], *arguments: object) -> Any:
        try:
            return await self._in_thread(function, *arguments)
        except sqlite3.Error as error:
            raise errors.Unavailable(f"reading this node's data failed ({error}); back up another node") from None
