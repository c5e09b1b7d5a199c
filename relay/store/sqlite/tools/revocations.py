"""Carries a single node's file of revoked tokens in an extra table of a backup."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Final

from relay.util.atomic_write import atomic_write

SCHEMA: Final = """
DROP TABLE IF EXISTS revocation_file;
CREATE TABLE revocation_file (content BLOB NOT NULL);
"""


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
        if not copy.execute("SELECT 1 FROM sqlite_master WHERE name = 'revocation_file'").fetchone():
            return
        (content,) = copy.execute("SELECT content FROM revocation_file").fetchone()
        copy.executescript("DROP TABLE revocation_file;")

    if file.exists():
        content += b"\n" + file.read_bytes()  # The node removes duplicate lines when it starts.
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    atomic_write(file, content)
