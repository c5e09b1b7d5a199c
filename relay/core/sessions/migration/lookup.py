"""A session is looked for, and asked for again while it is on its way between other nodes.

A client may give up a connection whose hello waits here, and go on with its session over the next one. This node does
not always hear of that in time. So a hello never takes a session from the connection of a later one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.logger import Logger

from relay import errors
from relay.core.sessions.connection import CHECKING, Connection
from relay.core.sessions.migration import messages
from relay.core.sessions.migration.incoming import IncomingMigration
from relay.core.sessions.migration.outgoing import LOOK_S
from relay.wire import kinds
from relay.wire.internode import ORDER, SESSION, TAKE, Target
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.sessions.migration.manager import MigrationManager
    from relay.core.sessions.session import Session
    from relay.util.timer_wheel import TimerEntry, TimerWheel

log = Logger(namespace="relay.core.moves.fetching")

FETCH_S: Final = 5.0
"""So long a client waits for its session."""
SETTLE_S: Final = 0.25
"""A session that was resumed stays with its connection for so long: a hello whose age is judged wrongly, as its node's
question was slow, is not asked for again when that node has noticed that its connection is gone."""
NOT_HERE: Final = "the session is not here"
OVERTAKEN: Final = "the session has gone on over a later connection"

Fetched = Callable[["Session | None"], object]


class RecentResumes:
    """The sessions that were resumed here a moment ago: when their hellos came, and their welcomes."""

    def __init__(self, wheel: TimerWheel) -> None:
        self._wheel = wheel
        self._known: dict[Session, tuple[float, float, TimerEntry]] = {}
        self.held: dict[Connection | None, float] = {}
        """When the connections came that had to wait for this node's start: their hellos are as old."""

    def holds(self, connection: Connection, within_s: float) -> None:
        """It is not read yet; its hello is within that time, or never."""
        self.held[connection] = self._wheel.clock.seconds()
        self._wheel.after(within_s, lambda: self.held.pop(connection))

    def note(self, session: Session, waited_s: float = 0.0) -> None:
        """It is resumed now, by a hello that has waited for so long."""
        before, now_s = self._known.get(session), self._wheel.clock.seconds()
        if before is not None:
            before[2].cancel()
        self._known[session] = now_s - waited_s, now_s, self._wheel.after(FETCH_S, lambda: self._known.pop(session))

    def overtaken(self, session: Session, waited_s: float) -> bool:
        """Whether it is connected by a later hello than one that has waited for so long."""
        known = self._known.get(session)
        return known is not None and session.peer is not None and self._wheel.clock.seconds() - waited_s < known[0]

    def unsettled(self, session: Session) -> bool:
        """Whether it is connected, and has been for less than ``SETTLE_S``."""
        known = self._known.get(session)
        return known is not None and session.peer is not None and self._wheel.clock.seconds() < known[1] + SETTLE_S


class SessionLookup:
    """One search. ``done`` hears once what came of it, unless the hello of ``connection`` is over before."""

    def __init__(
        self, moves: MigrationManager, wanted: messages.TakeoverRequest, done: Fetched, connection: Connection | None
    ) -> None:
        self._moves = moves
        self._wanted = wanted
        self._done = done
        self._connection = connection
        self._began_s = moves.hub.clock.seconds()
        self._hello_s = moves.resumes.held.get(connection, self._began_s)
        self._node = self._passed = 0

    def where(self) -> int:
        """The node that has it, as a bit; -1: this one, while it comes or leaves; 0: no other."""
        here = self._moves.here(self._wanted)
        if here is not None:
            return -1 if here.moving is not None else 0
        return self._moves.elsewhere.find("-", Target(SESSION, self._wanted.name), self._passed)

    def go_on(self) -> None:
        """Ask for it, or wait until that can be done."""
        moves, name = self._moves, self._wanted.name
        if self._connection is not None and self._connection.state != CHECKING:
            return
        here = moves.here(self._wanted)
        node = self._node = self.where()
        if here is not None and not node:
            self._found(here)
        elif not node or self._waited_s() >= FETCH_S:
            self._give_up(node)
        elif node < 0 or name in moves.arriving:
            moves.hub.wheel.after(LOOK_S, self.go_on)
        elif moves.crowded:
            # Not by looking: thousands who did would take the time of those that they wait for.
            moves.in_line[self] = moves.hub.wheel.after(FETCH_S - self._waited_s(), self._leave_line)
        else:
            wanted = msgspec.structs.replace(self._wanted, move=moves.name_a_move(), waited_s=self._age_s())
            moves.arriving[name] = IncomingMigration(moves, node, wanted, self._came)

    def _leave_line(self) -> None:
        """It is its turn, or too late."""
        self._moves.in_line.pop(self).cancel()
        self.go_on()

    def _give_up(self, node: int) -> None:
        """Its client begins a new session: the old one must not hold its registrations against that."""
        elsewhere = self._moves.elsewhere
        if node > 0 and self._connection is not None and elsewhere.knows(ORDER):
            wanted = msgspec.structs.replace(self._wanted, waited_s=self._age_s(), given_up=True)
            ask = Message(kinds.PULL, body=msgspec.json.encode(wanted))
            elsewhere.pull(node, "-", Target(TAKE, node=node), ask, None, lambda reply: None)
        self._done(None)

    def _waited_s(self) -> float:
        return self._moves.hub.clock.seconds() - self._began_s

    def _age_s(self) -> float:
        return self._moves.hub.clock.seconds() - self._hello_s

    def _came(self, session: Session | None, error: errors.RelayError | None) -> None:
        moves = self._moves
        del moves.arriving[self._wanted.name]
        while moves.in_line and not moves.crowded:
            next(iter(moves.in_line))._leave_line()
        if session is not None:
            moves.came += 1
            log.info("session {id} of {user!r} has moved here in {ms:.0f} ms", id=session.id, user=session.user,
                     ms=self._waited_s() * 1000)  # fmt: skip
            self._found(session)
        elif isinstance(error, errors.Conflict) and str(error) == OVERTAKEN:
            self._overtaken()
        elif (error is not None and error.temporary) or self.where() not in (0, self._node):
            self._passed = 0
            moves.hub.wheel.after(LOOK_S, self.go_on)
        elif str(error) == NOT_HERE and not self._passed:
            self._passed = self._node  # it may have died while it took the session, and begun another life
            self.go_on()
        else:
            self._done(None)

    def _found(self, session: Session) -> None:
        resumes, connection, waited_s = self._moves.resumes, self._connection, self._age_s()
        if resumes.overtaken(session, waited_s):
            self._overtaken()
            return
        self._done(session)
        if connection is not None and connection.session is session:
            resumes.note(session, waited_s)

    def _overtaken(self) -> None:
        """A client that does wait on this connection makes another."""
        if self._connection is None:
            self._done(None)
        elif self._connection.state == CHECKING:
            self._connection.refuse(errors.Unavailable(OVERTAKEN))
