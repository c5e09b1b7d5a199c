"""A persistent session in the store of a cluster or in Redis, which another node may restore at any time."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from relay.core.sessions.stored.owed_events import OwedEvents
from relay.core.sessions.stored.persistence import PersistentSession
from relay.interfaces.records import _GENERATION_PART
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.sessions.session import Session
    from relay.core.sessions.stored.persistence import SessionPersistence
    from relay.core.sessions.stored.replication import ReplicatedSessions
    from relay.errors import RelayError
    from relay.wire.message import Message

INCOMPLETE_PART: Final = "incomplete"
"""The name of a part that is present only if messages for the session were dropped."""
ADOPTABLE_PART: Final = "adoptable"
"""The name of a part that is sent in a migration, and never stored, if the cluster has a copy of the session."""


class ReplicatedPersistentSession(PersistentSession):
    """Also stores the session's position in the journal, for the node that adopts it.

    Attributes:
        generation: The value of ``_GENERATION_PART``, or 0 if the session has never changed hands.
        reunions_at_write: ``ReplicatedSessions.reunion_count`` when its latest successful write began.
    """

    __slots__ = ("_replicated", "generation", "reunions_at_write")

    uses_journal = True

    def __init__(
        self, owner: SessionPersistence, session: Session, dialect: str, number: int, replicated: ReplicatedSessions
    ) -> None:
        super().__init__(owner, session, dialect, number)
        self._replicated = replicated
        self.generation = 0
        self.reunions_at_write = 0

    def _transient_needs_write(self, message: Message) -> bool:
        if message.kind != kinds.EVENT:
            return True  # The write stops a node that is cut off from acknowledging publications.
        if message.flags & kinds.UNRELIABLE:
            return False
        # An adopted copy of the session queues reliable events, and would deliver them a second time.
        return self.reunions_at_write != self._replicated.reunion_count or self._replicated.may_have_lost_sessions()

    def announce_gap(self, error: RelayError, *, may_discard: bool) -> None:
        """Have the client's next login start a new session if that is allowed, and otherwise warn the operator."""
        if may_discard and self.session.hub.config.stored_sessions.discard_after_gap:
            self.is_incomplete = True
            self.mark_changed()
        else:
            super().announce_gap(error, may_discard=may_discard)

    def _load_stored_parts(self, parts: Mapping[str, bytes]) -> None:
        self._has_core_changes = True  # The next write sets ``journals_histories``.
        self.is_incomplete = INCOMPLETE_PART in parts
        self.generation = int(parts.get(_GENERATION_PART, 0))
        self._owner.journal.update_cursor(self.session, parts)
        self._owner.groups.require_queues(self.session)

    def _dump_parts(self) -> Mapping[str, bytes]:
        if self._has_core_changes:
            self._owner.journal.update_cursor(self.session, parts={})
            self._owner.groups.require_queues(self.session)

        if isinstance(self.session.migration, OwedEvents):
            parts = self.session.migration.dump()
        else:
            parts = {} if self.cursor is None else self.cursor.dump()
        if self.is_incomplete:
            parts[INCOMPLETE_PART] = b"1"
        if self.generation:
            parts[_GENERATION_PART] = b"%d" % self.generation
        return parts

    def dump_for_migration(self) -> Mapping[str, bytes]:
        parts = dict(self._dump_parts())
        if self.adoptable:
            parts[ADOPTABLE_PART] = b"1"
        return parts

    def load_from_migration(self, parts: Mapping[str, bytes]) -> None:
        self._load_stored_parts(parts)
        if ADOPTABLE_PART in parts:
            self._replicated.start_replacing_copy(self)

    def stop_tracking(self) -> None:
        self._owner.journal.close_cursor(self.session)
