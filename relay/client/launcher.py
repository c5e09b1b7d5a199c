"""Starts the application's callbacks. A client inside the node gives that job to the node."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, Literal, Protocol

from relay.client.runtime import Runtime, Task
from relay.wire.message import Message

CallbackKind = Literal["callback", "provider", "consumer"]
Step = Callable[..., Coroutine[Any, Any, None] | None]
"""Calls a callback, and handles its result or exception. It returns a coroutine if it has to wait for those."""


class Launcher(Protocol):
    """Starts the calls of one callback. ``message`` is the one that the call handles, if there is one."""

    def start(self, message: Message | None, step: Step, *args: Any) -> Task:
        """Call ``step``, and run the coroutine that it returns, if any, in the background."""

    def run(self, message: Message, step: Callable[..., Awaitable[None]], *args: Any) -> Awaitable[None]:
        """Call ``step``, and return an awaitable that runs it as a part of the caller's task."""


class _Finished:
    def cancel(self) -> None:
        """Do nothing."""


FINISHED: Final[Task] = _Finished()
"""The task of a step that did not have to wait."""


class DirectLauncher:
    """Calls callbacks directly, as a client outside the node does."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime

    def start(self, message: Message | None, step: Step, *args: Any) -> Task:
        coroutine = step(*args)
        return FINISHED if coroutine is None else self._runtime.spawn(coroutine)

    def run(self, message: Message, step: Callable[..., Awaitable[None]], *args: Any) -> Awaitable[None]:
        return step(*args)
