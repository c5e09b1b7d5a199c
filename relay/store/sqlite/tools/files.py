"""Carries a node's stored files in an extra table of a backup."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import msgspec

from relay.interfaces.backup_records import FileRecord
from relay.store.sqlite.checksums import checksum
from relay.store.stored_files import read_files, write_files

DROP: Final = "DROP TABLE IF EXISTS stored_files"
CREATE: Final = "CREATE TABLE stored_files (position INTEGER PRIMARY KEY, record BLOB NOT NULL, checksum INTEGER)"


class _DamagedFiles(Exception):
    """Says from where on the table differs from what was written."""


def add_files(directories: Iterable[Path], backup_path: str) -> None:
    """Copy the files in ``directories`` into a backup. Raises ``OSError`` or ``sqlite3.Error``."""
    with closing(sqlite3.connect(backup_path)) as backup, backup:
        backup.execute(DROP)
        records = (record for directory in directories for record in read_files(directory))
        for position, record in enumerate(records, 1):
            if position == 1:
                backup.execute(CREATE)
            data = msgspec.msgpack.encode(record)
            backup.execute("INSERT INTO stored_files VALUES (?, ?, ?)", (position, data, checksum(data, position)))


def check_files_in_backup(backup: sqlite3.Connection) -> list[str]:
    """Describe the damage in the stored files of a backup."""
    try:
        for _ in _read_backup(backup):
            pass
    except _DamagedFiles as error:
        return [str(error)]
    return []


def extract_files(copy_path: str, directory: Path) -> None:
    """Move the stored files from a copy of a backup to ``directory``, which keeps those that it already has.

    Raises ``OSError`` or ``sqlite3.Error``.
    """
    with closing(sqlite3.connect(copy_path)) as copy:
        if not _has_files(copy):
            return
        # A damaged backup is restored only with ``--force``, and then gives the files before the damage.
        with suppress(_DamagedFiles):
            write_files(directory, _read_backup(copy))
        copy.execute(DROP)
        copy.execute("VACUUM")


def _has_files(backup: sqlite3.Connection) -> bool:
    return bool(backup.execute("PRAGMA table_info(stored_files)").fetchall())


def _read_backup(backup: sqlite3.Connection) -> Iterator[FileRecord]:
    if not _has_files(backup):
        return
    is_file_complete = True
    rows = backup.execute("SELECT CAST(record AS BLOB), checksum FROM stored_files ORDER BY position")
    with closing(rows):
        for position, (data, stored_checksum) in enumerate(rows, 1):
            if stored_checksum != checksum(data, position):
                raise _DamagedFiles(f"part {position} of the stored files is missing or fails its checksum")
            try:
                record = msgspec.msgpack.decode(data, type=FileRecord)
            except msgspec.DecodeError as error:
                raise _DamagedFiles(f"part {position} of the stored files cannot be decoded: {error}") from None
            is_file_complete = bool(record.metadata)
            yield record
    if not is_file_complete:
        raise _DamagedFiles("the last of the stored files is incomplete")
