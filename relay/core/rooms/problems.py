"""Remembers for a while that a room could not be saved or restored, so that operators see it as a problem."""

from __future__ import annotations

from typing import Final

from twisted.internet.interfaces import IReactorTime

from relay.interfaces.problems import Problem

SHOWN_S: Final = 300.0
DETAIL_CHARACTERS_MAX: Final = 500


class RoomProblems:
    """Keeps the latest failure of each kind for a limited time."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._latest: dict[str, tuple[Problem, float]] = {}

    def report(self, summary: str, detail: str, shown_s: float = SHOWN_S) -> None:
        """Record a failure. ``summary`` identifies its kind and is public, so only ``detail`` may quote a state."""
        line = " ".join(detail.split())[:DETAIL_CHARACTERS_MAX]
        problem = Problem("application", f"{summary}: {line}", public_message=summary)
        self._latest[summary] = problem, self._clock.seconds() + shown_s

    def current(self) -> list[Problem]:
        """Return the problems that have occurred recently."""
        now = self._clock.seconds()
        return [problem for problem, expires_at in self._latest.values() if now < expires_at]
