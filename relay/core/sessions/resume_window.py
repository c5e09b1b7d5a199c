"""The time for which a disconnected session waits for its client."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from relay.util.timer_wheel import TimerEntry

if TYPE_CHECKING:
    from relay.core.hub import Hub

EXTENSION_S_MAX: Final = 120.0
"""The most by which a window is extended, so that a node which stays overloaded still frees abandoned sessions."""


class ResumeWindow(TimerEntry):
    """Calls ``on_expired`` after ``window_s``, not counting the time in which the node may have kept the client out."""

    __slots__ = ("_busy_s", "_held_until_s", "_hub", "_latest_s", "_on_expired", "opened_s")

    def __init__(self, hub: Hub, window_s: float, on_expired: Callable[[], object]) -> None:
        super().__init__()
        self._hub = hub
        self._on_expired = on_expired
        self._busy_s = hub.overload.busy_s
        self._held_until_s = 0.0
        self.opened_s = hub.clock.seconds()
        self._latest_s = self.opened_s + window_s + EXTENSION_S_MAX
        hub.wheel.add(self, window_s)

    def hold(self, seconds: float) -> None:
        """Stay open for at least ``seconds`` from now, because the client has been asked to try again."""
        self._held_until_s = max(self._held_until_s, self._hub.clock.seconds() + seconds)

    def expire(self) -> None:
        """Extend the window if the client is owed more time, and otherwise end it."""
        hub = self._hub
        now_s = hub.clock.seconds()
        owed_s = max(hub.overload.busy_s - self._busy_s, self._held_until_s - now_s)
        self._busy_s = hub.overload.busy_s

        extension_s = min(owed_s, self._latest_s - now_s)
        if extension_s > 0:
            hub.wheel.add(self, extension_s)
        else:
            self._on_expired()
