"""Takes snapshots of a Raft group's state machine, and compacts its log afterwards.

::

    machine.snapshot() ─chunk, on the reactor─▶ background writer ─▶ … ─▶ commit ─▶ log: record snapshot, compact

The state machine produces its snapshot in chunks, in the reactor thread. Each chunk is generated only after the
previous chunk has been written, so the reactor is never blocked for long. Two snapshots are retained, and the log is
compacted up to the older one, so that the node can start even if the newer one is damaged.

That rule cannot free a full log: an idle group would need a new entry for a further snapshot, and the log refuses it.
``compact_to`` therefore goes beyond the older snapshot, after it has stored a spare copy of the newer one.

Some state machines keep their state in a file. Their groups are called "file-backed". For such a group, the file is
synced to disk, and the snapshot contains only a reference to it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, Protocol

from relay.cluster.multiraft.interfaces import SnapshotWriter, ignore_outcome
from relay.cluster.multiraft.replica import Replica, ReplicaHost
from relay.cluster.multiraft.requests import Done
from relay.cluster.raft.errors import SnapshotUnavailable
from relay.cluster.raft.storage import Storage
from relay.cluster.raft.types import ConfState, HardState, Snapshot
from relay.errors import Full, RelayError, Unavailable

LOG_SHARE: Final = 8
"""Determines how often a file-backed group takes a snapshot.

With a value of 8, it takes one whenever the log has grown by an eighth of the size of the state file. The log then
stays between an eighth and a quarter of that size, so a node that was down briefly can catch up from the log.
"""


class SnapshotHost(ReplicaHost, Protocol):
    """Extends ``ReplicaHost`` with what snapshots need: logging, and the number of transfers in progress."""

    sending: int
    receiving: int

    def warn(self, template: str, **values: object) -> None:
        """Log a warning."""


class ReplicaStorage:
    """Implements the Raft core's ``Storage`` for one group.

    The entries come from the group's log, and the initial configuration comes from its restored snapshot.
    """

    __slots__ = ("_conf_state", "_log", "snapshot_source")

    def __init__(self, log: Storage, conf_state: ConfState) -> None:
        self._log = log
        self._conf_state = conf_state
        self.snapshot_source: Callable[[], Snapshot] | None = None

    def initial_state(self) -> tuple[HardState, ConfState]:
        """Return the log's hard state and the snapshot's configuration."""
        hard_state, _ = self._log.initial_state()
        # In a full log, a compaction overtakes the writes with the commit index. What it dropped was committed.
        compacted = self._log.first_index() - 1
        if hard_state != HardState() and hard_state.commit < compacted:
            hard_state = HardState(hard_state.term, hard_state.vote, compacted)
        return hard_state, self._conf_state

    def entries(self, low: int, high: int, size_max: int) -> Any:
        """Return entries ``low`` to ``high - 1`` from the log."""
        return self._log.entries(low, high, size_max)

    def term(self, index: int) -> int:
        """Return the term of the log entry at ``index``."""
        return self._log.term(index)

    def last_index(self) -> int:
        """Return the index of the log's last entry."""
        return self._log.last_index()

    def first_index(self) -> int:
        """Return the first index that is not compacted."""
        return self._log.first_index()

    def snapshot(self) -> Snapshot:
        """Return the newest snapshot that can be sent to any member. Raises SnapshotUnavailable."""
        if self.snapshot_source is None:
            raise SnapshotUnavailable
        return self.snapshot_source()


class SnapshotBuilder:
    """Takes the snapshots of one group. ``available`` describes the newest complete snapshot on disk."""

    __slots__ = (
        "_file_machine",
        "_grown_bytes",
        "_host",
        "_is_compacting",
        "_replica",
        "_stores",
        "_waiters",
        "available",
    )

    def __init__(self, replica: Replica, host: SnapshotHost, available: Snapshot | None) -> None:
        self.available = available
        self._replica = replica
        self._host = host
        self._stores = host.stores
        self._grown_bytes = 0  # log growth since the last snapshot
        self._file_machine = replica.file_machine
        self._is_compacting = False
        # The callbacks waiting for the snapshot in progress, or None if there is none.
        self._waiters: list[Done] | None = None

    @property
    def newest_index(self) -> int:
        """The index of this node's newest snapshot, or 0 if it has none."""
        return self.available.index if self.available is not None else 0

    def record_snapshot(self, snapshot: Snapshot) -> bool:
        """Record a complete snapshot as the newest. Return False if a later one already exists."""
        if snapshot.index < self.newest_index:
            return False
        self.available = snapshot
        return True

    def newest_for_sending(self) -> Snapshot:
        """Return the newest snapshot, to be sent to another member.

        The snapshot must list all current members. If a member has joined since it was taken, or if there is no
        snapshot, start taking a new one and raise SnapshotUnavailable.
        """
        available = self.available
        members = self._replica.raw.raft.progress
        if available is not None:
            state = available.conf_state
            snapshot_members = {*state.voters, *state.learners, *state.voters_outgoing, *state.learners_next}
            if snapshot_members.issuperset(members):
                return available
        self.take()
        raise SnapshotUnavailable

    def log_grown(self) -> None:
        """Take a snapshot once the log has grown by ``snapshot_log_bytes``.

        A file-backed group with a large file takes snapshots less often (see ``LOG_SHARE``). It waits even longer while
        a member is catching up from the log. Otherwise the log might be compacted while that member is receiving a copy
        of the file, and the member would immediately need another copy.
        """
        self._grown_bytes += self._host.options.snapshot_log_bytes
        if self._file_machine is None or self._grown_bytes >= self.interval_bytes():
            self.take()

    def interval_bytes(self) -> int:
        """Return how many bytes the log of a file-backed group may grow between snapshots.

        For other groups, return 0.
        """
        if self._file_machine is None:
            return 0
        if self._has_lagging_member():
            return self._file_machine.size_bytes
        return self._file_machine.size_bytes // LOG_SHARE

    def _has_lagging_member(self) -> bool:
        """Return whether a connected member lacks entries that the next snapshot would discard."""
        replica = self._replica
        peers = replica.raw.raft.peers if replica.can_append() else ()
        return any(
            progress.match < self.newest_index and self._host.outbound.is_linked_to(node) for node, progress in peers
        )

    def take(self, done: Done | None = None) -> None:
        """Take a snapshot, or wait for the one that is already in progress. ``done`` receives the snapshot's index."""
        if self._waiters is not None:
            if done is not None:
                self._waiters.append(done)
            return

        self._waiters = [done] if done is not None else []
        if self._replica.applier.index == self.newest_index:
            self._finish(self.newest_index, None)
        else:
            self._start()

    def _start(self) -> None:
        """Start a snapshot of everything that has been applied."""
        replica = self._replica
        raft = replica.raw.raft
        index = replica.applier.index
        replica.applier.bytes_since_snapshot = self._grown_bytes = 0
        term = raft.log.term(index)
        state = raft.configuration.conf_state()
        file_machine = self._file_machine
        if file_machine is None:
            self._create(index, term, state)
            return

        def synced(_: object, error: BaseException | None) -> None:
            if error is not None:
                self._finish(0, error)
            else:
                self._create(index, term, state)

        file_machine.settle(lambda: self._stores.background(file_machine.sync, synced))

    def compact_to(self, index: int) -> None:
        """Compact the log up to ``index``, or as far towards it as has been applied, without appending an entry.

        Nothing is done while an earlier call is in progress. Failures are logged, and the caller tries again later.
        """
        if self._is_compacting:
            return
        self._is_compacting = True
        if self.newest_index < min(index, self._replica.applier.index):
            # If this fails, the snapshot that exists may still release some segments.
            self.take(lambda _, error: self._compact_to_snapshot(index))
        else:
            self._compact_to_snapshot(index)

    def _compact_to_snapshot(self, wanted_index: int) -> None:
        """Compact up to ``wanted_index`` or the newest snapshot, once two files cover the entries that are dropped."""
        number = self._replica.number
        log = self._stores.log
        snapshots = self._stores.snapshots
        index = min(wanted_index, self.newest_index)
        if index < log.group(number).first_index():
            self._is_compacting = False
            return

        def protect() -> None:
            if snapshots.oldest_kept(number) < index:
                snapshots.duplicate_newest(number)

        def protected(_: object, error: BaseException | None) -> None:
            self._is_compacting = False
            if isinstance(error, Full):
                # The snapshot has been verified, and only this compaction can make room on the disk.
                self._host.warn(
                    "group {group}: its snapshot has no spare copy: {error}", group=number, error=str(error)
                )
            elif error is not None:
                self._host.warn("group {group}: its snapshot is unusable: {error}", group=number, error=str(error))
                self._replace_newest()
                return
            try:
                log.submit([self._stores.write(number, compact=min(index, log.group(number).last_index()))])
            except RelayError as refused:
                self._host.warn("group {group}: compacting failed: {error}", group=number, error=str(refused))

        self._stores.background(protect, protected)

    def _replace_newest(self) -> None:
        """Take a snapshot even if nothing has been applied since the newest one, which cannot be read."""
        if self._waiters is None:
            self._waiters = []
            self._start()

    def _create(self, index: int, term: int, state: ConfState) -> None:
        """Start writing the state machine's current contents."""
        replica = self._replica
        chunks = _split(replica.machine.snapshot(), self._host.options.snapshot_chunk_bytes)
        create = self._stores.snapshots.create

        def created(writer: Any, error: BaseException | None) -> None:
            if error is not None:
                self._finish(0, error)
            else:
                self._write_next(writer, chunks)

        self._stores.background(lambda: create(replica.number, index, term, state), created)

    def _write_next(self, writer: SnapshotWriter, chunks: Iterator[bytes]) -> None:
        """Write the next chunk in the background, or commit if there are no more."""
        try:
            chunk = next(chunks, None)
        except Exception as error:  # noqa: BLE001 - a state machine that cannot be serialized is inconsistent
            self._host.fail(error)
            return
        if chunk is None:
            self._commit(writer)
            return

        def written(_: object, error: BaseException | None) -> None:
            if error is not None:
                self._stores.background(writer.abort, ignore_outcome)
                self._finish(0, error)
            else:
                self._write_next(writer, chunks)

        self._stores.background(lambda: writer.write(chunk), written)

    def _commit(self, writer: SnapshotWriter) -> None:
        snapshots = self._stores.snapshots
        number = self._replica.number

        def committed(result: Any, error: BaseException | None) -> None:
            if error is not None:
                self._finish(0, error)
                return

            info, oldest = result
            snapshot = info.as_raft()
            if not self.record_snapshot(snapshot):
                self._finish(self.newest_index, None)  # the leader sent a later one meanwhile
                return
            write = self._stores.write(number, snapshot=snapshot, compact=oldest)
            try:
                self._stores.log.submit([write], lambda: self._finish(snapshot.index, None))
            except RelayError as refused:
                self._finish(0, refused)  # the file is valid; the log catches up with the next snapshot
            else:
                self._host.counters.snapshots_taken += 1

        def work() -> object:
            return writer.commit(), snapshots.oldest_kept(number)

        self._stores.background(work, committed)

    def _finish(self, index: int, error: BaseException | None) -> None:
        waiters = self._waiters or []
        self._waiters = None
        reported_error: RelayError | None = None
        if error is not None:
            self._host.counters.snapshot_take_failures += 1
            self._host.warn(
                "group {group}: taking a snapshot failed: {error}", group=self._replica.number, error=str(error)
            )
            reported_error = error if isinstance(error, RelayError) else Unavailable(f"no snapshot: {error}")

        for done in waiters:
            self._host.outcomes.append((done, index if reported_error is None else None, reported_error))
        self._host.schedule(self._replica)


def _split(chunks: Iterator[bytes], size: int) -> Iterator[bytes]:
    """Split ``chunks`` into pieces of at most ``size`` bytes, to keep frames small."""
    for chunk in chunks:
        if len(chunk) <= size:
            yield chunk
        else:
            for offset in range(0, len(chunk), size):
                yield chunk[offset : offset + size]
