"""Holds a member's requests back while a new session regains the seat, and releases them in their original order."""

from __future__ import annotations

from functools import partial

from relay import errors
from relay.client.runtime import OneShotEvent, Runtime


class HeldRequests:
    """The requests that wait for a seat in ``room``. Each has a number, which says when the program made it."""

    def __init__(self, runtime: Runtime, room: str, count_max: int) -> None:
        self._runtime = runtime
        self._room = room
        self._count_max = count_max
        self._releases: dict[int, OneShotEvent] = {}

    def __len__(self) -> int:
        """Count released requests too, until they run, so that a new request cannot overtake them."""
        return len(self._releases)

    async def wait(self, number: int, deadline: float) -> None:
        """Wait for ``release``. Raises ``DeadlineExceeded``, ``LimitExceeded`` or the error of ``fail``."""
        if len(self._releases) >= self._count_max:
            raise errors.LimitExceeded(
                f"too many requests are waiting for the seat in {self._room} (pending_max)", temporary=True
            )
        timeout = errors.DeadlineExceeded(
            f"the seat in {self._room} was not regained in time (request_timeout_s)", outcome="not_done"
        )
        released = self._releases[number] = OneShotEvent(self._runtime)
        timer = self._runtime.call_at(deadline, partial(released.fire, timeout))
        try:
            await released.wait()
        finally:
            timer.cancel()
            del self._releases[number]

    def release(self) -> None:
        """Let all requests continue, oldest first."""
        for _, released in sorted(self._releases.items()):
            released.fire()

    def fail(self, error: errors.RelayError) -> None:
        """Make all requests raise ``error``, oldest first."""
        for _, released in sorted(self._releases.items()):
            released.fire(error)
