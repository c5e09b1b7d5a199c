"""The application's callbacks, called so that what they raise harms nobody else."""

from __future__ import annotations

import inspect
from asyncio import CancelledError
from collections.abc import Awaitable, Callable
from typing import Any, Final

from relay.client.events import Event
from relay.client.log_throttle import ErrorLogThrottle
from relay.client.protocol.effects import Changed
from relay.client.runtime import Runtime, Task
from relay.errors import RelayError

RAISED: Final = (Exception, CancelledError)
"""What a plain function of the application may raise in a client that lives on; to ``result()`` of a cancelled task
asyncio would close the connection. What ends a program (``sys.exit()``) is the program's."""


class Callbacks:
    """``on_state``, ``on_gap``, ``on_notice``, ``on_unclaimed`` and ``on_recovered`` are described at
    ``relay.client.api.open_client``."""

    def __init__(
        self,
        runtime: Runtime,
        on_state: Callable[[Changed], Any] | None = None,
        on_gap: Callable[[int], Any] | None = None,
        on_notice: Callable[[str, RelayError], Any] | None = None,
        on_unclaimed: Callable[[Event], Any] | None = None,
        on_recovered: Callable[[str, bool], Any] | None = None,
    ) -> None:
        self.on_state = on_state
        self.on_gap = on_gap
        self.on_unclaimed = on_unclaimed
        self.on_recovered = on_recovered
        self._on_notice = on_notice
        self._runtime = runtime
        self._reports = ErrorLogThrottle(runtime.now)

    def call(self, callback: Callable[..., Any] | None, *args: object) -> None:
        """Call ``callback``, if there is one. What it raises is reported; a coroutine goes on in the background."""
        if callback is not None:
            result = self.begin(callback, *args)
            if result is not None:
                self.spawn(result, f"the callback {callback!r}")

    def begin(self, callback: Callable[..., Any], *args: object) -> Awaitable[Any] | None:
        """Call ``callback``; what is left of it to be awaited, if anything. What it raises is reported."""
        try:
            result = callback(*args)
        except RAISED as error:  # the application's code may raise anything; it is reported
            self.report(f"the callback {callback!r}", error)
            return None
        return result if inspect.isawaitable(result) else None

    def notice(self, name: str, error: RelayError) -> None:
        """Something failed that nobody waits for."""
        if self._on_notice is None:
            self.report(name or "a message without answer", error)
        else:
            self.call(self._on_notice, name, error)

    async def guard(self, awaitable: Awaitable[Any], what: str) -> None:
        """Wait for ``awaitable``; what it raises is reported."""
        try:
            await awaitable
        except Exception as error:  # noqa: BLE001 - as above
            self.report(what, error)

    def spawn(self, awaitable: Awaitable[Any], what: str) -> Task:
        """Wait for ``awaitable`` in the background; what it raises is reported."""
        return self._runtime.spawn(self.guard(awaitable, what))

    def report(self, what: str, error: BaseException) -> None:
        """To the event loop's log; not every one of many."""
        others = self._reports.due(f"{what} {type(error).__name__}")
        if others is not None:
            self._runtime.report(what + others, error)
