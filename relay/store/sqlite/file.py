"""Opens the SQLite store's file: locks it, checks its integrity and migrates it to the current schema."""

from __future__ import annotations

import contextlib
import os
import os.path
import sqlite3
from typing import Final, NoReturn

from relay.errors import ConfigError
from relay.store.filesystem import File, OsFileSystem
from relay.store.rollback_markers import FileGeneration, RollbackMarkers
from relay.store.sqlite import last_errors, metadata
from relay.store.sqlite.connection import connect
from relay.store.sqlite.errors import is_busy, is_corrupt, is_full
from relay.store.sqlite.rollback_markers import advance_counter, check_wal_matches, generation_of
from relay.store.sqlite.schema import APPLICATION_ID, MIGRATIONS, SCHEMA, TABLES, VERSION

EXIT_STATUS_FATAL: Final = 70
"""EX_SOFTWARE from sysexits.h. The write-ahead log uses the same status."""
CHECK_BYTES_MAX: Final = 33_554_432
"""Files up to this size are fully checked at start-up, which takes a tenth of a second.

A larger file is checked only in the background. If a query meets structural corruption, the process terminates.
"""
PAGE_BYTES: Final = 4096
"""The database's page size.

It is small because a commit writes whole pages to the WAL. Even a single publication changes several.
"""
LOCK_SUFFIX: Final = ".lock"
LINEAGE_BYTES: Final = 7
"""The number of random bytes in a file's ID (its "lineage"), which must fit in a SQLite integer."""
NO_TEMPORARY_FILES: Final = "PRAGMA temp_store = MEMORY"
"""Makes SQLite keep temporary data in memory, so that a full ``/var/tmp`` cannot stop a node.

A running node sorts little data. Migrations and tools sort whole tables, so they do not use this setting.
"""


def end_process(error: BaseException) -> NoReturn:
    """Print ``error`` and exit immediately, so that no further write is acknowledged.

    This is the default ``on_fatal`` callback.
    """
    try:
        os.write(2, f"relay: fatal: store: {type(error).__name__}: {error}\n".encode())
    finally:  # exit even if standard error is closed
        os._exit(EXIT_STATUS_FATAL)


class StoreFile:
    """The database file at ``path``, locked against other processes between ``open`` and ``close``."""

    can_shrink = False
    """Whether a new file is created so that it can give free pages back to the file system."""

    def __init__(self, path: str, cache_bytes: int) -> None:
        self.path = path
        self._cache_bytes = cache_bytes
        self._lock: File | None = None
        self.markers = RollbackMarkers(path)
        self.rollback_reason = ""
        """The reason to suspect that the file was replaced or rolled back, or "".

        If it is set, every channel has been given a new epoch (the ID of its history).
        """

    def open(self) -> sqlite3.Connection:
        """Open or create the file and return the writer's connection. Raises ``ConfigError``."""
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
            check_wal_matches(self.markers)
            connection = self._connect()
        except BaseException:
            self.close()
            raise

        try:
            self._mark_in_use(connection)
        except BaseException as error:
            connection.close()
            self.close()
            if isinstance(error, sqlite3.Error):
                raise self.to_config_error(error) from None
            if isinstance(error, OSError):
                raise ConfigError(f"{error.filename or self.path}: {error.strerror}") from None
            raise
        return connection

    def _mark_in_use(self, connection: sqlite3.Connection) -> None:
        """Mark the file as in use, and check whether it has been replaced by an older copy or another file."""
        stored_generation = generation_of(connection)
        self.rollback_reason = self.markers.rollback_reason(stored_generation)
        generation = stored_generation
        if generation is None or self.rollback_reason:
            lineage = int.from_bytes(os.urandom(LINEAGE_BYTES), "big") + 1
            generation = FileGeneration(lineage, generation.counter if generation else 0)

        try:
            self.markers.create_marker(generation)
            counter = advance_counter(connection, generation.lineage, in_use=True, reset=bool(self.rollback_reason))
            copied = counter if _checkpoint_wal(connection, self.path) else 0
        except (sqlite3.Error, OSError) as error:
            if self.rollback_reason or not is_full(error, self.path):
                raise
            if stored_generation is None:
                self.markers.delete_all()
            return  # a node may start on a full disk
        self.markers.write(counter, copied)

    def mark_clean_shutdown(self, connection: sqlite3.Connection) -> None:
        """Mark the file as cleanly shut down. Call this just before closing the connections."""
        with contextlib.suppress(sqlite3.Error):  # on failure, the next start treats it as a crash
            self.markers.write(advance_counter(connection, self.markers.lineage, in_use=False), 0)

    def replace(self, source: str) -> sqlite3.Connection:
        """Replace the file with the database at ``source``, and return a new connection for the writer.

        Close all connections before calling this. The lock remains held throughout. Raises ``ConfigError``,
        ``sqlite3.Error`` or ``OSError``.
        """
        files = OsFileSystem()
        for suffix in ("-wal", "-shm"):
            with contextlib.suppress(FileNotFoundError):
                files.unlink(self.path + suffix)
        files.sync_directory(os.path.dirname(self.path))  # the old WAL must never be applied to the new file

        files.rename(source, self.path)
        files.sync_directory(os.path.dirname(self.path))
        connection = self._connect()
        self._mark_in_use(connection)
        return connection

    def connect_reader(self) -> sqlite3.Connection:
        """Open a read-only connection."""
        connection = connect(self.path, self._cache_bytes // 2)
        connection.execute(NO_TEMPORARY_FILES)
        connection.execute("PRAGMA query_only = ON")
        return connection

    def checkpoint_connection(self) -> sqlite3.Connection:
        """Open a connection for checkpoints."""
        return connect(self.path, PAGE_BYTES)

    def close(self) -> None:
        """Release the lock. Close the connections first."""
        self.markers.close()
        if self._lock is not None:
            self._lock.close()
            self._lock = None

    def _connect(self) -> sqlite3.Connection:
        try:
            connection = connect(self.path, self._cache_bytes, create=True)
        except sqlite3.Error as error:
            raise self.to_config_error(error) from None

        try:
            if self.can_shrink and not os.path.getsize(self.path):
                connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
                connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
            prepare_schema(connection, self.path)
            connection.close()  # SQLite refuses to checkpoint on a connection that has just changed the schema
            connection = connect(self.path, self._cache_bytes)
            connection.execute(NO_TEMPORARY_FILES)
            _checkpoint_wal(connection, self.path)
            if os.path.getsize(self.path) <= CHECK_BYTES_MAX:
                problem = quick_check(connection) or metadata.find_metadata_damage(connection)
                if problem:
                    raise ConfigError(describe_damage(self.path, problem))
        except sqlite3.Error as error:
            connection.close()
            raise self.to_config_error(error) from None
        except BaseException:
            connection.close()
            raise
        return connection

    def to_config_error(self, error: sqlite3.Error) -> ConfigError:
        """Convert a SQLite error at start-up into a ``ConfigError`` for the operator."""
        if is_full(error, self.path):
            return ConfigError(f"{self.path}: the disk is full")
        if is_busy(error):
            return ConfigError(f"{self.path} is in use by another program")
        if is_corrupt(error):
            return ConfigError(describe_damage(self.path, str(error)))
        return ConfigError(f"{self.path}: {error}")


def _checkpoint_wal(connection: sqlite3.Connection, path: str) -> bool:
    """Checkpoint and sync the previous run's WAL before serving any data. Return whether that completed.

    A killed process can leave commits in the WAL that are only in the kernel's page cache, and not yet on disk. Syncing
    the WAL is not enough: after a failed sync, the next sync may report success without writing anything. The
    checkpoint avoids that problem by writing the commits again, this time to the main file.
    """
    try:
        busy: int = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0]
    except sqlite3.Error as error:
        if not is_full(error, path):  # a node may start on a full disk; it then rejects new data
            raise
        return False
    return not busy


def describe_damage(path: str, description: str) -> str:
    """Return the error message for a corrupt file."""
    return f"{path} is damaged ({description}): see `relay store check` and `relay store repair`"


def quick_check(connection: sqlite3.Connection) -> str:
    """Return the first structural problem in the file, or "" if there is none."""
    text: str = connection.execute("PRAGMA quick_check(1)").fetchone()[0]
    return "" if text == "ok" else " ".join(text.split())


def prepare_schema(connection: sqlite3.Connection, path: str) -> None:
    """Create the schema in an empty file, or migrate an older one. Raises ``ConfigError`` or ``sqlite3.Error``."""
    application = connection.execute("PRAGMA application_id").fetchone()[0]
    version = connection.execute("PRAGMA user_version").fetchone()[0]
    tables = {row[0] for row in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}

    if not tables and not version:
        connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
        _run_script(connection, f"{SCHEMA} PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {VERSION};")
        tables = set(TABLES)
    elif application != APPLICATION_ID:
        raise ConfigError(f"{path} is not a relay store")
    elif version > VERSION:
        raise ConfigError(f"{path} has version {version}, from a newer relay; this one supports up to {VERSION}")
    elif version < VERSION and version not in MIGRATIONS:
        raise ConfigError(describe_damage(path, f"there is no schema version {version}"))
    else:
        for old_version in range(version, VERSION):
            _run_script(connection, f"{MIGRATIONS[old_version]} PRAGMA user_version = {old_version + 1};")
            tables = set(TABLES)

    missing = [table for table in TABLES if table not in tables]
    if missing:
        raise ConfigError(describe_damage(path, f"table {missing[0]} is missing"))

    last_errors.create_table(connection)
    create_metadata_indexes(connection, path, *metadata.INDEXES)
    mode = connection.execute("PRAGMA journal_mode = WAL").fetchone()[0]
    if mode != "wal":
        raise ConfigError(f"{path}: this file system has no shared memory for SQLite's write-ahead log")


def create_metadata_indexes(connection: sqlite3.Connection, path: str, *indexes: metadata.MetadataIndex) -> None:
    """Create those of ``indexes`` that the file lacks. On a full disk, that is left to a later start."""
    try:
        with connection:
            connection.execute("BEGIN")
            for index in indexes:
                metadata.create_index(connection, index)
    except sqlite3.Error as error:
        if not is_full(error, path):
            raise


def _run_script(connection: sqlite3.Connection, sql: str) -> None:
    """Execute the statements in ``sql`` in one transaction."""
    connection.execute("BEGIN IMMEDIATE")
    try:
        for statement in sql.split(";"):
            if statement.strip():
                # SQLite stores the schema text, and one corrupt page of it ruins the file, so keep it short.
                connection.execute(" ".join(statement.split()))
        connection.execute("COMMIT")
    except BaseException:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise
