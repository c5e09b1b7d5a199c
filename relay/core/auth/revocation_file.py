"""The file in the data directory that holds a node's revocations, one JSON object to a line::

    {"crc32c":"1c291ca3","format":2,"realm":"default","token":"b7c1"}

The checksum covers the rest of the line. Stored by relay 0.4: format 1, which has neither of the first two fields.

The file is only appended to or replaced atomically, so other workers can read it at any time. Nothing is appended to an
unfinished line. Only the last line can therefore be a torn write, and any other unreadable line is damage.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import attrs
import msgspec
from crc32c import crc32c
from twisted.logger import Logger

from relay.core.auth.revocation_entries import Revocation, decode_revocation
from relay.errors import ConfigError
from relay.util import platforms
from relay.util.atomic_write import PRIVATE_MODE, atomic_write, sync_directory

FILE: Final = "revoked.jsonl"
FORMAT: Final = 2

_CHECKSUM_FIELD: Final = b'{"crc32c":"'
_FORMAT_FIELD: Final = b'","format":'
_LINE: Final = re.compile(rb'\{"crc32c":"(?P<checksum>[0-9a-f]{8})",(?P<content>"format":(?P<format>\d+),.*)')

log = Logger()


@attrs.define
class Contents:
    """What a file holds.

    Attributes:
        damaged_lines: The lines that may have held a confirmed revocation, by number.
        torn_lines: The numbers of the lines whose write did not finish. Their revocations were never confirmed.
        needs_migration: Whether the file has lines of format 1.
    """

    entries: list[Revocation] = attrs.Factory(list)
    damaged_lines: dict[int, bytes] = attrs.Factory(dict)
    torn_lines: list[int] = attrs.Factory(list)
    needs_migration: bool = False


class RevocationFile:
    """Reads and writes the file. The methods block, raise ``OSError``, and must be called one at a time.

    Attributes:
        line_count: The number of entries in the file, including those that are outdated.
    """

    def __init__(self, directory: Path) -> None:
        self.path = directory / FILE
        self.line_count = 0

    def read(self) -> Contents:
        """Return the contents. Raises ``ConfigError`` if the file is damaged or has a newer format."""
        contents = read_file(self.path)
        if contents.damaged_lines:
            raise ConfigError(
                f"{self.path}: line {min(contents.damaged_lines)} is damaged, so a revoked token could log in; run "
                f"`relay store repair {self.path.parent}`, and revoke again what it reports as lost"
            )
        for number in contents.torn_lines:
            log.warn("{file}:{number}: not a revocation; the line is ignored", file=str(self.path), number=number)
        self.line_count = len(contents.entries)
        return contents

    def append(self, entries: list[Revocation]) -> None:
        """Add entries and sync them."""
        if not entries:
            return
        is_new = not self.path.exists()
        if is_new:
            self.path.touch(PRIVATE_MODE)
        else:
            self._remove_torn_line()
        with self.path.open("ab") as out:
            out.write(encode_lines(entries))
            out.flush()
            platforms.sync_file(out.fileno())
        if is_new:
            sync_directory(self.path.parent)
        self.line_count += len(entries)

    def replace(self, entries: list[Revocation]) -> None:
        """Replace the contents atomically."""
        write_file(self.path, encode_lines(entries))
        self.line_count = len(entries)

    def _remove_torn_line(self) -> None:
        with self.path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - 1))
            if file.read() in (b"", b"\n"):
                return
        complete, newline, last_line = self.path.read_bytes().rpartition(b"\n")
        # If the file were truncated instead, a worker could read the torn line followed by a part of the next one.
        write_file(self.path, complete + newline + encode_lines(_salvage(last_line)))


def read_file(path: Path) -> Contents:
    """Decode a file, which may be missing. Raises ``OSError``, and the errors of ``decode_lines``."""
    return decode_lines(path.read_bytes() if path.exists() else b"")


def write_file(path: Path, content: bytes) -> None:
    """Replace a file atomically. It keeps its permissions, and a new one is private. Raises ``OSError``."""
    atomic_write(path, content, mode=PRIVATE_MODE, permissions_of=path.stat() if path.exists() else None)


def encode_lines(entries: Iterable[Revocation]) -> bytes:
    """Encode entries in the current format."""
    lines = []
    for entry in entries:
        content = b'"format":%d,%b' % (FORMAT, msgspec.json.encode(entry).removeprefix(b"{"))
        lines.append(b'%b%08x",%b\n' % (_CHECKSUM_FIELD, crc32c(content), content))
    return b"".join(lines)


def decode_lines(data: bytes) -> Contents:
    """Decode a file of either format. Raises ``ConfigError`` if it has a newer one."""
    # Either field suffices, so that damage to one cannot make the file pass for format 1.
    has_checksums = _CHECKSUM_FIELD in data or _FORMAT_FIELD in data
    contents = Contents(needs_migration=bool(data) and not has_checksums)
    lines = data.split(b"\n")
    for number, line in enumerate(lines, 1):
        if not line:
            continue
        entry = _decode_line(line)
        if entry is None and not (_CHECKSUM_FIELD in line or _FORMAT_FIELD in line):
            entry = _decode_json(line)
            contents.needs_migration |= entry is not None
        if entry is not None:
            contents.entries.append(entry)
            continue

        contents.entries += _salvage(line)
        if has_checksums and number < len(lines):
            contents.damaged_lines[number] = line
        else:
            contents.torn_lines.append(number)  # Format 1 kept its torn lines, and appended after them.
    return contents


def _decode_line(line: bytes) -> Revocation | None:
    match = _LINE.fullmatch(line)
    if match is None or int(match["checksum"], 16) != crc32c(match["content"]):
        return None
    if int(match["format"]) > FORMAT:
        raise ConfigError(f"{FILE} has format {int(match['format'])}, from a newer relay; upgrade relay to read it")
    return _decode_json(line)


def _decode_json(line: bytes) -> Revocation | None:
    try:
        return decode_revocation(line)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None


def _salvage(line: bytes) -> list[Revocation]:
    """Return the intact entries in a line in which another byte may have taken the place of a newline."""
    pieces = [_CHECKSUM_FIELD + rest for rest in line.split(_CHECKSUM_FIELD)[1:]]
    entries = (_decode_line(piece) or _decode_line(piece[:-1]) for piece in pieces)
    return [entry for entry in entries if entry is not None]
