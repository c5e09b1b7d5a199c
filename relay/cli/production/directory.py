"""Writes the generated files, and records what it wrote so that a later run can recognize the user's edits."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Final

import msgspec

from relay.cli.production.project import OVERRIDES_FILE
from relay.cli.production.site import DIRECTORY, Site
from relay.config.loader.parsers import FILE_BYTES_MAX, read_text
from relay.errors import ConfigError
from relay.util.version import installed_major_version

RECORD_FILE: Final = "site.json"
HEADER: Final = f'# Written by "relay production". Make changes in the project\'s file or in {OVERRIDES_FILE}.\n'

FileName = Annotated[str, msgspec.Meta(pattern=r"^\w[\w.-]*$")]


class Record(msgspec.Struct, forbid_unknown_fields=True):
    """What one run tells the next. It holds no secret, so that it can be committed.

    Attributes:
        digests: The SHA-256 of each generated file.
        secrets: The paths of the generated secrets.
        major_version: The major version of relay that has written the files.
    """

    site: Site = msgspec.field(default_factory=Site)
    digests: dict[FileName, str] = {}
    secrets: list[str] = []
    major_version: int = 1  # Stored by relay 1.1: there is no version.


class Directory:
    """The generated directory of the project in ``root``.

    Attributes:
        previous: The record of the last run, or an empty one.
    """

    def __init__(self, root: Path) -> None:
        self.path = root / DIRECTORY
        self.previous = self._read_record()

    def refuse_to_lose_edits(self, files: Mapping[str, str]) -> None:
        """Raise ``ConfigError`` if ``write`` would replace or delete anything that the user has written."""
        edited = []
        for name in sorted({*files, *self.previous.digests}):
            file = self.path / name
            # A file can already have its new content if a run was interrupted before it wrote its record.
            expected = (self.previous.digests.get(name), _digest(_content(files.get(name, ""))))
            if file.exists() and _digest(file.read_bytes()) not in expected and not self._is_left_over(name):
                edited.append(str(file))
        if edited:
            raise ConfigError(
                f"nothing was written, because these files have been edited: {', '.join(edited)}; move changed "
                f"settings to {OVERRIDES_FILE}, and give --force to overwrite the files"
            )

    def has_own_file(self, name: str) -> bool:
        """Return whether the user has a file of this name that no run has ever written."""
        file = self.path / name
        return name not in self.previous.digests and file.exists() and not _is_generated(file)

    def write(self, files: Mapping[str, str], site: Site, secrets: list[str]) -> None:
        """Write ``files``, delete those of hosts that have left, and record the run."""
        record = Record(site, secrets=secrets, major_version=installed_major_version())
        for name, text in files.items():
            content = _content(text)
            (self.path / name).write_bytes(content)
            record.digests[name] = _digest(content)
        for name in self.previous.digests.keys() - files.keys():
            (self.path / name).unlink(missing_ok=True)
        (self.path / RECORD_FILE).write_bytes(msgspec.json.format(msgspec.json.encode(record)) + b"\n")

    def _is_left_over(self, name: str) -> bool:
        """Return whether a file is from a run that the user has undone, by restoring the others and the record."""
        is_unknown = bool(self.previous.digests) and name not in self.previous.digests
        return is_unknown and _is_generated(self.path / name)

    def _read_record(self) -> Record:
        file = self.path / RECORD_FILE
        if not file.exists():
            return Record()
        try:
            return msgspec.json.decode(read_text(str(file), FILE_BYTES_MAX, str(file)), type=Record)
        except msgspec.DecodeError as error:
            raise ConfigError(f"{file}: {error}; restore the file from version control") from None


def _is_generated(file: Path) -> bool:
    return file.read_bytes().startswith(HEADER.rstrip().encode())


def _content(text: str) -> bytes:
    return (HEADER + text).encode()


def _digest(content: bytes) -> str:
    return hashlib.sha256(content.replace(b"\r\n", b"\n")).hexdigest()  # git may have converted the line endings.
