"""Imports existing data into the cluster: a backup, or the histories, queues and keys of a formerly standalone node.

The data is first *staged*, which means that it is placed in the node's cluster directory. It is then imported in one of
two ways:

- A node that founds a cluster announces its staged data (``relay.cluster.slots.import_plan``). This is a *planned*
  import. The cluster does not serve histories and queues until the import has finished, so the data keeps its order and
  offsets. The plan is made only once every voter has started and said whether it has data.
- A node that joins a running cluster appends its data to the cluster's data while clients are being served. A backup
  cannot be imported in this way.

Each Raft group remembers how many of the imported records it has stored (``relay.store.sqlite.replica.imports``). Every
write can therefore be retried safely, and an interrupted import continues when the node next starts.
"""

from __future__ import annotations

import secrets
import sqlite3
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from hashlib import blake2b
from typing import Any, Final

from msgspec import structs
from twisted.internet.defer import CancelledError, Deferred, FirstError, gatherResults
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.cluster.coordination.raft_key_groups import RaftKeyGroups
from relay.cluster.multiraft.group import RaftGroup
from relay.cluster.slots.batching import COMMAND_BYTES_MAX, split_by_size
from relay.cluster.slots.import_plan import PlannedImport, planned_imports, put_plan, unfinished_imports
from relay.cluster.slots.manager import SlotGroup, SlotManager
from relay.core.queues.tracking.renumbering import MovedJobs
from relay.errors import RelayError
from relay.interfaces.backup_records import (
    ROW_BYTES,
    GroupKeyRecord,
    HistoryRecord,
    KeyRecord,
    NodeRecord,
    Origin,
    QueueRecord,
    Record,
    SessionRecord,
    SlotRecord,
)
from relay.interfaces.problems import Problem
from relay.interfaces.slot_commands import ImportEnd, ImportRecords, encode
from relay.keys.kv.commands import Compare, Put, SkipRevisions, Txn
from relay.keys.kv.internal_keys import describes_cluster
from relay.keys.kv_client import KeyValueClient
from relay.node.local_keys.moving import StagedKeys
from relay.node.room_checkpoints import OWNERS, STATES
from relay.store.sqlite.rollback_markers import NUMBERS_SKIPPED
from relay.store.sqlite.row_cache import EPOCH_BYTES
from relay.store.sqlite.tools.export import StagedData
from relay.util.coroutines import as_deferred, defer_outcome
from relay.wire.key_groups import DEFAULT_GROUP

log = Logger()

RETRY_S: Final = 1.0
"""The delay before retrying a write."""
POLL_S: Final = 0.1
"""The interval between checks of whether the import can start."""
BATCH_BYTES: Final = 1_048_576
"""The size of the batches in which records are read and stored."""
PROGRESS_S: Final = 1.0
"""The shortest interval between progress reports to the other nodes."""

SizedRecord = tuple[tuple[int, Record], int]
"""A record with its position, and its encoded size."""


class DataImport:
    """Writes the data that is staged on this node to the cluster, and reports on every import that the cluster awaits.

    Args:
        slots: None in a cluster of one node that keeps its histories and queues in its own store.
        in_thread: Runs a blocking function in another thread.
        command_bytes_max: ``cluster.proposal_bytes_max``.
    """

    def __init__(
        self,
        staged: StagedData | None,
        slots: SlotManager | None,
        clock: IReactorTime,
        in_thread: Callable[..., Awaitable[Any]],
        command_bytes_max: int,
        staged_keys: StagedKeys | None = None,
    ) -> None:
        self.staged = staged
        self.staged_keys = staged_keys
        self._slots = slots
        self._clock = clock
        self._in_thread = in_thread
        self._piece_bytes = min(COMMAND_BYTES_MAX, command_bytes_max // 2)
        self._keys: KeyValueClient | None = None
        self._key_groups: RaftKeyGroups | None = None
        self._task: Deferred[None] | None = None
        self._revision_jump: SkipRevisions | None = None
        self._stopped = False
        self._percent = 0
        self._blocked_reason = ""

    @property
    def brings_keys(self) -> bool:
        """Whether this node has a backup or keys of its own that have not been imported yet."""
        return self.staged_keys is not None or (self.staged is not None and self.staged.is_backup)

    def start(
        self,
        keys: KeyValueClient,
        own_keys: Sequence[KeyRecord] = (),
        key_groups: RaftKeyGroups | None = None,
    ) -> None:
        """Start the import.

        ``own_keys`` holds this node's records for the cluster's key-value store, such as its revoked tokens. They are
        written first, even if no data is staged. Keys that the cluster already has are skipped. ``key_groups`` is
        needed if the staged data has any.
        """
        self._keys = keys
        self._key_groups = key_groups
        self._task = Deferred.fromCoroutine(self._run(keys, own_keys))
        self._task.addErrback(self._failed)

    def stop(self) -> None:
        """Cancel the import. It continues at the next start."""
        self._stopped = True
        if self._task is not None:
            self._task.cancel()

    def problems(self) -> Iterator[Problem]:
        """Yield a problem while the cluster is waiting for an import, or while this node's own import is unfinished."""
        suffix = f"; {self._blocked_reason}" if self._blocked_reason else ""
        slots = self._slots
        is_serving = slots is not None and slots.is_serving
        if self._keys is not None and slots is not None and slots.is_importing:
            node, state = next(iter(unfinished_imports(self._keys).items()), (0, None))
            progress = "the import is finishing" if state is None else f"node {node} has imported {state.percent}%"
            message = f"histories and queues are unavailable until the cluster has imported its data: {progress}"
            yield Problem("import", message + suffix, unready=True)
        elif self.staged is not None:
            message = f"{self._percent}% of {self.staged.path} has been imported into the cluster"
            yield Problem("import", message + suffix, unready=not is_serving)
        elif self.staged_keys is not None:
            message = "this node's keys and documents have not been imported into the cluster yet"
            yield Problem("import", message + suffix, unready=not is_serving)

    async def _run(self, keys: KeyValueClient, own_keys: Sequence[KeyRecord]) -> None:
        if own_keys:
            await self._put_missing(keys, own_keys)

        node = keys.group.node
        slots = self._slots
        staged = self.staged
        if slots is None:
            await self._raise_revisions(keys, is_in_use=False)
            await self._import_staged_keys(keys)
            return

        await self._wait_until(lambda: slots.by_number)
        if staged is None and self.staged_keys is None and node not in unfinished_imports(keys):
            return

        await self._retry(keys.read_barrier)  # after a restart, the local state may not show how far the import got
        plan = planned_imports(keys).get(node)
        origin: Origin | None = None if staged is None else await self._in_thread(staged.origin)
        if plan is not None and not plan.finished:
            await self._wait_until(lambda: next(iter(unfinished_imports(keys)), node) == node)
            if staged is None and self.staged_keys is None:
                log.warn("the data that this node was to import has been removed; the cluster starts without the rest")
            await self._raise_revisions(keys, is_in_use=False)
            await self._import_staged_keys(keys)
            if staged is not None and origin is not None:
                plan = structs.replace(plan, origin=origin.id)
                await self._import(keys, slots, staged, origin, plan)
            await self._report_progress(keys, structs.replace(plan, percent=100, finished=True))
        elif staged is not None and origin is not None and (plan is None or plan.origin != origin.id):
            if staged.is_backup:
                self._blocked_reason = (
                    "a backup can only be restored into a new cluster; delete it and restart the node"
                )
                return
            await self._wait_until(lambda: slots.is_serving)
            await self._import(keys, slots, staged, origin, None)

        if self.staged_keys is not None:
            await self._wait_until(lambda: slots.is_serving)
            await self._raise_revisions(keys, is_in_use=True)
            await self._import_staged_keys(keys)

        if staged is not None:
            staged.remove()
            self.staged = None
            log.info("imported this node's data into the cluster")

    async def _import_staged_keys(self, keys: KeyValueClient) -> None:
        """Store the keys that this node had on its own, unless the cluster has keys of the same names."""
        if self.staged_keys is None:
            return
        for name, records in self.staged_keys.by_group.items():
            if name == DEFAULT_GROUP:
                await self._put_missing(keys, records)
            elif records:
                await self._put_missing(await self._retry(partial(self._open_key_group, name)), records)
        await self._in_thread(self.staged_keys.remove)
        self.staged_keys = None
        log.info("imported this node's keys and documents into the cluster")

    async def _raise_revisions(self, keys: KeyValueClient, *, is_in_use: bool) -> None:
        """Make the cluster's next revisions greater than all of the store from which this node brings keys.

        A client may still hold one of those, which must not name another write here. Revisions therefore continue from
        the time in microseconds, which no store outruns. A cluster that ``is_in_use`` keeps the history of its keys, so
        that its watches continue.
        """
        if not self.brings_keys:
            return

        self._revision_jump = SkipRevisions(time.time_ns() // 1000, compact=not is_in_use)
        await self._retry(partial(self._apply_revision_jump, keys))
        if self._key_groups is not None and not is_in_use:
            # A backup does not mention a group that had no keys at the time.
            names = self._key_groups.configured_names
            await self._retry(partial(self._key_groups.create, names))
            for name in names:
                await self._retry(partial(self._open_key_group, name))

    async def _apply_revision_jump(self, keys: KeyValueClient) -> None:
        jump = self._revision_jump
        if jump is not None and keys.state.keys.revision < jump.revision:
            await keys.execute(jump)

    async def _raise_terms(self, keys: KeyValueClient, origin: Origin) -> None:
        """Make the fencing tokens of a restored cluster greater than all that its predecessor has issued.

        A token begins with the Raft term, which starts at the time in milliseconds at which a cluster is founded. It
        therefore needs raising only if the clocks were then behind the time of the backup.
        """

        async def raise_term(client: KeyValueClient) -> None:
            assert isinstance(client.group, RaftGroup)
            client.group.skip_to_term(origin.created_ms)
            await self._retry(client.read_barrier)

        async def key_group_clients() -> list[KeyValueClient]:
            return [] if self._key_groups is None else list(self._key_groups.all_clients().values())

        # Group 1 comes first, because the key groups that are created afterwards start in its term.
        await raise_term(keys)
        clients = await self._retry(key_group_clients)
        await gatherResults([Deferred.fromCoroutine(raise_term(client)) for client in clients], consumeErrors=True)

    async def _import(
        self,
        keys: KeyValueClient,
        slots: SlotManager,
        staged: StagedData,
        origin: Origin,
        plan: PlannedImport | None,
    ) -> None:
        """Store all staged records in the cluster. ``plan`` is None if the cluster is already serving clients."""
        log.info("importing {path} into the cluster", path=staged.path)
        command = ImportRecords(origin.id, plan is not None, [])
        stored_positions = {slot.number: await self._send(slot, command) for slot in slots}
        # The node has taken the nodes' own data at its start (``relay.node.cluster.node_data``).
        records: Iterator[Record] = (record for record in staged.records() if not isinstance(record, NodeRecord))
        end = ImportEnd(origin.queue_floor)
        if staged.is_backup and plan is not None:
            await self._raise_terms(keys, origin)
            records = _with_new_epochs(records, plan.nonce)
            end = ImportEnd(origin.queue_floor + NUMBERS_SKIPPED, 1 + plan.nonce % (1 << 32))

        numbered = enumerate(records, 1)
        imported_bytes = 0
        reported_s = self._clock.seconds()
        moved_jobs: dict[tuple[str, str], MovedJobs] = {}
        while batch := await self._in_thread(_next_batch, numbered):
            await self._store(keys, slots, command, batch, stored_positions)
            if not staged.is_backup:  # A backup's jobs keep their numbers.
                await self._forward_handles(slots, batch, moved_jobs)
            imported_bytes += sum(size for _, size in batch)
            self._percent = min(99, 100 * imported_bytes // max(1, origin.size))
            if plan is not None and self._clock.seconds() - reported_s >= PROGRESS_S:
                reported_s = self._clock.seconds()
                await self._report_progress(keys, structs.replace(plan, percent=self._percent))

        for slot in list(slots):
            await self._send(slot, structs.replace(command, end=end))

    async def _forward_handles(
        self, slots: SlotManager, batch: list[SizedRecord], moved_jobs: dict[tuple[str, str], MovedJobs]
    ) -> None:
        """Let the handles of tracked jobs lead to their new numbers, in each queue that ends in ``batch``.

        ``moved_jobs`` holds the jobs of a queue that continues in the next batch.
        """
        for (_, record), _ in batch:
            if not isinstance(record, QueueRecord):
                continue
            name = record.realm, record.name
            if record.rows:
                moved_jobs.setdefault(name, MovedJobs(*name)).add(record.rows)
                continue
            jobs = moved_jobs.pop(name, None)
            if not jobs:
                continue

            slot = slots.running_group_for(*name)
            additions = await self._retry(partial(_find_forwarding_records, slot, jobs))
            # They form an import of their own. If a crash repeats it, the duplicates do no harm.
            origin_id = secrets.randbits(62)
            sized = [(numbered, len(encode(numbered))) for numbered in enumerate(additions, 1)]
            for piece in split_by_size(sized, self._piece_bytes):
                await self._send(slot, ImportRecords(origin_id, False, list(piece)))

    async def _report_progress(self, keys: KeyValueClient, plan: PlannedImport) -> None:
        await self._retry(lambda: keys.execute(Txn((put_plan(keys.group.node, plan),))))

    async def _store(
        self,
        keys: KeyValueClient,
        slots: SlotManager,
        command: ImportRecords,
        batch: list[SizedRecord],
        stored: dict[int, int],
    ) -> None:
        """Store a batch of records, skipping those that were stored before the node restarted.

        ``stored`` maps each Raft group's number to the position of the last record that the group had already stored.
        """
        by_slot: dict[SlotGroup, list[tuple[tuple[int, SlotRecord], int]]] = {}
        key_records = []
        by_key_group: dict[str, list[KeyRecord]] = {}
        for (position, record), size in batch:
            if isinstance(record, KeyRecord):
                key_records.append(record)
                continue
            if isinstance(record, GroupKeyRecord):
                by_key_group.setdefault(record.group, []).append(KeyRecord(record.key, record.value))
                continue
            assert not isinstance(record, NodeRecord)
            slot = slots.running_group_for(*_routing_key(record))
            if position > stored[slot.number]:
                by_slot.setdefault(slot, []).append(((position, record), size))

        async def send(slot: SlotGroup) -> None:
            # Send the pieces one at a time. If a later piece arrived first, the Raft group would skip the earlier one
            # as already stored.
            for piece in split_by_size(by_slot[slot], self._piece_bytes):
                await self._send(slot, structs.replace(command, records=piece))

        if key_records:
            await self._put_missing(keys, key_records)
        for name, group_records in by_key_group.items():
            group_keys = await self._retry(partial(self._open_key_group, name))
            await self._put_missing(group_keys, group_records)
        await gatherResults([Deferred.fromCoroutine(send(slot)) for slot in by_slot], consumeErrors=True)

    async def _open_key_group(self, name: str) -> KeyValueClient:
        """Return the client of a key group, once its revision has jumped like that of the default group.

        The group is created even if it is not configured, so that no data is skipped.
        """
        assert self._key_groups is not None
        await self._key_groups.create([name])
        client = self._key_groups.client_of(name)
        await self._apply_revision_jump(client)
        return client

    async def _send(self, slot: SlotGroup, command: ImportRecords) -> int:
        """Commit a command in the Raft group ``slot``. Return the position of the group's last imported record."""
        entry = await self._retry(lambda: as_deferred(lambda done: slot.proposer.send(command, done)))
        return int(entry.result.position)

    async def _put_missing(self, keys: KeyValueClient, records: Iterable[KeyRecord]) -> None:
        """Create the keys that do not exist."""

        async def put(piece: list[KeyRecord]) -> None:
            while True:
                missing = [record for record in piece if keys.state.keys.get(record.key) is None]
                if not missing:
                    return
                missing = missing[: max(1, keys.state.limits.txn_operations_max // 2)]
                absent = tuple(Compare(record.key, "create", "=", 0) for record in missing)
                puts = tuple(Put(record.key, record.value) for record in missing)
                await keys.execute(Txn(puts, compare=absent))

        sized = [(record, 2 * len(encode(record))) for record in records if _is_portable(record.key)]
        await self._retry(keys.read_barrier)
        for piece in split_by_size(sized, self._piece_bytes):
            await self._retry(partial(put, piece))

    async def _retry[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat ``attempt`` until it succeeds.

        No data is ever skipped. If a write exceeds a configured limit, the import waits until an operator raises that
        limit.
        """
        while True:
            try:
                result = await attempt()
            except RelayError as error:
                reason = f"retrying after an error: {error}"
                if reason != self._blocked_reason:
                    log.info("importing this node's data into the cluster: {obstacle}", obstacle=reason)
                self._blocked_reason = reason
                await deferLater(self._clock, RETRY_S)
            else:
                self._blocked_reason = ""
                return result

    async def _wait_until(self, condition: Callable[[], object]) -> None:
        while not condition():
            await deferLater(self._clock, POLL_S)

    def _failed(self, failure: Failure) -> None:
        if isinstance(failure.value, FirstError):
            failure = failure.value.subFailure
        if self._stopped and failure.check(CancelledError, RelayError):
            return
        self._blocked_reason = f"the import has failed: {failure.getErrorMessage()}"
        if failure.check(RelayError, OSError, sqlite3.Error):
            log.error("{obstacle}", obstacle=self._blocked_reason)
        else:
            log.failure("importing this node's data into the cluster failed", failure=failure)


async def _find_forwarding_records(slot: SlotGroup, jobs: MovedJobs) -> list[QueueRecord]:
    await defer_outcome(slot.catch_up)
    return await jobs.forwarding_records(slot.store.queues, int(time.time() * 1000))


def _is_portable(key: str) -> bool:
    return not describes_cluster(key) or key.startswith((OWNERS, STATES))


def _next_batch(records: Iterator[tuple[int, Record]]) -> list[SizedRecord]:
    batch = []
    batch_bytes = 0
    for numbered_record in records:
        size = len(encode(numbered_record))
        batch.append((numbered_record, size))
        batch_bytes += size + ROW_BYTES
        if batch_bytes >= BATCH_BYTES:
            break
    return batch


def _routing_key(record: SlotRecord) -> tuple[str, str]:
    """Return the realm and name that determine which shard (slot) stores a record."""
    if isinstance(record, SessionRecord):
        _, realm, user, device = record.owner
        return realm, f"{user}\0{device}"
    return record.realm, record.name


def _with_new_epochs(records: Iterable[Record], nonce: int) -> Iterator[Record]:
    """Yield the records of a backup, changed so that clients cannot confuse new data with data that was lost.

    Clients may have received messages that were stored after the backup was made, and the restored cluster would reuse
    their offsets and numbers for new messages. Each history therefore gets a new epoch (the ID within which its offsets
    are valid), and each queue's message numbers jump ahead.
    """
    for record in records:
        if isinstance(record, HistoryRecord):
            record.epoch = blake2b(f"{nonce}.{record.epoch}".encode(), digest_size=EPOCH_BYTES).hexdigest()
        elif isinstance(record, QueueRecord) and not record.rows:  # only the final record has no rows
            record.last += NUMBERS_SKIPPED
        yield record
