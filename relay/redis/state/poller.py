"""Repeats a coroutine in the background, at an interval and on demand."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from relay.errors import RelayError
from relay.redis.state.keyspace import log
from relay.util.beat import delay_to_beat

INTERVAL_S: Final = 1.0
RETRY_S: Final = 0.2


class Poller:
    """Runs ``poll`` repeatedly. Runs never overlap.

    Args:
        interval_s: The longest wait after a successful run. With None, the poller has no timer until it is woken.
        is_aligned: Whether that wait ends at the next beat (see ``relay.util.beat``), instead of lasting in full.

    Attributes:
        error: Why the latest run failed, or "" if it succeeded.
        has_succeeded: Whether any run has succeeded.
    """

    def __init__(
        self,
        poll: Callable[[], Awaitable[None]],
        clock: IReactorTime,
        interval_s: float | None = INTERVAL_S,
        *,
        is_aligned: bool = True,
    ) -> None:
        self.error = ""
        self.has_succeeded = False
        self.is_started = False
        self._poll = poll
        self._clock = clock
        self._interval_s = interval_s
        self._is_aligned = is_aligned
        self._timer: IDelayedCall | None = None
        self._is_running = False
        self._is_woken = False

    def start(self) -> None:
        """Schedule the first run."""
        self.is_started = True
        self._schedule(0)

    def stop(self) -> None:
        """Start no more runs. A run that is in progress continues."""
        self.is_started = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def wake(self) -> None:
        """Start the next run as soon as possible, unless the latest one failed."""
        if self._timer is None and not self._is_running:
            self._schedule(0)
        elif self._timer is not None and not self._is_woken and not self.error:
            self._timer.reset(0)
        self._is_woken = True

    def _schedule(self, delay_s: float) -> None:
        if self.is_started:
            self._timer = self._clock.callLater(delay_s, lambda: Deferred.fromCoroutine(self._run()))

    async def _run(self) -> None:
        self._timer = None
        self._is_woken = False
        self._is_running = True
        try:
            await self._poll()
        except RelayError as error:
            self.error = str(error)
            self._schedule(RETRY_S)
        except Exception:  # noqa: BLE001 - a bug must not end the polling for good
            log.failure("synchronizing with Redis failed")
            self.error = "an unexpected error occurred; see the log"
            self._schedule(self._interval_s or INTERVAL_S)
        else:
            self.error = ""
            self.has_succeeded = True
            self._schedule_after_success()
        finally:
            self._is_running = False

    def _schedule_after_success(self) -> None:
        if self._is_woken:
            self._schedule(0)
        elif self._interval_s is not None:
            self._schedule(delay_to_beat(self._clock, self._interval_s) if self._is_aligned else self._interval_s)
