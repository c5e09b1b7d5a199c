"""Reports a problem while the store has no room for the results of tracked jobs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from twisted.internet.interfaces import IReactorTime

from relay.interfaces.problems import Problem

PROBLEM_S: Final = 300.0
"""How long the problem lasts after a refusal, unless it becomes clear sooner that there is room."""
NAMED_QUEUES_MAX: Final = 5
CAUSE: Final = "the results of tracked jobs have no room"
REMEDY: Final = (
    "run `relay admin queue purge-results`, or raise the queue's bytes_max or the store's limit; "
    "the log says which one is reached"
)


class _Refusal(NamedTuple):
    at_s: float
    size: int


class RefusedResults:
    """Remembers a few of the queues that have recently had a result refused."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._latest: dict[tuple[str, str], _Refusal] = {}

    def note_refused(self, realm: str, queue: str, size: int) -> None:
        """Record that a result of ``size`` bytes had no room."""
        self._expire()
        if (realm, queue) in self._latest or len(self._latest) < NAMED_QUEUES_MAX:
            self._latest[realm, queue] = _Refusal(self._clock.seconds(), size)

    def note_stored(self, realm: str, queue: str, size: int) -> None:
        """End a queue's problem if a result has been stored that is no smaller than the refused one."""
        refusal = self._latest.get((realm, queue))
        if refusal is not None and size >= refusal.size:
            self.forget(realm, queue)

    def forget(self, realm: str, queue: str) -> None:
        """End a queue's problem, if it has one."""
        self._latest.pop((realm, queue), None)

    def hand_over(self, is_lost: Callable[[str, str], bool]) -> None:
        """Leave the queues for which ``is_lost(realm, name)`` is true for their new leader to report."""
        self._latest = {key: refusal for key, refusal in self._latest.items() if not is_lost(*key)}

    def problems(self) -> Iterator[Problem]:
        """Yield one problem for all of the queues. Only operators see their names."""
        self._expire()
        if self._latest:
            queues = ", ".join(f"queue {queue!r} of realm {realm!r}" for realm, queue in sorted(self._latest))
            yield Problem("capacity", f"{CAUSE} in {queues}; {REMEDY}", public_message=f"{CAUSE}; {REMEDY}")

    def _expire(self) -> None:
        oldest_s = self._clock.seconds() - PROBLEM_S
        self._latest = {key: refusal for key, refusal in self._latest.items() if refusal.at_s > oldest_s}
