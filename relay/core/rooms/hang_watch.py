"""Logs the name of a room whose callback hangs, so that operators can tell it from the rooms that share its fate."""

from __future__ import annotations

import threading
from typing import Final, NamedTuple

from twisted.logger import Logger

log = Logger()

POLL_S: Final = 1.0
BLOCKED_POLLS: Final = 3
"""Polls are counted instead of time, because a process that is suspended makes none."""


class Callback(NamedTuple):
    """One call of a room's method. Calls are told apart by identity."""

    room: str
    method: str


class HangWatch:
    """Watches ``running`` from a thread, because the reactor cannot report its own blockage."""

    def __init__(self) -> None:
        self.running: Callback | None = None
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="relay-room-hangs", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def stop(self) -> None:
        """End the thread, if it has started."""
        self._stopped.set()
        if self._thread.is_alive():
            self._thread.join()

    def _watch(self) -> None:
        previous = None
        polls = 0
        while not self._stopped.wait(POLL_S):
            callback = self.running
            polls = polls + 1 if callback is previous else 0
            previous = callback
            if callback is not None and polls == BLOCKED_POLLS:
                log.error(
                    "the room {room} is blocking this process in {method}; a callback must return at once",
                    room=callback.room,
                    method=callback.method,
                )
