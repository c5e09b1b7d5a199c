"""A fake clock for code whose finalizers schedule calls, as those of the client do."""

import gc

from twisted.internet.task import Clock


class FinalizerSafeClock(Clock):
    """A real reactor accepts ``callLater`` at any time, but ``Clock`` fails if it is sorting its calls just then."""

    def _sortCalls(self):  # noqa: N802 - Twisted's name
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            super()._sortCalls()
        finally:
            if was_enabled:
                gc.enable()
