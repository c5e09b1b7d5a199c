"""Keeps persistent sessions in the node's own store, from which only this node restores them.

Publishers to a stored session's channels wait for its write, and get an error if that fails (``local_writes``). What
the sessions have missed in a crash comes from ``redo_log``. ``replication`` is the counterpart for a cluster or Redis.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay.core.sessions.stored.local_writes import LocalSessionWrites
from relay.core.sessions.stored.persistence import WILLS_ONLY, PersistentSession
from relay.core.sessions.stored.redo_log import RedoLog, RedoStore
from relay.interfaces.records import _REDO_RECORD, SessionChange
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session
    from relay.core.sessions.stored.change_batch import ChangeBatch
    from relay.core.sessions.stored.persistence import SessionPersistence
    from relay.errors import RelayError
    from relay.interfaces import ISessionStore
    from relay.util.scheduler import Job
    from relay.wire.message import Message

log = Logger()

COLLECTED_AT_ONCE_MAX: Final = 500
"""If more sessions than this have changed, their changes are collected over several reactor iterations."""
COLLECTION_PASSES_MAX: Final = 3
"""Limits the delay of a batch whose sessions keep changing while they are being collected."""


class LocalPersistentSession(PersistentSession):
    """A session in the node's own store. It has no extra parts, but makes publishers to its channels wait."""

    __slots__ = ("_writes",)

    def __init__(
        self, owner: SessionPersistence, session: Session, dialect: str, number: int, writes: LocalSessionWrites
    ) -> None:
        super().__init__(owner, session, dialect, number)
        self._writes = writes

    def _transient_needs_write(self, message: Message) -> bool:
        # The redo log would repeat a reliable event.
        is_reliable_event = message.kind == kinds.EVENT and not message.flags & kinds.UNRELIABLE
        if not is_reliable_event or message.get(kinds.OFFSET) is None or message.name.startswith("$"):
            return False
        history = self.session.hub.channel_rule(message.name).history
        return history is not None and history.kind == "durable"

    def _load_stored_parts(self, parts: Mapping[str, bytes]) -> None:
        self._list_subscriptions()

    def _dump_parts(self) -> Mapping[str, bytes]:
        if self._has_core_changes:
            self._list_subscriptions()  # The reply to a new subscription waits for this batch.
        return {}

    def _list_subscriptions(self) -> None:
        """Make publishers wait for the store if the session subscribes to their channel."""
        if self.session.persistent is not None:
            self._writes.set_subscriptions(self.session, self._owner.channels.names_of(self.session))

    def dump_for_migration(self) -> Mapping[str, bytes]:
        return {}

    def load_from_migration(self, parts: Mapping[str, bytes]) -> None:
        pass

    def stop_tracking(self) -> None:
        self._writes.set_subscriptions(self.session, ())


class LocalSessions:
    """The ``SessionBackend`` for the node's own store."""

    def __init__(self, hub: Hub, sessions: SessionManager, store: ISessionStore) -> None:
        self._hub = hub
        self._sessions = sessions
        self._store = store
        persistence = self._persistence = sessions.persistence
        self._writes = LocalSessionWrites(hub, sessions)
        self._redo_log = RedoLog(hub, persistence.groups, persistence.allocate_number, persistence.open_batch)

    def start(self, *, has_other_nodes: bool = False) -> None:
        """Restore the sessions and wills in the store, and use it from now on."""
        persistence = self._persistence
        persistence.use_store(self._store, self)
        self._hub.stored_subscriptions.writes = self._writes

        will_records = []
        redo_records = []
        for record in persistence.take_records():
            if record.dialect == _REDO_RECORD:
                redo_records.append(record)
            elif record.dialect == WILLS_ONLY or persistence.has_expired_with_wills(record):
                persistence.report_expired(record)
                will_records.append(record)
            else:
                persistence.restore(record)

        for record in redo_records:
            self._redo_log.replay(record)
        if isinstance(self._store, RedoStore):
            self._store.plan_redo = self._redo_log.plan
        self._sessions.local_wills.load(self._store, will_records, has_other_nodes=has_other_nodes)

    # --- SessionBackend ---------------------------------------------------------------------------------------------

    @property
    def is_replying(self) -> bool:
        """Whether the publishers that have waited for a batch are being answered."""
        return self._writes.is_replying

    def create_persistent(self, session: Session, dialect: str, number: int) -> PersistentSession:
        """Create the object that tracks the changes of ``session``."""
        return LocalPersistentSession(self._persistence, session, dialect, number, self._writes)

    def on_batch_opened(self, batch: ChangeBatch) -> None:
        """Submit the batch at the end of this reactor iteration, or later if it is large."""
        self._hub.flusher.at_turn_end(self._submit_in_slices)
        self._writes.on_batch_opened(batch.number)

    def _submit_in_slices(self) -> None:
        batch = self._persistence.batch
        if batch is not None and len(batch.uncollected) > COLLECTED_AT_ONCE_MAX:
            self._hub.scheduler.run(self._collect_and_submit(batch))
        else:
            self._submit_between_deliveries()

    def _collect_and_submit(self, batch: ChangeBatch) -> Job:
        """Collect most changes ahead of ``submit``. The batch stays open, so it is still a snapshot of one moment."""
        try:
            for _ in range(COLLECTION_PASSES_MAX * len(batch.uncollected)):
                if self._persistence.batch is not batch or not batch.uncollected:
                    break
                stored = batch.uncollected.popitem()[0]
                batch.collect(stored)
                yield
        except Exception:  # noqa: BLE001 - logged; a batch that stayed open would block all later writes
            log.failure("collecting the changes of a stored session failed")
        self._submit_between_deliveries()

    def _submit_between_deliveries(self) -> None:
        """Submit when no redo record is partly delivered, because a crash would then repeat that part."""
        if self._redo_log.queued_count:
            self._hub.fan_out.run(self._persistence.submit)
        else:
            self._persistence.submit()

    def write(self, batch: ChangeBatch) -> None:
        """Write a batch, and delete the delivered redo records in the same transaction."""
        persistence = self._persistence
        redo_numbers = sorted(self._redo_log.delivered)

        def done(error: RelayError | None) -> None:
            if error is None:
                self._redo_log.delivered.difference_update(redo_numbers)
            else:
                persistence.record_failure(batch, error)
            # This comes first, so that its replies cannot overtake the output that the barriers hold.
            self._writes.on_batch_written(batch.number, batch.changes, error)
            persistence.mark_finished(batch)
            persistence.release_output(batch)

        deletions = [SessionChange(number, ended=True) for number in redo_numbers]
        self._store.change([*deletions, *batch.changes.values()], done)
