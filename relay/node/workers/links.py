"""Routes clients' messages between workers, using the cluster's link protocol over private Unix sockets."""

from __future__ import annotations

import os
import random
import shutil
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred, DeferredList, maybeDeferred
from twisted.internet.endpoints import serverFromString
from twisted.internet.protocol import Factory

from relay.cluster.links.frames import LANES
from relay.cluster.links.handshake import MESSAGES, NONCE_BYTES, REFUSED_NODE, VERSION, Hello
from relay.cluster.links.link_log import LinkLog
from relay.cluster.links.transport import AcceptFactory, LinkOptions, TcpTransport
from relay.cluster.routing.internal_rpc import InternalRpc
from relay.cluster.routing.peers import options_for
from relay.config.cluster import ClusterMessages
from relay.core.collaborators import HubCollaborators
from relay.core.lifecycle_events import LifecycleEvent, with_current_trace
from relay.node.auth import AuthService
from relay.node.cluster.exchange import NodeConnector
from relay.node.cluster.metrics import MessageCollector
from relay.node.cluster.shared_tables import SharedTableSync
from relay.node.cluster.status import MeshStatus
from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices
from relay.node.workers.http_handoff import ADDRESS as HANDOFF_ADDRESS
from relay.node.workers.http_handoff import HandoffFactory
from relay.node.workers.shared_tables import WorkerTables
from relay.wire.internode import node_of, process_of, worker_of

NAME: Final = "workers"
ACK_WAIT_S: Final = 0.2
BOOT_BYTES: Final = 6
PAGES_BYTES: Final = 16 << 20
"""Added to the size limit of a link's frames, because links carry pages of history as well as clients' messages."""
ADDRESS: Final = "unix:{}/{}"


class WorkerLinkService(NodeService):
    """Links this worker to all the others. On the links, worker ``n`` has node number ``n + 1``."""

    def __init__(self, node: NodeServices) -> None:
        assert node.worker is not None
        self._worker = node.worker
        self._reactor = node.reactor
        self._ports: list[Any] = []
        self._listener_contexts = node[CoreService].listener_contexts
        self._node = node.worker.number + 1
        self._boot = int.from_bytes(os.urandom(BOOT_BYTES), "big") + 1

        section = node.config.cluster
        messages = ClusterMessages() if section is None else section.messages
        if node.config.redis is not None:
            messages = node.config.redis.messages
        options = options_for(messages, ACK_WAIT_S, 2 * node.config.limits.frame_bytes_max + PAGES_BYTES)
        links = self._links = _Transport(
            node.reactor,
            b"",
            self._build_hello,
            self._check_hello,
            _noop,
            _noop,
            random.random,
            os.urandom,
            LinkOptions(
                frame_bytes_max=options.frame_bytes_max,
                lane_bytes_max=(options.send_buffer_bytes,) * LANES,
                links_max=4 * node.worker.count,
                retry_s_max=0.2,
            ),
            MESSAGES,
        )

        table_sync = SharedTableSync(node[CoreService].hub, node[CoreService].sessions, node[AuthService].revocations)
        self.tables = WorkerTables(node.worker.number, node.worker.count, table_sync.tables, lambda: self.rpc)
        self._owns_exchange = node.config.redis is None and (section is None or not node.owns_data)
        """Whether this service created the message exchange.

        It is False with Redis, and for worker 0 of a cluster node. They use the exchange of another service.
        """
        self._begin_sync: Callable[[], object] = _noop
        if node.config.redis is not None:
            self._join_redis(node)
        elif section is None:
            self.connector = NodeConnector(node, self._node, self._boot, links, options, self.tables)
            self.exchange = self.connector.exchange
            self.rpc = InternalRpc(self.exchange)
            self.tables.serve(self.rpc)
            links.set_receiver(self.exchange.peers)
        else:
            self._join_cluster(node)

        self._on_lost: list[Callable[[int], object]] = [self.rpc.process_lost]
        self._on_ready: list[Callable[[int], object]] = [self.rpc.process_ready, self.tables.send_all_rows]
        self.exchange.add_peer_callbacks(
            partial(_notify_listeners, self.rpc, self._on_lost), partial(_notify_listeners, self.rpc, self._on_ready)
        )
        self.member = MeshStatus("workers", "", self.exchange)
        if self._owns_exchange:
            self.collectors = (MessageCollector(self.exchange, self.connector.migrations),)

    def collaborators(self, found: HubCollaborators) -> HubCollaborators:
        return self.connector.extend(found) if self._owns_exchange else found

    def _join_redis(self, node: NodeServices) -> None:
        """Add the links to the exchange through which this worker reaches the other nodes."""
        from relay.node.redis.messaging import RedisService

        redis = node[RedisService]
        assert redis.connector is not None and redis.worker_transport is not None
        self.connector = redis.connector
        self.exchange = self.connector.exchange
        self._links.set_receiver(redis.worker_transport.join(self._links, self.exchange.peers))
        self.rpc = self._create_node_rpc()

    def _create_node_rpc(self) -> InternalRpc:
        """Create the RPC between this node's workers, on an exchange that includes other nodes."""
        node = self._worker.node
        return InternalRpc(
            self.exchange,
            partial(process_of, node),
            lambda process: worker_of(process) if node_of(process) == node else -1,
        )

    def _join_cluster(self, node: NodeServices) -> None:
        """Set up routing in a cluster, where the workers of all nodes are peers."""
        from relay.cluster.routing.worker_transport import SecondaryWorkerTransport
        from relay.node.cluster.service import ClusterNodeService, message_options

        worker = self._worker
        section = node.config.cluster
        assert section is not None
        if self._owns_exchange:
            processes = SecondaryWorkerTransport(worker.node, self._links)
            number = process_of(worker.node, worker.number)
            options = message_options(node.config)
            self.connector = NodeConnector(node, number, self._boot, processes, options, self.tables)
            self.exchange = self.connector.exchange
            processes.start(self.exchange.peers)
            self._begin_sync = partial(
                self.exchange.remote_nodes.startup.begin, processes.expected, section.messages.meeting_s
            )
            self._links.set_receiver(processes.workers)
        else:
            self.connector = node[ClusterNodeService].connector
            self.exchange = self.connector.exchange
            worker.node = self.exchange.remote_nodes.node_id
            self._links.set_receiver(node[ClusterNodeService].processes.join(self._links))

        self.rpc = self._create_node_rpc()
        if self._owns_exchange:
            self.tables.serve(self.rpc)
        else:
            self.tables.serve_cluster(self.rpc, node[ClusterNodeService].shared)

    def observe_workers(self, lost: Callable[[int], object], on_ready: Callable[[int], object]) -> None:
        """Register callbacks for changes in the other workers.

        ``lost(worker)`` is called when a worker exits or stops responding, and ``on_ready(worker)`` when one connects.
        """
        self._on_lost.append(lost)
        self._on_ready.append(on_ready)

    def startService(self) -> None:
        """Listen for links and connect to the other workers, which may not have started yet."""
        super().startService()
        if not self._worker.socket_directory:
            # The path must be short enough for Unix sockets, and private to this user.
            self._worker.socket_directory = tempfile.mkdtemp(prefix="relay-")

        own_number = self._worker.number
        directory = self._worker.socket_directory
        Path(directory, str(own_number)).unlink(missing_ok=True)  # left behind if the previous worker was killed
        self._listen(ADDRESS.format(directory, own_number), AcceptFactory(self._links))
        if not own_number:
            self._listen(HANDOFF_ADDRESS.format(directory), HandoffFactory(self._listener_contexts))

        for number in range(self._worker.count):
            if number != own_number:
                self._links.add(number + 1, ADDRESS.format(directory, number))
        if self._owns_exchange:
            self.exchange.start()
        self._links.start()
        self._begin_sync()

    def _listen(self, address: str, factory: Factory) -> None:
        endpoint = serverFromString(self._reactor, f"{address}:mode=600:lockfile=0")
        endpoint.listen(factory).addCallback(self._ports.append)

    def stopService(self) -> Deferred[Any] | None:
        """Close the links. Worker 0 also removes the socket directory."""
        super().stopService()
        if self._owns_exchange:
            self.exchange.stop()
        self._links.stop()
        stopped = DeferredList([maybeDeferred(port.stopListening) for port in self._ports])
        return stopped if self._worker.number else stopped.addBoth(self._remove_socket_directory)

    @staticmethod
    def forward_event(node: NodeServices, lifecycle_event: LifecycleEvent) -> None:
        """Forward a lifecycle event to worker 0, which sends the webhooks."""
        # A member's info is raw JSON, which would corrupt the MessagePack of the request.
        encoded = msgspec.json.encode(with_current_trace(lifecycle_event))
        node[WorkerLinkService].rpc.notify(0, "occurred", encoded)

    def _remove_socket_directory(self, _: object) -> None:
        shutil.rmtree(self._worker.socket_directory, ignore_errors=True)

    def _build_hello(self, to: int) -> Hello:
        return Hello(
            VERSION,
            NAME,
            self._node,
            incarnation=b"",
            boot=self._boot,
            to=to,
            address="",
            founders=(),
            nonce=os.urandom(NONCE_BYTES),
        )

    def _check_hello(self, hello: Hello) -> tuple[int, str] | None:
        return None if hello.to == self._node else (REFUSED_NODE, f"this is worker {self._worker.number}")


class _Transport(TcpTransport):
    """A transport that does not log link changes, because the supervisor already logs workers' starts and exits."""

    def __init__(self, *parts: Any) -> None:
        super().__init__(*parts)
        self.link_log = _WorkerLinkLog(self.reactor, self.options.repeat_s)


class _WorkerLinkLog(LinkLog):
    __slots__ = ()

    def connect_failed(self, node: int, address: str, why: str) -> None:
        """Log nothing, because the worker is still starting."""

    def changed(self, node: int, *, is_up: bool) -> None:
        """Log nothing, because the supervisor reports this."""


def _notify_listeners(work: InternalRpc, functions: list[Callable[[int], object]], node: int) -> None:
    worker = work.process_id(node)
    if worker >= 0:
        for function in functions:
            function(worker)


def _noop(*args: object) -> None:
    """Ignore a callback."""
