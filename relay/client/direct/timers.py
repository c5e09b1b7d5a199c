"""What waits for one object of a conversation, and ends with it."""

from __future__ import annotations

from collections.abc import Callable

from relay.client.runtime import Runtime, Task


class Timers:
    """Timers and tasks by name: a new one takes the place of the last."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._tasks: dict[str, Task] = {}
        self._over = False

    def after(self, name: str, seconds: float, call: Callable[[], None]) -> None:
        """``call()`` then."""
        self.keep(name, self._runtime.call_at(self._runtime.now() + seconds, call))

    def keep(self, name: str, task: Task) -> None:
        """Cancel it with the others."""
        last = task if self._over else self._tasks.get(name)
        self._tasks[name] = task
        if last is not None:
            last.cancel()

    def stop(self) -> None:
        """Cancel all, also those to come."""
        self._over = True
        for task in list(self._tasks.values()):
            task.cancel()
