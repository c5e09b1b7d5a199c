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

    async def run_if_due(self, check: Callable[[], Awaitable[None]], *, has_work: bool) -> None:
        """Call ``check`` if the caller has work for it, or if the keys may have changed. Raises ``RelayError``."""
        now_s = self._clock.seconds()
        primary = self._get_primary()
        may_have_changed = self._checked_at_s < self._roster.settles_at_s or primary != self._checked_primary
        if not (has_work or may_have_changed or now_s - self._checked_at_s >= self._interval_s):
            return

        self._checked_at_s = now_s
        self._checked_primary = primary
        try:
            await check()
        except RelayError:
            self._checked_at_s = -math.inf
            raise
