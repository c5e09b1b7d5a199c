"""Tells all subscribers of a process that it may have missed publications of the other processes.

The notice waits until the process has caught up, because a client that reads its state earlier would get the old one.

A channel with a history in Redis needs none, because the process fetches what it has missed. For most protocols, a
notice would end the session, and so cause the loss that it warns of.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay.core.authorization import USER_CHANNEL_PREFIX
from relay.errors import RelayError
from relay.util.coroutines import defer_outcome, start_coroutine
from relay.wire.names import is_pattern

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.router import Router
    from relay.core.sessions.session import Session
    from relay.util.scheduler import Job

log = Logger()

GATHER_S: Final = 1.0
"""The links return one by one after a partition. Those that do so within this time cause a single notice."""
RETRY_S: Final = 1.0
CATCH_UP_ATTEMPTS_MAX: Final = 10
"""A store that stays unavailable, although the other processes can be reached, must not suppress the notice."""
PAUSE_S: Final = 5.0
"""The shortest time between two notices, for a link that keeps failing."""


class MissedMessages:
    """Turns the gaps that ``PeerReachability`` finds into notices."""

    def __init__(self, hub: Hub, router: Router) -> None:
        self._hub = hub
        self._last_values = router.last_values
        self._channels = router.channels
        self._histories = router.histories
        self._missed_until_ms = 0
        self._may_bypass_history = False
        self._is_running = False

    def report(self, may_bypass_history: bool) -> None:
        """Note that publications may have been missed until now, and whether any may be in no history."""
        self._may_bypass_history |= may_bypass_history
        self._missed_until_ms = int(self._hub.unix_time() * 1000)
        self._hub.gap_notices.is_catching_up = True
        if not self._is_running:
            self._is_running = True
            notifying = start_coroutine(self._notify_until_idle())
            notifying.addErrback(lambda failure: log.failure("telling subscribers of a gap has failed", failure))

    async def _notify_until_idle(self) -> None:
        notices = self._hub.gap_notices
        try:
            while notices.is_catching_up:
                await self._sleep(GATHER_S)
                await self._catch_up()

                sessions = [session for session in self._hub.sessions.values() if self._was_subscribed(session)]
                notices.is_catching_up = False
                self._may_bypass_history = False
                notices.add(sessions)
                if sessions:
                    log.info(
                        "{count} subscriber(s) may have missed messages from other nodes or workers, and are told so",
                        count=len(sessions),
                    )
                    self._hub.scheduler.run(self._repeat_last_values(sessions))
                await self._sleep(PAUSE_S - GATHER_S)
        finally:
            self._is_running = False

    def _repeat_last_values(self, sessions: list[Session]) -> Job:
        for session in sessions:
            self._channels.repeat_last_values(session)
            yield

    async def _catch_up(self) -> None:
        reachability = self._hub.reachability
        assert reachability is not None
        for _ in range(CATCH_UP_ATTEMPTS_MAX):
            while reachability.is_cut_off():
                await self._sleep(RETRY_S)
            try:
                await self._last_values.catch_up()
            except RelayError:
                await self._sleep(RETRY_S)  # The node reports the outage that is behind this.
            else:
                return

    async def _sleep(self, delay_s: float) -> None:
        await defer_outcome(partial(self._hub.wheel.call_later, delay_s))

    def _was_subscribed(self, session: Session) -> bool:
        until_ms = self._missed_until_ms
        for name, subscription in session.subscriptions.items():
            if subscription.since <= until_ms and not self._repairs_itself(name):
                return True
        return int(session.started_at * 1000) <= until_ms and bool(
            self._channels.shared_subscriptions.names_of(session)
        )

    def _repairs_itself(self, name: str) -> bool:
        if name.startswith("$") or is_pattern(name):
            return name.startswith(USER_CHANNEL_PREFIX)
        policy = self._histories.policy_for(name)
        return policy is not None and policy.store_tracks_positions and not self._may_bypass_history
