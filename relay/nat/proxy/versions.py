"""Stores recent versions of the proxy's routing table in a file, for rollback and to survive restarts.

The table can be changed in two places: in the configuration file, and at run time through the admin API. At start-up or
reload, the configuration file's table becomes a new version only if it differs from the table that was last loaded from
that file. Otherwise, the latest run-time change stays active.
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
    """One version of the table. ``time`` is Unix time in seconds, and ``what`` describes the change."""

    number: int
    time: float
    by: str
    what: str
    table: Table


class SavedVersions(msgspec.Struct, frozen=True):
    """The content of the history file. ``configured`` is the table last seen in the configuration file."""

    configured: Table = Table()
    versions: tuple[Version, ...] = (Version(number=0, time=0.0, by=BY_FILE, what="no routes", table=Table()),)


class TableHistory:
    """The version history of the routing table.

    If ``file`` is None, the history is kept only in memory. If the file is unreadable, ``ConfigError`` is raised.
    """

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self.saved = SavedVersions()
        if file is not None and file.exists():
            try:
                self.saved = msgspec.json.decode(file.read_bytes(), type=SavedVersions)
            except (OSError, msgspec.DecodeError) as error:
                raise errors.ConfigError(f"{file}: {error}; remove it to use only the configuration") from None

    @property
    def newest(self) -> Version:
        """The active version."""
        return self.saved.versions[-1]

    def get(self, number: int) -> Version:
        """Return version ``number``. Raises ``NotFound``."""
        for version in self.saved.versions:
            if version.number == number:
                return version
        first = self.saved.versions[0].number
        raise errors.NotFound(f"there is no version {number} of the table; {first} to {self.newest.number} are kept")

    def add(self, table: Table, time: float, by: str, description: str) -> None:
        """Add ``table`` as a new version if it differs from the newest. Raises ``Unavailable`` if saving fails."""
        versions = self.saved.versions
        if table != self.newest.table:
            version = Version(self.newest.number + 1, time, by, description, table)
            versions = (*versions[-VERSIONS_MAX:], version)
        configured = table if by == BY_FILE else self.saved.configured
        saved = SavedVersions(configured, versions)

        if self._file is not None and saved != self.saved:
            try:
                self._file.parent.mkdir(parents=True, exist_ok=True)
                atomic_write(self._file, msgspec.json.encode(saved))
            except OSError as error:
                raise errors.Unavailable(f"{self._file} cannot be written: {error.strerror or error}") from None
        self.saved = saved
