"""Keeps other jobs away from the last attempt of a job that has shared several crashes, the *suspect*.

    the plugins' running jobs end ─▶ the suspect runs alone ─▶ other jobs start again, but no other suspect
         (``DRAIN_S_MAX``)               (``ALONE_S_MAX``)

Both waits are limited, because a job may be long, or may wait for another job. A leader controls only its own queues,
so it runs a suspect in its own process if it can. Two leaders' suspects then never meet.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from relay.core.queues.window import LEASED, SETTLING

if TYPE_CHECKING:
    from relay.core.queues.consumers import Consumer
    from relay.core.queues.registry import QueueRegistry
    from relay.core.queues.window import WindowEntry

DRAIN_S_MAX: Final = 10.0
ALONE_S_MAX: Final = 60.0
POLL_S: Final = 0.1


class Isolation:
    """Runs one suspect at a time. It polls, so that the usual path of a settlement need not know of it.

    Attributes:
        suspect: The job that is having its last attempt, or None.
    """

    def __init__(self, registry: QueueRegistry) -> None:
        self.suspect: WindowEntry | None = None
        self._registry = registry
        self._neighbours: list[WindowEntry] = []
        self._start_suspect: Callable[[], None] | None = None
        self._deadline_s = 0.0
        self._parked: dict[Consumer, None] = {}
        self._is_polling = False

    @property
    def is_exclusive(self) -> bool:
        """Whether no other job may go to a plugin now."""
        if self.suspect is None:
            return False
        return self._start_suspect is not None or self._registry.clock.seconds() < self._deadline_s

    def begin(self, suspect: WindowEntry, start: Callable[[], None]) -> None:
        """Call ``start`` once the plugins' other jobs have ended. ``suspect`` must be leased."""
        self.suspect = suspect
        self._start_suspect = start
        self._deadline_s = self._registry.clock.seconds() + DRAIN_S_MAX
        self._neighbours = [
            entry
            for queue in self._registry.queues.values()
            for consumer in queue.consumers or ()
            if consumer.is_in_process
            for entry in consumer.held.values()
            if entry is not None and entry is not suspect
        ]
        self._poll_later()

    def park(self, consumer: Consumer) -> None:
        """Skip a consumer whose turn it is, and put it back into its queue's rotation later."""
        consumer.queue.skip_turn()
        self._parked[consumer] = None
        self._poll_later()

    def _poll_later(self) -> None:
        if not self._is_polling:
            self._is_polling = True
            self._registry.wheel.call_later(POLL_S, self._poll)

    def _poll(self) -> None:
        self._is_polling = False
        if self.suspect is not None and _is_running(self.suspect):
            self._start_if_due()
            self._poll_later()
        else:
            self.suspect = self._start_suspect = None
            self._neighbours = []
        if not self.is_exclusive:
            self._resume_parked()

    def _start_if_due(self) -> None:
        start = self._start_suspect
        now_s = self._registry.clock.seconds()
        if start is None or (now_s < self._deadline_s and any(map(_is_running, self._neighbours))):
            return
        self._start_suspect = None
        self._deadline_s = now_s + ALONE_S_MAX
        start()

    def _resume_parked(self) -> None:
        parked = self._parked
        self._parked = {}
        for consumer in parked:
            queue = consumer.queue
            if consumer in (queue.consumers or ()):
                queue.join(consumer)
                queue.run()


def _is_running(entry: WindowEntry) -> bool:
    """Return whether a crash would count against a job, as it does until the job's end has been stored."""
    return entry.state in (LEASED, SETTLING) and entry.queue.find_entry(entry.number) is entry
