"""Knows whether a process has all the last values that its node or cluster has acknowledged.

A view has that confirmed. A request for last values only waits briefly while a node catches up after its start, and
is marked ``stale`` if values may be missing. A subscription never waits, because programs rely on its last values
preceding its live events.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from relay.core.hub import Hub

CATCH_UP_WAIT_S: Final = 1.8
"""How long a reader waits for a starting node. Celery reads its bindings as last values, and allows four seconds."""
CHECK_INTERVAL_S: Final = 0.05
WAITING_READERS_MAX: Final = 100_000


class Authority(Protocol):
    """Decides some of a process's last values: a Raft log, the leader of in-memory histories, worker 0 or Redis."""

    async def confirm(self) -> None:
        """Raise ``RelayError`` unless the process has each of these values that was acknowledged before the call."""


class Completeness:
    """The authorities of one process. A single process has none, and is always complete.

    Attributes:
        unshared_reason: Why other nodes can acknowledge values that no authority knows of, or "" if they cannot.
        is_catching_up: Returns whether the node has just started, and is behind its cluster.
    """

    def __init__(self, hub: Hub) -> None:
        self.unshared_reason = hub.stores.unshared_values_reason
        self.is_catching_up: Callable[[], bool] = lambda: False
        self._hub = hub
        self._authorities: list[Authority] = []
        self._stale_conditions: list[Callable[[], bool]] = []
        self._readers: deque[tuple[float, Callable[[], object]]] = deque()
        self._is_checking = False

    def add(self, authority: Authority) -> None:
        """Add an authority, while the node is being assembled."""
        self._authorities.append(authority)

    async def confirm(self) -> None:
        """Raise ``RelayError`` unless the process has every value that was acknowledged before the call."""
        for authority in self._authorities:
            await authority.confirm()

    @property
    def is_stale(self) -> bool:
        """Whether the process knows, without asking, that it may lack values."""
        reachability = self._hub.reachability
        is_cut_off = reachability is not None and reachability.is_cut_off()
        # After a pause, it can get a request before it has noticed what it has missed.
        was_paused = self._hub.remote_nodes is not None and self._hub.remote_nodes.was_paused()
        return is_cut_off or was_paused or any(condition() for condition in self._stale_conditions)

    def mark_stale_while(self, condition: Callable[[], bool]) -> None:
        """Add a function that returns True while the process may lack values."""
        self._stale_conditions.append(condition)

    def delay_readers_while(self, is_catching_up: Callable[[], bool]) -> None:
        """Set the function that says whether the node is catching up, while the node is being assembled."""
        self.is_catching_up = is_catching_up

    def when_caught_up(self, read: Callable[[], object]) -> None:
        """Call ``read`` now, unless the node is catching up. Then wait for that, up to ``CATCH_UP_WAIT_S``."""
        must_wait = bool(self._readers) or self.is_catching_up()  # A reader does not overtake those before it.
        if must_wait and len(self._readers) < WAITING_READERS_MAX:
            self._readers.append((self._hub.clock.seconds() + CATCH_UP_WAIT_S, read))
            self._check_soon()
        else:
            read()

    def _check_soon(self) -> None:
        if not self._is_checking:
            self._is_checking = True
            self._hub.wheel.call_later(CHECK_INTERVAL_S, self._release_readers)

    def _release_readers(self) -> None:
        self._is_checking = False
        if not self._readers:
            return
        self._check_soon()
        is_catching_up = self.is_catching_up()
        while self._readers:
            deadline_s, read = self._readers[0]
            if is_catching_up and self._hub.clock.seconds() < deadline_s:
                return
            self._readers.popleft()
            read()
