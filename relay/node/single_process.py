"""Wires a node that is one process with its own stores. ``workers.deployment`` overrides this for several."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from socket import socket
from typing import TYPE_CHECKING, Any

from twisted.internet.defer import Deferred, succeed

from relay.admin.handlers.cluster import ClusterBackend
from relay.config import Config, Listener
from relay.core.hub import Hub
from relay.core.last_values.stored import StoredTable
from relay.core.last_values.table import LastValueTable
from relay.core.last_values.writes import ValueWriter
from relay.core.stores import Stores, local_histories
from relay.node.local_keys.service import LocalKeyValueService
from relay.node.service import NodeService, NodeServices, ServiceClasses
from relay.node.storage import StorageService
from relay.protocols.listener_context import ListenerContext

if TYPE_CHECKING:
    from subprocess import Popen

    from relay.node.workers.identity import WorkerIdentity


class SingleProcess:
    """The only process of a node.

    Attributes:
        number: This process's number among the node's ``count`` processes.
        owns_data: Whether it owns the data directory.
        instance_suffix: Follows the node's ID in exported logs and traces.
        key_services: The default for ``Deployment``.
        counting_services: The services that count connections across the node's processes.
        supervisor_services: The services that run the other processes, once this one listens.
    """

    worker: WorkerIdentity | None = None
    number = 0
    count = 1
    owns_data = True
    instance_suffix = ""
    key_services: ServiceClasses = (LocalKeyValueService,)
    counting_services: ServiceClasses = ()
    supervisor_services: ServiceClasses = ()
    _value_writer = ValueWriter

    def worker_services(self, *replacements: type[NodeService]) -> ServiceClasses:
        """Return the services that link this process to the node's other workers.

        Args:
            replacements: The deployment's subclasses of ``WorkerLinkService`` and ``SharedStateService``, if any.
        """
        return ()

    def create_stores(self, node: NodeServices, run_id: str, disk_id: str) -> Stores:
        """Build the node's own stores, as this process reaches them. ``local_histories`` explains the IDs."""
        storage = node[StorageService]
        factory = storage.stores
        return Stores(
            histories=local_histories(lambda: factory.history_memory, lambda: factory.history_durable, run_id, disk_id),
            queues=lambda: storage.queues,
            last_seen=storage.presence,
            last_values=partial(self.create_last_values, node),
            sessions=storage.sessions,
        )

    def create_last_values(self, node: NodeServices, hub: Hub) -> LastValueTable:
        """Create this process's table of the last values in the node's own store."""
        store = node[StorageService].last_values
        if store is None:
            return LastValueTable(hub)
        return StoredTable(hub, self._value_writer, store)

    def choose_run_id(self, proposal: str) -> str:
        """Return the ID of this run of the node, which is the proposal of its first process."""
        return proposal

    def cluster_backend(self, node: NodeServices) -> ClusterBackend | None:
        """Return the object that describes the node's other processes, if there are any."""
        return None

    def is_waiting_for_workers(self) -> bool:
        """Return whether any process that this one starts has yet to come up."""
        return False

    def node_listeners(self, config: Config) -> tuple[Listener, ...]:
        """Return all of the node's listeners, including those that this process does not serve."""
        return config.listeners

    def shared_socket(self, listener: Listener) -> socket | None:
        """Return the socket that was bound for this process, or None if the listener must bind its own."""
        return None

    def keep_sockets(self, listener: Listener) -> list[socket]:
        """Return duplicates of the sockets that the workers share for ``listener``, if any, for a restart."""
        return []

    def adopt_sockets(self, listener: Listener, sockets: list[socket]) -> bool:
        """Take over what ``keep_sockets`` returned before a restart. Return False if the listener is not shared."""
        return False

    def prepare_listener(self, node: NodeServices, context: ListenerContext) -> None:
        """Make a listener pass on the connections and datagrams that another process must handle."""

    def on_notice(self, node: NodeServices, method: str, arguments_type: Any, handler: Callable[..., object]) -> None:
        """Call ``handler`` with the arguments of each such notice from another process of the node."""

    def notify_others(self, node: NodeServices, method: str, *arguments: object) -> None:
        """Send a notice to the node's other processes."""

    def on_question(self, node: NodeServices, question: str, answer: Callable[[], int]) -> None:
        """Have ``answer`` respond to each such question from another process of the node."""

    def ask_others(self, node: NodeServices, question: str) -> Deferred[list[int]]:
        """Return the answers of the node's other processes, leaving out those that cannot be reached."""
        return succeed([])

    def child_processes(self, node: NodeServices) -> list[Popen[bytes]]:
        """Return the processes that this one has started, and must outlive."""
        return []

    async def wait_for_others(self, node: NodeServices) -> None:
        """Wait until those processes have stopped their services, which need this one's stores."""

    def reopen_other_logs(self, node: NodeServices) -> None:
        """Make the processes that this one has started reopen the log file."""
