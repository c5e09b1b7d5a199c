"""The storage interfaces that Raft groups depend on: the write-ahead log and the snapshot store.

``relay.store`` implements them, and the simulator may substitute its own. The packages ``relay.store`` and
``relay.cluster`` are not allowed to import each other. The code that starts the node therefore passes the
implementations to the Raft groups in a :class:`RaftStores` object.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

import attrs

from relay.cluster.raft.storage import Storage
from relay.cluster.raft.types import ConfState, Snapshot


class GroupStorage(Storage, Protocol):
    """The durable part of one group's log, implemented by ``relay.store.wal.raft_storage.GroupLog``."""

    known_snapshot: Snapshot
    """The index, term and configuration of the newest snapshot that is recorded in the log."""


class RaftLogStore(Protocol):
    """A node's open write-ahead log, implemented by ``relay.store.wal.log.WriteAheadLog``."""

    @property
    def disk_full(self) -> str | None:
        """An error message if the log is rejecting entries because the disk is full, and otherwise None."""

    def group(self, group: int) -> GroupStorage:
        """Return the storage of a group. Raises LimitExceeded."""

    def submit(
        self, writes: Sequence[Any], done: Callable[[], object] | None = None, *, must_sync: bool = True
    ) -> None:
        """Queue writes, and call ``done`` when they are durable. Raises Full or Unavailable.

        At most one write per group may contain entries.
        """

    def holding_oldest(self) -> list[int]:
        """Return the groups that must be compacted before the oldest segment can be deleted."""

    def compactions_needed(self) -> dict[int, int]:
        """Return, by group, the index up to which to compact so that the oldest segments can be deleted."""


class SnapshotInfo(Protocol):
    """The metadata of a verified snapshot file."""

    @property
    def conf_state(self) -> ConfState:
        """The group's configuration at the snapshot's index."""

    def as_raft(self, data: bytes = b"") -> Snapshot:
        """Return the index, term and configuration as a Raft ``Snapshot``."""


class SnapshotWriter(Protocol):
    """Writes a snapshot in chunks of at most 1 MiB. Finish with ``commit`` or ``abort``."""

    def write(self, chunk: bytes) -> None:
        """Add a chunk. Raises Full."""

    def commit(self) -> SnapshotInfo:
        """Make the snapshot durable, and delete the group's older snapshots so that only the two newest remain."""

    def abort(self) -> None:
        """Discard the partial snapshot."""


class SnapshotReader(Protocol):
    """Iterates over the chunks of one snapshot, and raises an error if it is corrupt."""

    def __iter__(self) -> Iterator[bytes]: ...

    def close(self) -> None:
        """Close the file."""


class Snapshots(Protocol):
    """A node's snapshot files, implemented by ``relay.store.snapshots.SnapshotStore``. All methods block."""

    def kept(self, group: int) -> Sequence[Any]:
        """Return the snapshots of a group, newest first."""

    def newest(self, group: int) -> tuple[SnapshotInfo | None, Sequence[Exception]]:
        """Return the newest intact snapshot, together with an error for each newer snapshot that is damaged."""

    def create(self, group: int, index: int, term: int, conf_state: ConfState) -> SnapshotWriter:
        """Start writing a snapshot."""

    def read(self, identity: Any) -> SnapshotReader:
        """Open a snapshot. Raises FileNotFoundError, or the store's own error if it is corrupt."""

    def oldest_kept(self, group: int) -> int:
        """Return the index up to which the log may be compacted.

        Return 0 if the group has fewer than two snapshots.
        """

    def duplicate_newest(self, group: int) -> None:
        """Verify the newest snapshot and store a spare copy, so that the log may be compacted up to it.

        Raises Full if the snapshot is intact but the disk has no room for the copy, and the store's own error if it is
        corrupt.
        """


Background = Callable[[Callable[[], Any], Callable[[Any, BaseException | None], object]], object]
"""A function that runs blocking work in the background.

``background(work, done)`` runs ``work`` in another thread, then calls ``done(result, error)`` in the reactor thread.
Jobs run in submission order, which keeps the chunks of a snapshot in order.
"""


@attrs.frozen
class RaftStores:
    """The persistent storage of a node's Raft groups."""

    log: RaftLogStore
    snapshots: Snapshots
    write: Callable[..., Any]  # builds a ``relay.store.wal.writer.GroupWrite`` for ``log``
    background: Background

    def find_snapshot(self, group: int, index: int, term: int) -> Any:
        """Return the handle with which ``Snapshots.read`` can open a stored snapshot. Raises FileNotFoundError."""
        for identity in self.snapshots.kept(group):
            if (identity.position, identity.term) == (index, term):
                return identity
        raise FileNotFoundError(f"snapshot {index} of group {group}")


def ignore_outcome(result: object, error: BaseException | None) -> None:
    """Ignore the outcome of ``RaftStores.background``, for work such as aborting a writer or closing a reader."""
