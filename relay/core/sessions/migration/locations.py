"""Decides which migrated sessions are announced to all nodes, in deployments that otherwise look them up.

Migrations, rooms and direct calls must know a session's node without waiting, so it is announced while it has any.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from relay.util.coroutines import defer_outcome

if TYPE_CHECKING:
    from relay.core.sessions.migration.manager import MigrationManager
    from relay.core.sessions.session import Session
    from relay.util.timer_wheel import TimerEntry

AFTER_ARRIVAL_S: Final = 1.0
REVIEW_S: Final = 60.0
"""The time between checks of a session in a room or call. It is longer than joining one can take."""


class LocationAnnouncements:
    """Announces local sessions, and withdraws the announcements that are no longer needed."""

    def __init__(self, migrations: MigrationManager) -> None:
        self._migrations = migrations
        self._hub = migrations.hub
        self._reviews: dict[Session, TimerEntry] = {}

    def announce(self, session: Session, review_s: float = REVIEW_S) -> None:
        """Announce a session for at least ``review_s``, unless the other nodes can already tell where it is."""
        peers = self._migrations.remote_nodes
        is_local = self._hub.sessions.get(session.id) is session
        if peers.knows_all_names or not is_local or self._migrations.is_own_id(session.id):
            return
        if session in self._reviews:
            self._reviews[session].cancel()
        self._reviews[session] = self._hub.wheel.call_later(review_s, partial(self._review, session))
        peers.announce_session(session.id, is_announced=True)

    async def announce_and_wait(self, session: Session) -> None:
        """Like ``announce``, and wait until all nodes know."""
        self.announce(session)
        if session in self._reviews:
            await defer_outcome(self._migrations.remote_nodes.when_announced)

    def withdraw(self, session: Session) -> None:
        """Withdraw a session's announcement, if it has one."""
        if session in self._reviews:
            self._reviews.pop(session).cancel()
            self._migrations.remote_nodes.announce_session(session.id, is_announced=False)

    def _review(self, session: Session) -> None:
        if session.migration is not None:
            self.announce(session, AFTER_ARRIVAL_S)
        elif any(service.has_session(session) for service in self._hub.migrating_services.values()):
            self.announce(session)
        else:
            self.withdraw(session)
