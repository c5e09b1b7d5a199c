"""Knows whether a process has all the last values that its node or cluster has acknowledged."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.util.timer_wheel import TimerCall

CATCH_UP_WAIT_S: Final = 1.9
"""How long a reader waits for a starting node. Celery reads its bindings as last values, and allows four seconds."""
WAITING_READERS_MAX: Final = 100_000
STARTING_S: Final = 60.0
"""A node that is still behind after this time no longer makes its readers wait."""


class Authority(Protocol):
    """Decides some of a process's last values: a Raft log, the leader of in-memory histories, worker 0 or Redis."""

    @property
    def has_loaded(self) -> bool:
        """Whether the process has received these values since it started, or has found that it cannot get them."""

    async def confirm(self) -> None:
        """Raise ``RelayError`` unless the process has each of these values that was acknowledged before the call."""


class Completeness:
    """The authorities of one process. A single process has none, and is always complete.

    Attributes:
        unshared_reason: Why other nodes can acknowledge values that no authority knows of, or "" if they cannot.
    """

    def __init__(self, hub: Hub) -> None:
        self.unshared_reason = ""
        self._hub = hub
        self._authorities: list[Authority] = []
        self._starting_until_s = 0.0
        self._readers: dict[object, tuple[TimerCall, Callable[[], object]]] = {}

    def add(self, authority: Authority) -> None:
        """Add an authority, while the node is being assembled."""
        self._authorities.append(authority)
        self._starting_until_s = self._hub.clock.seconds() + STARTING_S

    async def confirm(self) -> None:
        """Raise ``RelayError`` unless the process has every value that was acknowledged before the call."""
        for authority in self._authorities:
            await authority.confirm()

    def when_caught_up(self, read: Callable[[], object]) -> None:
        """Call ``read`` now, unless the process has just started and is behind. Then wait up to ``CATCH_UP_WAIT_S``."""
        if self._is_starting and len(self._readers) < WAITING_READERS_MAX:
            key = object()
            self._readers[key] = self._hub.wheel.call_later(CATCH_UP_WAIT_S, partial(self._release, key)), read
        else:
            read()

    def loading_ended(self) -> None:
        """Let the waiting readers continue, if every authority has now loaded its values."""
        if not self._is_starting:
            self._starting_until_s = 0.0
            for key in list(self._readers):
                self._release(key)

    @property
    def _is_starting(self) -> bool:
        if self._hub.clock.seconds() >= self._starting_until_s:
            return False
        return not all(authority.has_loaded for authority in self._authorities)

    def _release(self, key: object) -> None:
        timer, read = self._readers.pop(key)
        timer.cancel()
        read()
