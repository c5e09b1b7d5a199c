"""Checks and repairs a node's file of revoked tokens, and carries it in an extra table of a backup."""

from __future__ import annotations

import sqlite3
import time
from contextlib import closing
from pathlib import Path
from typing import Final

from relay.core.auth.revocation_entries import EVERYBODY, Revocation
from relay.core.auth.revocation_file import FILE, Contents, decode_lines, encode_lines, read_file, write_file
from relay.store.sqlite.tools.replace import DAMAGED_SUFFIX, unused_path

SCHEMA: Final = """
DROP TABLE IF EXISTS revocation_file;
CREATE TABLE revocation_file (content BLOB NOT NULL);
"""
SHOWN_BYTES_MAX: Final = 300


def check_revocations(file: Path) -> list[str]:
    """Describe the damage in ``file``, which may be missing or in use."""
    return _describe_damage(read_file(file))


def check_revocations_in_backup(backup: sqlite3.Connection) -> list[str]:
    """Describe the damage in the revocations of a backup."""
    return _describe_damage(_read_backup(backup))


def repair_revocations(file: Path) -> list[str]:
    """Remove the damaged lines from ``file``, and describe what was done."""
    contents = read_file(file)
    if not contents.damaged_lines:
        return []
    kept_as = Path(unused_path(f"{file}{DAMAGED_SUFFIX}"))
    write_file(kept_as, file.read_bytes())
    write_file(file, encode_lines(contents.entries))
    advice = f"{FILE}: these lines are lost, so revoke their tokens or users again; the damaged file is {kept_as}"
    return [*_describe_damage(contents), advice]


def add_revocations(file: Path, backup_path: str) -> None:
    """Copy ``file`` into a backup, if it exists. Raises ``OSError`` or ``sqlite3.Error``."""
    if not file.exists():
        return
    with closing(sqlite3.connect(backup_path)) as backup, backup:
        backup.executescript(SCHEMA)
        backup.execute("INSERT INTO revocation_file VALUES (?)", (file.read_bytes(),))


def extract_revocations(copy_path: str, file: Path) -> None:
    """Move the revocations from a copy of a backup to ``file``, which keeps those that it already has."""
    with closing(sqlite3.connect(copy_path)) as copy:
        entries = _read_backup(copy).entries
        copy.executescript("DROP TABLE IF EXISTS revocation_file;")
    if entries:
        _add_entries(file, entries)


def revoke_all_tokens(file: Path) -> None:
    """Add an entry to ``file`` that refuses every token issued so far, in place of the revocations that are lost."""
    _add_entries(file, [Revocation(realm="default", in_all_realms=True, user=EVERYBODY, revoked_at=time.time())])


def _add_entries(file: Path, entries: list[Revocation]) -> None:
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_file(file, encode_lines(entries + read_file(file).entries))  # The node removes duplicates when it starts.


def _read_backup(backup: sqlite3.Connection) -> Contents:
    if not backup.execute("PRAGMA table_info(revocation_file)").fetchall():
        return Contents()
    row = backup.execute("SELECT content FROM revocation_file WHERE typeof(content) = 'blob'").fetchone()
    return Contents(damaged_lines={1: b""}) if row is None else decode_lines(row[0])


def _describe_damage(contents: Contents) -> list[str]:
    return [
        f"{FILE}: line {number} is damaged: {line[:SHOWN_BYTES_MAX].decode(errors='replace')!r}"
        for number, line in contents.damaged_lines.items()
    ]
