"""Connections to the file of a SQLite store, each with the settings on which the promises stand."""

from __future__ import annotations

import sqlite3
from typing import Final

BUSY_MS: Final = 5000
"""How long a program that writes to the file beside us is waited for: none should."""
STATEMENTS_CACHED: Final = 512


def connect(
    path: str, cache_bytes: int, *, create: bool = False, readonly: bool = False, without_log: bool = False
) -> sqlite3.Connection:
    """A connection in autocommit mode, for any thread but one at a time. Raises ``sqlite3.Error``.

    ``without_log``: what the file alone says, for a file that nobody has open.
    """
    mode = "ro&immutable=1" if without_log else "ro" if readonly else "rwc" if create else "rw"
    quoted = path.replace("%", "%25").replace("?", "%3f").replace("#", "%23")
    connection = sqlite3.connect(
        f"file:{quoted}?mode={mode}",
        uri=True,
        isolation_level=None,
        check_same_thread=False,
        cached_statements=STATEMENTS_CACHED,
        timeout=BUSY_MS / 1000,
    )
    try:
        connection.execute(f"PRAGMA cache_size = -{max(1, cache_bytes // 1024)}")
        connection.execute("PRAGMA synchronous = FULL")
        connection.execute("PRAGMA wal_autocheckpoint = 0")
        connection.execute("PRAGMA trusted_schema = OFF")
        connection.execute("PRAGMA cell_size_check = ON")
    except BaseException:
        connection.close()
        raise
    return connection
