"""Decides whether a process may accept tokens and cookies, given that only Redis can tell it of revocations.

    it has just read the revocations       a login proceeds
    it has not, but is connected           the login waits for that read
    it is disconnected                     the login waits for one attempt to reconnect, and then proceeds
    the grace period is over               the login is refused, and the node is unready

Logins that no revocation could refuse, such as those of guests and with passwords, do not pass through here.
Open sessions are never closed here, so an outage causes no wave of reconnections.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from relay.errors import Unavailable
from relay.redis.connection import RETRY_S_MAX
from relay.redis.state.poller import INTERVAL_S, Poller

READ_INTERVAL_S: Final = 0.9 * INTERVAL_S
"""Shorter than the interval of the log's own polls, so that these reads replace them."""
FRESH_S: Final = 2.0
RECONNECT_WAIT_S: Final = 2 * RETRY_S_MAX
READ_WAIT_S: Final = 5.0
CHECK_INTERVAL_S: Final = 0.02
CUT_OFF: Final = "this node is cut off from Redis, and cannot check for revocations; try again, or use another node"


class Readiness:
    """Tracks how long the process has been out of touch.

    Args:
        read_revocations: Applies all that Redis has. Raises ``RelayError``.
        grace_s: The setting ``redis.unready_after_s``.
    """

    def __init__(
        self,
        read_revocations: Callable[[], Awaitable[None]],
        is_connected: Callable[[], bool],
        grace_s: float,
        clock: IReactorTime,
    ) -> None:
        self.poller = Poller(self._read, clock, READ_INTERVAL_S, is_aligned=False)
        self._read_revocations = read_revocations
        self._is_connected = is_connected
        self._grace_s = grace_s
        self._clock = clock
        self._read_at_s = -math.inf
        self._left_at_s = clock.seconds()
        self._is_absent = True
        self._waiting: deque[tuple[float, Deferred[None]]] = deque()

    @property
    def is_cut_off(self) -> bool:
        """Whether the grace period is over. A process that has never read the revocations has none."""
        since_s = self._read_at_s + FRESH_S
        if self._is_absent:
            since_s = min(since_s, self._left_at_s)
        return 0 < self._grace_s < self._clock.seconds() - since_s

    def record_absence(self) -> None:
        """Start the grace period."""
        self._is_absent = True
        self._left_at_s = self._clock.seconds()
        self.poller.wake()

    def record_return(self) -> None:
        """Record that the process has joined the others."""
        self._is_absent = False

    def has_read_since_absence(self) -> bool:
        """Return whether the revocations have been read since the process lost touch."""
        return self._read_at_s >= self._left_at_s and not self.poller.error

    def check_login(self) -> Deferred[None] | None:
        """Return None if a login may proceed, or a Deferred if it has to wait. Both ways can raise ``Unavailable``."""
        if self.is_cut_off:
            raise Unavailable(CUT_OFF)
        now_s = self._clock.seconds()
        if not self._grace_s or self._is_fresh_at(now_s):
            return None

        if not self._waiting:
            self._clock.callLater(CHECK_INTERVAL_S, self._release_logins)
        decided: Deferred[None] = Deferred()
        self._waiting.append((now_s, decided))
        self.poller.wake()
        return decided

    async def _read(self) -> None:
        # Count from the request, because the process may be paused before it handles the reply.
        started_s = self._clock.seconds()
        await self._read_revocations()
        self._read_at_s = started_s

    def _is_fresh_at(self, time_s: float) -> bool:
        return self.has_read_since_absence() and self._read_at_s >= time_s - FRESH_S

    def _release_logins(self) -> None:
        while self._waiting:
            arrived_s, decided = self._waiting[0]
            waited_s = self._clock.seconds() - arrived_s
            if self.is_cut_off or waited_s > READ_WAIT_S:
                decided.errback(Unavailable(CUT_OFF))
            elif self._is_fresh_at(arrived_s) or (waited_s > RECONNECT_WAIT_S and not self._is_connected()):
                decided.callback(None)
            else:
                self._clock.callLater(CHECK_INTERVAL_S, self._release_logins)
                return
            self._waiting.popleft()  # Only now, so that a login which the callback adds starts no second timer.
