"""Routes clients' messages between workers, using the cluster's link protocol over private Unix sockets."""

from __future__ import annotations

import os
import random
import shutil
import tempfile
from pathlib import Path
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred, DeferredList, maybeDeferred
from twisted.internet.endpoints import serverFromString
from twisted.internet.protocol import Factory

from relay.cluster.links.frames import LANES
from relay.cluster.links.handshake import MESSAGES, NONCE_BYTES, REFUSED_NODE, Hello
from relay.cluster.links.link_log import LinkLog
from relay.cluster.links.transport import AcceptFactory, LinkOptions, TcpTransport
from relay.core.collaborators import HubCollaborators
from relay.core.lifecycle_events import LifecycleEvent, with_current_trace
from relay.interfaces.link_version import LINK_VERSION
from relay.internode.exchange import MessageExchange
from relay.internode.peer_rpc import WorkerRpc
from relay.internode.peers import MessageOptions, options_for
from relay.node.auth import AuthService
from relay.node.cluster.metrics import MessageCollector
from relay.node.cluster.status import MeshStatus
from relay.node.core import CoreService
from relay.node.exchange import NodeConnector
from relay.node.service import NodeService, NodeServices
from relay.node.shared_tables import SharedTableSync
from relay.node.workers.http_handoff import ADDRESS as HANDOFF_ADDRESS
from relay.node.workers.http_handoff import HandoffFactory
from relay.node.workers.shared_tables import WorkerTables
from relay.util.fork_descriptors import mark_port
from relay.wire.internode import process_of

NAME: Final = "workers"
ACK_WAIT_S: Final = 0.2
BOOT_BYTES: Final = 6
PAGES_BYTES: Final = 16 << 20
"""Added to the size limit of a link's frames, because links carry pages of history as well as clients' messages."""
ADDRESS: Final = "unix:{}/{}"


def _noop(*args: object) -> None:
    """Ignore a callback."""


class WorkerLinkService(NodeService):
    """Links this worker to all the others. On the links, worker ``n`` has node number ``n + 1``.

    In a cluster or on Redis, a subclass adds these links to an exchange that also reaches other nodes.

    Attributes:
        rpc: The ``PeerRequests`` that reach this node's workers, by their numbers from 0.
    """

    name = "worker-link"
    _owns_exchange = True
    """Whether this service runs the message exchange, rather than the service that links the nodes."""

    connector: NodeConnector

    def __init__(self, node: NodeServices) -> None:
        assert node.worker is not None
        self._worker = node.worker
        self._reactor = node.reactor
        self._ports: list[Any] = []
        self._listener_contexts = node[CoreService].listener_contexts
        self._node = node.worker.number + 1
        self._boot = int.from_bytes(os.urandom(BOOT_BYTES), "big") + 1

        messages = node.deployment.message_settings
        options = options_for(messages, ACK_WAIT_S, 2 * node.config.limits.frame_bytes_max + PAGES_BYTES)
        self._links = _Transport(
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

        core = node[CoreService]
        table_sync = SharedTableSync(core.sessions, node[AuthService].revocation_sync, core.router.queues.schedules)
        self.tables = WorkerTables(node.worker.number, table_sync.tables, lambda: self.rpc, table_sync.mark_damaged)
        self._connect(node, options)

        self.rpc.observe_peers(on_ready=self.tables.send_all_rows)
        self.member = MeshStatus("workers", "", self.exchange)
        if self._owns_exchange:
            self.collectors = (MessageCollector(self.exchange, self.connector.migrations),)

    def collaborators(self, found: HubCollaborators) -> HubCollaborators:
        return self.connector.extend(found) if self._owns_exchange else found

    def _connect(self, node: NodeServices, options: MessageOptions) -> None:
        """Set ``connector``, ``exchange`` and ``rpc``, and give the links their receiver."""
        self.connector = NodeConnector(node, self._node, self._boot, self._links, options, self.tables)
        self.exchange: MessageExchange = self.connector.exchange
        self.rpc: WorkerRpc = self.exchange.requests.for_workers(range(1, self._worker.count + 1))
        self.tables.serve(self.rpc)
        self._links.set_receiver(self.exchange.peers)

    def _join(self, connector: NodeConnector) -> None:
        """Use an exchange that includes other nodes. ``rpc`` reaches only this node's workers."""
        node = self._worker.node
        self.connector = connector
        self.exchange = connector.exchange
        workers = [process_of(node, worker) for worker in range(self._worker.count)]
        self.rpc = self.exchange.requests.for_workers(workers)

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

    def _listen(self, address: str, factory: Factory) -> None:
        endpoint = serverFromString(self._reactor, f"{address}:mode=600:lockfile=0")
        endpoint.listen(factory).addCallback(self._add_port)

    def _add_port(self, port: Any) -> None:
        self._ports.append(port)
        mark_port(port)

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

    @staticmethod
    def store_event(node: NodeServices, event: LifecycleEvent, event_id: str, is_repeated: bool) -> Deferred[None]:
        """Implement ``Hub.store_lifecycle_event`` by asking worker 0."""
        return node[WorkerLinkService].rpc.call(0, "store_event", (event, event_id, is_repeated), None)

    def _remove_socket_directory(self, _: object) -> None:
        shutil.rmtree(self._worker.socket_directory, ignore_errors=True)

    def _build_hello(self, to: int) -> Hello:
        return Hello(
            LINK_VERSION,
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
