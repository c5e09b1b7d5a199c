"""Checkpoints SQLite's write-ahead log, bounds its size, and avoids the WAL-reset bug.

SQLite 3.7.0 to 3.51.2 can lose committed pages (fixed in 3.51.3, and backported to 3.50.7 and 3.44.6). The bug occurs
if a checkpoint starts when the log is already fully checkpointed, and a concurrent commit then resets the log. The
checkpoint mistakes the new log for the old one, and marks frames (logged pages) as copied although it has not copied
them.

:class:`Checkpointer` therefore starts a checkpoint only if something was logged since the last complete one. A
transaction that changes nothing logs nothing. The store's writer thread therefore makes sure that the first transaction
after a complete checkpoint changes a row. Because a checkpoint may be running in another thread, the writer notifies
the checkpointer both before and after that transaction's COMMIT::

    idle ─▶ begin() ─▶ COMMIT ─▶ end() ─▶ a checkpoint may start ─▶ it copies the whole log ─▶ idle

Other programs that write to or checkpoint the file can still trigger the bug, so the store warns about affected
versions at start-up.
"""

from __future__ import annotations

import os
import sqlite3
import threading
from typing import Final

from relay.store.sqlite.errors import StoreFailed, is_busy, is_full

WRITER_CHECKPOINT_FACTOR: Final = 4
"""The writer thread runs a checkpoint itself when the log reaches this multiple of ``store.wal_bytes``.

When SQLite resets the log, it also truncates the log file to that size.
"""
WAL_RESET_FIXED: Final = (3, 51, 3)
WAL_RESET_FIXED_BRANCHES: Final = {(3, 50): 7, (3, 44): 6}
"""For each older release branch, the first patch level with the fix."""


def has_wal_reset_bug(version: tuple[int, ...]) -> bool:
    """Return whether this version of SQLite has the WAL-reset bug."""
    fixed_in = WAL_RESET_FIXED_BRANCHES.get((version[0], version[1]))
    return version < WAL_RESET_FIXED and (fixed_in is None or version[2] < fixed_in)


def wal_size(path: str) -> int:
    """Return the size of the WAL file of the database at ``path``, including checkpointed frames."""
    try:
        return os.stat(path + "-wal").st_size
    except FileNotFoundError:
        return 0


class Checkpointer:
    """Runs checkpoints for the database at ``path``. It may be used from any thread, but runs one checkpoint at a time.

    Commits are identified by a counter that is stored in the file and only increases (see
    ``relay.store.sqlite.rollback_markers``). Pass the counter's current value as ``counter``. The file must be fully
    checkpointed when this object is created.
    """

    def __init__(self, path: str, counter: int) -> None:
        self._path = path
        self._lock = threading.Lock()
        self._started_counter = counter
        self._committed_counter = counter
        self._checkpointed_counter = counter
        self.synced_counter = counter
        """A value of the commit counter at which the file was fully checkpointed and synced."""
        self.commit_sequence = 0
        """A counter that the writer increments before and after each COMMIT. It is therefore odd during a COMMIT."""

    @property
    def is_idle(self) -> bool:
        """Whether the log is fully checkpointed.

        If so, the next transaction must call ``before_commit`` and ``after_commit``.
        """
        return self._committed_counter <= self._checkpointed_counter

    def before_commit(self, counter: int) -> None:
        """Record that a transaction is about to commit. The transaction must write to the log."""
        self._started_counter = counter

    def after_commit(self) -> None:
        """Record that the transaction announced by ``before_commit`` has committed."""
        self._committed_counter = self._started_counter

    def run_checkpoint(self, connection: sqlite3.Connection, *, by_writer: bool) -> int:
        """Run a passive checkpoint. If the disk is full, the checkpoint is postponed.

        Args:
            by_writer: Whether the caller is the writer thread, in which case no commit can run concurrently.

        Returns:
            The number of bytes in the log, including those already checkpointed, or 0 if no checkpoint was run.

        Raises:
            StoreFailed: For any error other than a full disk or a locked file.
        """
        with self._lock:
            if self.is_idle and not by_writer:
                return 0

            steps_before = self.commit_sequence
            committed_before = self._committed_counter
            try:
                _, pages, copied = connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
                page_bytes: int = connection.execute("PRAGMA page_size").fetchone()[0]
            except sqlite3.Error as error:
                if is_busy(error) or is_full(error, self._path):
                    return 0
                raise StoreFailed(f"{self._path}: {error}") from error

            if pages == copied:
                self._checkpointed_counter = self._started_counter
                overlapped_commit = steps_before != self.commit_sequence or steps_before % 2 == 1
                if not overlapped_commit:  # otherwise SQLite has not synced the file
                    self.synced_counter = committed_before
            return max(0, int(pages)) * page_bytes
