"""Wires the processes of a node that has several workers."""

from __future__ import annotations

from collections.abc import Callable
from socket import socket
from subprocess import Popen
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from relay.admin.handlers.cluster import ClusterBackend
from relay.config import Config, Listener
from relay.core.hub import Hub
from relay.core.last_values.following import FollowingTable
from relay.core.last_values.writes import SharedValueWriter
from relay.core.stores import Stores
from relay.errors import RelayError
from relay.node.service import NodeService, NodeServices, ServiceClasses
from relay.node.single_process import SingleProcess
from relay.node.workers.connection_counts import ConnectionCountService
from relay.node.workers.datagram_handoff import install_handoff
from relay.node.workers.health import WorkerHealthService
from relay.node.workers.identity import WorkerIdentity
from relay.node.workers.keys import PrimaryKeyValueService, SecondaryKeyValueService
from relay.node.workers.last_values import keep_through_primary
from relay.node.workers.links import WorkerLinkService
from relay.node.workers.shared_state import (
    PrimaryStateService,
    RemotePresenceStore,
    SecondaryStateService,
    SharedStateService,
)
from relay.node.workers.supervisor import WorkerSupervisor
from relay.protocols.listener_context import ListenerContext


class _Worker(SingleProcess):
    """What the primary and the secondary workers have in common."""

    worker: WorkerIdentity
    _state_service: type[SharedStateService]
    _value_writer = SharedValueWriter
    counting_services = (ConnectionCountService,)

    def __init__(self, worker: WorkerIdentity) -> None:
        self.worker = worker
        self.number = worker.number
        self.count = worker.count
        self.instance_suffix = f".{worker.number}"

    def worker_services(self, *replacements: type[NodeService]) -> ServiceClasses:
        links, state = replacements or (WorkerLinkService, self._state_service)
        return links, WorkerHealthService, state

    def create_stores(self, node: NodeServices, run_id: str, disk_id: str) -> Stores:
        stores = super().create_stores(node, run_id, disk_id)
        stores.replace_history("memory", lambda: node[SharedStateService].histories["memory"])
        stores.replace_history("durable", lambda: node[SharedStateService].histories["durable"])
        return stores

    def choose_run_id(self, proposal: str) -> str:
        self.worker.start = self.worker.start or proposal
        return self.worker.start

    def cluster_backend(self, node: NodeServices) -> ClusterBackend:
        return node[WorkerLinkService].member

    def shared_socket(self, listener: Listener) -> socket | None:
        return self.worker.sockets.local_socket(listener)

    def prepare_listener(self, node: NodeServices, context: ListenerContext) -> None:
        install_handoff(context, node, self.worker)

    def on_notice(self, node: NodeServices, method: str, arguments_type: Any, handler: Callable[..., object]) -> None:
        node[WorkerLinkService].rpc.register(method, arguments_type, lambda arguments: handler(*arguments))

    def notify_others(self, node: NodeServices, method: str, *arguments: object) -> None:
        node[WorkerLinkService].rpc.notify_all(method, arguments)

    def on_question(self, node: NodeServices, question: str, answer: Callable[[], int]) -> None:
        # A command that worker 0 sent earlier on the control channel may be read later in this iteration.
        node[WorkerLinkService].rpc.register(
            question, None, lambda _: deferLater(node.reactor, 0, lambda: int(answer()))
        )

    def ask_others(self, node: NodeServices, question: str) -> Deferred[list[int]]:
        rpc = node[WorkerLinkService].rpc
        # A request to a worker that has exited would be buffered for its successor, and a stopping node starts none.
        others = [worker for worker in range(self.count) if worker != self.number and rpc.is_linked(worker)]
        answers = rpc.call_each(others, question, None, int)
        # An error means that the worker has exited meanwhile, or has not registered the question yet.
        return answers.addCallback(lambda values: [value for value in values if not isinstance(value, RelayError)])


class PrimaryWorker(_Worker):
    """Worker 0, which owns the stores and starts the others."""

    _state_service = PrimaryStateService
    key_services = (PrimaryKeyValueService,)
    supervisor_services = (WorkerSupervisor,)

    def keep_sockets(self, listener: Listener) -> list[socket]:
        return self.worker.sockets.keep(listener)

    def adopt_sockets(self, listener: Listener, sockets: list[socket]) -> bool:
        return self.worker.sockets.adopt(listener, sockets)

    def is_waiting_for_workers(self) -> bool:
        return not self.worker.complete

    def child_processes(self, node: NodeServices) -> list[Popen[bytes]]:
        return [worker.process for worker in node[WorkerSupervisor].workers if worker.process is not None]

    async def wait_for_others(self, node: NodeServices) -> None:
        await node[WorkerSupervisor].wait_until_stopped()

    def reopen_other_logs(self, node: NodeServices) -> None:
        node[WorkerSupervisor].reopen()


class SecondaryWorker(_Worker):
    """Any other worker. It reaches the stores through the primary worker, and runs no queues."""

    owns_data = False
    _state_service = SecondaryStateService
    key_services = (SecondaryKeyValueService,)

    def node_listeners(self, config: Config) -> tuple[Listener, ...]:
        return self.worker.sockets.listeners

    def create_stores(self, node: NodeServices, run_id: str, disk_id: str) -> Stores:
        stores = super().create_stores(node, run_id, disk_id)
        stores.queues = None
        stores.last_seen = RemotePresenceStore(lambda: node[WorkerLinkService].rpc)
        return stores

    def create_last_values(self, node: NodeServices, hub: Hub) -> FollowingTable:
        if node.config.last_values.kind != "durable":
            return FollowingTable(hub, writer=None)
        writer = SharedValueWriter(
            hub, lambda batch, done: keep_through_primary(node[WorkerLinkService].rpc, batch, done)
        )
        return FollowingTable(hub, writer)
