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
        self._authorities: dict[Authority, Callable[[str], bool]] = {}
        self._starting_until_s = 0.0
        self._readers: dict[object, tuple[TimerCall, str, Callable[[], object]]] = {}

    def add(self, authority: Authority, concerns: Callable[[str], bool] = lambda pattern: True) -> None:
        """Add an authority, while the node is being assembled. Only readers of patterns that it ``concerns`` wait."""
        self._authorities[authority] = concerns
        self._starting_until_s = self._hub.clock.seconds() + STARTING_S

    async def confirm(self) -> None:
        """Raise ``RelayError`` unless the process has every value that was acknowledged before the call."""
        for authority in self._authorities:
            await authority.confirm()

    def when_caught_up(self, pattern: str, read: Callable[[], object]) -> None:
        """Call ``read`` now, unless the process has just started and is behind. Then wait up to ``CATCH_UP_WAIT_S``."""
        if self._is_loading(pattern) and len(self._readers) < WAITING_READERS_MAX:
            key = object()
            timer = self._hub.wheel.call_later(CATCH_UP_WAIT_S, partial(self._release, key))
            self._readers[key] = timer, pattern, read
        else:
            read()

    def loading_ended(self) -> None:
        """Let those readers continue whose authorities have now loaded their values."""
        if all(authority.has_loaded for authority in self._authorities):
            self._starting_until_s = 0.0
        for key, (_, pattern, _) in list(self._readers.items()):
            if key in self._readers and not self._is_loading(pattern):
                self._release(key)

    def _is_loading(self, pattern: str) -> bool:
        if self._hub.clock.seconds() >= self._starting_until_s:
            return False
        return any(not authority.has_loaded and concerns(pattern) for authority, concerns in self._authorities.items())

    def _release(self, key: object) -> None:
        timer, _, read = self._readers.pop(key)
        timer.cancel()
        read()
