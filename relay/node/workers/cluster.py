"""Workers of a cluster's node: worker 0 is the member, and the others have the replicated state through it.

====================  ================================================================================================
who leads             worker 0 tells; requests for queues and histories in memory go to the leaders straight
durable histories     through worker 0, which tells what any node has stored
last values, tables   what the log says is passed on; what the workers have is written by worker 0
wills                 stored under the worker's own life: they are published when it dies, too
``$raft``             answered by worker 0 (``procedures``)
====================  ================================================================================================
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred, fail
from zope.interface import implementer

from relay.admin.schema.cluster import ClusterShown
from relay.cluster.routing.codec import Error, error_of, error_row
from relay.cluster.routing.exchange import MessageExchange
from relay.cluster.routing.history_fanout import HistoryFanout
from relay.cluster.routing.internal_rpc import Answer, InternalRpc
from relay.cluster.routing.queue_transport import QueueTransport
from relay.cluster.routing.remote_history import PIECE_BYTES
from relay.cluster.slots.manager import slot_number
from relay.core.channels.replicated_last_values import STEP
from relay.errors import RelayError, Unavailable
from relay.interfaces import IQueueRouting
from relay.interfaces.records import LastValue, OwnedSession, SessionChange, StoredSession
from relay.interfaces.storage import ISessionHolder, ISharedSessions

if TYPE_CHECKING:
    from relay.node.cluster.service import ClusterNodeService

Device = tuple[str, str, str]
CHANGE_BYTES: Final = 1024
"""Of a change beside its parts and messages, about."""


class ClusterSnapshot(msgspec.Struct, frozen=True):
    """What worker 0 tells the others. ``groups``: by slot; ``leaders``: of each, with the term; ``leader``,
    ``members``: of the cluster; ``troubled``: as of ``ISharedSessions``."""

    groups: tuple[int, ...] = ()
    leaders: dict[int, tuple[int, int]] = {}
    leader: int = 0
    members: tuple[int, ...] = ()
    troubled: bool = False


class ClusterServer:
    """Worker 0's side; ``count``: how many workers there are."""

    def __init__(
        self,
        member: ClusterNodeService,
        work: InternalRpc,
        count: int,
        telling: HistoryFanout,
        soon: Callable[..., object],
    ) -> None:
        self._member = member
        self._work = work
        self._count = count
        self._state = ClusterSnapshot()
        member.exchange.follow(lambda node: soon(self.look), lambda node: soon(self.look))
        stores = member.stores
        if stores is None:
            return
        stores.slots.on_leader.append(lambda group: soon(self.look))
        stores.tell_workers(telling.told, partial(work.tell_all, count, "missed", None), self._values)
        sessions = stores.sessions
        sessions.on_lost.append(partial(work.tell_all, count, "lost"))

        def change(worker: int, asked: tuple[str, list[SessionChange]], answer: Answer) -> None:
            sessions.change(asked[1], partial(answer, None), asked[0])

        def claim(worker: int, device: Device, answer: Answer) -> None:
            def found(held: OwnedSession | RelayError | None) -> None:
                answer((None, error_row(held)) if isinstance(held, RelayError) else (held, None), None)

            sessions.claim(device, found)

        work.take("sessions", tuple[str, list[SessionChange]], change)
        work.take("claim", Device, claim)

    def _values(self, what: str, values: Sequence[LastValue]) -> None:
        piece: list[LastValue] = []
        size = 0
        for each in values:
            piece.append(each)
            size += len(each.frame)
            if len(piece) >= STEP or size >= PIECE_BYTES:
                self._work.tell_all(self._count, what, piece)
                piece, size = [], 0
        if piece:
            self._work.tell_all(self._count, what, piece)

    def greet(self, worker: int) -> None:
        """It has just come."""
        self.look()
        self._work.tell(worker, "state", self._state)

    def look(self) -> None:
        """Tell what has changed."""
        member, stores = self._member, self._member.stores
        state = ClusterSnapshot(leader=member.leader(), members=tuple(member.members()))
        if stores is not None:
            leaders = {each.number: (each.group.leader, each.group.term) for each in stores.slots}
            state = ClusterSnapshot(stores.slots.table, leaders, state.leader, state.members, stores.sessions.troubled)
        if state != self._state:
            self._state = state
            self._work.tell_all(self._count, "state", state)


class ClusterView:
    """The cluster as another worker knows it: ``Leaders``. ``changed`` is called when others may lead."""

    def __init__(self, work: InternalRpc, changed: Callable[[], object]) -> None:
        self.state = ClusterSnapshot()
        self._changed = changed
        work.take("state", ClusterSnapshot, self._told)

    def _told(self, worker: int, state: ClusterSnapshot, answer: Answer) -> None:
        self.state = state
        self._changed()

    def group(self, realm: str, name: str) -> int:
        """That of a channel or queue; 0 while there are none."""
        groups = self.state.groups
        return groups[slot_number(realm, name)] if groups else 0

    def leader(self, group: int) -> tuple[int, int]:
        """The node, 0 for none, and the term."""
        return self.state.leaders.get(group, (0, 0))


class RemoteClusterBackend:
    """For ``relay.admin.handlers.cluster``: what is about the cluster is carried out by worker 0, or by the leader."""

    def __init__(self, known: ClusterView) -> None:
        self._known = known

    def members(self) -> Iterable[int]:
        """The numbers of the nodes that should be there."""
        return self._known.state.members

    def leader(self) -> int:
        """The number of the node that leads; 0: none is known."""
        return self._known.state.leader

    def seen(self) -> ClusterShown:
        """Raises ``Unavailable``."""
        raise Unavailable("the node's first worker knows the cluster")

    def hand_over(self, *asked: object) -> Deferred[Any]:
        """Asked only while no leader is known."""
        return fail(Unavailable("no leader is known"))

    change = hand_over


@implementer(IQueueRouting)
class RemoteQueues(QueueTransport):
    """Another worker leads no queue."""

    def __init__(self, exchange: MessageExchange, known: ClusterView) -> None:
        super().__init__(exchange.delivery.node, exchange)
        self._known = known

    def leader(self, realm: str, queue: str) -> int:
        """As ``IQueueRouting``."""
        return self._known.leader(self._known.group(realm, queue))[0]

    def leads(self, realm: str, queue: str) -> bool:
        """As ``IQueueRouting``."""
        return False


@implementer(ISharedSessions)
class RemoteSessions:
    """Of another worker, whose life is ``holder``. Sessions are adopted by worker 0, and move on from there."""

    def __init__(self, work: InternalRpc, known: ClusterView, holder: str, first: int) -> None:
        self.first = first
        self._work = work
        self._known = known
        self._holder = holder

    def serve(self, core: ISessionHolder) -> None:
        """``core`` hears of the sessions that it has lost."""
        self._work.take("lost", int, lambda worker, number, answer: core.lost(number))

    @property
    def troubled(self) -> bool:
        """As ``ISharedSessions``."""
        return self._known.state.troubled

    def claim(self, device: Device, done: Callable[[OwnedSession | RelayError | None], object]) -> None:
        """As ``ISharedSessions``."""

        def found(held: tuple[OwnedSession | None, Error | None] | None, error: RelayError | None) -> None:
            done(error if held is None else held[0] or error_of(held[1]))

        self._work.ask(0, "claim", device, tuple[OwnedSession | None, Error | None], found)

    def take(self) -> Sequence[StoredSession]:
        """It has none of its own."""
        return ()

    def change(self, batch: Sequence[SessionChange], done: Callable[[RelayError | None], None]) -> None:
        """As ``ISharedSessions``."""
        *pieces, last = _pieces(batch)
        failed: list[RelayError | None] = []
        for piece in pieces:
            self._work.ask(0, "sessions", (self._holder, piece), None, lambda _, error: failed.append(error))
        self._work.ask(
            0, "sessions", (self._holder, last), None, lambda _, error: done(next(filter(None, failed), error))
        )


def _pieces(batch: Sequence[SessionChange]) -> Iterator[list[SessionChange]]:
    """For one request each; a long change goes on in the next, with further messages."""
    piece: list[SessionChange] = []
    size = 0
    for each in batch:
        if size > PIECE_BYTES:
            yield piece
            piece, size = [], 0
        piece.append(msgspec.structs.replace(each, messages=[]))
        size += CHANGE_BYTES + sum(map(len, each.parts.values()))
        for place, frame in each.messages:
            if size > PIECE_BYTES:
                yield piece
                piece, size = [SessionChange(each.number, messages=[], ends_ms=each.ends_ms)], 0
            piece[-1].messages.append((place, frame))
            size += len(frame)
    yield piece
