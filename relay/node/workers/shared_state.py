"""Shares worker 0's histories, queues and last values with the other workers.

- Worker 0 stores histories, and sends each publication to the workers that have subscribers.
- Worker 0 manages all queues. It acts as their leader, just as each node of a cluster leads some of the queues.
- Every worker keeps the last values (retained messages) in memory. Worker 0 also persists them, and sends them to any
  worker that starts later.
- Lifecycle events go to worker 0, which sends the webhooks.

With ``store.kind: redis``, only the last point applies, because every worker uses Redis itself.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred
from zope.interface import implementer

from relay.cluster.routing.exchange import MessageExchange
from relay.cluster.routing.history_fanout import HistoryFanout
from relay.cluster.routing.internal_rpc import Answer, InternalRpc
from relay.cluster.routing.queue_transport import QueueTransport
from relay.cluster.routing.remote_history import HistoryServer, RemoteHistory, StoredPublication
from relay.core.channels.replicated_last_values import VALUES_PER_ITERATION, ReplicatedLastValues
from relay.core.lifecycle_events import LifecycleEvent
from relay.core.queues.cluster.leader import QueueLeader
from relay.core.queues.cluster.proxy import QueueProxy
from relay.errors import RelayError, Unavailable
from relay.interfaces import IHistory, IQueueRouting, ISharedHistory
from relay.interfaces.records import LastValue
from relay.node.core import CoreService
from relay.node.data_layout import is_replicated
from relay.node.service import NodeService, NodeServices
from relay.node.storage import StorageService
from relay.node.workers.links import WorkerLinkService
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.node.workers.cluster import RemoteQueues

HISTORIES: Final = ("memory", "durable")
RETRY_S: Final = 0.1
SETTLE_S: Final = 2.0
NUMBER_BITS: Final = 62


@implementer(IQueueRouting)
class PrimaryQueueRouting(QueueTransport):
    """Routes all queue requests to worker 0.

    ``first`` is worker 0's node number on the links between workers. Worker 0 acts as the leader of the queues once
    ``is_open()`` returns True.
    """

    def __init__(self, first: int, exchange: MessageExchange, is_open: Callable[[], bool]) -> None:
        super().__init__(exchange.remote_nodes.node_id, exchange)
        self._first = first
        self._is_open = is_open

    def leader(self, realm: str, queue: str) -> int:
        """Return worker 0's node number on the links between workers."""
        return self._first

    def leads(self, realm: str, queue: str) -> bool:
        """Return whether this is worker 0 and its queues are open."""
        return self._node == self._first and self._is_open()


class SharedStateService(NodeService):
    """Serves the shared state in worker 0, and accesses it remotely in the other workers.

    Attributes:
        ready: Fires in a secondary worker once it is connected to worker 0 and has received the current state. A
            client that subscribed any earlier would miss that state, such as the last values.
    """

    def __init__(self, node: NodeServices) -> None:
        self.ready: Deferred[None] = Deferred()
        assert node.worker is not None
        links = node[WorkerLinkService]
        self._node = node
        self._number = node.worker.number
        self._core = core = node[CoreService]
        self._exchange = links.exchange
        self._links = links
        self._histories: dict[str, ISharedHistory] = {}
        work = self._rpc = links.rpc
        self._replicated_values = ReplicatedLastValues(core.hub, core.router.last_values)
        self._fanout = HistoryFanout(links.exchange, work, core.hub.wheel, core.router.histories.queue_shared)
        section = node.config.cluster
        self._replicated = is_replicated(node.config)
        """Whether histories and queues are replicated across a cluster."""
        self._poll: Callable[[], object] = _noop
        self._on_started: Callable[[], object] = _noop
        self._flush_sessions: Callable[[], Deferred[None]] | None = None
        self._flush_histories: Callable[[Callable[[], object]], object] = _call_now

        work.register("occurred", bytes, self._lifecycle_event_received)
        if node.config.store.kind == "redis":
            return
        if self._number:
            self._follow_primary(work)
            links.observe_workers(self._fanout.worker_lost, _noop)
            if section is not None:
                self._follow_cluster(work)
        else:
            self._serve_workers(work)
            links.observe_workers(self._fanout.worker_lost, self._fanout.worker_ready)
            if section is not None:
                self._serve_cluster(work)

        if not self._replicated:
            registry = core.router.queues.registry
            self._share_queues(PrimaryQueueRouting(work.node_of(0), links.exchange, lambda: registry.is_open))
        if self._number or not self._replicated:
            links.connector.migrations.set_catch_up(
                lambda callback: self._flush_histories(partial(self._catch_up, callback))
            )

    def tick(self, now_s: float) -> None:
        """Send any change in the cluster's state to the other workers."""
        self._poll()

    def history(self, kind: str) -> IHistory:
        """Return the ``memory`` or ``durable`` history store that all workers share."""
        return self._histories[kind]

    def _catch_up(self, callback: Callable[[bool], object]) -> None:
        """Call ``callback(True)`` once every publication stored so far has been sent to this worker's clients.

        One round trip to worker 0 is enough, because the link delivers those publications before the reply.
        """
        if self._number:
            self._rpc.request(0, "told", None, None, lambda result, error: callback(error is None))
        else:
            callback(True)

    # --- queues -------------------------------------------------------------------------------------------------------

    def _share_queues(self, routing: PrimaryQueueRouting | RemoteQueues) -> QueueProxy:
        hub = self._core.hub
        router = self._core.router
        queues = router.queues
        proxy = QueueProxy(hub, routing, queues.hosted, router.sequencer, self._core.prefix)
        routing.attach(QueueLeader(hub, routing, queues), proxy, hub.wheel)
        queues.join(proxy)
        return proxy

    # --- in a cluster -------------------------------------------------------------------------------------------------

    def _serve_cluster(self, work: InternalRpc) -> None:
        from relay.node.cluster.service import ClusterNodeService
        from relay.node.workers.cluster import ClusterServer
        from relay.node.workers.procedures import ProcedureServer

        assert self._node.worker is not None
        member = self._node[ClusterNodeService]
        hub = self._core.hub
        workers = ClusterServer(member, work, self._node.worker.count, self._fanout, partial(hub.clock.callLater, 0))
        self._poll = workers.poll
        self._links.observe_workers(ProcedureServer(hub, work).worker_lost, workers.send_state)
        stores = member.stores
        if stores is not None:
            # Each node's worker 0 notifies its own workers when it applies the entry.
            server = HistoryServer(
                stores.history, lambda _, done: self._fanout.send_batch((), done), self._fanout.when_synced
            )
            server.serve("durable", work)

            def handle_catch_up(worker: int, _: None, answer: Answer) -> None:
                stores.catch_up(lambda done: answer(None, None if done else Unavailable("no quorum")))

            work.register("told", None, handle_catch_up)

    def _follow_cluster(self, work: InternalRpc) -> None:
        from relay.cluster.slots.memory_node import MemoryNode
        from relay.core.sessions.replication import ReplicatedSessions
        from relay.node.workers.cluster import ClusterView, RemoteClusterBackend, RemoteQueues, RemoteSessions
        from relay.node.workers.procedures import ProcedureProxy

        core = self._core
        hub = core.hub
        section = self._node.config.cluster
        assert section is not None
        view = ClusterView(work, lambda: None if queue_proxy is None else queue_proxy.schedule_check())
        queue_proxy: QueueProxy | None = None
        self.member = RemoteClusterBackend(view)
        ProcedureProxy(hub, work, section.api)
        if not self._replicated:
            return

        queue_proxy = self._share_queues(RemoteQueues(self._exchange, view))
        memory = MemoryNode(view, self._exchange, core.router.histories, hub.wheel, hub.clock)
        self._histories["memory"] = memory.history
        self._flush_histories = memory.when_flushed
        work.register(
            "learn", list[LastValue], lambda worker, values, answer: self._replicated_values.apply_committed(values)
        )

        sessions = RemoteSessions(work, view, core.prefix, secrets.randbits(NUMBER_BITS))
        replicated = ReplicatedSessions(hub, core.sessions, sessions)
        sessions.serve(replicated)
        self._on_started = replicated.start
        self._flush_sessions = replicated.when_stored

    def drain(self) -> Deferred[None] | None:
        """Wait until this worker's session changes have reached the cluster."""
        return None if self._flush_sessions is None else self._flush_sessions().addTimeout(SETTLE_S, self._node.reactor)

    # --- worker 0 -----------------------------------------------------------------------------------------------------

    def _serve_workers(self, work: InternalRpc) -> None:
        storage = self._node[StorageService]
        stores = storage.stores
        own_stores = () if self._replicated else (stores.history_memory, stores.history_durable)
        for kind, store in zip(HISTORIES, own_stores, strict=False):
            server = self._histories[kind] = HistoryServer(store, self._fanout.send_batch, self._fanout.when_synced)
            server.serve(kind, work)

        def seen(worker: int, batch: list[tuple[str, str, int]], answer: Answer) -> None:
            storage.presence.seen(batch)

        def last_seen(worker: int, user_key: tuple[str, str], answer: Answer) -> None:
            def reply(result: int | RelayError) -> None:
                if isinstance(result, RelayError):
                    answer(None, result)
                else:
                    answer(result, None)

            storage.presence.last_seen(*user_key, reply)

        def store_values(worker: int, batch: list[LastValue], answer: Answer) -> None:
            store = self._core.router.last_values.store
            if store is None:
                answer(None, None)
            else:
                store.keep(batch, lambda error: answer(None, error))

        work.register("told", None, lambda worker, _, answer: answer(None, None))
        work.register("seen", list[tuple[str, str, int]], seen)
        work.register("last seen", tuple[str, str], last_seen)
        work.register("keep values", list[LastValue], store_values)
        work.register("values", None, self._handle_initial_state)

    def _lifecycle_event_received(self, worker: int, encoded: bytes, answer: Answer) -> None:
        if self._core.hub.on_lifecycle_event is not None:
            self._core.hub.on_lifecycle_event(msgspec.json.decode(encoded, type=LifecycleEvent))

    def _handle_initial_state(self, worker: int, _: None, answer: Answer) -> None:
        """Answer a worker's request for the initial state, but only once worker 0 has finished starting.

        Worker 0 may still be waiting for its cluster and for the list of revoked tokens.
        """
        startup_sync = self._exchange.remote_nodes.startup
        if startup_sync.is_finished:
            self._send_values(worker, None, answer)
        else:
            startup_sync.when_finished(partial(self._send_values, worker, None, answer))

    def _send_values(self, worker: int, unsent: list[LastValue] | None, answer: Answer) -> None:
        """Send all last values to ``worker``, one batch per reactor iteration."""
        if unsent is None:
            unsent = list(self._core.router.last_values.records())
        self._rpc.notify(worker, "values", unsent[:VALUES_PER_ITERATION])
        if len(unsent) > VALUES_PER_ITERATION:
            self._core.hub.clock.callLater(0, self._send_values, worker, unsent[VALUES_PER_ITERATION:], answer)
        else:
            answer(None, None)

    # --- the others ---------------------------------------------------------------------------------------------------

    def _follow_primary(self, work: InternalRpc) -> None:
        for kind in HISTORIES:
            self._histories[kind] = RemoteHistory(kind, work, lambda: self._exchange.interest.version)
        deliver = self._core.router.histories.deliver_shared

        def stored(worker: int, rows: list[StoredPublication], answer: Answer) -> None:
            for row in rows:
                deliver(*row)

        def values(worker: int, batch: list[LastValue], answer: Answer) -> None:
            self._replicated_values.merge_stored(batch, _noop)

        def missed(worker: int, content: None, answer: Answer) -> None:
            """Handle a notice that this worker has missed some publications.

            The subscribers of channels that have a history are disconnected. They recover the missed publications when
            they reconnect.
            """
            histories = self._core.router.histories
            hub = self._core.hub
            for realm in list(hub.realms.values()):
                channels = [
                    channel
                    for channel in realm.channels.values()
                    if not channel.is_pattern and histories.policy_for(channel.name)
                ]
                for session in dict.fromkeys(session for channel in channels for session in channel.members):
                    session.close(kinds.UNAVAILABLE, "this worker was unresponsive and missed messages; reconnect")

        work.register("stored", list[StoredPublication], stored)
        work.register("missed", None, missed)
        work.register("values", list[LastValue], values)

    def startService(self) -> None:
        """Request the current state from worker 0."""
        super().startService()
        self._on_started()
        if self._node.config.store.kind == "redis":
            self._exchange.remote_nodes.startup.when_finished(partial(self.ready.callback, None))
        elif self._number:
            self._request_initial_state()

    def _request_initial_state(self) -> None:
        def state_received(result: object, error: RelayError | None) -> None:
            if error is None:
                self.ready.callback(None)
            else:
                self._core.hub.wheel.call_later(
                    RETRY_S, self._request_initial_state
                )  # the link was lost before all values arrived

        self._rpc.request(0, "values", None, None, state_received)


def _call_now(callback: Callable[[], object]) -> None:
    callback()


def _noop(*args: Any) -> None:
    """Ignore a callback."""
