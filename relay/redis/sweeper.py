"""Deletes expired data from Redis in bounded steps, without keeping Redis busy.

Each store has a *step*, which deletes a limited amount and returns whether there is more. The process that looks after
the data calls ``Sweeper.sweep`` with it periodically. Usually one step is enough. Otherwise the sweeper works off the
backlogs of all stores in turn, one step at a time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from twisted.internet.interfaces import IReactorTime

from relay.redis.state.poller import Poller

Step = Callable[[], Awaitable[bool]]


class Sweeper:
    """Repeats the steps that have more to delete, while ``poller`` is started."""

    def __init__(self, clock: IReactorTime) -> None:
        self.poller = Poller(self._continue_oldest, clock, interval_s=None)
        self._backlog: dict[str, Step] = {}

    async def sweep(self, name: str, step: Step) -> None:
        """Run a step for the data called ``name``, unless it is waiting for its turn. Raises ``RelayError``."""
        if name not in self._backlog and await step():
            self._backlog[name] = step
            self.poller.wake()

    async def _continue_oldest(self) -> None:
        # A step that fails is dropped. The next periodic call repeats it, and reports the error if that persists.
        if self._backlog:
            name = next(iter(self._backlog))
            self.poller.wake()
            await self.sweep(name, self._backlog.pop(name))
