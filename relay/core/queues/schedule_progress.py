"""Records how far each schedule has got, so that a node can tell a skipped run from one that was enqueued.

A run is *settled* once the node has enqueued it, or has logged that it was skipped. The time of each schedule's last
settled run is kept in a file. A node that shares its store cannot tell whether another one has enqueued a run. A shared
table would tell it, but each write to that takes a revision from the history that the keys' watchers rely on.

The store prevents repeats, and these times do so only if it has lost its data, so the file is not synced. If they are
lost, a skipped run goes unreported. A power cut just after a run can get that run reported as skipped.

Stored by relay 1.0: data without these times, for which the same holds.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from pathlib import Path
from typing import Final

import msgspec
from twisted.logger import Logger

FILE_NAME: Final = "schedule-progress.json"

log = Logger()


class ScheduleProgress:
    """The Unix time of each schedule's last settled run.

    Attributes:
        is_store_shared: Whether other nodes may have enqueued the runs that this one has missed.
        is_store_in_memory: Whether a restart makes the store forget the last runs.
    """

    def __init__(self) -> None:
        self.is_store_shared = False
        self.is_store_in_memory = False
        self._file: Path | None = None
        self._own: dict[str, float] = {}
        self._saved: dict[str, float] = {}

    def load(self, directory: Path) -> None:
        """Read the file, if there is an intact one."""
        self._file = directory / FILE_NAME
        with contextlib.suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
            self._own = msgspec.json.decode(self._file.read_bytes(), type=dict[str, float])
        self._saved = dict(self._own)

    def settled_s(self, name: str, horizon_s: float) -> float | None:
        """Return the time of the last settled run, or None if that is unknown.

        A time after ``horizon_s`` comes from a wrong clock, and is ignored.
        """
        time_s = self._own.get(name)
        return time_s if time_s is not None and time_s <= horizon_s else None

    def is_settled(self, name: str, at_s: float) -> bool:
        """Return whether the run that was due at ``at_s``, or a later one, is settled."""
        return at_s <= self._own.get(name, 0.0)

    def settle(self, name: str, until_s: float) -> None:
        """Record that the runs up to ``until_s`` are settled."""
        self._own[name] = until_s

    def keep_only(self, names: Collection[str]) -> None:
        """Forget the schedules that have been removed."""
        for name in self._own.keys() - names:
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
