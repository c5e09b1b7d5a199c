"""Tells watches when their node can no longer learn of changes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime

from relay.errors import Full, RelayError, Unavailable
from relay.interfaces import IRaftGroup

INTERVAL_S: Final = 2.0

Observer = Callable[[Unavailable], object]


def as_unavailable(error: RelayError) -> Unavailable:
    """Convert the error of a read barrier to the one that ends a watch."""
    return Unavailable(f"this node cannot follow the key-value store ({error}); watch on another node")


class MajorityCheck:
    """Repeats a read barrier while there are observers, and tells them when it fails.

    All observers share one barrier. Asking whether a leader is known would be cheaper, but a learner that is cut off
    still knows its last leader.
    """

    def __init__(self, group: IRaftGroup, clock: IReactorTime) -> None:
        self._group = group
        self._clock = clock
        self._observers: dict[Observer, None] = {}
        self._timer: IDelayedCall | None = None
        self._is_checking = False

    def add(self, observer: Observer) -> None:
        """Call ``observer`` after each failed check, until it is removed."""
        self._observers[observer] = None
        self._schedule()

    def remove(self, observer: Observer) -> None:
        """Remove ``observer``, if it was added."""
        self._observers.pop(observer, None)
        if not self._observers and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _schedule(self) -> None:
        if self._observers and self._timer is None and not self._is_checking:
            self._timer = self._clock.callLater(INTERVAL_S, self._check)

    def _check(self) -> None:
        self._timer = None
        self._is_checking = True
        self._group.read_index(self._checked)

    def _checked(self, _: None, error: RelayError | None) -> None:
        self._is_checking = False
        if error is not None and not isinstance(error, Full):  # Too many pending reads say nothing about the majority.
            for observer in list(self._observers):
                observer(as_unavailable(error))
        self._schedule()
