"""Decides when to read keys that this process looks after, but has no reason to expect a change in."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable

from twisted.internet.interfaces import IReactorTime

from relay.errors import RelayError
from relay.redis.state.roster import Roster


class IdleSchedule:
    """Skips the periodic checks of some keys while nothing can have happened to them.

    Keys change behind their assignee's back only if processes disagree about the roster, or if Redis loses writes. The
    checks therefore run until the roster has settled, and after a change of primary. A check every ``interval_s``
    covers what neither reveals, such as an evicted key.

    Args:
        get_primary: Returns the replication ID of the server that has the keys.
    """

    def __init__(self, roster: Roster, get_primary: Callable[[], str], clock: IReactorTime, interval_s: float) -> None:
        self._roster = roster
        self._get_primary = get_primary
        self._clock = clock
        self._interval_s = interval_s
        self._checked_at_s = -math.inf
        self._checked_primary = ""

    def is_due(self) -> bool:
        """Return whether the keys may have changed since the latest check."""
        if self._checked_at_s < self._roster.settles_at_s or self._get_primary() != self._checked_primary:
            return True
        return self._clock.seconds() - self._checked_at_s >= self._interval_s

    async def run_if_due(self, check: Callable[[], Awaitable[None]], *, has_work: bool) -> None:
        """Call ``check`` if the caller has work for it, or if the keys may have changed. Raises ``RelayError``."""
        if has_work or self.is_due():
            await self.run(check)

    async def run(self, check: Callable[[], Awaitable[None]]) -> None:
        """Call ``check``, and record that unless it fails. Raises ``RelayError``."""
        self._checked_at_s = self._clock.seconds()
        self._checked_primary = self._get_primary()
        try:
            await check()
        except RelayError:
            self._checked_at_s = -math.inf
            raise
