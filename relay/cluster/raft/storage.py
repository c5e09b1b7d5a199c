"""The storage interface of the Raft core.

The core only reads from the storage. The caller writes the entries, snapshots and hard state (the term, vote and commit
index) that it receives in a :class:`Ready` or a MsgStorageAppend. It reports a write to the core only once the write is
durable. Whatever the core reads from the storage would therefore also survive a restart.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from relay.cluster.raft.types import ConfState, Entry, HardState, Snapshot


class Storage(Protocol):
    """Read access to a node's durable entries, hard state and snapshot."""

    def initial_state(self) -> tuple[HardState, ConfState]:
        """Return the last saved state, which is empty for a new node. Called once, at start-up."""

    def entries(self, low: int, high: int, size_max: int) -> Sequence[Entry]:
        """Return entries ``low`` to ``high - 1``.

        The result is limited to ``size_max`` bytes, but the first entry is included even if it is larger. Raises
        :class:`Compacted` or :class:`Unavailable`.
        """

    def term(self, index: int) -> int:
        """Return the term of the entry at ``index``, which may range from ``first_index - 1`` to ``last_index``.

        Raises :class:`Compacted` or :class:`Unavailable` for an index outside that range.
        """

    def last_index(self) -> int:
        """Return the index of the last entry, or the snapshot's index if the log has no entries."""

    def first_index(self) -> int:
        """Return the index of the first available entry. Compaction may increase it at any time."""

    def snapshot(self) -> Snapshot:
        """Return the latest snapshot, or raise :class:`SnapshotUnavailable` if it must be created first.

        The snapshot's configuration must include every member to which it might be sent. A new member rejects a
        snapshot that was taken before it joined.
        """
