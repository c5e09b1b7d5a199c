"""The file in the data directory that holds a node's revocations, one JSON object to a line."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec
from twisted.logger import Logger

from relay.core.auth.revocation_entries import Revocation, decode_revocation
from relay.util import platforms
from relay.util.atomic_write import atomic_write, sync_directory

FILE: Final = "revoked.jsonl"

log = Logger(namespace="relay.core.auth.revocations")


class RevocationFile:
    """Reads and writes the file. The methods block, raise ``OSError``, and must be called one at a time.

    Attributes:
        line_count: The number of lines, including those that are outdated or malformed.
    """

    def __init__(self, directory: Path) -> None:
        self.path = directory / FILE
        self.line_count = 0

    def read(self) -> list[Revocation]:
        """Return the entries."""
        data = self.path.read_bytes() if self.path.exists() else b""
        entries = []
        for number, line in enumerate(data.splitlines(), 1):
            if not line:
                continue
            self.line_count += 1
            try:
                entries.append(decode_revocation(line))
            except (msgspec.DecodeError, UnicodeDecodeError):
                # A crash during a write can leave a partial line. That revocation was never confirmed.
                log.warn("{file}:{number}: not a revocation; the line is ignored", file=str(self.path), number=number)
        return entries

    def append(self, entries: list[Revocation]) -> None:
        """Add entries and sync them."""
        if not entries:
            return
        is_new = not self.path.exists()
        with self.path.open("ab") as out:
            out.write(b"\n" + _encode(entries))  # The newline isolates any partial line left by a full disk.
            out.flush()
            platforms.sync_file(out.fileno())
        if is_new:
            sync_directory(self.path.parent)
        self.line_count += len(entries)

    def replace(self, entries: list[Revocation]) -> None:
        """Replace the contents atomically."""
        atomic_write(self.path, _encode(entries))
        self.line_count = len(entries)


def _encode(entries: Iterable[Revocation]) -> bytes:
    return b"".join(msgspec.json.encode(entry) + b"\n" for entry in entries)
