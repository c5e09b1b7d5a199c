"""Checkpoints SQLite's write-ahead log, bounds its size, and avoids the WAL-reset bug.

SQLite 3.7.0 to 3.51.2 can lose committed pages (fixed in 3.51.3, and backported to 3.50.7 and 3.44.6). The bug needs a
checkpoint that starts when the log is already fully checkpointed, while a concurrent commit resets the log. The
checkpoint mistakes the new log for the old one, and marks frames as copied that were not.

:class:`Checkpointer` therefore starts a checkpoint only if something was logged since the last complete one. The first
transaction after a complete checkpoint always changes a row. That transaction is reported to the checkpointer both
before and after its COMMIT, because a checkpoint may run concurrently::

    idle ─▶ begun = 7 ─▶ COMMIT ─▶ ended = 7 ─▶ a checkpoint may start ─▶ it completes: copied = begun ─▶ idle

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
"""When the log reaches this multiple of ``store.wal_bytes``, the writer thread checkpoints it. SQLite truncates a
longer log to this size when it resets it.
"""
WAL_RESET_FIXED: Final = (3, 51, 3)
WAL_RESET_FIXED_BRANCHES: Final = {(3, 50): 7, (3, 44): 6}
"""For each older release branch, the first patch level with the fix."""


def loses_pages(version: tuple[int, ...]) -> bool:
    """Return whether this version of SQLite has the WAL-reset bug."""
    fixed_in = WAL_RESET_FIXED_BRANCHES.get((version[0], version[1]))
    return version < WAL_RESET_FIXED and (fixed_in is None or version[2] < fixed_in)


def log_bytes(path: str) -> int:
    """Return the size of the WAL file of the database at ``path``, including checkpointed frames."""
    try:
        return os.stat(path + "-wal").st_size
    except FileNotFoundError:
        return 0


class Checkpointer:
    """Runs checkpoints for the database at ``path``. It may be used from any thread, but runs one checkpoint at a time.

    Commits are identified by a counter that is stored in the file and only increases (see
    ``relay.store.sqlite.rollback_markers``). The argument ``moment`` is the counter's initial value. The file must be
    fully checkpointed at that point.
    """

    def __init__(self, path: str, moment: int) -> None:
        self._path = path
        self._copying = threading.Lock()
        self._begun = moment
        self._ended = moment
        self._copied = moment
        self.synced = moment
        """A moment at which the file was fully checkpointed and synced."""
        self.steps = 0
        """Incremented by the writer before and after each COMMIT, so it is odd while one is running."""

    @property
    def idle(self) -> bool:
        """Whether the log is fully checkpointed. If so, the next transaction must call ``begin`` and ``end``."""
        return self._ended <= self._copied

    def begin(self, moment: int) -> None:
        """Record that a transaction is about to commit. The transaction must write to the log."""
        self._begun = moment

    def end(self) -> None:
        """Record that the transaction announced by ``begin`` has committed."""
        self._ended = self._begun

    def copy(self, connection: sqlite3.Connection, *, by_writer: bool) -> int:
        """Run a passive checkpoint. If the disk is full, the checkpoint is postponed.

        Args:
            by_writer: Whether the caller is the writer thread, in which case no commit can run concurrently.

        Returns:
            The bytes of the log in use, checkpointed or not, or 0 if nothing was done.

        Raises:
            StoreFailed: For any error other than a full disk or a locked file.
        """
        with self._copying:
            if self.idle and not by_writer:
                return 0
            steps, ended = self.steps, self._ended
            try:
                _, pages, copied = connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
                page_bytes: int = connection.execute("PRAGMA page_size").fetchone()[0]
            except sqlite3.Error as error:
                if is_busy(error) or is_full(error, self._path):
                    return 0
                raise StoreFailed(f"{self._path}: {error}") from error
            if pages == copied:
                self._copied = self._begun
                if steps == self.steps and not steps % 2:  # otherwise SQLite has not synced the file
                    self.synced = ended
            return max(0, int(pages)) * page_bytes
