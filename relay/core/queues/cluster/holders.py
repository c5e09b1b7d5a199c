"""Finds out from the consumers' nodes whether a worker has a job, before the job is cancelled or made due.

The leader's own records can be wrong in two ways:

- A delivery may not have reached its consumer's node, and never will. The leader therefore asks that node. The question
  follows the delivery on the same link, so it cannot overtake it.
- After a takeover, the leader does not know what its predecessor delivered until every consumer has registered again.
  It therefore asks every node whether that is the case, once for each queue. This is the *roll call*.

Silence never counts as "no". While a node that matters cannot be asked, the request fails with ``Unavailable``, until
the leases of that node's consumers must have expired. Each node announces the longest lease that its consumers have
requested, and all nodes remember which others they have lost. A leader that has only just started thus learns of a
missing node from the others. A node that shuts down in order says so, and is not waited for.

The roll call is unnecessary for a job that no former leader can have delivered; see ``Takeover.covers``.

Nodes remember each other's ack timeouts only in memory. If every reachable node has started since one was lost, a new
leader waits only for about the queue's ``lease_s`` (at least 10 s), even if a consumer there had a longer timeout. On
Redis, it does not wait for a node that Redis no longer lists.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

import attrs

from relay import errors
from relay.core.hub import error_message
from relay.core.queues.cluster.freshness import FRESH_S
from relay.core.queues.cluster.remote_session import RemoteSessionProxy
from relay.core.queues.consumers import SessionConsumer
from relay.core.queues.registry import rule_of
from relay.core.rpc.pending_calls import error_of
from relay.util.bounded_table import BoundedTable
from relay.util.coroutines import defer_outcome
from relay.util.node_ids import NodeId
from relay.wire import internode, kinds
from relay.wire.internode import QueueRequest, node_of
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.queues.cluster.requests import LeaderRequests, RemoteConsumer
    from relay.core.queues.consumers import Consumer
    from relay.core.queues.queue import Queue
    from relay.core.sessions.session import Session
    from relay.interfaces import IQueueRouting
    from relay.interfaces.records import QueueItem

CLOCK_SKEW_S: Final = 2.0
"""How far a former leader's system clock may be ahead of this node's."""
TRANSIT_S: Final = 10.0
"""A node discards a delivery that a pause or a stalled link has held up for this long."""
MIGRATION_S: Final = 5.0
"""How long a migrating session's consumers may be on neither of its two nodes."""
NODES_MAX: Final = 4096
"""The number of other nodes that are remembered. The earliest ones are forgotten first."""


@attrs.frozen
class Takeover:
    """Records when this node took a queue over, and the highest job number at that time."""

    at_s: float
    at_ms: int
    last_number: int

    def covers(self, item: QueueItem) -> bool:
        """Return whether a former leader may have delivered a job."""
        if item.number > self.last_number:
            return False
        # A job that is waiting for a retry can be taken back by a worker whose lease had expired.
        return item.deliveries > 0 or item.due_ms <= self.at_ms + (FRESH_S + CLOCK_SKEW_S) * 1000


@attrs.define
class _NodeRecord:
    longest_lease_s: float = 0.0
    lost_at_s: float | None = None
    has_departed: bool = False


class JobHolders:
    """Asks other nodes about their consumers, and answers their questions about those in ``sessions``."""

    def __init__(
        self,
        hub: Hub,
        nodes: IQueueRouting,
        requests: LeaderRequests,
        sessions: Mapping[Session, Mapping[str, RemoteConsumer]],
    ) -> None:
        self._hub = hub
        self._nodes = nodes
        self._requests = requests
        self._sessions = sessions
        self._records: BoundedTable[NodeId, _NodeRecord] = BoundedTable(NODES_MAX)
        self._longest_lease_s = 0.0
        self._migrating_until_s = -math.inf

    # --- the leader's questions ---------------------------------------------------------------------------------------

    async def confirm_holder(self, consumer: Consumer, number: int) -> None:
        """Raise ``Unavailable`` unless the job has really been passed to the consumer."""
        session = consumer.session if isinstance(consumer, SessionConsumer) else None
        if not isinstance(session, RemoteSessionProxy):
            return
        if session.node not in self._nodes.reachable_nodes():
            raise errors.Unavailable(
                f"job {number} was sent to a worker on node {node_of(session.node)}, which cannot be reached; "
                "try again when that node is back or the lease has expired"
            )
        question = QueueRequest(internode.HOLDS_JOB, consumer.queue.name, key=session.id, held=(number,))
        await self._ask(session.node, consumer.queue.realm, question)

    async def call_roll(self, queue: Queue, takeover: Takeover) -> None:
        """Raise ``Unavailable`` unless every consumer of ``queue`` has registered here, or has no lease left."""
        elapsed_s = self._hub.clock.seconds() - takeover.at_s
        self._check_missing_nodes(queue.realm, queue.name, elapsed_s)
        question = QueueRequest(internode.ROLL_CALL, queue.name, key_s=elapsed_s)
        for node in self._nodes.reachable_nodes():
            if elapsed_s < self._lease_horizon_s(node, queue.name):
                await self._ask(node, queue.realm, question)

    async def _ask(self, node: NodeId, realm: str, question: QueueRequest) -> None:
        answer: Message = await defer_outcome(partial(self._requests.ask_node, node, realm, question))
        if answer.kind == kinds.ERROR:
            # Whatever became of the question, the job has not been changed.
            raise errors.Unavailable(str(error_of(answer)), outcome="not_done")

    # --- answers ------------------------------------------------------------------------------------------------------

    def answer(self, leader: NodeId, realm: str, question: QueueRequest, seq: int) -> None:
        """Answer a leader's question: with a reply for "yes", and otherwise with an error that gives the reason."""
        try:
            if question.what == internode.HOLDS_JOB:
                self._check_held(realm, question)
            else:
                self._check_missing_nodes(realm, question.queue, question.key_s)
                self._check_registered(leader, realm, question.queue)
        except errors.Unavailable as error:
            self._nodes.tell(leader, "", error_message(error, seq))
        else:
            self._nodes.tell(leader, "", Message(kinds.REPLY, seq=seq))

    def _check_held(self, realm: str, question: QueueRequest) -> None:
        session = self._hub.sessions.get(question.key)
        consumers = self._consumers_of(realm, question.queue, [] if session is None else [session])
        if not any(number in consumer.held for consumer in consumers for number in question.held):
            raise errors.Unavailable("it is not known yet whether a worker has the job; try again")

    def _check_registered(self, leader: NodeId, realm: str, queue: str) -> None:
        if leader != self._nodes.own_node and self._nodes.leads(realm, queue):
            raise errors.Unavailable("the queue's former leader has not stopped yet; try again")
        is_migrating = self._hub.clock.seconds() < self._migrating_until_s
        if is_migrating or any(each.node != leader for each in self._consumers_of(realm, queue, self._sessions)):
            raise errors.Unavailable("a worker has not told the queue's new leader yet which jobs it has; try again")

    def _consumers_of(self, realm: str, queue: str, sessions: Iterable[Session]) -> list[RemoteConsumer]:
        return [
            consumer
            for session in sessions
            for consumer in self._sessions.get(session, {}).values()
            if consumer.queue == queue and session.realm.name == realm
        ]

    def _check_missing_nodes(self, realm: str, queue: str, elapsed_s: float) -> None:
        """Raise ``Unavailable`` if an unreachable node may have a lease from before a takeover ``elapsed_s`` ago."""
        members = self._nodes.members(realm, queue)
        for node in {*members, *self._records}.difference(self._nodes.reachable_nodes()):
            record = self._records.get(node, _NodeRecord())
            if record.has_departed:
                continue
            lost_for_s = 0.0 if record.lost_at_s is None else self._hub.clock.seconds() - record.lost_at_s
            # A member may have been in touch with the former leader, however long ago this node lost it.
            silent_s = elapsed_s if node in members else max(elapsed_s, lost_for_s)
            remaining_s = self._lease_horizon_s(node, queue) - silent_s
            if remaining_s > 0:
                raise errors.Unavailable(
                    f"a worker on node {node_of(node)} may have the job, and that node cannot be reached; try again "
                    f"when it is back, or in {math.ceil(remaining_s)} s, when its leases have expired"
                )

    def _lease_horizon_s(self, node: NodeId, queue: str) -> float:
        """Return how long after a takeover a consumer on ``node`` may still have a lease from the former leader."""
        rule = rule_of(self._hub.config.queues, queue)
        requested_s = self._records.get(node, _NodeRecord()).longest_lease_s
        return FRESH_S + max(TRANSIT_S, rule.lease_s, min(requested_s, rule.lease_s_max))

    # --- what is known about the nodes --------------------------------------------------------------------------------

    def lease_requested(self, lease_s: float) -> None:
        """Note the lease that a local consumer has asked for, and announce it if it is the longest so far."""
        if lease_s > self._longest_lease_s:
            self._longest_lease_s = lease_s
            self._announce_lease(self._nodes.reachable_nodes())

    def _announce_lease(self, nodes: Collection[NodeId]) -> None:
        for node in nodes:
            self._nodes.ask(node, "-", QueueRequest(internode.LONGEST_LEASE, key_s=self._longest_lease_s), Message(0))

    def lease_announced(self, node: NodeId, lease_s: float) -> None:
        """Record the longest lease that a consumer on ``node`` has asked for."""
        self._record_of(node).longest_lease_s = lease_s

    def announce_departure(self) -> None:
        """Tell the other nodes not to wait for this one's leases. Call this after disconnecting the clients."""
        if all(session.peer is None for session in self._sessions):
            for node in self._nodes.reachable_nodes():
                self._nodes.ask(node, "-", QueueRequest(internode.DEPARTING), Message(0))

    def departure_announced(self, node: NodeId) -> None:
        """Record that ``node`` is shutting down, which ends its sessions and their leases."""
        self._record_of(node).has_departed = True

    def has_departed(self, node: NodeId) -> bool:
        """Return whether ``node`` has announced that it is shutting down."""
        return node in self._records and self._records[node].has_departed

    def consumers_exported(self) -> None:
        """Note that consumers with jobs are on their way to another node, where a roll call may miss them."""
        self._migrating_until_s = self._hub.clock.seconds() + MIGRATION_S

    def node_ready(self, node: NodeId) -> None:
        """Handle a node that has appeared or returned."""
        if node in self._records:
            self._records[node].has_departed = False
        if self._longest_lease_s:
            self._announce_lease([node])

    def node_lost(self, node: NodeId) -> None:
        """Handle a node that has become unreachable."""
        self._record_of(node).lost_at_s = self._hub.clock.seconds()

    def _record_of(self, node: NodeId) -> _NodeRecord:
        record = self._records.get(node) or _NodeRecord()
        self._records.put_newest(node, record)
        return record
