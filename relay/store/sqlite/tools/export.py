"""Stages data in a node's cluster directory, from where the cluster imports it.

::

    relay.db ─▶ copied to import.db.part ─▶ the data is deleted from relay.db ─▶ renamed to import.db
    a cluster backup ─▶ copied to import.backup

The function ``stage_for_import`` can safely be run again after a crash at any point. Either relay.db still has the
data, or the copy is complete.
"""

from __future__ import annotations

import os.path
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from typing import Final
from zlib import crc32

from relay.errors import ConfigError
from relay.interfaces.backup_records import Origin, Record
from relay.store.backup_file import BackupReader
from relay.store.filesystem import OsFileSystem
from relay.store.sqlite.checksums import find_mismatches
from relay.store.sqlite.connection import connect
from relay.store.sqlite.file import StoreFile, describe_damage, prepare_schema
from relay.store.sqlite.schema import PURGE_COUNTER, VERSION
from relay.store.sqlite.tools.backup import PART_SUFFIX, copy_database
from relay.store.sqlite.tools.records import CACHE_BYTES, LOCAL_QUEUES, StoreRecords
from relay.store.sqlite.tools.replace import remove_database

IMPORT: Final = "import.db"
RESTORE: Final = "import.backup"

_IS_LOCAL: Final = " OR ".join(f"name LIKE '{prefix}%'" for prefix in LOCAL_QUEUES)
_LOCAL_QUEUE_NUMBERS: Final = f"SELECT queue FROM queue_names WHERE {_IS_LOCAL}"
_REMOVE: Final = (
    f"DELETE FROM keys WHERE owner NOT IN ({_LOCAL_QUEUE_NUMBERS})",
    f"DELETE FROM messages WHERE queue NOT IN ({_LOCAL_QUEUE_NUMBERS})",
    f"DELETE FROM dead WHERE queue NOT IN ({_LOCAL_QUEUE_NUMBERS})",
    f"DELETE FROM queues WHERE queue NOT IN ({_LOCAL_QUEUE_NUMBERS})",
    f"DELETE FROM queue_names WHERE NOT ({_IS_LOCAL})",
    "DELETE FROM garbage WHERE kind = 'publications'",
    "DELETE FROM publications",
    "DELETE FROM retained",
    "DELETE FROM channel_names",
    "DELETE FROM channels",
)
_COUNT_CONTENTS: Final = (
    "SELECT (SELECT count(*) FROM channels), (SELECT count(*) FROM queues q WHERE (waiting > 0 OR dead > 0 OR paused"
    " OR EXISTS (SELECT 1 FROM keys k WHERE k.realm = q.realm AND k.owner = q.queue))"
    f" AND queue NOT IN ({_LOCAL_QUEUE_NUMBERS}))"
)


def count_histories_and_queues(path: str) -> tuple[int, int]:
    """Return the numbers of histories and queues in the store at ``path``, or (0, 0) if there is no such file.

    A queue counts if it has messages or idempotency keys, or is paused. Raises ``ConfigError``.
    """
    if not os.path.exists(path):
        return 0, 0
    try:
        with closing(connect(path, 0, readonly=True)) as connection:
            if not connection.execute("PRAGMA user_version").fetchone()[0]:
                return 0, 0  # the node was stopped before it had created the schema
            channels, queues = connection.execute(_COUNT_CONTENTS).fetchone()
            return channels, queues
    except sqlite3.Error as error:
        raise StoreFile(path, 0).to_config_error(error) from None


def stage_for_import(path: str, directory: str) -> tuple[int, int]:
    """Move histories and queues from the store at ``path`` to an import file in the cluster's ``directory``.

    Return the numbers of channels and queues. Raises ``ConfigError``.
    """
    target = os.path.join(directory, IMPORT)
    files = OsFileSystem()
    counts = count_histories_and_queues(path)
    if counts != (0, 0):
        staged = StagedData.find(directory)
        if staged is not None:
            raise ConfigError(
                f"{path} has histories or queues, but {staged.path} has not been imported yet; move one of them away"
            )
        files.make_directory(directory)
        _move_data(path, target + PART_SUFFIX)

    if os.path.exists(target + PART_SUFFIX):
        files.rename(target + PART_SUFFIX, target)
        files.sync_directory(directory)
    if os.path.exists(target):
        _migrate(target)
    return counts


def _migrate(path: str) -> None:
    """Update the schema of a staged import file. Stored by relay 0.2: one with an older schema."""
    try:
        with closing(connect(path, CACHE_BYTES)) as connection:
            if connection.execute("PRAGMA user_version").fetchone()[0] != VERSION:
                prepare_schema(connection, path)
                connection.execute("PRAGMA journal_mode = DELETE")
    except sqlite3.Error as error:
        raise StoreFile(path, 0).to_config_error(error) from None


def _move_data(path: str, target: str) -> None:
    # Opening the store as a node does locks it, migrates it, and resets its epochs if it was rolled back.
    file = StoreFile(path, CACHE_BYTES)
    with closing(file), closing(file.open()) as connection:
        try:
            for table, _ in find_mismatches(connection):  # later, damage would hold up the whole cluster
                raise ConfigError(describe_damage(path, f"a row of {table.name} fails its checksum"))

            copy_database(connection, target, lambda: None)
            OsFileSystem().sync_directory(os.path.dirname(target))

            connection.execute("BEGIN IMMEDIATE")
            for sql in _REMOVE:
                connection.execute(sql)
            connection.execute("COMMIT")
        except sqlite3.Error as error:
            raise file.to_config_error(error) from None
        file.mark_clean_shutdown(connection)


class StagedData:
    """A file that waits to be imported. Its methods block, and raise ``BadBackup``, ``sqlite3.Error`` or ``OSError``.

    Attributes:
        is_backup: Whether the data is a backup. A backup may be out of date, so clients may already have seen higher
            offsets and message numbers than it contains.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self.is_backup = os.path.basename(path) == RESTORE

    @classmethod
    def find(cls, directory: str) -> StagedData | None:
        """Return the data that is staged in ``directory``, if any."""
        for name in (IMPORT, RESTORE):
            path = os.path.join(directory, name)
            if os.path.exists(path):
                return cls(path)
        return None

    def origin(self) -> Origin:
        """Return the ``Origin`` that describes the staged data as a whole, including its ID and size."""
        if self.is_backup:
            with open(self.path, "rb") as file:
                return BackupReader(file).origin
        with closing(StoreRecords(self.path, in_use=False)) as store:
            # The first counter starts at a random value in each store, and the second grows with each run.
            identity = store.counter(PURGE_COUNTER) << 24 ^ crc32(b"%d" % store.counter("moment"))
            return Origin(identity, store.size(), store.queue_floor)

    def records(self) -> Iterator[Record]:
        """Yield the records, always in the same order.

        The records do not include a standalone node's sessions and last values. Those stay in the node's store, and the
        running node replicates them from there.
        """
        if self.is_backup:
            with open(self.path, "rb") as file:
                yield from BackupReader(file)
        else:
            with closing(StoreRecords(self.path, in_use=False)) as store:
                yield from store.histories_and_queues()

    def remove(self) -> None:
        """Delete the file, after the cluster has imported it."""
        remove_database(self.path)
