"""Applies changes in the cluster-wide tables to this node, such as channel memberships and revoked tokens."""

from __future__ import annotations

from typing import Final

import msgspec
from twisted.logger import Logger

from relay.core.auth.revocation_sync import TABLE as REVOKED
from relay.core.auth.revocation_sync import RevocationSync
from relay.core.channels.memberships import MEMBERS
from relay.core.journal.filters import TABLE as JOURNAL_FILTERS
from relay.core.queues.schedule_records import TABLE as SCHEDULES
from relay.core.queues.schedules import Scheduler
from relay.core.sessions.manager import SessionManager
from relay.errors import RelayError
from relay.interfaces.backup_records import KeyRecord
from relay.keys.shared_tables import row_key, table_of

log = Logger()

_MEMBERSHIP: Final = msgspec.json.Decoder(tuple[str, str, str, str])


class SharedTableSync:
    """Keeps local memberships and revocations in step with the replicated tables.

    Attributes:
        tables: The change handler for each table, to pass to ``relay.keys.shared_tables``.
    """

    def __init__(self, sessions: SessionManager, revocation_sync: RevocationSync, schedules: Scheduler) -> None:
        self._sessions = sessions
        self._revocations = revocation_sync.revocations
        self.tables = {
            MEMBERS: self._membership_changed,
            REVOKED: revocation_sync.row_changed,
            JOURNAL_FILTERS: sessions.persistence.journal.filters.row_changed,
            SCHEDULES: schedules.records.row_changed,
        }

    def local_rows(self) -> list[KeyRecord]:
        """Return this node's revoked tokens and users as records for the cluster's key-value store.

        The cluster does not know about revocations that were made before this node joined it.
        """
        return [
            KeyRecord(row_key(REVOKED, revocation.key.row_name), msgspec.json.encode(revocation))
            for revocation in self._revocations
        ]

    def mark_damaged(self, key: str, is_damaged: bool) -> None:
        """Refuse whoever an undecodable revocation may concern, until its row is written again.

        The row's key is a hash of the token or the user, so it still shows who that is.
        """
        if table_of(key) != REVOKED:
            return
        _, _, digest = key.rpartition(".")
        if is_damaged:
            self._revocations.damaged_rows.add(digest)
            self._sessions.rights.review_all()
        else:
            self._revocations.damaged_rows.discard(digest)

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
