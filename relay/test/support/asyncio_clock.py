"""A fake reactor clock with a real asyncio event loop, for testing plugins that have ``@use_asyncio``."""

from __future__ import annotations

import asyncio

from relay.test.support.finalizer_clock import FinalizerSafeClock


class LoopClock(FinalizerSafeClock):
    """A ``Clock`` whose time also drives an asyncio loop. Call ``close`` at the end of the test."""

    def __init__(self):
        super().__init__()
        self.loop = self._asyncioEventloop = asyncio.new_event_loop()
        self.loop.time = self.seconds
        self.loop_errors = []
        self.loop.set_exception_handler(lambda loop, details: self.loop_errors.append(details))

    def settle(self):
        """Run the loop until no task can go on."""
        while True:
            self.loop.call_soon(self.loop.stop)
            self.loop.run_forever()
            if not self.loop._ready:
                return

    def advance(self, amount):
        self.settle()
        super().advance(amount)
        self.settle()

    def close(self):
        """Cancel the remaining tasks, and close the loop."""
        self.settle()
        for task in asyncio.all_tasks(self.loop):
            task.cancel()
        self.settle()
        self.loop.close()
