"""Sessions that outlive the node: on the disk with their subscriptions, what waits for them, and what is under way.

    a turn of the reactor:   messages for sessions, clients' acknowledgements ─▶ changed
    its end:                 what is new about all that have changed ─▶ one batch ─▶ store
    meanwhile:               what these sessions' connections write, and answers to who published, is held back
    stored:                  it leaves

So whatever a client has heard is on the disk, and after a crash nothing is lost and nothing begun twice: who was not
answered asks again. Only sessions of dialects whose memory can be stored
(``relay.dialects.base.PersistentSessionState``) come here, if they wait for their client longer than
``stored_sessions.away_s_min``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.logger import Logger

from relay.config.auth import Permit
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.core.sessions.session import shorten
from relay.dialects.base import PersistentSessionState
from relay.dialects.registry import ROWS
from relay.errors import RelayError
from relay.interfaces.records import SessionChange, StoredSession
from relay.util.log_throttle import LogThrottle
from relay.wire import kinds
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.handshake import SubscribeOptions
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.router import Router
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.replication import ReplicatedSessions
    from relay.core.sessions.session import Session
    from relay.core.sessions.wills import Wills
    from relay.interfaces import ISessionStore

log = Logger(namespace="relay.core.stored_sessions")

FOREVER_S: Final = 366 * 24 * 3600
"""A session that waits without end waits so long."""
CORE: Final = "core"
"""The part of the state that is not the dialect's."""
FILLER: Final = Message(kinds.REPLY)
"""Stands in a restored session for a frame that is worth nothing any more; no dialect has words for it."""


class PersistedState(msgspec.Struct, array_like=True):
    """What the core knows of a session. ``away_s``: how long it waits for its client; ``groups``: those it is in;
    ``wills``: as ``Wills.dump`` has them, as frames."""

    permit: Permit
    away_s: float
    subscriptions: dict[str, SubscribeOptions]
    groups: tuple[str, ...] = ()
    wills: tuple[tuple[float, float, bytes], ...] = ()


core_state: Final = msgspec.msgpack.Decoder(PersistedState).decode


class WriteBarrier:
    """What a connection is about to say, until what it is about is stored."""

    __slots__ = ("_frames", "_open", "_stored", "line", "until")

    def __init__(self, stored: SessionPersistence, line: Any) -> None:
        self._stored = stored
        self._frames: deque[tuple[int, tuple[Any, ...]]] = deque()
        self._open = False
        self.line = line
        self.until = 0

    def holds(self, *frame: Any) -> bool:
        """Whether ``frame`` has to wait; it is written later then."""
        if self._open or self.until <= self._stored.done:
            return False
        self._frames.append((self.until, frame))
        return True

    def release(self) -> None:
        """Write what may be written now, in order."""
        self._open = True
        try:
            while self._frames and self._frames[0][0] <= self._stored.done:
                self.line.write(*self._frames.popleft()[1])
        finally:
            self._open = False


class PersistentSession:
    """One session's. ``written``: its frames up to that place are on the disk, or need not be. ``away_s``: how long it
    waits for its client."""

    __slots__ = ("_names", "_owner", "_parts", "away_s", "dialect", "ends_ms", "known", "number", "session", "written")

    def __init__(self, owner: SessionPersistence, session: Session, dialect: str, number: int) -> None:
        self._owner = owner
        self.dialect = dialect
        self._parts: dict[str, bytes] = {}
        self._names = True
        self.away_s = 0.0
        self.ends_ms = 0
        self.known = False
        """The disk has it."""
        self.number = number
        self.session = session
        self.written = session.sent

    def restored(self, found: StoredSession, away_s: float, ends_ms: int) -> None:
        """It is as ``found``; its client was still there then, or not."""
        self.away_s = away_s
        self.ends_ms = ends_ms
        self.known = True
        self._parts = found.parts
        self._names = False
        if not found.ends_ms:
            self.names_changed()

    def kept(self) -> None:
        """There is one more frame for it, or too many."""
        session = self.session
        if session.unacked_bytes > self._owner.session_bytes_max:
            session.settle(1)
            assert isinstance(session.memory, PersistentSessionState)
            shorten(session, session.memory)
        self.changed()

    def names_changed(self) -> None:
        """It has other subscriptions."""
        self._names = True
        self.changed()

    def changed(self) -> None:
        """Something is different: it is written at the end of this turn, and its client hears nothing before."""
        self._owner.changed(self)

    def change(self, frames: dict[int, bytes]) -> SessionChange:
        """What is new since this was asked last. ``frames``: those of this turn, by the identity of their message."""
        session = self.session
        change = SessionChange(self.number, ends_ms=self.ends_ms)
        if session.ended or session.unacked is None:
            change.ended = True
            return change
        session.settle()
        memory = session.memory
        assert isinstance(memory, PersistentSessionState)
        parts = dict(memory.dump())
        parts[CORE] = self._core() if self._names else self._parts[CORE]
        self._names = False
        if not self.known:
            self.known = True
            self._parts = {}
            self.written = session.sent - len(session.unacked)
            change.owner = self.dialect, session.realm.name, session.user, session.device
        change.parts = {name: value for name, value in parts.items() if self._parts.get(name) != value}
        change.parts |= dict.fromkeys(self._parts.keys() - parts.keys(), b"")
        self._parts = parts
        unacked = session.unacked
        change.done = session.sent - len(unacked)
        new = min(session.sent - self.written, len(unacked))
        place = session.sent - new
        for message in islice(unacked, len(unacked) - new, None):
            place += 1
            if message.kind == kinds.EVENT and not message.flags & kinds.UNRELIABLE:
                frame = frames.get(id(message))
                if frame is None:
                    frame = frames[id(message)] = self._owner.frame_of(message)
                if frame:
                    change.messages.append((place, frame))
        self.written = session.sent
        return change

    def _core(self) -> bytes:
        session = self.session
        names = {name: each.options for name, each in session.subscriptions.items() if not name.startswith("$")}
        groups = self._owner.groups.of(session)
        left = self._owner.wills.dump(session)
        wills = tuple((delay_s, due_at, encode_frame(will)) for delay_s, due_at, will in left)
        permit = session.identity.permissions.permit
        return msgspec.msgpack.encode(PersistedState(permit, self.away_s, names, groups, wills))


class SessionPersistence:
    """One per node. ``done``: the last batch that is stored."""

    def __init__(self, hub: Hub, sessions: SessionManager, router: Router, wills: Wills) -> None:
        self._hub = hub
        self._sessions = sessions
        self._router = router
        self.groups = router.channels.groups
        self.wills = wills
        self._store: ISessionStore | None = None
        self._changed: dict[PersistentSession, None] = {}
        self._held: dict[WriteBarrier, None] = {}
        self._then: list[Callable[[], object]] = []
        self.replicated: ReplicatedSessions | None = None
        """Where the store is a cluster's."""
        self._batch = 1
        self._number = 0
        self._count = 0
        self._seldom = LogThrottle(hub.clock, 60.0)
        self.done = 0

    def __len__(self) -> int:
        return self._count

    @property
    def session_bytes_max(self) -> int:
        """What may wait for one of them."""
        return self._hub.config.stored_sessions.session_bytes_max

    # --- sessions -------------------------------------------------------------------------------------------------

    def attached(self, session: Session) -> None:
        """``session`` has a connection, a new one or a further one."""
        peer = session.peer
        assert peer is not None
        machine = peer.machine
        if self._store is None or machine is None:
            return
        options = self._hub.config.stored_sessions
        away_s = self._hub.config.timing.resume_window_s if machine.window_s is None else machine.window_s
        row = ROWS.get(peer.dialect)
        can = row is not None and row.restored is not None and isinstance(session.memory, PersistentSessionState)
        lasts = can and away_s >= options.away_s_min
        stored = session.stored
        if stored is not None and session.memory is None:
            self.ended(session)  # it ends with this connection
            session.stored = None
            return
        if stored is None:
            if not lasts:
                return
            if self._count >= options.sessions_max:
                if self._seldom.due("full") is not None:
                    log.warn("{count} sessions are stored, the limit (stored_sessions.sessions_max): others end with"
                             " the node", count=self._count)  # fmt: skip
                return
            self._count += 1
            stored = session.stored = PersistentSession(self, session, peer.dialect, self.number())
        machine.line.session = session
        stored.away_s = min(away_s, FOREVER_S)
        stored.ends_ms = 0
        stored.names_changed()

    def detached(self, session: Session, window_s: float) -> None:
        """Its connection is gone: it ends ``window_s`` from now. If that is longer than others wait, it has left in
        their eyes when they would have."""
        others_s = self._hub.config.timing.resume_window_s
        if window_s > others_s:
            window = session.window

            def sleep() -> None:
                if session.window is window and not session.asleep:
                    self._router.presence.sleeps(session, others_s)

            self._hub.wheel.after(others_s, sleep)
        if session.stored is not None:
            session.stored.ends_ms = int((self._hub.wall() + min(window_s, FOREVER_S)) * 1000)
            session.stored.names_changed()

    def left_s(self, session: Session) -> float:
        """How long ``session`` waits for its client yet, or would if that left now."""
        stored = session.stored
        if stored is None:
            return self._hub.config.timing.resume_window_s
        return max(0.0, stored.ends_ms / 1000 - self._hub.wall()) if stored.ends_ms else stored.away_s

    def take_over(self, session: Session, dialect: str, away_s: float) -> None:
        """It comes from another node, and waits for its client so long."""
        if self._store is None or away_s < self._hub.config.stored_sessions.away_s_min:
            return
        self._count += 1
        stored = session.stored = PersistentSession(self, session, dialect, self.number())
        stored.away_s = min(away_s, FOREVER_S)
        stored.ends_ms = int((self._hub.wall() + stored.away_s) * 1000)
        stored.names_changed()

    def will_changed(self, session: Session) -> None:
        """What it has left may be something else; a cluster keeps that of every session."""
        if self.replicated is not None:
            self.replicated.will_changed(session)

    def number(self) -> int:
        """One that no session has had."""
        self._number += 1
        return self._number

    def ended(self, session: Session) -> None:
        """It is over."""
        if session.stored is not None:
            self._count -= 1
            session.stored.changed()

    # --- turns ----------------------------------------------------------------------------------------------------

    def changed(self, stored: PersistentSession) -> None:
        """As ``PersistentSession.changed``."""
        if not self._changed:
            self._hub.flusher.at_turn_end(self.submit)
            if self._store is not None:
                self._hub.on_sent += (self._sent,)
                if self._hub.moves is not None:
                    self._hub.moves.source.when_stored = self._then.append
        self._changed[stored] = None
        if stored.session.peer is not None:
            self._hold(stored.session)

    def _sent(self, session: Session, message: Message) -> None:
        """In a turn that has changed something: an answer goes out when what it answers is stored."""
        if message.seq and session.stored is None:
            self._hold(session)

    def _hold(self, session: Session) -> None:
        peer = session.peer
        if peer is None or peer.machine is None:
            return
        line = peer.machine.line
        if line.gate is None:
            line.gate = WriteBarrier(self, line)
        line.gate.until = self._batch
        self._held[line.gate] = None

    def submit(self) -> None:
        """Store what this turn has changed; the node's stop calls it, too."""
        if self._store is None or not self._changed:
            return
        self._hub.on_sent = tuple(told for told in self._hub.on_sent if told != self._sent)
        changed, self._changed = self._changed, {}
        held, self._held = self._held, {}
        then, self._then = self._then, []
        if self._hub.moves is not None:
            self._hub.moves.source.when_stored = None
        number = self._batch
        self._batch += 1
        frames: dict[int, bytes] = {}
        batch = [each.change(frames) for each in changed]

        def done(error: RelayError | None) -> None:
            self.done = number
            if error is not None:
                for each in changed:
                    each.known = False  # all of it is told again with its next change
                if self._seldom.due("store") is not None:
                    log.warn("sessions are in memory, but not on the disk: {error}", error=error)
            if self.replicated is not None:
                self.replicated.stored(changed, error)
            for gate in held:
                gate.release()
            for function in then:
                function()

        self._store.change(batch, done)

    def frame_of(self, message: Message) -> bytes:
        """``message`` as it is stored; b"" when it has no such form, as with properties of MQTT that are too long for
        relay's fields. Its receivers have it as long as the node lives."""
        try:
            return encode_frame(message)
        except RelayError as error:
            if self._seldom.due("form") is not None:
                name = message.name
                log.warn("a message on {name} waits in memory, but not on the disk: {error}", name=name, error=error)
            return b""

    # --- the start ------------------------------------------------------------------------------------------------

    def load(self, store: ISessionStore, first: int = 0) -> None:
        """Begin with the sessions that ``store`` has, and keep them there; the clients come later. New ones have
        numbers behind ``first``."""
        self._store = store
        self._number = first
        for each in store.take():
            self._number = max(self._number, each.number)
            self.restore(each)

    def restore(self, found: StoredSession) -> Session | None:
        """Have it wait for its client; None: it is over, and the store is told so."""
        assert self._store is not None
        session = None
        try:
            session = self._restore(found, int(self._hub.wall() * 1000))
        except Exception:  # noqa: BLE001 - one that cannot be read costs the others nothing
            log.failure("restoring the session of {device!r} of {user!r}", device=found.device, user=found.user)
        if session is None:
            self._store.change([SessionChange(found.number, ended=True)], lambda error: None)
        return session

    def _restore(self, found: StoredSession, now_ms: int) -> Session | None:
        row = ROWS.get(found.dialect)
        if row is None or row.restored is None:
            return None
        state = core_state(found.parts[CORE])
        # No more than it has at all: the machine's clock may be behind that of the node's last life.
        left_s = min((found.ends_ms - now_ms) / 1000, state.away_s) if found.ends_ms else state.away_s
        if left_s <= 0:
            return None
        memory = row.restored({name: value for name, value in found.parts.items() if name != CORE})
        identity = Identity(found.user, found.realm, permissions_for(state.permit, found.user), "stored")
        received = memory.received
        messages = dict(found.messages)
        sent = max([memory.seen, *messages])
        waiting = deque(
            decode_frame(messages[place]) if place in messages else FILLER for place in range(received + 1, sent + 1)
        )
        session = self._sessions.restore(identity, found.device, memory, sent, waiting, left_s)
        # Older than what the device has begun elsewhere since.
        session.started_at = (found.ends_ms or now_ms) / 1000 - state.away_s
        for name, options in state.subscriptions.items():
            self._router.channels.join(session, name, options)  # what it may is as it was
        for name in state.groups:
            self.groups.join(session, name)
        for delay_s, due_at, will in state.wills:
            self.wills.restore(session, delay_s, due_at, decode_frame(will))
        self._count += 1
        session.stored = PersistentSession(self, session, found.dialect, found.number)
        if self._hub.moves is not None:
            self._hub.moves.lasts(session, found.dialect)
        session.stored.restored(found, state.away_s, int(now_ms + left_s * 1000))
        return session
