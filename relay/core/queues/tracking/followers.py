"""Wakes the requests that are waiting for a tracked job to change."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from twisted.internet.defer import Deferred

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.queues.queue import Queue


class Followers:
    """The waiting requests of one leader. The nodes that receive them limit their number.

    Attributes:
        waiting: The waiters, by realm, queue and job number. Hot paths call ``notify`` only if there are any.
    """

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self.waiting: dict[tuple[str, str, int], dict[Deferred[None], None]] = {}

    @contextmanager
    def watching(self, realm: str, name: str, number: int, timeout_s: float) -> Iterator[Deferred[None]]:
        """Provide a Deferred that fires when the job may have changed since the block began, or after ``timeout_s``."""
        key = realm, name, number
        changed: Deferred[None] = Deferred()
        waiters = self.waiting.setdefault(key, {})
        waiters[changed] = None
        timer = self._hub.wheel.call_later(timeout_s, lambda: _wake([changed]))
        try:
            yield changed
        finally:
            timer.cancel()
            del waiters[changed]
            if not waiters:
                del self.waiting[key]

    def notify(self, queue: Queue, number: int) -> None:
        """Wake a job's followers in the next reactor iteration, when the caller has finished changing the queue."""
        waiters = self.waiting.get((queue.realm, queue.name, number))
        if waiters:
            self._hub.clock.callLater(0, _wake, list(waiters))


def _wake(waiters: list[Deferred[None]]) -> None:
    for waiter in waiters:
        if not waiter.called:
            waiter.callback(None)
