"""Keeps the wills of non-persistent MQTT sessions in the node's own store, so that a crash does not lose them.

    a login with a will ─▶ a record ─┬─ the will is published or discarded ─▶ the record is deleted
                                     └─ the node crashes ─▶ a placeholder session publishes the will after the restart

The records are those that a cluster keeps (``replication``).
The login is acknowledged after the write (``confirmations``). Only wills that belong to a device are stored,
because only then can the node recognize the client when it reconnects. Its new session replaces the placeholder, which
discards the will.

After the restart, a will waits for what remains of its delay, but at least for ``timing.resume_window_s``. On a node
that runs alone, a clean session's retained will waits only for its delay, and so does a stored session's will whose
delay had begun before the crash. The will of a stored session that has expired meanwhile is treated like that of a
clean session without a delay, whereas a node of a cluster that takes such a session over publishes it at once. Where
nodes share no store, a clean session's will is also discarded if a reachable node has its client's new session.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay.core.sessions.stored.persistence import CORE_PART, WILLS_ONLY, decode_core_state
from relay.core.sessions.wills.stored import WillCopy, encode_wills
from relay.errors import RelayError
from relay.interfaces.records import SessionChange, StoredSession
from relay.util.log_throttle import LogThrottle
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session
    from relay.interfaces import ISessionStore

log = Logger()

RETRY_S: Final = 2.0
UNCONFIRMED_MAX: Final = 100_000
"""While this many changes are waiting for a store that fails, the wills of new sessions are only in memory."""
LINKING_S: Final = 10.0
"""The least time in which other nodes can report that a device has reconnected to one of them."""
HOOKS_S_MAX: Final = 60.0
"""How long a placeholder remains for the hooks of its last will."""


class LocalWills:
    """Tracks the sessions whose wills must survive a crash, and writes their records if this process has the store."""

    def __init__(self, hub: Hub, sessions: SessionManager) -> None:
        self._hub = hub
        self._sessions = sessions
        self._store: ISessionStore | None = None
        self._windows_s: dict[Session, float] = {}
        """How long each tracked session waits for its client."""
        self._changed: dict[Session, None] = {}
        self._numbers: dict[str, int] = {}
        """The number of each record, by session ID."""
        self._unwritten: dict[int, SessionChange] = {}
        self._latest: dict[int, SessionChange] = {}
        """The last change of each record, until the store has confirmed it."""
        self._after_write: list[Callable[[], object]] = []
        self._is_submit_scheduled = False
        self._log_throttle = LogThrottle(hub.clock, 60.0)

    # --- sessions ---------------------------------------------------------------------------------------------------

    def attached(self, session: Session) -> None:
        """Start to track a session that has just got a connection, if it has a device and a will from its login."""
        persistence = self._sessions.persistence
        # In a secondary worker, an observer passes the wills on to the worker that has the store.
        can_store = self._store is not None or (persistence.will_observers and persistence.replicated is None)
        if not can_store or not session.device or session.persistent is not None:
            return
        machine = None if session.peer is None else session.peer.machine
        if machine is not None and not machine.wills_change and any(True for _ in machine.will_messages()):
            self.track(session, machine.window_s or 0.0)

    def track(self, session: Session, window_s: float) -> None:
        """Keep a session's wills stored from now on. It ends ``window_s`` seconds after it loses its connection."""
        self._windows_s[session] = window_s
        self.will_changed(session)

    def window_s(self, session: Session) -> float | None:
        """Return how long a session waits for its client, or None if it is not tracked."""
        return self._windows_s.get(session)

    def is_stored_here(self, session: Session) -> bool:
        """Return whether this process writes the wills of ``session`` to its own store."""
        return self._store is not None and session in self._windows_s

    def will_changed(self, session: Session) -> None:
        """Schedule a check of a tracked session's wills for the end of this reactor iteration."""
        if session not in self._windows_s:
            return
        if session.peer is not None and session.peer.machine is not None:
            self._windows_s[session] = session.peer.machine.window_s or 0.0  # A DISCONNECT packet can change it.
        self._changed[session] = None
        self._schedule_submit()

    # --- records ----------------------------------------------------------------------------------------------------

    def put(self, session_id: str, copy: WillCopy | None) -> None:
        """Write the record of a session of this or another worker, or delete it if ``copy`` is None."""
        if self._store is not None:
            self._add_change(session_id, copy)
            self._schedule_submit()

    def when_written(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` once the writes of all changes so far have succeeded or failed."""
        if self._latest:
            self._after_write.append(callback)
            self._schedule_submit()
        else:
            callback()

    def _add_change(self, session_id: str, copy: WillCopy | None) -> None:
        if copy is not None:
            if session_id not in self._numbers:
                if len(self._latest) >= UNCONFIRMED_MAX:
                    return
                self._numbers[session_id] = self._sessions.persistence.allocate_number()
            realm, user, device, wills = copy
            change = SessionChange(self._numbers[session_id], (WILLS_ONLY, realm, user, device), {CORE_PART: wills})
        elif session_id in self._numbers:
            change = SessionChange(self._numbers.pop(session_id), ended=True)
        else:
            return
        self._unwritten[change.number] = self._latest[change.number] = change

    def _schedule_submit(self) -> None:
        if not self._is_submit_scheduled:
            self._is_submit_scheduled = True
            self._hub.flusher.at_turn_end(self.submit)

    def submit(self) -> None:
        """Write the changes made in this reactor iteration. This is also called at shutdown."""
        self._is_submit_scheduled = False
        changed = self._changed
        self._changed = {}
        for session in changed:
            wills = encode_wills(self._sessions, session)
            if not wills:
                del self._windows_s[session]
            if self._store is not None:
                copy = session.realm.name, session.user, session.device, wills
                self._add_change(session.id, copy if wills else None)

        if self._store is None:
            return
        batch = list(self._unwritten.values())
        callbacks = self._after_write
        self._unwritten = {}
        self._after_write = []
        confirm = self._sessions.wills.confirmations.begin_write()
        if confirm is not None:
            callbacks.append(confirm)
        if batch or callbacks:  # An empty batch finishes after the earlier ones.
            self._store.change(batch, partial(self._written, batch, callbacks))

    def _written(
        self, batch: Sequence[SessionChange], callbacks: Sequence[Callable[[], object]], error: RelayError | None
    ) -> None:
        if error is None:
            for change in self._still_current(batch):
                del self._latest[change.number]
        else:
            if self._log_throttle.check("store") is not None:
                log.warn("wills could not be stored, so a crash may lose or repeat them: {error}", error=error)
            self._hub.wheel.call_later(RETRY_S, partial(self._retry, batch))
        for callback in callbacks:
            callback()

    def _retry(self, batch: Sequence[SessionChange]) -> None:
        for change in self._still_current(batch):
            self._unwritten[change.number] = change
        self._schedule_submit()

    def _still_current(self, batch: Sequence[SessionChange]) -> list[SessionChange]:
        return [change for change in batch if self._latest.get(change.number) is change]

    # --- start-up ---------------------------------------------------------------------------------------------------

    def load(self, store: ISessionStore, records: Sequence[StoredSession], *, has_other_nodes: bool) -> None:
        """Use ``store`` from now on, and schedule the wills in ``records``, which the previous run has left."""
        self._store = store
        for record in sorted(records, key=lambda record: record.number, reverse=True):  # A device's last login wins.
            session = None
            try:
                session = self._restore(record, has_other_nodes)
            except Exception:  # noqa: BLE001 - one unreadable record must not prevent restoring the others
                log.failure("restoring the will of {device!r} of {user!r}", device=record.device, user=record.user)
            if session is None:
                store.change([SessionChange(record.number, ended=True)], lambda error: None)

    def _restore(self, record: StoredSession, has_other_nodes: bool) -> Session | None:
        hub = self._hub
        sessions = self._sessions
        realm = hub.realms.get(record.realm)
        state = decode_core_state(record.parts[CORE_PART])
        identity = state.identity(record)
        now_s = hub.unix_time()
        has_expired = identity.expires_at is not None and identity.expires_at <= now_s
        if has_expired or (realm is not None and (record.user, record.device) in realm.devices):
            return None

        wills = []
        for delay_s, due_at, message in state.decode_wills():
            # The time of the crash is unknown, so a delay that had not begun starts now.
            remaining_s = min(due_at - now_s if due_at else delay_s, state.away_s)
            if record.dialect != WILLS_ONLY:
                remaining_s = 0.0  # A persistent session has expired during the downtime, which ended the delay.
            wills.append((max(remaining_s, self._shortest_wait_s(message, has_other_nodes)), message))

        lifetime_s = max(wait_s for wait_s, _ in wills) + HOOKS_S_MAX
        session = sessions.restore(identity, record.device, None, 0, deque(), lifetime_s)
        sessions.wills.restore_placeholder(session, wills)
        self._numbers[session.id] = record.number
        self._windows_s[session] = state.away_s
        sessions.tokens.watch(session)
        sessions.rights.review(session)
        return session

    def _shortest_wait_s(self, will: Message, has_other_nodes: bool) -> float:
        """Return how long a will waits after a restart, so that its subscribers and its client can reconnect."""
        window_s = self._hub.config.timing.resume_window_s
        if has_other_nodes:
            return max(window_s, LINKING_S)
        # A retained will needs no subscriber. Later, it could replace the status of a device that has a new client ID.
        return 0.0 if will.flags & kinds.RETAINED else window_s
