"""Replicates persistent sessions and last wills in a cluster, so that they survive the loss of their node.

    persistent sessions ─▶ all changes ──┐                         ┌─▶ another node adopts the session
                                         ├─▶ store ─ node fails ───┤
    other sessions ──────▶ wills only ───┘                         └─▶ a placeholder publishes the wills

When a node fails, another node *adopts* each of its persistent sessions by restoring the session from the cluster's
store. A client may reconnect before that has happened. The node that it connects to then adopts the session, and the
client can continue it. A last-will message is never published after its client has connected again.

An adopted session reads what it has missed from the session journal (``relay.core.journal``).

Invariant:
    Only the node that the store names as a session's holder can change it, and a client receives output only after the
    change behind it is stored. Two nodes may have a copy, but only one copy can make progress.

State:
    The store decides who holds a session, and ranks copies by their generation. The holder has the live session in
    memory. After a migration, the old node remains responsible for the stored copy until the new node replaces it.

When a node pauses or returns:
    - Its sessions are adopted, and it is not told. The store answers its next write with ``lost``, and it then discards
      its copy without publishing the wills. Those that fall due before that answer wait for it (``WillState.HELD``).
    - All this assumes that the store keeps what it has confirmed. If Redis loses writes, holders store their sessions
      again (``rewrite``), and the store gives them time for that before it lets another node adopt the older copy. The
      changes are lost only if their holder is lost too.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from twisted.internet.defer import Deferred, DeferredSemaphore
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.core.internode.outbound import is_replicated, may_be_copy
from relay.core.internode.peers import Hosts
from relay.core.sessions.custody import Custody, CustodyEvent, change_custody
from relay.core.sessions.migration.lookup import FETCH_S
from relay.core.sessions.migration.messages import TakeoverRequest, device_session_name
from relay.core.sessions.stored.owed_events import READS_MAX, FindChannels, OwedEvents, find_owed_parts
from relay.core.sessions.stored.persistence import CORE_PART, WILLS_ONLY, PersistentSession
from relay.core.sessions.stored.replicated_session import ReplicatedPersistentSession
from relay.core.sessions.wills.stored import create_placeholder, encode_wills
from relay.errors import Gone, RelayError, Unavailable
from relay.interfaces.problems import Problem
from relay.interfaces.records import OwnedSession, SessionChange, StoredSession
from relay.interfaces.storage import ISessionHolder, ISharedSessions
from relay.wire import kinds
from relay.wire.internode import SESSION, Target

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session
    from relay.core.sessions.stored.change_batch import ChangeBatch

log = Logger()

RETRY_S: Final = 2.0
"""The delay before retrying a write that the cluster rejected."""
POLL_S: Final = 0.05
"""The poll interval while waiting for a session that is migrating between nodes."""
GENERATIONS_PER_ADOPTION: Final = 1000
"""A migration adds one generation. An adoption adds more, to outrank any migrations that have not been stored yet."""
UNSTORED: Final = "the session cannot be stored, because this node cannot reach a majority of the cluster, or its Redis"

Device = tuple[str, str, str]
LookupCallback = Callable[[RelayError | None], object]


@implementer(ISessionHolder)
class ReplicatedSessions:
    """The ``SessionBackend`` for a cluster's store or Redis. It also adopts the sessions of failed nodes."""

    is_replying = False  # The session journal protects publications, so no publisher waits here.

    def __init__(self, hub: Hub, sessions: SessionManager, store: ISharedSessions, find_channels: FindChannels) -> None:
        self._hub = hub
        self._sessions = sessions
        self._store = store
        self._find_channels = find_channels
        self._history_reads = DeferredSemaphore(READS_MAX)
        self._sessions_by_number: dict[int, Session] = {}
        """This node's sessions that are in the store, by number."""
        self._wills: dict[Session, tuple[int, bytes]] = {}
        """The number and stored state of each non-persistent session that has wills."""
        self._released: set[int] = set()
        """The numbers of the stored sessions that have migrated away but whose new nodes have not stored them yet."""
        self._changed: dict[Session, None] = {}
        self._failed: dict[PersistentSession | Session, None] = {}
        self._importing: set[PersistentSession] = set()
        """The sessions from this node's own store that are waiting for the cluster to become available."""
        self._is_cluster_unreachable = False
        """Whether the most recent batch failed because the cluster was unavailable."""
        sessions.persistence.replicated = self
        sessions.persistence.will_observers.append(self.will_changed)
        sessions.wills.confirmations.is_enabled = True

    def start(self) -> None:
        """Restore the sessions that this node had stored locally, and write them to the cluster."""
        persistence = self._sessions.persistence
        persistence.use_store(self._store, self, self._store.first)
        for record in persistence.take_records():
            if persistence.has_expired_with_wills(record):
                self.adopt(record)
            else:
                persistence.restore(record)

        for session in self._hub.sessions.values():
            if session.persistent is not None:
                session.persistent.is_in_store = False
                session.persistent.mark_changed()
                self._importing.add(session.persistent)

    def problems(self) -> Iterator[Problem]:
        """Yield a problem until the cluster has stored or refused the sessions that ``start`` has restored.

        A backup would lack them, and no other node could adopt them. A refusal does not keep the node unready, because
        it can last until clients have freed space.
        """
        if self._importing:
            message = "this node's persistent sessions have not been imported into the cluster yet"
            yield Problem("import", message, unready=True)

    def when_stored(self) -> Deferred[None]:
        """Return a Deferred that fires when all changes so far have been stored or have failed."""
        self._sessions.persistence.submit()
        self._submit_wills()
        done: Deferred[None] = Deferred(lambda _: None)
        self._store.change([], lambda error: None if done.called else done.callback(None))
        return done

    # --- changes ----------------------------------------------------------------------------------------------------

    def create_persistent(self, session: Session, dialect: str, number: int) -> PersistentSession:
        """Create the object that tracks the changes of ``session``."""
        return ReplicatedPersistentSession(self._sessions.persistence, session, dialect, number, self)

    def on_batch_opened(self, batch: ChangeBatch) -> None:
        """Submit the batch at the end of this reactor iteration. In any delay, other nodes could claim its sessions."""
        self._hub.flusher.at_turn_end(self._sessions.persistence.submit)

    def write(self, batch: ChangeBatch) -> None:
        """Write a batch, and disconnect the clients whose output must not be released if that fails."""
        persistence = self._sessions.persistence
        reunion_count = self.reunion_count

        def done(error: RelayError | None) -> None:
            if error is None:
                for stored in batch.changes:
                    cast(ReplicatedPersistentSession, stored).reunions_at_write = reunion_count
            else:
                persistence.record_failure(batch, error)
            persistence.mark_finished(batch)
            self._on_batch_written(batch.changes, error)
            persistence.release_output(batch)

        changes = [change for stored, change in batch.changes.items() if stored.session.custody is not Custody.LOST]
        self._store.change(changes, done)

    def _on_batch_written(self, batch: Collection[PersistentSession], error: RelayError | None) -> None:
        """Record the result of writing a batch, and schedule a retry if it failed.

        If the cluster is unreachable, another node may adopt the stored copy of a session. If the client received
        messages that the copy does not record, it would receive them again from that node. Output is therefore
        held back until its batch is stored. If the write fails, the client is disconnected without that output. That
        includes the acknowledgement of a new session, which a crash would lose.
        """
        if self._importing and not isinstance(error, Unavailable):
            self._importing.difference_update(batch)

        may_be_stored = error is None or error.outcome == "unknown"
        is_required = self._hub.config.stored_sessions.require_replication
        for stored in batch:
            session = stored.session
            is_gone = session.ended or session.unacked is None or session.custody is Custody.LOST
            if is_gone or session.persistent is not stored:
                if self._sessions_by_number.get(stored.number) is session:
                    del self._sessions_by_number[stored.number]
                continue

            if stored.is_replacing_copy and isinstance(error, Unavailable) and session.custody is Custody.HELD:
                # Another node can restore the old copy and serve the client, which makes this copy outdated.
                self.release(session)
                self._discard(session, "it moved here, but could not be stored")
                continue

            self._sessions_by_number[stored.number] = session
            if not isinstance(error, Unavailable):
                stored.is_replacing_copy = False
            if may_be_stored:
                stored.adoptable = True
            connection = self._sessions.connections.get(session)
            # In a full store, a session that has a copy must continue, because its acknowledgements free space.
            lacks_required_copy = is_required and not stored.adoptable
            if connection is not None and (isinstance(error, Unavailable) or lacks_required_copy):
                connection.close(kinds.UNAVAILABLE, f"the session cannot be stored: {error}")

        if error is not None:
            self._retry(batch)
        self._is_cluster_unreachable = isinstance(error, Unavailable)

    def will_changed(self, session: Session) -> None:
        """Schedule a check of the session's wills for the end of this reactor iteration."""
        if not self._changed:
            self._hub.flusher.at_turn_end(self._submit_wills)
        self._changed[session] = None

    def _submit_wills(self) -> None:
        changed = self._changed
        self._changed = {}

        batch = []
        submitted = []
        for session in changed:
            if self._sessions.wills.has_held(session):
                continue  # Its record must stay, to show who holds the wills, and in case this node is lost.
            number, stored_state = self._wills.get(session, (0, b""))
            state = encode_wills(self._sessions, session)
            needs_deletion = number and not state
            if state == stored_state and not needs_deletion:
                continue

            number = number or self._sessions.persistence.allocate_number()
            submitted.append((session, number))
            if state:
                self._wills[session] = (number, state)
                self._sessions_by_number[number] = session
                owner = (WILLS_ONLY, session.realm.name, session.user, session.device)
                batch.append(SessionChange(number, owner, {CORE_PART: state}))
            else:
                self._wills.pop(session, None)
                self._sessions_by_number.pop(number, None)
                batch.append(SessionChange(number, ended=True))

        is_required = self._hub.config.stored_sessions.require_replication
        confirm = self._sessions.wills.confirmations.begin_write(is_required)

        def done(error: RelayError | None) -> None:
            if error is not None:
                for session, number in submitted:
                    current_number, _ = self._wills.get(session, (number, b""))
                    # The session may have stored new wills under another number while this write was in flight.
                    if current_number == number:
                        self._wills[session] = number, b""
                self._retry([session for session, _ in submitted])
            if confirm is not None:
                confirm(error)

        # An unchanged will may still be in an earlier write. An empty batch finishes after that one.
        if batch or confirm is not None:
            self._store.change(batch, done)

    def _retry(self, sessions: Iterable[PersistentSession | Session]) -> None:
        def retry() -> None:
            failed = self._failed
            self._failed = {}
            for session in failed:
                if isinstance(session, PersistentSession):
                    session.is_in_store = False
                    session.mark_changed()
                else:
                    self.will_changed(session)

        is_scheduled = bool(self._failed)
        self._failed.update(dict.fromkeys(sessions))
        if self._failed and not is_scheduled:
            self._hub.wheel.call_later(RETRY_S, retry)

    def rewrite(self, number: int) -> None:
        """Store a session again in full, because the store has lost some of its changes."""
        session = self._sessions_by_number.get(number)
        if session is None:
            return
        if session in self._wills:
            self._wills[session] = number, b""
        self._retry([session.persistent or session])

    @property
    def reunion_count(self) -> int:
        """A number that grows when a partition heals. Only a later write shows that a session was not adopted."""
        reachability = self._hub.reachability
        return 0 if reachability is None else reachability.reunion_count

    def may_have_lost_sessions(self) -> bool:
        """Return whether there are signs of a pause or a partition, in which other nodes adopt this node's sessions."""
        hub = self._hub
        if hub.remote_nodes is not None and hub.remote_nodes.was_paused():
            return True
        if hub.reachability is not None and hub.reachability.count_unreachable():
            return True
        return self._store.troubled

    def check_ownership(self, session: Session) -> None:
        """Write a session of which there is another copy. If this one is outdated, the store answers with ``lost``."""
        stored = session.persistent
        if stored is not None:
            stored.mark_changed()
            self._hub.wheel.call_later(RETRY_S, stored.mark_changed)  # The other copy may not be stored yet.

    async def check_owners(self, sessions: Collection[Session]) -> bool:
        """Write ``sessions``, so that the store answers with ``lost`` for those that are no longer here.

        Returns:
            Whether the store could be reached.
        """
        batch = []
        stored_sessions = [session.persistent for session in sessions if session.persistent is not None]
        for stored in stored_sessions:
            stored.mark_changed()
        for session in sessions:
            if session.persistent is None and session in self._wills:
                number, _ = self._wills[session]
                batch.append(SessionChange(number))

        results: list[RelayError | None] = []
        self._store.change(batch, results.append)
        await self.when_stored()
        if any(isinstance(result, Unavailable) for result in results):
            return False
        if stored_sessions and self._is_cluster_unreachable:
            return False
        return len(batch) + len(stored_sessions) == len(sessions) or await self._is_store_reachable()

    async def _is_store_reachable(self) -> bool:
        """Ask the store something else, for the sessions that have no record to write."""
        if self._hub.shared_tables is not None:
            try:
                await self._hub.shared_tables.synchronize()
            except RelayError:
                return False
        return True

    def start_replacing_copy(self, stored: ReplicatedPersistentSession) -> None:
        """Prepare the first write of a session that has migrated here. The store may answer it with ``lost``."""
        stored.adoptable = True
        stored.is_replacing_copy = True
        stored.generation += 1
        self._sessions_by_number[stored.number] = stored.session

    def release(self, session: Session) -> None:
        """Stop updating the stored copy of a session that has left for another node, but do not delete it.

        The new node's first write replaces the copy. Until then, the copy is the only durable record of the session.
        The copy also stops other nodes from starting a new session for the same device.

        This node keeps checking until the copy has been replaced. If it finds that the session is not running on any
        node, because the migration or the new node has failed, it restores the session from the copy.
        """
        stored = session.persistent
        if stored is None or session.custody is Custody.LOST or not (stored.adoptable and session.device):
            return

        change_custody(session, CustodyEvent.LOSE)
        device = session.realm.name, session.user, session.device
        self._sessions_by_number.pop(stored.number, None)
        self._keep_until_replaced(device, stored.number)

    def _keep_until_replaced(self, device: Device, number: int) -> None:
        """Watch a stored session that this node holds but does not run, and restore it if no other copy is left."""
        self._released.add(number)
        self._hub.wheel.call_later(RETRY_S, partial(self._check_released, device, number))

    def _check_released(self, device: Device, number: int) -> None:
        def claim(hosts: Hosts) -> None:
            # The new node's first write may have replaced the copy during the lookup.
            if number in self._released:
                alive = may_be_copy(self._find_local(device)) or hosts.possible
                self._store.claim(device, checked, 0 if alive else number)

        def checked(result: OwnedSession | RelayError | None) -> None:
            if isinstance(result, RelayError) or (result is not None and result.number == number):
                self._hub.wheel.call_later(RETRY_S, partial(self._check_released, device, number))
            elif number in self._released:
                self._released.remove(number)
                self._store.change([SessionChange(number, ended=True)], lambda error: None)  # frees the number

        assert self._hub.remote_nodes is not None
        name = device_session_name(*device)
        self._hub.remote_nodes.locate("-", Target(SESSION, name)).addCallback(claim)

    # --- clients that come back -------------------------------------------------------------------------------------

    def fetch_device_session(self, device: Device, continues: bool, done: LookupCallback) -> bool:
        """Fetch a device's session from another node, if that is necessary.

        It is necessary if the client wants to continue the session (``continues``), or if the session's node has
        failed.

        Returns:
            True if ``done`` will be called later, or False if no lookup is needed.
        """
        local = self._find_local(device)
        if local is not None and local.custody is Custody.HELD:
            if not continues or local.persistent is None or not local.persistent.adoptable:
                return False
            # Another node may have adopted the session during a partition, and resuming the local copy would end the
            # adopted one. A write to the cluster reveals whether that has happened.
            self._sessions.persistence.write_then(local.persistent, partial(self._on_ownership_checked, device, done))
            return True

        if not continues and not self._store.troubled:
            return False
        if continues:
            self._hub.clock.callLater(0, self._poll, device, done, self._hub.clock.seconds() + FETCH_S)
        else:
            self._hub.clock.callLater(0, self._store.claim, device, lambda result: done(None))
        return True

    def _on_ownership_checked(self, device: Device, done: LookupCallback) -> None:
        """Finish ``fetch_device_session`` for a device that already has a session on this node.

        ``fetch_device_session`` has just tried to store that session in the cluster, to learn whether another node has
        adopted it.
        """
        if not _is_ready(self._find_local(device)):
            self._poll(device, done, self._hub.clock.seconds() + FETCH_S)
        else:
            done(Unavailable(UNSTORED) if self._is_cluster_unreachable else None)

    def holds(self, device: Device) -> bool:
        """Return whether this node has a persistent session for ``device`` that is not migrating."""
        session = self._find_local(device)
        return session is not None and session.persistent is not None and session.custody is Custody.HELD

    def has_stored(self, device: Device) -> bool:
        """Return whether this node's session for ``device`` is in the cluster's store."""
        session = self._find_local(device)
        return session is not None and is_replicated(session)

    def _find_local(self, device: Device) -> Session | None:
        realm_name, user, device_id = device
        realm = self._hub.realms.get(realm_name)
        return None if realm is None else realm.devices.get((user, device_id))

    def _poll(self, device: Device, done: LookupCallback, until_s: float) -> None:
        def claimed(result: OwnedSession | RelayError | None) -> None:
            has_arrived = _is_ready(self._find_local(device))
            has_only_wills = isinstance(result, OwnedSession) and result.dialect == WILLS_ONLY
            if result is None or has_arrived or has_only_wills:
                done(None)
            elif self._hub.clock.seconds() < until_s:
                self._hub.wheel.call_later(POLL_S, partial(self._poll, device, done, until_s))
            else:  # fail, because a new session would overwrite the existing one
                reason = "its node has not handed it over" if isinstance(result, OwnedSession) else result
                done(Unavailable(f"the device's session is currently unavailable: {reason}"))

        def fetched(session: Session | None) -> None:
            if not _is_ready(session):
                self._store.claim(device, claimed)
            else:
                done(None)

        assert self._hub.migrations is not None
        if not self._hub.migrations.fetch(TakeoverRequest(device=device), fetched):
            fetched(self._find_local(device))

    # --- ISessionHolder ---------------------------------------------------------------------------------------------

    def adopt(self, found: StoredSession) -> None:
        """Adopt a failed node's session, unless its device has already started a new one here."""
        self.lost(found.number)  # discard any stale copy from when it was last here
        device = found.realm, found.user, found.device
        local = self._find_local(device) if found.device else None
        if local is not None:
            if found.dialect != WILLS_ONLY and may_be_copy(local):
                self.check_ownership(local)
                self._keep_until_replaced(device, found.number)
            else:
                self._store.change([SessionChange(found.number, ended=True)], lambda error: None)
            return

        session = (
            self._create_placeholder(found)
            if found.dialect == WILLS_ONLY or self._sessions.persistence.has_expired_with_wills(found)
            else self._sessions.persistence.restore(found)
        )
        if session is not None:
            session.started_at = self._hub.unix_time()  # outranks any copy on a partitioned node
            self._sessions_by_number[found.number] = session
            stored = session.persistent
            if self._sessions.rights.review(session) and isinstance(stored, ReplicatedPersistentSession):
                stored.adoptable = stored.adopted = True
                # The time makes this outrank an earlier adoption whose node was cut off before its first write.
                now_ms = int(self._hub.unix_time() * 1000)
                stored.generation = max(stored.generation + GENERATIONS_PER_ADOPTION, now_ms)
                stored.mark_changed()
                was_connected = not found.ends_ms
                if was_connected and self._hub.migrations is not None:
                    self._hub.migrations.fences.fence_adopted(session)
                delivery = Deferred.fromCoroutine(self._deliver_owed_events(session, found))
                delivery.addErrback(partial(self._on_owed_events_failed, session))

    async def _deliver_owed_events(self, session: Session, found: StoredSession) -> None:
        parts = find_owed_parts(session, found.parts)
        if parts is None:
            return
        persistence = self._sessions.persistence
        await OwedEvents(session, parts, persistence, self._find_channels, self._history_reads).deliver()
        if not session.ended:
            self._sessions.rights.review(session)  # Some checks were postponed until the session is held.

    def _on_owed_events_failed(self, session: Session, failure: Failure) -> None:
        log.failure("delivering what the session of {device!r} was owed", failure, device=session.device)
        session.report_loss(Gone("what the session was owed cannot be read"), may_discard=False)

    def _create_placeholder(self, record: StoredSession) -> Session:
        """Create a non-resumable placeholder session that publishes the wills when they are due."""
        self._sessions.persistence.report_expired(record)
        session = create_placeholder(self._sessions, record)
        # The record of an expired session counts as up to date, because rewriting it would drop its expiry.
        state = record.parts[CORE_PART] if record.dialect == WILLS_ONLY else encode_wills(self._sessions, session)
        self._wills[session] = record.number, state
        return session

    def lost(self, number: int) -> None:
        """End a session that another node has adopted.

        That node now owns the session's wills, and the client must reconnect.

        The store reports a loss only once, and would take a later write of the whole session for a new session, which
        replaces the adopted one. So a persistent session must never be written again, even if it is migrating.
        """
        self._released.discard(number)
        session = self._sessions_by_number.pop(number, None)
        if session is not None and self._sessions.wills.has_held(session):
            self._wills.pop(session, None)
            self._sessions.wills.discard_held(session)
        if session is None:
            return
        if self._hub.sessions.get(session.id) is not session:
            if session.persistent is not None:
                # It has just left for another node, but a failed write may still await its retry.
                change_custody(session, CustodyEvent.LOSE)
            return
        if session.persistent is None and session.custody is not Custody.HELD:
            return  # Only its wills were adopted. This is the only copy, and its client may be waiting to resume it.

        log.info("session {id} of {user!r} was taken over by another node", id=session.id, user=session.user)
        self._discard(session, "another node has taken it over")

    def _discard(self, session: Session, reason: str) -> None:
        """End this node's copy of a session, without deleting the stored one or publishing its wills."""
        sessions = self._sessions
        self._wills.pop(session, None)
        change_custody(session, CustodyEvent.LOSE)
        if session.persistent is not None:
            # The stored copy has the undelivered messages too, so no other member of a group may inherit them.
            for name in sessions.persistence.groups.names_of(session):
                sessions.persistence.groups.leave(session, name)

        connection = sessions.connections.pop(session, None)
        if connection is not None:
            connection.session = session.peer = None
            connection.close(kinds.UNAVAILABLE, "this node was disconnected from the cluster; reconnect")
        sessions.wills.export_wills(session)
        sessions.end(session, reason)


def _is_ready(session: Session | None) -> bool:
    """Return whether a session has fully arrived, so that its client can be told whether it has lost any messages."""
    if session is None or session.custody is not Custody.HELD:
        return False
    cursor = None if session.persistent is None else session.persistent.cursor
    return cursor is None or cursor.is_verified
