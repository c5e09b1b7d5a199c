"""Copies of a store: made while a node uses it, put back while none does.

::

    backup    the file and its log, as of one moment ─▶ TARGET.part ─▶ read as a whole ─▶ synced, takes its name
    restore   a sound copy ─▶ relay.db.restored ─▶ everything anew (sqlite_marks) ─▶ takes the store's place, which is
                                                                                     kept as relay.db.replaced

A backup is one file, without a log, and of lineage 0: wherever a node finds it as its store, everything begins anew.
SQLite's log cannot begin anew while it is read for the copy, so that grows by what the node stores meanwhile.
"""

from __future__ import annotations

import os
import os.path
import sqlite3
import time
from collections.abc import Callable
from typing import Final

from relay.errors import ConfigError
from relay.store.filesystem import OsFileSystem
from relay.store.sqlite.checkpoint import log_bytes
from relay.store.sqlite.connection import connect
from relay.store.sqlite.errors import is_full
from relay.store.sqlite.file import prepare
from relay.store.sqlite.rollback_markers import next_moment, place_of
from relay.store.sqlite.tools.check import CACHE_BYTES, CheckReport, examine, look, opened
from relay.store.sqlite.tools.replace import StoreLock, put_in_place, remove

PART_SUFFIX: Final = ".part"
RESTORED_SUFFIX: Final = ".restored"
REPLACED_SUFFIX: Final = ".replaced"
STEP_PAGES: Final = 4096
"""Copied between two looks at the log: 16 MiB."""
NAME: Final = "relay-%Y%m%dT%H%M%SZ.db"
"""Of a backup in a directory, in UTC."""


def backup(path: str, target: str, log_bytes_max: int) -> tuple[str, CheckReport]:
    """Copy the store at ``path`` to the file ``target``, or into that directory: the copy's name, and what it holds.

    An older backup of that name is replaced when the new one is whole. Raises ``ConfigError``: there is no store, no
    room, something else has the name, or the store's log grew to ``log_bytes_max``; ``sqlite3.Error`` for damage.
    """
    if os.path.isdir(target):
        target = os.path.join(target, time.strftime(NAME, time.gmtime()))
    _refuse_other(target)
    part = target + PART_SUFFIX
    source = opened(path, readonly=True)
    try:
        copy(source, part, lambda: _look_at_log(path, log_bytes_max))
    finally:
        source.close()
    connection = connect(part, CACHE_BYTES)
    try:
        report = look(connection)
    finally:
        connection.close()
    _take_name(part, target)
    return target, report


def restore(source_path: str, path: str, *, even_if_damaged: bool = False) -> tuple[str, CheckReport]:
    """Make the copy at ``source_path`` the store at ``path``: the name that the replaced one has now, '' when there was
    none, and what the copy holds.

    Raises ``ConfigError``: a node uses the store, the copy is damaged, incomplete or no store, there is no room.
    """
    if os.path.exists(path) and os.path.exists(source_path) and os.path.samefile(source_path, path):
        raise ConfigError(f"{path} is the store itself, no copy")
    report = examine(source_path)
    if report.problems and not even_if_damaged:
        raise ConfigError(f"{source_path}: {report.problems[0]}; restore it with --force all the same")
    OsFileSystem().make_directory(os.path.dirname(path))
    held = StoreLock(path)
    try:
        new = path + RESTORED_SUFFIX
        source = opened(source_path, readonly=True)
        try:
            copy(source, new, lambda: None)
        finally:
            source.close()
        _begin_anew(new)
        return put_in_place(path, new, REPLACED_SUFFIX), report
    finally:
        held.release()


def copy(source: sqlite3.Connection, target: str, between: Callable[[], object]) -> None:
    """Copy all of ``source``, as of one moment, into a new file that belongs to nobody. ``between`` is called between
    steps. Raises ``ConfigError`` when there is no room."""
    remove(target)
    mask = os.umask(0o077)  # as the store, it is nobody else's to read
    try:
        connection = connect(target, CACHE_BYTES, create=True)
    except sqlite3.Error as error:
        raise ConfigError(f"{target}: {error}") from None
    finally:
        os.umask(mask)
    try:
        source.execute("BEGIN")
        source.execute("SELECT count(*) FROM realms").fetchone()  # from here on it is read as of this moment
        source.backup(connection, pages=STEP_PAGES, progress=lambda *_: between(), sleep=0)
        connection.execute("PRAGMA journal_mode = DELETE")
        next_moment(connection, 0, in_use=False)
    except BaseException as error:
        connection.close()
        remove(target)
        if is_full(error, target):
            raise ConfigError(f"{target}: the disk is full") from None
        raise
    finally:
        source.execute("COMMIT")
        connection.close()


def _begin_anew(path: str) -> None:
    """Also for a relay of an earlier version, which knows no lineages."""
    connection = connect(path, CACHE_BYTES)
    try:
        prepare(connection, path)
        next_moment(connection, 0, in_use=False, anew=True)
        connection.execute("PRAGMA journal_mode = DELETE")
    except sqlite3.Error as error:
        if is_full(error, path):
            raise ConfigError(f"{path}: the disk is full") from None
        raise
    finally:
        connection.close()


def _look_at_log(path: str, log_bytes_max: int) -> None:
    size = log_bytes(path)
    if size > log_bytes_max:
        raise ConfigError(
            f"{path}-wal has grown to {size} bytes while the store was copied, more than {log_bytes_max}"
            " (--log-bytes-max): copy to a faster disk first, or allow more"
        )


def _refuse_other(target: str) -> None:
    """A file that is no backup is not replaced: it may be the store."""
    if not os.path.exists(target):
        return
    try:
        connection = opened(target, readonly=True)
        try:
            place = place_of(connection)
        finally:
            connection.close()
    except (sqlite3.Error, ConfigError):
        place = None
    if place is None or place.lineage:
        raise ConfigError(f"{target} is there already, and no backup: choose another name")


def _take_name(part: str, target: str) -> None:
    files = OsFileSystem()
    file = files.open(part, writable=True)
    try:
        file.sync()
    finally:
        file.close()
    files.rename(part, target)
    files.sync_directory(os.path.dirname(target) or ".")
