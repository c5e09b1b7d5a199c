"""Remembers for a while that a room could not be saved or restored, so that operators see it as a problem."""

from __future__ import annotations

from typing import Final

from twisted.internet.interfaces import IReactorTime

from relay.interfaces.problems import Problem
from relay.util.bounded_table import BoundedTable

SHOWN_S: Final = 300.0
DETAIL_CHARACTERS_MAX: Final = 500
ROOMS_PER_KIND_MAX: Final = 100


class RoomProblems:
    """Keeps the latest failures of each kind for a limited time. A room is identified by its realm and name."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._by_summary: dict[str, BoundedTable[tuple[str, str] | None, tuple[Problem, float]]] = {}

    def report(self, summary: str, detail: str, shown_s: float = SHOWN_S, room: tuple[str, str] | None = None) -> None:
        """Record a failure. ``summary`` identifies its kind and is public, so only ``detail`` may quote a state."""
        line = " ".join(detail.split())[:DETAIL_CHARACTERS_MAX]
        problem = Problem("application", f"{summary}: {line}", public_message=summary)
        failures = self._by_summary.setdefault(summary, BoundedTable(ROOMS_PER_KIND_MAX))
        failures.put_newest(room, (problem, self._clock.seconds() + shown_s))

    def has_recent_failure(self, room: tuple[str, str]) -> bool:
        """Return whether a failure that was reported for ``room`` has neither expired nor been withdrawn."""
        now = self._clock.seconds()
        reports = (failures[room] for failures in self._by_summary.values() if room in failures)
        return any(now < expires_at for _problem, expires_at in reports)

    def withdraw(self, room: tuple[str, str]) -> None:
        """Forget the failures that were reported for ``room``."""
        for failures in self._by_summary.values():
            failures.pop(room, None)

    def current(self) -> list[Problem]:
        """Return the latest problem of each kind that has occurred recently."""
        now = self._clock.seconds()
        latest = (next(reversed(failures.values())) for failures in self._by_summary.values() if failures)
        return [problem for problem, expires_at in latest if now < expires_at]
