"""Opens SQLite connections with the settings that the store's durability guarantees depend on."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing, suppress
from functools import cache
from typing import Any, Final

from relay.util import platforms
from relay.util.atomic_write import PRIVATE_MODE

BUSY_MS: Final = 5000
"""How long to wait for another program's write lock. No other program should write to the file."""
STATEMENTS_CACHED: Final = 512


class _BlobConcatenation:
    """Replaces ``group_concat(blob, '')``. The store uses the two-argument form for nothing else."""

    def __init__(self) -> None:
        self._blobs: list[bytes] = []

    def step(self, value: object, separator: str) -> None:
        # Only a damaged row has another type. It then fails its checksum.
        self._blobs.append(value if isinstance(value, bytes) else str(value).encode())

    def finalize(self) -> bytes:
        return b"".join(self._blobs)


@cache
def _truncates_blobs() -> bool:
    """Return whether ``group_concat`` ends its result at the first zero byte, as it does in SQLite 3.34."""
    with closing(sqlite3.connect(":memory:")) as connection:
        result: bytes = connection.execute("SELECT CAST(group_concat(x'610062', '') AS BLOB)").fetchone()[0]
    return result != b"a\0b"


def connect(
    path: str, cache_bytes: int, *, create: bool = False, readonly: bool = False, without_log: bool = False
) -> sqlite3.Connection:
    """Open a connection in autocommit mode, usable from one thread at a time. Raises ``sqlite3.Error``.

    Args:
        create: Create the file if it is missing, so that only its owner may read it and its journals.
        without_log: Read the main file only, ignoring its WAL. The file must not be open elsewhere.
    """
    if without_log:
        mode = "ro&immutable=1"
    elif readonly:
        mode = "ro"
    elif create:
        mode = "rwc"
        _create_private_file(path)
    else:
        mode = "rw"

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
        connection.execute("PRAGMA fullfsync = ON")  # only macOS needs it; see ``relay.util.platforms``
        connection.execute("PRAGMA wal_autocheckpoint = 0")
        connection.execute("PRAGMA trusted_schema = OFF")
        connection.execute("PRAGMA cell_size_check = ON")
        if _truncates_blobs():
            aggregate: Any = _BlobConcatenation  # The type stubs allow only aggregates of one integer.
            connection.create_aggregate("group_concat", 2, aggregate)
    except UnicodeDecodeError:  # SQLite's error message quotes the damaged text
        connection.close()
        error = sqlite3.DatabaseError("malformed database schema")
        error.sqlite_errorcode = sqlite3.SQLITE_CORRUPT
        raise error from None
    except BaseException:
        connection.close()
        raise
    return connection


def _create_private_file(path: str) -> None:
    """Create an empty database before SQLite does. Changing the umask instead would affect the other threads.

    An existing file is not opened, because closing it would release this process's locks on it.
    """
    if path != ":memory:":
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        with suppress(OSError):  # Either it exists, or SQLite is about to fail too, with the error that callers expect.
            os.close(os.open(os.path.realpath(path), flags | platforms.O_BINARY, PRIVATE_MODE))
