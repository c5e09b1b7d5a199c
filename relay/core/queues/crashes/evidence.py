"""Collects the signs that a queue's previous leader has crashed: an unclean start, or the loss of another process."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

log = Logger()

TAKEOVER_S_MAX: Final = 300.0
"""A queue that is taken over later than this after a crash has had another leader meanwhile."""


class CrashEvidence:
    """Knows when this process last saw a sign of a crash.

    An empty file exists from the first delivery to a plugin until the process stops in order. It need not be synced,
    because it only has to outlive the process.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._noticed_at_s = -math.inf
        self._path: Path | None = None
        self._has_delivered = False

    def load(self, path: Path) -> None:
        """Find out from the file at ``path`` whether the previous run has crashed."""
        self._path = path
        if path.exists():
            self.note_crash()

    def note_crash(self) -> None:
        """Record that a process which may have led queues has ended without notice."""
        self._noticed_at_s = self._clock.seconds()

    def may_follow_crash(self, takeover_s: float) -> bool:
        """Return whether a crash may have caused a takeover. A node that hangs may be noticed only afterwards."""
        return abs(takeover_s - self._noticed_at_s) < TAKEOVER_S_MAX

    def note_delivery(self) -> None:
        """Create the file, unless this run has already tried to."""
        if self._has_delivered or self._path is None:
            return
        self._has_delivered = True
        try:
            self._path.touch(mode=0o600)
        except OSError as error:
            log.warn("a job that crashes this node may not be set aside: {error}", error=str(error))

    def note_clean_stop(self) -> None:
        """Delete the file."""
        path = self._path
        self._path = None
        if path is not None and path.exists():
            try:
                path.unlink()
            except OSError as error:
                log.warn("the next start will take this stop for a crash: {error}", error=str(error))
