"""Applies changes in the cluster-wide tables to this node: channel memberships, revoked tokens and journal filters."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.cluster.coordination.shared_tables import row_key
from relay.core.auth.revocations import TABLE as REVOKED
from relay.core.auth.revocations import Revocation, Revocations
from relay.core.channels.memberships import MEMBERS
from relay.core.hub import Hub
from relay.core.journal.filters import TABLE as JOURNAL_FILTERS
from relay.core.sessions.manager import SessionManager
from relay.core.sessions.session import Session
from relay.errors import Full, RelayError, Unauthenticated
from relay.interfaces.backup_records import KeyRecord

log = Logger(namespace="relay.node.sharing")

_MEMBERSHIP: Final = msgspec.json.Decoder(tuple[str, str, str, str])
_REVOCATION: Final = msgspec.json.Decoder(Revocation)


class SharedTableSync:
    """Keeps local memberships and revocations in step with the replicated tables.

    Attributes:
        tables: The change handler for each table, to pass to ``relay.cluster.coordination.shared_tables``.
    """

    def __init__(self, hub: Hub, sessions: SessionManager, revocations: Revocations) -> None:
        self._hub = hub
        self._sessions = sessions
        self._revocations = revocations
        self._unchecked_expiries: dict[str, int] = {}
        """The expiry time of each revocation that arrived before the cluster's time was known, by row name."""
        self.tables = {
            MEMBERS: self._membership_changed,
            REVOKED: self._revocation_changed,
            JOURNAL_FILTERS: sessions.persistence.journal.filters.row_changed,
        }

    def local_rows(self) -> list[KeyRecord]:
        """Return this node's revoked tokens and users as records for the cluster's key-value store.

        The cluster does not know about revocations that were made before this node joined it.
        """
        return [
            KeyRecord(row_key(REVOKED, revocation.row_name), msgspec.json.encode(revocation))
            for revocation in self._revocations
        ]

    def poll(self) -> None:
        """Delete the expired revocations that arrived before the cluster's time was known, once it is known."""
        if not self._unchecked_expiries or self._revocations.awaits_time:
            return

        unchecked, self._unchecked_expiries = self._unchecked_expiries, {}
        with suppress(Full):  # the remaining rows are deleted after the next start-up
            for name, until in unchecked.items():
                if self._revocations.has_expired(until) and self._hub.shared_tables is not None:
                    self._hub.shared_tables.want(REVOKED, name, None)

    def _membership_changed(self, value: bytes | None, before: bytes | None) -> None:
        """Add or remove a user's channel membership."""
        memberships = self._sessions.memberships
        try:
            if value is not None:
                memberships.join(*_MEMBERSHIP.decode(value))
            elif before is not None:
                realm, user, channel, _ = _MEMBERSHIP.decode(before)
                memberships.leave(realm, user, channel)
        except RelayError as error:
            log.warn("applying a membership from another node failed: {error}", error=error)

    def _revocation_changed(self, value: bytes | None, before: bytes | None) -> None:
        """Record the revocation of a token or a user, and close the sessions that it affects."""
        if value is None:
            if before is not None:
                self._restore_if_needed(_REVOCATION.decode(before))
            return

        revocation = _REVOCATION.decode(value)
        self._unchecked_expiries.pop(revocation.row_name, None)
        if self._revocations.has_expired(revocation.until):
            if self._hub.shared_tables is not None:
                self._hub.shared_tables.want(REVOKED, revocation.row_name, None)
            return

        count_max = self._hub.config.auth.revocations_max
        if self._revocations.awaits_time:
            self._unchecked_expiries[revocation.row_name] = revocation.until
            count_max = sys.maxsize  # expired rows cannot be recognized yet, and must not displace the others
        if not self._revocations.has(revocation):
            logout_s_min = self._hub.config.auth.logout_s_min
            adding = self._revocations.add(revocation, count_max, logout_s_min, self._hub.shared_tables)
            Deferred.fromCoroutine(adding).addErrback(_log_revocation_failure)

        for session in self._affected_sessions(revocation):
            try:
                self._revocations.check(session.identity)
            except Unauthenticated as error:
                self._sessions.rights.close(session, str(error))
            else:
                self._sessions.rights.review(session)

    def _restore_if_needed(self, deleted: Revocation) -> None:
        """Write a user's row again if a node deleted it to evict an old logout, unaware that it had been replaced."""
        if deleted.token or self._hub.shared_tables is None:
            return
        age_s = self._hub.unix_time() - deleted.cutoff
        if deleted.is_logout and age_s >= self._hub.config.auth.logout_s_min:
            return
        try:
            self._hub.shared_tables.want(REVOKED, deleted.row_name, msgspec.json.encode(deleted))
        except Full as error:
            log.warn("restoring the revocation of {user!r} failed: {error}", user=deleted.user, error=error)

    def _affected_sessions(self, revocation: Revocation) -> list[Session]:
        if not revocation.token:
            return self._sessions.tokens.of_user(revocation.realm, revocation.user)
        token_sessions = self._sessions.tokens.of_token(revocation.realm, revocation.token)
        subscribers = (session for session, _ in self._sessions.token_subscriptions(revocation.realm, revocation.token))
        return list(dict.fromkeys((*token_sessions, *subscribers)))


def _log_revocation_failure(failure: Failure) -> None:
    log.warn("applying a revocation from another node failed: {error}", error=failure.getErrorMessage())
