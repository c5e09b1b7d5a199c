"""Sessions that move: what clients here, and other nodes, ask for."""

from __future__ import annotations

import hmac
import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from itertools import count
from typing import TYPE_CHECKING

from twisted.internet.defer import Deferred

from relay import errors
from relay.core.sessions.manager import can_resume
from relay.core.sessions.migration import messages
from relay.core.sessions.migration.barrier import MigrationBarrier
from relay.core.sessions.migration.handover import ShutdownHandover
from relay.core.sessions.migration.incoming import IncomingMigration
from relay.core.sessions.migration.lookup import NOT_HERE, OVERTAKEN, Fetched, RecentResumes, SessionLookup
from relay.core.sessions.migration.outgoing import OutgoingMigration, Reply
from relay.dialects.registry import ROWS
from relay.wire import internode, kinds
from relay.wire.internode import Target
from relay.wire.message import Message
from relay.wire.names import is_pattern

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.router import Router
    from relay.core.sessions.connection import Connection
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session
    from relay.interfaces import IRemoteNodes
    from relay.util.timer_wheel import TimerEntry
    from relay.wire.internode import MessageOrigin

CaughtUp = Callable[[bool], object]


class MigrationManager:
    """One per node. ``source``: whose message is being carried out; ``prefix`` begins the ids of the
    sessions that begin here."""

    def __init__(self, hub: Hub, router: Router, sessions: SessionManager, source: MessageOrigin, prefix: str) -> None:
        self.hub = hub
        self.router = router
        self.sessions = sessions
        self.source = source
        self.prefix = prefix
        self.gone: dict[str, dict[str, OutgoingMigration]] = {}
        """Those that have left, by their ids and the names of their moves, while pulls of theirs are under way."""
        self.dialects: dict[Session, str] = {}
        """The protocols of the sessions that can move by their devices."""
        self.comparing: Counter[Session] = Counter()
        """Those that came, with the channels whose members they are about to be told of (``watching``)."""
        self.listing: dict[tuple[str, str], list[Callable[[], object]]] = {}
        """Who waits until the members of a channel are known here, by realm and name (``watching``)."""
        self.came = self.went = 0
        self.departures, self.arrivals = MigrationBarrier(), MigrationBarrier()
        self.resumes = RecentResumes(hub.wheel)
        self._numbers = count(1)
        self.arriving: dict[str, IncomingMigration] = {}
        self.in_line: OrderedDict[SessionLookup, TimerEntry] = OrderedDict()
        """Those that wait until fewer arrive, each with the end of its patience."""
        self._handing_over: ShutdownHandover | None = None
        self._catch_up: Callable[[CaughtUp], object] | None = None

    @property
    def elsewhere(self) -> IRemoteNodes:
        """The other nodes."""
        assert self.hub.elsewhere is not None
        return self.hub.elsewhere

    @property
    def crowded(self) -> bool:
        """Whether as many sessions arrive as may at once."""
        return len(self.arriving) >= self.hub.config.limits.moving_sessions_max

    def share(self, catch_up: Callable[[CaughtUp], object]) -> None:
        """Nodes have histories in common: ``catch_up`` calls when this one has told its sessions of all that any of
        them had told before; with False when that cannot be known soon."""
        self._catch_up = catch_up

    # --- for clients here -------------------------------------------------------------------------------------------

    def fetch(self, wanted: messages.TakeoverRequest, done: Fetched, connection: Connection | None = None) -> bool:
        """Have a session come here, for the hello of ``connection``; False: no other node has it, and ``done`` is not
        called."""
        fetch = SessionLookup(self, wanted, done, connection)
        if not fetch.where() or not self.elsewhere.knows("moves"):
            return False
        fetch.go_on()
        return True

    def here(self, wanted: messages.TakeoverRequest) -> Session | None:
        """The session, if this node has it."""
        if wanted.device is None:
            return self.hub.sessions.get(wanted.session)
        realm, user, device = wanted.device
        place = self.hub.realms.get(realm)
        return None if place is None else place.devices.get((user, device))

    def name_a_move(self) -> str:
        """A name that no other move has: what nodes say about one is not taken for the session's next."""
        return f"{self.prefix}.{next(self._numbers)}" if self.elsewhere.knows(internode.ORDER) else ""

    # --- for other nodes --------------------------------------------------------------------------------------------

    def asked(self, node: int, message: Message, reply: Reply) -> Callable[[], None]:
        """Another ``node`` takes a session; what it is told goes to ``reply``. Raises ``RelayError``."""
        wanted = messages.read(message, messages.TakeoverRequest)
        session = self.here(wanted)
        if session is None:
            moved = wanted.session in self.gone
            raise errors.NoReceiver(NOT_HERE, temporary=moved)
        offered = self._handing_over is not None and session.id in self._handing_over.offered
        trusted = wanted.device is not None or (offered and not wanted.secret)
        if not trusted and not hmac.compare_digest(session.secret_hash, wanted.secret):
            raise errors.Denied("the secret is wrong")
        if self.resumes.overtaken(session, wanted.waited_s):
            raise errors.Conflict(OVERTAKEN)
        if wanted.given_up:
            self.sessions.close(session, kinds.REPLACED, "it could not move; a new session replaces it")
            raise errors.NoReceiver("the session has ended", temporary=False)
        if session.moving is not None:
            raise errors.Unavailable("the session moves already")
        if self.resumes.unsettled(session):
            raise errors.Unavailable("the session has just been resumed")
        if not self.movable(session):
            raise errors.Unsupported("the session cannot move")
        if wanted.received is not None and not can_resume(session, wanted.received):
            if wanted.received <= session.sent:
                self.sessions.close(session, kinds.REPLACED, "it cannot be resumed; a new session replaces it")
            raise errors.NoReceiver("the session lacks what its client has not received", temporary=False)
        leaving = OutgoingMigration(self, session, node, wanted, reply)
        return leaving.stop

    def movable(self, session: Session) -> bool:
        """Whether it can go on at another node. Queues of this node alone stay here, and who consumes them."""
        queues = self.router.queues
        alone = queues.clients is None and queues.hosted.consumes(session)
        known = session.secret_hash if session.memory is None else session in self.dialects
        return bool(known) and session.unacked is not None and not alone

    def told(self, target: Target, message: Message) -> int:
        """What other nodes say about a session that moves; 0: it is not for this one."""
        node, what = self.source.node, target.what
        self.source.node = 0  # what follows from it comes from here
        gone = self.gone.get(target.name, {}).get(target.move)
        if what == internode.MARK:
            old = self.elsewhere.find("-", Target(internode.SESSION, target.text))
            if old:  # else the new one would take what the old one gets, too, when the link to that is back
                both = Target(internode.MARKED, target.name, node=node | old, move=target.move)
                self.elsewhere.tell("-", both, message, None, None)
        elif what == internode.MARKED:
            session = self.hub.sessions.get(target.name)
            moving = gone if session is None or session.moving is None or (gone and target.move) else session.moving
            if isinstance(moving, OutgoingMigration | IncomingMigration) and moving.name == target.move:
                moving.marked(node, target.text)
        elif what == internode.OFFER:
            if self._handing_over is not None:
                return 0
            if target.name:
                self.fetch(messages.TakeoverRequest(target.name), _nothing)
        elif what == internode.FRAME_OF and gone is not None:
            self.router.table[message.kind](gone.session, message)
        return 1

    def hand_over(self, patience_s: float, within_s: float = math.inf) -> Deferred[int]:
        """This node is about to stop, and its clients are gone: have the other nodes take the sessions that wait. Fires
        with how many are left, as ``ShutdownHandover`` says."""
        self._handing_over = ShutdownHandover(self, patience_s, within_s)
        return self._handing_over.done

    # --- what becomes of them ---------------------------------------------------------------------------------------

    def catch_up(self, channels: Iterable[str], then: CaughtUp) -> None:
        """As ``share`` says, for who has subscribed to these; at once where none of them may have a history."""
        kept = (is_pattern(name) or (name[0] != "$" and self.hub.rule(name).history is not None) for name in channels)
        if self._catch_up is not None and any(kept):
            self._catch_up(then)
        else:
            then(True)

    def others(self) -> int:
        """The other nodes, as bits."""
        return self.elsewhere.find("-", Target(internode.ALL))

    def has_heirs(self) -> bool:
        """Whether there are nodes that go on when this one stops, which its workers do not."""
        own = internode.node_of(self.elsewhere.node)
        return any(each.bit and internode.node_of(each.node) != own for each in self.elsewhere.others())

    def jam(self) -> Callable[[], bool]:
        """What tells whether, of the sessions that lose their connections from now on, as many wait to leave as a node
        takes at once. Not where none leaves: then it is their clients who stay away."""

        def away() -> int:
            return len(self.hub.sessions) - len(self.sessions.connections)

        most = away() + self.hub.config.limits.moving_sessions_max
        return lambda: bool(self.departures) and away() >= most

    def own(self, session: str) -> bool:
        """Whether its id names this node."""
        return session.rpartition("-")[0] == self.prefix

    def left(self, leaving: OutgoingMigration) -> None:
        """Nothing of a session that has moved is under way here any more."""
        known = self.gone.get(leaving.session.id, {})
        known.pop(leaving.name, None)
        if not known:
            self.gone.pop(leaving.session.id, None)
        self.went += 1

    def lasts(self, session: Session, dialect: str) -> None:
        """``dialect`` has a memory of the session: its client finds it by its device, at every node."""
        row = ROWS.get(dialect)
        if session not in self.dialects and session.device and row is not None and row.restored is not None:
            self.dialects[session] = dialect
            self.elsewhere.moved(messages.name_of(session.realm.name, session.user, session.device), True)

    def forgotten(self, session: Session) -> None:
        """A session is here no more: it has ended, or left."""
        if not self.own(session.id):
            self.elsewhere.moved(session.id, False)
        if self.dialects.pop(session, None) is not None:
            self.elsewhere.moved(messages.name_of(session.realm.name, session.user, session.device), False)
        moving = session.moving
        if isinstance(moving, IncomingMigration):
            moving.fail(errors.NoReceiver("it has ended", temporary=False))
        elif isinstance(moving, OutgoingMigration) and not moving.gone:
            moving.ended()


def _nothing(session: Session | None) -> None:
    """It waits for its client."""
