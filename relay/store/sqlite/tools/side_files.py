"""Checks and repairs the keys and revocations. They are in files beside a node's store, but inside a backup."""

from __future__ import annotations

import os.path
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from relay.core.auth.revocation_file import FILE as REVOCATIONS_FILE
from relay.errors import ConfigError
from relay.store.key_log import keys_path_for, stored_key_groups
from relay.store.sqlite.file import LOCK_SUFFIX
from relay.store.sqlite.rollback_markers import record_rollback_time
from relay.store.sqlite.tools.check import open_store
from relay.store.sqlite.tools.files import check_files_in_backup
from relay.store.sqlite.tools.keys import check_keys, check_keys_in_backup, repair_keys
from relay.store.sqlite.tools.replace import StoreLock
from relay.store.sqlite.tools.revocations import check_revocations, check_revocations_in_backup, repair_revocations
from relay.util.file_owner import FileOwner


def check_side_files(path: str) -> list[str]:
    """Describe the damage in the files beside the store at ``path``, which need not exist. Raises ``ConfigError``."""
    try:
        problems = [problem for keys_path in _key_files(path) for problem in check_keys(keys_path)]
        return problems + check_revocations(_revocations_for(path))
    except (OSError, sqlite3.Error) as error:
        raise ConfigError(f"the keys and revocations beside {path} cannot be read: {error}") from None


def check_side_tables(path: str) -> list[str]:
    """Describe the damage in the keys, revocations and files of a backup. Raises the errors of ``open_store``."""
    with closing(open_store(path, readonly=True)) as backup:
        return check_keys_in_backup(backup) + check_revocations_in_backup(backup) + check_files_in_backup(backup)


def repair_side_files(path: str) -> list[str]:
    """Repair the files beside the store at ``path``, and describe what was done. Raises ``ConfigError``."""
    if not check_side_files(path):
        return []
    lock = StoreLock(path)
    try:
        repairs = [repair for keys_path in _key_files(path) for repair in repair_keys(keys_path)]
        return repairs + repair_revocations(_revocations_for(path))
    except (OSError, sqlite3.Error) as error:
        raise ConfigError(f"the keys and revocations beside {path} cannot be repaired: {error}") from None
    finally:
        lock.release()


def skip_fencing_tokens(path: str) -> None:
    """Keep a node from reusing the fencing tokens of writes that a repair has dropped. Its store must be sound."""
    lock = StoreLock(path)
    try:
        with closing(open_store(path, readonly=False)) as store, store:
            record_rollback_time(store)
    except sqlite3.Error as error:
        raise ConfigError(f"{path}: the repair of the keys cannot be recorded: {error}") from None
    finally:
        lock.release()


@contextmanager
def keeping_owner(path: str) -> Iterator[None]:
    """Give the owner of the store at ``path`` those of its files that root writes in a ``with`` block."""
    owner = FileOwner(path)
    try:
        yield
    finally:
        databases = [file + suffix for file in (path, *_key_files(path)) for suffix in ("", "-wal", "-shm")]
        for written in (*databases, path + LOCK_SUFFIX, str(_revocations_for(path))):
            owner.hand_over(written)


def _key_files(path: str) -> list[str]:
    return [keys_path_for(path), *(keys_path_for(path, group) for group in stored_key_groups(path))]


def _revocations_for(path: str) -> Path:
    return Path(os.path.dirname(path), REVOCATIONS_FILE)
