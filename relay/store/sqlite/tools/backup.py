"""Online backup and offline restore of a SQLite store.

::

    backup    a consistent snapshot of the file and its WAL ─▶ TARGET.part ─▶ checked ─▶ synced and renamed
    restore   a checked copy ─▶ relay.db.restored ─▶ epochs reset ─▶ replaces the store, which is kept
                                                                     as relay.db.replaced

A backup is a single file with no WAL. Its file ID (``lineage``) is 0, so any node that opens the backup as its store
gives every channel a new epoch. The epoch is the ID of a channel's history, and a new epoch tells clients that their
offsets no longer apply (see ``relay.store.sqlite.rollback_markers``).

SQLite cannot reset the WAL during the copy, so the WAL grows by whatever the node writes meanwhile.
"""

from __future__ import annotations

import os
import os.path
import sqlite3
import time
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path
from typing import Final

from relay.errors import ConfigError
from relay.store import stored_files
from relay.store.filesystem import OsFileSystem
from relay.store.key_log import keys_path_for, stored_key_groups
from relay.store.sqlite.checkpoint import wal_size
from relay.store.sqlite.connection import connect
from relay.store.sqlite.errors import is_full
from relay.store.sqlite.file import LOCK_SUFFIX, prepare_schema
from relay.store.sqlite.rollback_markers import advance_counter, generation_of
from relay.store.sqlite.tools.check import CACHE_BYTES, CheckReport, check_database, check_file, open_store
from relay.store.sqlite.tools.files import add_files, extract_files
from relay.store.sqlite.tools.keys import (
    add_keys,
    create_empty_keys,
    extract_keys,
    has_all_keys,
    key_groups_in_backup,
    mark_keys_complete,
)
from relay.store.sqlite.tools.replace import StoreLock, put_in_place, remove_database
from relay.store.sqlite.tools.revocations import (
    add_revocations,
    check_revocations,
    extract_revocations,
    revoke_all_tokens,
)
from relay.store.sqlite.tools.side_files import check_side_tables
from relay.util.file_owner import FileOwner
from relay.wire.key_groups import DEFAULT_GROUP

PART_SUFFIX: Final = ".part"
UNVERIFIED_SUFFIX: Final = ".unverified"
RESTORED_SUFFIX: Final = ".restored"
REPLACED_SUFFIX: Final = ".replaced"
STEP_PAGES: Final = 4096
"""The number of pages that are copied between checks of the WAL's size. They amount to 16 MiB."""
ORIGIN_COUNTER: Final = "backup of"
"""The counter in which a backup records the lineage of its store."""
NAME: Final = "relay-%Y%m%dT%H%M%SZ.db"
"""File name for a backup written to a directory. The time is in UTC."""


def backup(
    path: str, target: str, log_bytes_max: int, revocations: Path, file_directories: Iterable[Path] = ()
) -> tuple[str, CheckReport]:
    """Back up the store at ``path``, the file ``revocations`` and stored files to ``target``, a file or a directory.

    An existing backup with the same name is replaced once the new one is complete. If the new one is damaged, it is
    stored beside the existing one instead, with ``UNVERIFIED_SUFFIX``.

    Returns:
        The backup's path and a report on its contents.

    Raises:
        ConfigError: There is no store, the disk is full, the target exists and is not a backup, or the WAL has grown
            beyond ``log_bytes_max``.
        sqlite3.Error: The store is corrupt.
    """
    if os.path.isdir(target):
        target = os.path.join(target, time.strftime(NAME, time.gmtime()))
    _check_overwritable(target)

    temporary_path = target + PART_SUFFIX
    source = open_store(path, readonly=True)
    try:
        copy_database(source, temporary_path, lambda: _check_wal_size(path, log_bytes_max))
    finally:
        source.close()

    for group in (DEFAULT_GROUP, *stored_key_groups(path)):
        keys_path = keys_path_for(path, group)
        try:
            add_keys(keys_path, temporary_path, group)
        except (ConfigError, sqlite3.Error) as error:
            remove_database(temporary_path)
            raise ConfigError(f"{keys_path} cannot be copied to {target}: {error}") from None

    try:
        mark_keys_complete(temporary_path)
    except sqlite3.Error as error:
        remove_database(temporary_path)
        raise ConfigError(f"{target} cannot be written: {error}") from None

    try:
        add_revocations(revocations, temporary_path)
    except (OSError, sqlite3.Error) as error:
        remove_database(temporary_path)
        raise ConfigError(f"{revocations} cannot be copied to {target}: {error}") from None

    # The files come after the store, so that the backup has every file to which one of its jobs refers.
    try:
        add_files(file_directories, temporary_path)
    except (OSError, sqlite3.Error) as error:
        remove_database(temporary_path)
        raise ConfigError(f"the stored files cannot be copied to {target}: {error}") from None

    connection = connect(temporary_path, CACHE_BYTES)
    try:
        report = check_database(connection)
    finally:
        connection.close()
    report.problems.extend(check_side_tables(temporary_path))

    if report.problems and os.path.exists(target):
        target += UNVERIFIED_SUFFIX
    _sync_and_rename(temporary_path, target)
    return target, report


def has_later_revocations(source_path: str, path: str, revocations: Path) -> bool:
    """Return whether ``revocations`` has those that were made after the backup at ``source_path``.

    A node that has never revoked anything has no such file, so the store at ``path`` shows whether its data is there.
    """
    if not os.path.exists(path):
        return revocations.exists()
    # A node that was started after the loss of its data has made a new store. A damaged store is the old one.
    origin = _read_counter(source_path, ORIGIN_COUNTER)
    lineage = _read_counter(path, "lineage")
    return not (origin and lineage) or origin == lineage


def _read_counter(path: str, name: str) -> int:
    """Return a counter of the store or backup at ``path``, or 0 if it has none or is too damaged to tell."""
    try:
        with closing(open_store(path, readonly=True)) as connection:
            row = connection.execute("SELECT value FROM counters WHERE name = ?", (name,)).fetchone()
    except sqlite3.Error, ConfigError:
        return 0
    return 0 if row is None else int(row[0])


def restore(
    source_path: str,
    path: str,
    revocations: Path,
    *,
    files_directory: Path | None = None,
    even_if_damaged: bool = False,
    revokes_tokens: bool = False,
) -> tuple[str, CheckReport]:
    """Replace the store at ``path`` with the copy at ``source_path``, and add its revocations to ``revocations``.

    If root does this, the files go to the owner of the replaced store, or else to the owner of its directory.

    Args:
        files_directory: Where the stored files go. The default is their usual place beside ``revocations``.
        revokes_tokens: Whether to revoke all tokens that have been issued so far.

    Returns:
        The new path of the replaced store ("" if there was none), and a report on the copy.

    Raises:
        ConfigError: The store is in use, the disk is full, or the copy is corrupt, incomplete or not a store.
    """
    if os.path.exists(path) and os.path.exists(source_path) and os.path.samefile(source_path, path):
        raise ConfigError(f"{path} is the store itself, not a copy")
    damage = check_revocations(revocations)
    if damage:  # The lost revocation may be newer than the backup.
        raise ConfigError(f"{damage[0]}; run `relay store repair {revocations.parent}` first")
    report = check_file(source_path)
    report.problems.extend(check_side_tables(source_path))
    if report.problems and not even_if_damaged:
        raise ConfigError(f"{source_path}: {report.problems[0]}; use --force to restore it anyway")

    owner = FileOwner(path)
    OsFileSystem().make_directory(os.path.dirname(path))
    lock = StoreLock(path)
    try:
        new_path = path + RESTORED_SUFFIX
        source = open_store(source_path, readonly=True)
        try:
            copy_database(source, new_path, lambda: None)
            groups_to_clear = {DEFAULT_GROUP, *stored_key_groups(path)} if has_all_keys(source) else set()
        finally:
            source.close()
        try:
            extract_files(new_path, files_directory or revocations.parent / stored_files.DIRECTORY)
        except (OSError, sqlite3.Error) as error:
            remove_database(new_path)
            raise ConfigError(f"the stored files cannot be restored: {error}") from None
        _reset_epochs_in(new_path)
        # This comes first, so that an interrupted restore leaves no list that looks complete.
        if revokes_tokens:
            revoke_all_tokens(revocations)
        extract_revocations(new_path, revocations)

        for group in (DEFAULT_GROUP, *key_groups_in_backup(new_path)):
            keys_path = keys_path_for(path, group)
            if extract_keys(new_path, keys_path + RESTORED_SUFFIX, group):
                put_in_place(keys_path, keys_path + RESTORED_SUFFIX, REPLACED_SUFFIX)
                groups_to_clear.discard(group)
        replaced_path = put_in_place(path, new_path, REPLACED_SUFFIX)

        # This comes last, because the restored store has the time from which revisions and fencing tokens continue.
        for group in groups_to_clear:
            _clear_keys(keys_path_for(path, group))
        return replaced_path, report
    finally:
        lock.release()
        keys_paths = [keys_path_for(path, group) for group in (DEFAULT_GROUP, *stored_key_groups(path))]
        for written in (path, path + LOCK_SUFFIX, str(revocations), *keys_paths):
            owner.hand_over(written)


def copy_database(source: sqlite3.Connection, target: str, on_step: Callable[[], object]) -> None:
    """Copy a consistent snapshot of ``source`` to a new file, calling ``on_step`` after each step.

    The new file's ID (lineage) is set to 0, which marks it as a backup. Raises ``ConfigError`` if the disk is full.
    """
    remove_database(target)
    try:
        connection = connect(target, CACHE_BYTES, create=True)
    except sqlite3.Error as error:
        raise ConfigError(f"{target}: {error}") from None

    try:
        source.execute("BEGIN")
        source.execute("SELECT count(*) FROM realms").fetchone()  # starts the read snapshot
        source.backup(connection, pages=STEP_PAGES, progress=lambda *_: on_step(), sleep=0)
        connection.execute("PRAGMA journal_mode = DELETE")
        origin = generation_of(connection)
        if origin is not None and origin.lineage:
            connection.execute("INSERT OR REPLACE INTO counters VALUES (?, ?)", (ORIGIN_COUNTER, origin.lineage))
        advance_counter(connection, 0, in_use=False)
    except BaseException as error:
        connection.close()
        remove_database(target)
        if is_full(error, target):
            raise ConfigError(f"{target}: the disk is full") from None
        raise
    finally:
        source.execute("COMMIT")
        connection.close()


def _clear_keys(keys_path: str) -> None:
    """Replace a file of keys, if it exists, with an empty one. The old file is kept."""
    if os.path.exists(keys_path):
        create_empty_keys(keys_path + RESTORED_SUFFIX)
        put_in_place(keys_path, keys_path + RESTORED_SUFFIX, REPLACED_SUFFIX)


def _reset_epochs_in(path: str) -> None:
    """Give every channel in a restored copy a new epoch."""
    connection = connect(path, CACHE_BYTES)
    try:
        prepare_schema(connection, path)
        advance_counter(connection, 0, in_use=False, reset=True)
        connection.execute("PRAGMA journal_mode = DELETE")
    except sqlite3.Error as error:
        if is_full(error, path):
            raise ConfigError(f"{path}: the disk is full") from None
        raise
    finally:
        connection.close()


def _check_wal_size(path: str, log_bytes_max: int) -> None:
    size = wal_size(path)
    if size > log_bytes_max:
        raise ConfigError(
            f"{path}-wal has grown to {size} bytes while the store was copied, more than {log_bytes_max}"
            " (--log-bytes-max): copy to a faster disk first, or raise the limit"
        )


def _check_overwritable(target: str) -> None:
    """Refuse to overwrite a file that is not a backup, since it could be the store itself."""
    if not os.path.exists(target):
        return

    try:
        connection = open_store(target, readonly=True)
        try:
            generation = generation_of(connection)
        finally:
            connection.close()
    except sqlite3.Error, ConfigError:
        generation = None

    if generation is None or generation.lineage:
        raise ConfigError(f"{target} already exists and is not a backup; choose a different name")


def _sync_and_rename(temporary_path: str, target: str) -> None:
    files = OsFileSystem()
    file = files.open(temporary_path, writable=True)
    try:
        file.sync()
    finally:
        file.close()
    files.rename(temporary_path, target)
    files.sync_directory(os.path.dirname(target) or ".")
