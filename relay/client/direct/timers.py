"""Named timers and tasks that are cancelled together when their owner closes."""

from __future__ import annotations

from collections.abc import Callable

from relay.client.runtime import Runtime, Task


class Timers:
    """A set of named timers and tasks. Adding one cancels the previous one with the same name."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._tasks: dict[str, Task] = {}
        self._stopped = False

    def after(self, name: str, seconds: float, call: Callable[[], None]) -> None:
        """Schedule ``call()`` to run in ``seconds``."""
        self.keep(name, self._runtime.call_at(self._runtime.now() + seconds, call))

    def keep(self, name: str, task: Task) -> None:
        """Add a running task under ``name``."""
        if self._stopped:
            task.cancel()
            return
        previous = self._tasks.get(name)
        self._tasks[name] = task
        if previous is not None:
            previous.cancel()

    def stop(self) -> None:
        """Cancel all timers and tasks, including any that are added later."""
        self._stopped = True
        for task in list(self._tasks.values()):
            task.cancel()
        self._tasks.clear()  # A timer that has fired still refers to its function, and so to the owner.
