"""The file of the SQLite store: opened for one process, checked, brought to this version."""

from __future__ import annotations

import contextlib
import os
import os.path
import sqlite3
from typing import Final, NoReturn

from relay.errors import ConfigError
from relay.store.filesystem import File, OsFileSystem
from relay.store.rollback_markers import FileGeneration, RollbackMarkers
from relay.store.sqlite.connection import connect
from relay.store.sqlite.errors import is_busy, is_full, primary_code
from relay.store.sqlite.rollback_markers import next_moment, place_of, refuse_foreign_log
from relay.store.sqlite.schema import APPLICATION_ID, MIGRATIONS, SCHEMA, TABLES, VERSION

EXIT_STATUS_FATAL: Final = 70
"""EX_SOFTWARE of sysexits.h, as for the write-ahead log."""
CHECK_BYTES_MAX: Final = 33_554_432
"""A file up to this size is checked as a whole at the start, in a tenth of a second; of a larger one only what is read
then, and damage elsewhere ends the process when it is met."""
PAGE_BYTES: Final = 4096
"""A commit writes whole pages to the log: with small ones a single publication costs two of them, 8 KiB."""
LOCK_SUFFIX: Final = ".lock"
LINEAGE_BYTES: Final = 7
"""Random ones: a number that SQLite holds."""
NO_TEMPORARY_FILES: Final = "PRAGMA temp_store = MEMORY"
"""What a node sorts is small, and a full ``/var/tmp`` must not stop it. Migrations and tools sort whole tables."""


def end_process(error: BaseException) -> NoReturn:
    """The default ``on_fatal``: one line, and the process is gone before anything can be acknowledged."""
    try:
        os.write(2, f"relay: fatal: store: {type(error).__name__}: {error}\n".encode())
    finally:  # also when standard error is closed
        os._exit(EXIT_STATUS_FATAL)


class StoreFile:
    """The file at ``path``, held against other processes from ``open`` to ``close``."""

    def __init__(self, path: str, cache_bytes: int) -> None:
        self.path = path
        self._cache_bytes = cache_bytes
        self._lock: File | None = None
        self.marks = RollbackMarkers(path)
        self.doubt = ""
        """Why the file is not the one that was here last, as a clause; then everything in it has begun anew."""

    def open(self) -> sqlite3.Connection:
        """The connection that writes. Makes the file when it is missing. Raises ``ConfigError`` with one sentence."""
        files = OsFileSystem()
        try:
            files.make_directory(os.path.dirname(self.path))
            self._lock = files.lock(self.path + LOCK_SUFFIX)
        except BlockingIOError:
            raise ConfigError(
                f"{self.path} is in use by another process: is a node running with the same data directory?"
            ) from None
        except OSError as error:
            raise ConfigError(f"{self.path}: {error.strerror}") from None
        try:
            refuse_foreign_log(self.marks)
            connection = self._connect()
        except BaseException:
            self.close()
            raise
        try:
            self._begin(connection)
        except BaseException as error:
            connection.close()
            self.close()
            if isinstance(error, sqlite3.Error):
                raise self.refusal(error) from None
            if isinstance(error, OSError):
                raise ConfigError(f"{error.filename or self.path}: {error.strerror}") from None
            raise
        return connection

    def _begin(self, connection: sqlite3.Connection) -> None:
        """Note that the file is in use from now on, and find out whether it went back in time."""
        known = place_of(connection)
        self.doubt = self.marks.doubt(known)
        place = known
        if place is None or self.doubt:
            place = FileGeneration(int.from_bytes(os.urandom(LINEAGE_BYTES), "big") + 1, place.moment if place else 0)
        try:
            self.marks.begin(place)
            moment = next_moment(connection, place.lineage, in_use=True, anew=bool(self.doubt))
            copied = moment if _settle_log(connection, self.path) else 0
        except (sqlite3.Error, OSError) as error:
            if self.doubt or not is_full(error, self.path):
                raise
            if known is None:
                self.marks.forget()
            return  # a node may start on a full disk
        self.marks.write(moment, copied)

    def end(self, connection: sqlite3.Connection) -> None:
        """Note that nobody uses the file any more. Its connections are closed next, and the log with them."""
        with contextlib.suppress(sqlite3.Error):  # then the next start finds it as after a crash
            self.marks.write(next_moment(connection, self.marks.lineage, in_use=False), 0)

    def reader(self) -> sqlite3.Connection:
        """Another connection, which reads only."""
        connection = connect(self.path, self._cache_bytes // 2)
        connection.execute(NO_TEMPORARY_FILES)
        connection.execute("PRAGMA query_only = ON")
        return connection

    def keeper(self) -> sqlite3.Connection:
        """Another connection, for checkpoints."""
        return connect(self.path, PAGE_BYTES)

    def close(self) -> None:
        """Let others have it. The connections are closed before."""
        self.marks.close()
        if self._lock is not None:
            self._lock.close()
            self._lock = None

    def _connect(self) -> sqlite3.Connection:
        old_mask = os.umask(0o077)  # the file is nobody else's to read
        try:
            connection = connect(self.path, self._cache_bytes, create=True)
        except sqlite3.Error as error:
            raise self.refusal(error) from None
        finally:
            os.umask(old_mask)
        try:
            prepare(connection, self.path)
            connection.close()  # SQLite refuses to copy the log on one that has just changed the schema
            connection = connect(self.path, self._cache_bytes)
            connection.execute(NO_TEMPORARY_FILES)
            _settle_log(connection, self.path)
            if os.path.getsize(self.path) <= CHECK_BYTES_MAX:
                found = quick_check(connection)
                if found:
                    raise ConfigError(damaged(self.path, found))
        except sqlite3.Error as error:
            connection.close()
            raise self.refusal(error) from None
        except BaseException:
            connection.close()
            raise
        return connection

    def refusal(self, error: sqlite3.Error) -> ConfigError:
        """The one line about ``error`` at the start."""
        if is_full(error, self.path):
            return ConfigError(f"{self.path}: the disk is full")
        if is_busy(error):
            return ConfigError(f"{self.path} is in use by another program")
        if primary_code(error) in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
            return ConfigError(damaged(self.path, str(error)))
        return ConfigError(f"{self.path}: {error}")


def _settle_log(connection: sqlite3.Connection, path: str) -> bool:
    """Bring what the last process left in the log into the file, synced, before anybody sees it. Whether all of it is.

    A process that was killed leaves commits that only the page cache has, and after a sync that failed a second one may
    report success without having written them: so they are written once more, to another place.
    """
    try:
        busy: int = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0]
    except sqlite3.Error as error:
        if not is_full(error, path):  # a node may start on a full disk: it then refuses what is new
            raise
        return False
    return not busy


def damaged(path: str, what: str) -> str:
    """The one line about a damaged file."""
    return f"{path} is damaged ({what}): see `relay store check` and `relay store repair`"


def quick_check(connection: sqlite3.Connection) -> str:
    """The first thing that is wrong with the structure of the file; '' when nothing is."""
    text: str = connection.execute("PRAGMA quick_check(1)").fetchone()[0]
    return "" if text == "ok" else " ".join(text.split())


def prepare(connection: sqlite3.Connection, path: str) -> None:
    """Make an empty file a store, or an older store one of this version. Raises ``ConfigError``, ``sqlite3.Error``."""
    application = connection.execute("PRAGMA application_id").fetchone()[0]
    version = connection.execute("PRAGMA user_version").fetchone()[0]
    tables = {row[0] for row in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
    if not tables and not version:
        connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
        _script(connection, f"{SCHEMA} PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {VERSION};")
        tables = set(TABLES)
    elif application != APPLICATION_ID:
        raise ConfigError(f"{path} is not a relay store")
    elif version > VERSION:
        raise ConfigError(f"{path} is of version {version}, made by a later relay; this one knows up to {VERSION}")
    else:
        for each in range(version, VERSION):
            _script(connection, f"{MIGRATIONS[each]} PRAGMA user_version = {each + 1};")
            tables = set(TABLES)
    missing = [each for each in TABLES if each not in tables]
    if missing:
        raise ConfigError(damaged(path, f"without table {missing[0]}"))
    mode = connection.execute("PRAGMA journal_mode = WAL").fetchone()[0]
    if mode != "wal":
        raise ConfigError(f"{path}: this file system has no shared memory for SQLite's write-ahead log")


def _script(connection: sqlite3.Connection, sql: str) -> None:
    """All statements of ``sql`` or none of them."""
    connection.execute("BEGIN IMMEDIATE")
    try:
        for each in sql.split(";"):
            if each.strip():
                # SQLite keeps the text of the tables in the file, where one damaged page of it is the end of all.
                connection.execute(" ".join(each.split()))
        connection.execute("COMMIT")
    except BaseException:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise
