"""Gives secondary workers access to the cluster through worker 0, the only process that runs Raft.

- Worker 0 tells the other workers which nodes lead the Raft groups. The workers send their requests for queues and
  in-memory histories directly to those leaders.
- Requests for durable histories go through worker 0. Worker 0 also sends the other workers every publication that is
  stored in such a history, whichever node stored it.
- Workers send last values (retained messages) and changes to shared tables to worker 0, which writes them. Worker 0 in
  turn sends the other workers the changes that it reads from the Raft log.
- A will is a message that is published when its client is lost. Each will is stored with an ID that identifies the
  worker process that serves the client. If that process dies, its wills can thus be found and published.
- Worker 0 answers ``$raft`` calls; see ``procedures``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred, fail
from zope.interface import implementer

from relay.admin.schema.cluster import ClusterShown
from relay.cluster.slots.manager import slot_number
from relay.core.internode.interfaces import PeerRequests
from relay.errors import RelayError, Unavailable
from relay.interfaces import IQueueRouting
from relay.interfaces.records import OwnedSession, SessionChange, StoredSession
from relay.interfaces.storage import ISessionHolder, ISharedSessions
from relay.internode.exchange import MessageExchange
from relay.internode.history_fanout import HistoryFanout
from relay.internode.queue_transport import QueueTransport
from relay.internode.remote_history import PIECE_BYTES
from relay.util.coroutines import defer_outcome, error_as_result

if TYPE_CHECKING:
    from relay.core.last_values.completeness import Completeness
    from relay.node.cluster.service import ClusterNodeService

Device = tuple[str, str, str]
CHANGE_BYTES: Final = 1024
"""The estimated size of one change to a stored session, excluding the session state and messages that it carries."""


class ClusterSnapshot(msgspec.Struct, frozen=True):
    """The cluster state that worker 0 sends to the other workers.

    Attributes:
        groups: The Raft group of each shard (slot).
        leaders: The leader and term of each Raft group.
        leader: The cluster's leader.
        members: The cluster's permanent nodes.
        lacks_majority: Whether the cluster has had no leader for too long.
        troubled: Whether any stored session may belong to a node that has been lost.
        has_stale_values: Whether worker 0 may lack last values.
    """

    groups: tuple[int, ...] = ()
    leaders: dict[int, tuple[int, int]] = {}
    leader: int = 0
    members: tuple[int, ...] = ()
    lacks_majority: bool = False
    troubled: bool = False
    has_stale_values: bool = False


class ClusterServer:
    """Serves the cluster's state to the other workers from worker 0."""

    def __init__(
        self,
        member: ClusterNodeService,
        rpc: PeerRequests,
        fanout: HistoryFanout,
        completeness: Completeness,
        call_soon: Callable[..., object],
    ) -> None:
        self._completeness = completeness
        self._member = member
        self._rpc = rpc
        self._state = ClusterSnapshot()
        member.exchange.add_peer_callbacks(lambda node: call_soon(self.poll), lambda node: call_soon(self.poll))
        stores = member.stores
        if stores is None:
            return

        stores.slots.on_leader.append(lambda group: call_soon(self.poll))
        stores.set_worker_callbacks(fanout.forward, partial(rpc.notify_all, "missed", None))
        sessions = stores.sessions
        sessions.on_lost.append(partial(rpc.notify_all, "lost"))

        def change(request: tuple[str, list[SessionChange]]) -> Deferred[None]:
            holder, changes = request
            return defer_outcome(lambda done: sessions.change(changes, done, holder))

        def claim(request: tuple[Device, int]) -> Deferred[OwnedSession | None]:
            device, abandoned = request
            return defer_outcome(lambda done: sessions.claim(device, done, abandoned))

        rpc.register("sessions", tuple[str, list[SessionChange]], change)
        rpc.register("claim", tuple[Device, int], claim)

    def send_state(self, worker: int) -> None:
        """Send the current state to a worker that has just connected."""
        self.poll()
        self._rpc.notify(worker, "state", self._state)

    def poll(self) -> None:
        """Send the state to all workers if it has changed."""
        member = self._member
        stores = member.stores
        state = ClusterSnapshot(
            leader=member.leader(), members=tuple(member.members()), lacks_majority=member.lacks_majority()
        )
        if stores is not None:
            leaders = {shard.number: (shard.group.leader, shard.group.term) for shard in stores.slots}
            state = msgspec.structs.replace(
                state,
                groups=stores.slots.group_numbers,
                leaders=leaders,
                troubled=stores.sessions.troubled,
                has_stale_values=self._completeness.is_stale,
            )
        if state != self._state:
            self._state = state
            self._rpc.notify_all("state", state)


class ClusterView:
    """A secondary worker's copy of the cluster state. Implements ``Leaders``, and calls ``observers`` on updates."""

    def __init__(self, rpc: PeerRequests) -> None:
        self.state = ClusterSnapshot()
        self.observers: list[Callable[[], object]] = []
        rpc.register("state", ClusterSnapshot, self._state_received)

    def _state_received(self, state: ClusterSnapshot) -> None:
        self.state = state
        for observer in self.observers:
            observer()

    def group(self, realm: str, name: str) -> int:
        """Return the Raft group of a channel or queue, or 0 if the groups are not known yet."""
        groups = self.state.groups
        return groups[slot_number(realm, name)] if groups else 0

    def leader(self, group: int) -> tuple[int, int]:
        """Return the Raft group's leader and term. The leader is 0 if there is none."""
        return self.state.leaders.get(group, (0, 0))


class RemoteClusterBackend:
    """The backend of ``relay.admin.handlers.cluster`` in a secondary worker.

    Cluster operations are forwarded to worker 0 or the leader, so this class only supplies the node numbers needed for
    forwarding.
    """

    def __init__(self, view: ClusterView) -> None:
        self._view = view

    def members(self) -> Iterable[int]:
        """Return the numbers of the cluster's permanent nodes."""
        return self._view.state.members

    def leader(self) -> int:
        """Return the leader's node number, or 0 if it is unknown."""
        return self._view.state.leader

    def describe_cluster(self) -> ClusterShown:
        """Raise ``Unavailable``, because only worker 0 can describe the cluster."""
        raise Unavailable("only the node's primary worker can describe the cluster")

    def transfer_leadership(self, *request: object) -> Deferred[Any]:
        """Fail with ``Unavailable``. This is called only if there is no leader to forward the request to."""
        return fail(Unavailable("no leader is known"))

    change = transfer_leadership


@implementer(IQueueRouting)
class RemoteQueues(QueueTransport):
    """Routes a secondary worker's queue requests to the cluster's leaders."""

    def __init__(self, exchange: MessageExchange, view: ClusterView) -> None:
        super().__init__(exchange.remote_nodes.node_id, exchange)
        self._view = view

    def leader(self, realm: str, queue: str) -> int:
        """Return the node that leads the queue."""
        return self._view.leader(self._view.group(realm, queue))[0]

    def leads(self, realm: str, queue: str) -> bool:
        """Return False, because a secondary worker never leads a queue."""
        return False


@implementer(ISharedSessions)
class RemoteSessions:
    """Gives a secondary worker access to the sessions that are replicated across the cluster.

    Each session is owned by one process. ``holder`` is the ID under which this worker process owns sessions, and is
    different after a restart. If a session's owner is lost, worker 0 adopts the session, which can then migrate to
    another worker.
    """

    def __init__(self, rpc: PeerRequests, view: ClusterView, holder: str, first: int) -> None:
        self.first = first
        self._rpc = rpc
        self._view = view
        self._holder = holder

    def serve(self, core: ISessionHolder) -> None:
        """Notify ``core`` whenever it loses ownership of a session."""
        self._rpc.register("lost", int, core.lost)

    @property
    def troubled(self) -> bool:
        """Whether any stored session may belong to a lost node, as last reported by worker 0."""
        return self._view.state.troubled

    def claim(
        self, device: Device, done: Callable[[OwnedSession | RelayError | None], object], abandoned: int = 0
    ) -> None:
        """Claim a device's stored session through worker 0."""
        response = self._rpc.call(0, "claim", (device, abandoned), OwnedSession | None)
        response.addErrback(error_as_result).addCallback(done)

    def take(self) -> Sequence[StoredSession]:
        """Return no sessions, because a secondary worker has no local store."""
        return ()

    def change(self, batch: Sequence[SessionChange], done: Callable[[RelayError | None], None]) -> None:
        """Send session changes to worker 0, and call ``done`` with the first error or None."""
        *pieces, last = _split_batch(batch)
        errors: list[RelayError | None] = []
        for piece in pieces:
            self._send_piece(piece).addCallback(errors.append)
        # Worker 0 finishes batches in order, so the last response comes after all the others.
        self._send_piece(last).addCallback(lambda error: done(next(filter(None, errors), error)))

    def _send_piece(self, piece: list[SessionChange]) -> Deferred[RelayError | None]:
        return self._rpc.call(0, "sessions", (self._holder, piece), None).addErrback(error_as_result)


def _split_batch(batch: Sequence[SessionChange]) -> Iterator[list[SessionChange]]:
    """Split ``batch`` into pieces that each fit in one request.

    If a single change is too large, its messages are spread over several pieces.
    """
    piece: list[SessionChange] = []
    size = 0
    for change in batch:
        if size > PIECE_BYTES:
            yield piece
            piece = []
            size = 0
        piece.append(msgspec.structs.replace(change, messages=[]))
        size += CHANGE_BYTES + sum(map(len, change.parts.values()))

        for position, frame in change.messages:
            if size > PIECE_BYTES:
                yield piece
                piece = [SessionChange(change.number, messages=[], ends_ms=change.ends_ms)]
                size = 0
            piece[-1].messages.append((position, frame))
            size += len(frame)
    yield piece
