"""Stored sessions and wills in a cluster: they outlive the node that has them.

    stored sessions ─▶ their changes, as on one node ──┐                       ┌─▶ it waits here for its client
                                                       ├─▶ store ─ its node ──┤
    other sessions ──▶ only what they have left ───────┘           is gone     └─▶ a stand-in publishes their wills

A client that comes back before its session was adopted claims it. So it goes on with it, and a will is published
before the session that follows it begins, or not at all.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger
from zope.interface import implementer

from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.core.sessions.migration.lookup import FETCH_S
from relay.core.sessions.migration.messages import TakeoverRequest
from relay.core.sessions.persistence import CORE, PersistedState, PersistentSession, core_state
from relay.errors import RelayError, Unavailable
from relay.interfaces.records import OwnedSession, SessionChange, StoredSession
from relay.interfaces.storage import ISessionHolder, ISharedSessions
from relay.wire import kinds
from relay.wire.binary import decode_frame

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session

log = Logger(namespace="relay.core.replicated_sessions")

AGAIN_S: Final = 2.0
"""Before what the cluster did not take is told again."""
LOOK_S: Final = 0.05
"""Between two looks for a session that is between nodes."""
WILLS: Final = ""
"""Stands for the dialect of a session of which only the wills are stored."""

Device = tuple[str, str, str]
Found = Callable[[RelayError | None], object]


@implementer(ISessionHolder)
class ReplicatedSessions:
    """One per node of a cluster."""

    def __init__(self, hub: Hub, sessions: SessionManager, store: ISharedSessions) -> None:
        self._hub = hub
        self._sessions = sessions
        self._store = store
        self._held: dict[int, Session] = {}
        """Those that the store has, by their numbers."""
        self._wills: dict[Session, tuple[int, bytes]] = {}
        """Of those that are not stored their number, and what the store has."""
        self._changed: dict[Session, None] = {}
        self._failed: dict[PersistentSession | Session, None] = {}
        sessions.stored.replicated = self

    def start(self) -> None:
        """Take what the node kept by itself before; the cluster is told of it."""
        self._sessions.stored.load(self._store, self._store.first)
        for each in self._hub.sessions.values():
            if each.stored is not None:
                each.stored.known = False
                each.stored.changed()

    def settled(self) -> Deferred[None]:
        """Fires when all that has changed until now is stored, or cannot be."""
        self._sessions.stored.submit()
        self._submit()
        done: Deferred[None] = Deferred(lambda _: None)
        self._store.change([], lambda error: None if done.called else done.callback(None))
        return done

    # --- what is new ------------------------------------------------------------------------------------------------

    def attached(self, session: Session) -> None:
        """It has a connection, whose machine may have wills."""
        assert session.peer is not None
        machine = session.peer.machine
        if machine is None:
            return
        if machine.changes_words:
            line: Any = machine.line
            line.told = partial(self.will_changed, session)
        if session in self._wills or any(machine.last_words()):
            self.will_changed(session)

    def stored(self, batch: Iterable[PersistentSession], error: RelayError | None) -> None:
        """What became of their changes."""
        for each in batch:
            if each.session.ended or each.session.stored is not each or each.session.unacked is None:
                if self._held.get(each.number) is each.session:
                    del self._held[each.number]
            else:
                self._held[each.number] = each.session
        if error is not None:
            self._tell_again(batch)

    def will_changed(self, session: Session) -> None:
        """What it has left is looked at when this turn ends."""
        if not self._changed:
            self._hub.flusher.at_turn_end(self._submit)
        self._changed[session] = None

    def _submit(self) -> None:
        changed, self._changed = self._changed, {}
        batch, told = [], []
        for session in changed:
            number, known = self._wills.get(session, (0, b""))
            state = self._state(session)
            if state == known and (state or not number):
                continue
            number = number or self._sessions.stored.number()
            self._wills[session], self._held[number] = (number, state), session
            owner = WILLS, session.realm.name, session.user, session.device
            batch.append(SessionChange(number, owner, {CORE: state}) if state else SessionChange(number, ended=True))
            told.append((session, number))
            if not state:
                del self._wills[session], self._held[number]

        def done(error: RelayError | None) -> None:
            if error is not None:
                for session, number in told:
                    if self._wills.setdefault(session, (number, b""))[0] == number:
                        self._wills[session] = number, b""
                self._tell_again([session for session, _ in told])

        if batch:
            self._store.change(batch, done)

    def _state(self, session: Session) -> bytes:
        """What the store is to have of one that is not stored; b"": nothing."""
        if session.stored is not None or self._hub.sessions.get(session.id) is not session:
            return b""
        frame_of, peer = self._sessions.stored.frame_of, session.peer
        left = [(delay_s, due_at, frame_of(will)) for delay_s, due_at, will in self._sessions.wills.dump(session)]
        wills = tuple(each for each in left if each[2])
        if not wills:
            return b""
        away_s = self._hub.config.timing.resume_window_s if session.unacked is not None else 0.0
        if peer is not None and peer.machine is not None and peer.machine.window_s is not None:
            away_s = peer.machine.window_s
        return msgspec.msgpack.encode(PersistedState(session.identity.permissions.permit, away_s, {}, (), wills))

    def _tell_again(self, some: Iterable[PersistentSession | Session]) -> None:
        def again() -> None:
            failed, self._failed = self._failed, {}
            for each in failed:
                if isinstance(each, PersistentSession):
                    each.known = False
                    each.changed()
                else:
                    self.will_changed(each)

        waits = bool(self._failed)
        self._failed.update(dict.fromkeys(some))
        if self._failed and not waits:
            self._hub.wheel.after(AGAIN_S, again)

    # --- clients that come back -------------------------------------------------------------------------------------

    def find(self, device: Device, goes_on: bool, done: Found) -> bool:
        """Have the device's session here, if it ``goes_on`` with it, or else if its node is gone. False: there is no
        need to look, and ``done`` is not called; else it is, later."""
        here = self._here(device)
        if (here is not None and here.moving is None) or not (goes_on or self._store.troubled):
            return False
        if goes_on:
            self._hub.clock.callLater(0, self._look, device, done, self._hub.clock.seconds() + FETCH_S)
        else:
            self._hub.clock.callLater(0, self._store.claim, device, lambda found: done(None))
        return True

    def _here(self, device: Device) -> Session | None:
        realm = self._hub.realms.get(device[0])
        return None if realm is None else realm.devices.get(device[1:])

    def _look(self, device: Device, done: Found, until_s: float) -> None:
        def claimed(found: OwnedSession | RelayError | None) -> None:
            here = self._here(device)
            if (
                found is None
                or (here and here.moving is None)
                or (isinstance(found, OwnedSession) and found.dialect == WILLS)
            ):
                done(None)
            elif self._hub.clock.seconds() < until_s:
                self._hub.wheel.after(LOOK_S, partial(self._look, device, done, until_s))
            else:  # a new session would take its place
                why = "its node does not hand it over" if isinstance(found, OwnedSession) else found
                done(Unavailable(f"the device's session cannot be had now: {why}"))

        def fetched(session: Session | None) -> None:
            if session is None:
                self._store.claim(device, claimed)
            else:
                done(None)

        assert self._hub.moves is not None
        if not self._hub.moves.fetch(TakeoverRequest(device=device), fetched):
            fetched(self._here(device))

    # --- ISessionHolder ---------------------------------------------------------------------------------------------

    def adopt(self, found: StoredSession) -> None:
        """It waits here from now on, unless its device has begun another session here."""
        self.lost(found.number)  # what is left of it from when it was here before
        if found.device and self._here((found.realm, found.user, found.device)) is not None:
            self._store.change([SessionChange(found.number, ended=True)], lambda error: None)
            return
        session = self._stand_in(found) if found.dialect == WILLS else self._sessions.stored.restore(found)
        if session is not None:
            session.started_at = self._hub.wall()  # it prevails over what a node that was cut off still has of it
            self._held[found.number] = session

    def _stand_in(self, found: StoredSession) -> Session:
        """A session that nobody can go on with: it publishes the wills when they are due."""
        state, now_s = core_state(found.parts[CORE]), self._hub.wall()
        identity = Identity(found.user, found.realm, permissions_for(state.permit, found.user), "stored")
        session = self._sessions.restore(identity, found.device, None, 0, deque(), state.away_s)
        self._wills[session] = found.number, found.parts[CORE]
        waiting = [(due_at or now_s + delay_s, decode_frame(will)) for delay_s, due_at, will in state.wills]
        self._sessions.wills.take_over(session, None, waiting)
        return session

    def lost(self, number: int) -> None:
        """It ends here without its wills, which are the other node's; its client comes back and finds it there."""
        session = self._held.pop(number, None)
        if session is None or self._hub.sessions.get(session.id) is not session or session.moving is not None:
            return
        log.info("session {id} of {user!r} was taken over by another node", id=session.id, user=session.user)
        sessions = self._sessions
        self._wills.pop(session, None)
        if session.stored is not None:
            session.stored.number = 0  # its end is nothing to the store
        connection = sessions.connections.pop(session, None)
        if connection is not None:
            connection.session = session.peer = None
            connection.close(kinds.UNAVAILABLE, "this node was cut off from the others; come back")
        sessions.wills.hand_over(session)
        sessions.end(session, "another node has taken it over")
