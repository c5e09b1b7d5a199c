"""A session of this node that another one takes.

asked for ─▶ what its client sent is done ─▶ told who it is ─▶ every node has marked the moment ─▶ all that is left
                                                                                                      │
its pulls are over ◀── answers, cancels: passed on ── it stands between them and the new node ◀───────╯
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from relay import errors
from relay.core.hub import error_message
from relay.core.queues.migration import hand_over
from relay.core.sessions.migration import messages, presence
from relay.core.sessions.migration.pending_calls import LINGER_S
from relay.core.sessions.migration.tables import elsewhere, leaves, waits
from relay.core.sessions.session import Session, kept_bytes
from relay.dialects.base import PersistentSessionState
from relay.wire import kinds
from relay.wire.internode import BEHIND, ORDER, Target
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.realm import Subscription
    from relay.core.sessions.migration.manager import MigrationManager
    from relay.wire.handshake import Member

LOOK_S: Final = 0.02
"""Between two looks whether something is over that nobody tells."""
LEAVE_S: Final = 2.0
"""So long a session may take to leave; where a node has not marked the moment by then, its messages may be lost."""
OVER_S: Final = 0.25
"""Between two looks at the pulls of a session that has left."""

Reply = Callable[[Message], object]


class _Gone:
    """In place of a ``OutgoingMigration`` that is over: it and its session would keep each other until the collector
    comes."""

    def sends(self, message: Message) -> bool:
        """Nobody listens any more."""
        return True

    def misses(self, message: Message) -> bool | None:
        """As ``sends``."""
        return True

    def closes(self, reason: int, text: str) -> bool:
        """It is not here to be closed."""
        return True


_GONE: Final = _Gone()


class OutgoingMigration:
    """``node``: the one that takes it, as a bit; ``reply`` tells it. ``name``: of the move."""

    def __init__(
        self, moves: MigrationManager, session: Session, node: int, wanted: messages.TakeoverRequest, reply: Reply
    ) -> None:
        self.session = session
        self.name = wanted.move
        self._exact = wanted.exact
        self.gone = False
        """It is on the other node from now on."""
        self.arrived = False
        """That node has all of it."""
        self._moves = moves
        self._node = node
        self._reply = reply
        self._marked = 0
        self._told = False
        self._missed: list[Message] = []
        """What came behind the marks, in case that it stays after all."""
        self._missed_bytes = 0
        self._ticket = 0
        self._over = False
        self._linked = presence.NOT_YET
        """The nodes that the new one has links to (``watching.linked``)."""
        self._members: list[tuple[Subscription, Member]] = []
        """What others know of it, until it has arrived."""
        self._until_s = moves.hub.clock.seconds() + LEAVE_S
        session.moving = self
        self._window_s = moves.sessions.stored.left_s(session)
        if session.peer is not None:
            session.handed = session.sent
            moves.router.queues.sessions.away(session)
        moves.sessions.loosen(session)
        session.peer = None
        self._look()

    # --- what comes for it meanwhile --------------------------------------------------------------------------------

    def sends(self, message: Message) -> bool:
        """What is for it alone follows it."""
        if self.gone:
            self._reply(messages.step(messages.LATE, next(messages.pack((message,), self._moves.hub.clock.seconds()))))
        return self.gone

    def misses(self, message: Message) -> bool | None:
        """What a node sends behind its mark is for the new one."""
        if self.gone:
            return self.sends(message)
        if self._moves.source.node & self._marked:
            self._missed_bytes += kept_bytes(message)
            if self._missed_bytes <= self._moves.hub.config.timing.resume_bytes_max:
                self._missed.append(message)
            return False
        return None

    def closes(self, reason: int, text: str) -> bool:
        """It is closed where it is."""
        if self.gone:
            self._reply(messages.step(messages.CLOSE, messages.CloseRecord(reason, text)))
        return self.gone

    # --- on its way -------------------------------------------------------------------------------------------------

    def marked(self, node: int, text: str) -> None:
        """What follows from ``node`` goes to the new one. That one itself says by a ``text`` whom it has links to, and
        without one that the session has arrived."""
        if text:
            self._linked = text
        elif self.gone and node & self._node and not self.arrived:
            self.arrived = True
            self._members = []
            self._moves.hub.wheel.after(OVER_S, self._unstore)
        self._marked |= node
        self._go_on()

    def stop(self) -> None:
        """The new node does not want it, or is lost."""
        if self._over:
            return
        self._over = True
        session, sessions, procedures = self.session, self._moves.sessions, self._moves.router.procedures
        if self.gone:
            self._moves.left(self)
            for subscription, member in self._members:  # it never arrived
                name = subscription.channel.name
                here = not elsewhere(self._moves, session, name, member)  # else it may, and only the link is lost
                self._moves.router.presence.tell_left(name, session, member, session.sender, here=here)
            procedures.lost(session)
            procedures.forget(session)
            session.moving = _GONE
            if not self.arrived:
                self._unstore()
        elif not session.ended:
            session.moving = None
            if self._missed_bytes > self._moves.hub.config.timing.resume_bytes_max:
                sessions.end(session, "the node that was to take it is lost")
            else:
                waits(self._moves, session, self._window_s)
                for message in self._missed:
                    session.missed(message, True)
        self._moves.departures.end(self._ticket)

    def ended(self) -> None:
        """It has ended here."""
        if not self._over:
            self._over = True
            self._reply(error_message(errors.NoReceiver("the session has ended", temporary=False), 0))
            self._moves.departures.end(self._ticket)

    def _look(self) -> None:
        """Wait until all that its client sent is done, and what it missed is read."""
        if self._over or self._told:
            return
        router, session = self._moves.router, self.session
        line = router.behind.lines.get(session)
        clients = router.queues.clients
        if (
            session in router.held
            or session in router.channels.answering
            or session in router.procedures.answering
            or session in self._moves.comparing
            or (line is not None and line.waiting)
            or any(each.recovery is not None for each in session.subscriptions.values())
            or (clients is not None and session in clients.sessions and clients.requests.asks(session))
        ):
            if self._moves.hub.clock.seconds() < self._until_s:
                self._moves.hub.wheel.after(LOOK_S, self._look)
            else:
                self._refuse("what its client has sent takes too long")
            return
        self._told = True
        self._ticket = self._moves.departures.begin()
        self._reply(messages.step(messages.ENTER, self._entering()))
        self._until_s = self._moves.hub.clock.seconds() + LEAVE_S
        self._wait()

    def _refuse(self, why: str) -> None:
        self._reply(error_message(errors.Unavailable(f"the session cannot move: {why}"), 0))
        self.stop()

    def _wait(self) -> None:
        """Nodes may be lost, and say nothing any more."""
        self._go_on()
        if not (self.gone or self._over):
            self._moves.hub.wheel.after(LOOK_S, self._wait)

    def _go_on(self) -> None:
        """Leave, when every node has marked the moment."""
        if self.gone or self._over or not self._told:
            return
        late = self._moves.hub.clock.seconds() >= self._until_s
        if not self._marked & self._node:
            if late:
                self._refuse("the other node does not take it")
        elif late or not (self._moves.others() & ~self._marked or self._linked == presence.NOT_YET):
            self._told = False  # once
            self._moves.catch_up(self.session.subscriptions, self._leave)

    def _leave(self, caught_up: bool) -> None:
        """Say all that is left; it is not here any more."""
        session, moves = self.session, self._moves
        if self._over or session.ended:
            return
        if self._exact and not caught_up:
            self._refuse("its node lags behind the histories")
            return
        for each in session.subscriptions.values():
            if each.selector is not None:
                each.selector.flush()
        session.settle()
        kept = list(session.unacked or ())
        clients = moves.router.queues.clients
        # Until it has arrived, the disk has it as it was.
        stored, session.stored = session.stored, None
        will, waiting = moves.sessions.wills.hand_over(session)
        apart = presence.apart(moves, self._linked) or moves.others() & ~self._marked
        leaving = messages.FinalState(
            session.sent, session.handed, session.received, len(kept), tuple(session.calls),
            tuple((seq, getattr(each, "index", 0)) for seq, each in session.pending.items()),
            () if clients is None else hand_over(clients, session),
            None if will is None else messages.WillRecord.of(will), tuple(map(messages.WillRecord.of, waiting)),
            self._window_s,
            dict(session.memory.hand_over()) if isinstance(session.memory, PersistentSessionState) else None,
            presence.seen(moves, session) if apart else {}, moves.elsewhere.knows(ORDER),
        )  # fmt: skip
        self._members = moves.router.presence.told(session)
        self.gone = True
        session.handed = session.sent  # what it was asked may be done there
        self._missed = []
        self._until_s = moves.hub.clock.seconds() + LINGER_S
        leaves(moves, session)
        session.stored = stored
        moves.gone.setdefault(session.id, {})[self.name] = self
        self._reply(messages.step(messages.LEFT, leaving))
        self._send(messages.pack(kept, moves.hub.clock.seconds()))
        moves.departures.end(self._ticket)
        if leaving.clears:
            self._clear()
        self._rest()

    def _clear(self) -> None:
        """Say when every node has what it said here (``order``)."""
        moves = self._moves
        if self._over or self.arrived:
            return
        if self.session in moves.router.behind.lines:
            moves.hub.wheel.after(LOOK_S, self._clear)
            return

        def answered(tally: object = None) -> None:
            moves.departures.over().addCallback(lambda _: self._over or self._reply(messages.step(messages.CLEAR, b"")))

        if not moves.elsewhere.tell("-", Target(BEHIND), Message(0), None, answered):
            answered()

    def _unstore(self) -> None:
        """It is on the other node's disk by now, or will not arrive."""
        self.session.unacked = None
        self._moves.sessions.stored.ended(self.session)

    def _send(self, parts: Iterator[bytes]) -> None:
        """What waits for its client, as fast as the link takes it."""
        for part in parts:
            self._reply(messages.step(messages.KEPT, part))
            if self._moves.elsewhere.crowded(self._node):
                self._moves.hub.wheel.after(LOOK_S, partial(self._send, parts))
                return

    @property
    def busy(self) -> bool:
        """Whether something that its client has asked for, or is asked, is under way here."""
        router, session = self._moves.router, self.session
        return bool(session.calls or session.pending) or session in router.behind.lines or session in router.held

    def _rest(self) -> None:
        """It is forgotten when nothing is under way any more."""
        session = self.session
        if self._over:
            return
        if self.busy or self._moves.hub.clock.seconds() < self._until_s:
            self._moves.hub.wheel.after(OVER_S, self._rest)
            return
        self._over = True
        self._moves.left(self)
        session.ended = True
        session.moving = _GONE
        if not self.arrived:
            self._unstore()
        self._reply(Message(kinds.REPLY))

    def _entering(self) -> messages.InitialState:
        session, router = self.session, self._moves.router
        permits = router.channels.permits
        return messages.InitialState(
            session.id, self._moves.prefix, messages.IdentityRecord.of(session.identity), session.device,
            session.placed,
            session.asleep, session.awaited, session.started_at, session.secret_hash, session.next_seq,
            tuple(
                messages.SubscriptionRecord(name, each.options, each.since, each.id, permits.end(session, name))
                for name, each in session.subscriptions.items()
            ),
            router.channels.groups.of(session),
            tuple(
                messages.RegistrationRecord(
                    each.procedure.name, each.procedure.prefix, each.procedure.policy, each.weight, each.since_ms,
                    each.pending_max, each.labels, each.keys,
                )
                for each in session.registrations.values()
            ),
            self._moves.dialects.get(session, ""),
        )  # fmt: skip
