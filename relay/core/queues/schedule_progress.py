"""Records how far each schedule has got, so that a node can tell a skipped run from one that was enqueued.

A run is *settled* once a node has enqueued it, or has logged that it was skipped. Every node keeps the time of each
schedule's last settled run in a file. The nodes of a cluster, or on the Redis store, also keep it in a shared table, so
that a node does not report the runs that others have enqueued while it was down.

Only the log depends on these times, so the file is not synced. If they are lost, a skipped run goes unreported. A power
cut just after a run can get that run reported as skipped, and so can a release up to 1.0.0, which records nothing.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from pathlib import Path
from typing import Final

import msgspec
from twisted.logger import Logger

from relay.core.internode.interfaces import ISynchronizedTables

FILE_NAME: Final = "schedule-progress.json"
TABLE: Final = "schedule_progress"

log = Logger()


class _Row(msgspec.Struct, frozen=True):
    name: str
    settled_s: float


class ScheduleProgress:
    """The Unix time of each schedule's last settled run."""

    def __init__(self) -> None:
        self._file: Path | None = None
        self._own: dict[str, float] = {}
        self._saved: dict[str, float] = {}
        self._shared: dict[str, float] = {}

    def load(self, directory: Path) -> None:
        """Read the file, if there is an intact one."""
        self._file = directory / FILE_NAME
        with contextlib.suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
            self._own = msgspec.json.decode(self._file.read_bytes(), type=dict[str, float])
        self._saved = dict(self._own)

    def settled_s(self, name: str, horizon_s: float) -> float | None:
        """Return the time of the last run that any node has settled, or None if that is unknown.

        A time after ``horizon_s`` comes from a wrong clock, and is ignored.
        """
        times = (self._own.get(name), self._shared.get(name))
        return max((time for time in times if time is not None and time <= horizon_s), default=None)

    def settle(self, name: str, until_s: float, tables: ISynchronizedTables | None) -> None:
        """Record that the runs up to ``until_s`` are settled. Raises ``Full``."""
        self._own[name] = until_s
        if tables is not None and self._shared.get(name) != until_s:
            tables.want(TABLE, name, msgspec.json.encode(_Row(name, until_s)))

    def keep_only(self, names: Collection[str], tables: ISynchronizedTables | None) -> None:
        """Forget the schedules that have been removed. Raises ``Full``."""
        for name in self._own.keys() - names:
            if tables is not None and name in self._shared:
                tables.want(TABLE, name, None)
            del self._own[name]

    def save(self) -> None:
        """Write the file, if anything has changed."""
        if self._file is None or self._saved == self._own:
            return
        try:
            self._file.write_bytes(msgspec.json.encode(self._own))
        except OSError as error:
            log.warn("skipped runs of schedules may go unreported after the next restart: {error}", error=str(error))
        else:
            self._saved = dict(self._own)

    def row_changed(self, value: bytes | None, before: bytes | None) -> None:
        """Follow a change of the shared table."""
        if value is not None:
            row = msgspec.json.decode(value, type=_Row)
            self._shared[row.name] = row.settled_s
        elif before is not None:
            self._shared.pop(msgspec.json.decode(before, type=_Row).name, None)
