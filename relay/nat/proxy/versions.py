"""The last tables that were in force, to go back to. They are kept in a file, so that a restart undoes no change.

The configuration's table becomes a new version whenever it differs from the one that the configuration had before, at
a start or at a reload. Otherwise what an operator has set stays in force.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from relay import errors
from relay.config.proxy import Table
from relay.util.atomic_write import atomic_write

VERSIONS_MAX: Final = 10
BY_FILE: Final = "the configuration"


class Version(msgspec.Struct, frozen=True):
    """``time``: Unix time, in seconds; ``what``: what was done, in words."""

    number: int
    time: float
    by: str
    what: str
    table: Table


class SavedVersions(msgspec.Struct, frozen=True):
    """``configured``: the table that the configuration had last."""

    configured: Table = Table()
    versions: tuple[Version, ...] = (Version(0, 0.0, BY_FILE, "no routes", Table()),)


class TableHistory:
    """``file`` None: nothing is written. Raises ``ConfigError`` for a file that cannot be read."""

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self.kept = SavedVersions()
        if file is not None and file.exists():
            try:
                self.kept = msgspec.json.decode(file.read_bytes(), type=SavedVersions)
            except (OSError, msgspec.DecodeError) as error:
                raise errors.ConfigError(f"{file}: {error}; remove it to go by the configuration alone") from None

    @property
    def newest(self) -> Version:
        """The one in force."""
        return self.kept.versions[-1]

    def get(self, number: int) -> Version:
        """Raises ``NotFound``."""
        for each in self.kept.versions:
            if each.number == number:
                return each
        first = self.kept.versions[0].number
        raise errors.NotFound(f"there is no version {number} of the table; {first} to {self.newest.number} are kept")

    def add(self, table: Table, time: float, by: str, what: str) -> None:
        """Make ``table`` the newest, unless it is. Raises ``Unavailable`` when that cannot be written down."""
        versions = self.kept.versions
        if table != self.newest.table:
            versions = (*versions, Version(self.newest.number + 1, time, by, what, table))[-VERSIONS_MAX - 1 :]
        kept = SavedVersions(table if by == BY_FILE else self.kept.configured, versions)
        if self._file is not None and kept != self.kept:
            try:
                self._file.parent.mkdir(parents=True, exist_ok=True)
                atomic_write(self._file, msgspec.json.encode(kept))
            except OSError as error:
                raise errors.Unavailable(f"{self._file} cannot be written: {error.strerror or error}") from None
        self.kept = kept
