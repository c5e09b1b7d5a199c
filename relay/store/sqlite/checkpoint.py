"""SQLite's write-ahead log: when it is copied into the file, how large it stays, and what some versions do to it.

SQLite 3.7.0 to 3.51.2 can lose pages that were committed (its "WAL-reset bug", mended in 3.51.3 and, on older branches,
3.50.7 and 3.44.6): a copying begins when everything was copied already; beside it a commit begins the log anew; the
copying takes the new log for the old one and notes a part of it as copied that was not. So :class:`LogCopier` begins
none unless something was logged since the last one that copied everything. The first transaction after that one changes
a row of its own for certain, and is counted twice, since a copying may run beside its COMMIT::

    idle ─▶ begun = 7 ─▶ COMMIT ─▶ ended = 7 ─▶ a copying may begin ─▶ it copied everything: copied = begun ─▶ idle

Other programs that write to the file or copy its log cannot be kept from it: the start warns of affected versions.
"""

from __future__ import annotations

import os
import sqlite3
import threading
from typing import Final

from relay.store.sqlite.errors import StoreFailed, is_busy, is_full

SELF_COPIED: Final = 4
"""When the log is so many times ``store.wal_bytes``, the writer copies; SQLite cuts a longer one down to this when it
begins anew."""
MENDED: Final = (3, 51, 3)
MENDED_BRANCHES: Final = {(3, 50): 7, (3, 44): 6}
"""Older branches, and the release from which on they are mended."""


def loses_pages(version: tuple[int, ...]) -> bool:
    """Whether this version of SQLite has the WAL-reset bug."""
    mended = MENDED_BRANCHES.get((version[0], version[1]))
    return version < MENDED and (mended is None or version[2] < mended)


def log_bytes(path: str) -> int:
    """The length of the log beside the file at ``path``, copied or not."""
    try:
        return os.stat(path + "-wal").st_size
    except FileNotFoundError:
        return 0


class Checkpointer:
    """Copies the log of the store at ``path`` into its file, from any thread, one at a time. Commits are told apart by
    the moments of the file (``relay.store.sqlite.rollback_markers``), which is at ``moment`` and has all of the log."""

    def __init__(self, path: str, moment: int) -> None:
        self._path = path
        self._copying = threading.Lock()
        self._begun = moment
        self._ended = moment
        self._copied = moment
        self.synced = moment
        """A moment at which the file had all of the log, synced."""
        self.steps = 0
        """Counted by the writer when a COMMIT begins and when it ends: odd while one runs."""

    @property
    def idle(self) -> bool:
        """Whether nothing is known to be uncopied: the next transaction says ``begin`` and ``end``."""
        return self._ended <= self._copied

    def begin(self, moment: int) -> None:
        """A transaction that writes to the log for certain is about to be committed."""
        self._begun = moment

    def end(self) -> None:
        """It was."""
        self._ended = self._begun

    def copy(self, connection: sqlite3.Connection, *, by_writer: bool) -> int:
        """Copy what no reader needs; the bytes of the log that are in use, copied or not, 0 when nothing was to do.

        ``by_writer``: by the thread that commits, so that no commit can run beside it. A full disk leaves it for later.
        Raises ``StoreFailed`` for other errors.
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
                if steps == self.steps and not steps % 2:  # else SQLite has not synced the file
                    self.synced = ended
            return max(0, int(pages)) * page_bytes
