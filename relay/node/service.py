"""The base class of a node's services, and the container that runs them.

Services are created, started and reconfigured in the order of ``relay.node.assembly``. A service can look up any
earlier service by its class, as in ``node[CoreService]``. If a service rejects a new configuration, the earlier
services are rolled back to the old one.

``relay.node.stop_sequence`` describes how they stop.
"""

from __future__ import annotations

import math
import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

from twisted.application.service import MultiService, Service
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger

from relay.config import Config
from relay.config.loader.own_paths import private_paths
from relay.core.collaborators import HubCollaborators
from relay.errors import ConfigError
from relay.interfaces.problems import Problem
from relay.node.process.logs import LogLevelFilter
from relay.node.stop_deadline import StopDeadline
from relay.node.stop_sequence import StopSequence
from relay.util.own_files import OwnFiles
from relay.util.reactor_interface import IReactor

if TYPE_CHECKING:
    from prometheus_client.registry import Collector

    from relay.admin.handlers.config import ConfigFile
    from relay.interfaces import IConnectableNode
    from relay.interfaces.storage import IHistoryCatalog
    from relay.keys.kv_client import KeyValueClient
    from relay.node.deployment import Deployment
    from relay.protocols.open_connections import OpenConnections

log = Logger()


TICK_S: Final = 1.0
"""The interval between calls to ``NodeService.tick``, in seconds."""
POLL_S: Final = 0.02


async def wait_until(
    clock: IReactorTime, condition: Callable[[], object], timeout_s: float = math.inf, poll_s: float = POLL_S
) -> None:
    """Poll until ``condition`` holds or the time is up."""
    deadline_s = clock.seconds() + timeout_s
    while not condition() and clock.seconds() < deadline_s:
        await deferLater(clock, poll_s)


class NodeService(Service):
    """The base class of a node's services.

    The constructor creates everything that does not need a running reactor. Both it and ``startService`` may raise
    ``ConfigError`` with a one-line message.
    """

    name: Any = None
    """The name for ``getServiceNamed``. The default is derived from the name of the class."""
    collectors: tuple[Collector, ...] = ()
    """The Prometheus collectors that this service adds to ``/metrics``."""
    is_always_awaited = False
    """Whether a stop waits for ``stopService`` even after its deadline, as it must for a service that stores data."""

    def __init__(self, node: NodeServices) -> None:
        """Create the service. ``node`` provides the configuration, the reactor and the earlier services."""

    def collaborators(self, collected: HubCollaborators, /) -> HubCollaborators:
        """Return a copy of ``collected`` that includes any objects that this service provides to the core's ``Hub``.

        ``collected`` holds the hub's dependencies from the earlier services. By default, it is returned unchanged.
        """
        return collected

    def startService(self) -> None:
        """Start the service."""
        super().startService()  # type: ignore[no-untyped-call]  # twisted's is untyped

    def stopService(self) -> Deferred[Any] | None:
        """Stop the service permanently. If start-up fails, this is called without a preceding ``startService``."""
        stopped: Deferred[Any] | None = super().stopService()  # type: ignore[no-untyped-call]  # as above
        return stopped

    def reconfigure(self, config: Config) -> None:
        """Apply the settings that can change at run time, or raise ``ConfigError`` without changing anything."""

    def reconfigured(self, config: Config) -> None:
        """Do what cannot be undone, now that every service has accepted ``config``."""

    def tick(self, now_s: float) -> None:
        """Do periodic work. This is called every ``TICK_S`` seconds with the reactor's time."""

    def problems(self) -> Iterable[Problem]:
        """Return the service's current problems; see ``relay.node.health``.

        This is called for every health check and once per tick, so it should only read state that is in memory.
        """
        return ()

    def history_catalogs(self) -> Iterable[IHistoryCatalog]:
        """Return the history stores whose data the service holds in this process."""
        return ()

    def key_store(self) -> KeyValueClient | None:
        """Return the key-value store, if the service has it open in this process."""
        return None

    def open_keys(self, group: str) -> KeyValueClient | None:
        """Open and return a configured key group, if the service is the one that has them. Raises ``RelayError``."""
        return None

    def wind_down(self) -> Deferred[Any] | None:
        """Take on no more work, as soon as a stop begins. A returned Deferred is awaited while the services drain."""

    def drain(self) -> Deferred[None] | None:
        """Finish outstanding work before shutdown. A returned Deferred is awaited, within ``timing.stop_max_s``."""

    def end_sessions(self) -> Deferred[Any] | None:
        """Deal with the end of the last connections, now that no more work is awaited."""

    def hand_over(self) -> Deferred[None] | None:
        """Pass state on to other nodes, after the clients have left and before the plugins stop."""


ServiceClasses = tuple[type[NodeService], ...]


def _default_name(service_class: type[NodeService]) -> str:
    """Derive a service's name from its class: ``RedisStorageService`` is called ``redis-storage``."""
    return re.sub(r"(?<=.)(?=[A-Z])", "-", service_class.__name__.removesuffix("Service")).lower()


class NodeServices(MultiService):
    """Creates a node's services and runs them in order. The constructor may raise ``ConfigError``.

    Attributes:
        config_file: The configuration file, for reloads.
        own_files: The files that the node must not serve.
        without_config_file: Whether the node was started without a configuration file.
        deployment: How the node is deployed. The default is that of ``config``, in a single process.
        process: What this process does within the node.
        worker: This process's worker identity, or None in a single-process node.
        log_levels: The log level filter.
        plugin_failed: Stops the node because a plugin could not start.
        host_plugins: The plugins that the embedding application has added.
        on_fatal: Called from any thread with an error after which the node must not continue. If it is None, such an
            error ends the process.
        open_connections: Tracks the listeners' connections, if the process outlives the node.
        restart: Begins to restart the node, or raises ``RelayError``. It is None in a secondary worker.
        stop_deadline: Limits and logs the waits of a stop.
    """

    def __init__(
        self,
        config: Config,
        reactor: IReactor,
        service_classes: Iterable[type[NodeService]],
        file: ConfigFile | None = None,
        deployment: Deployment | None = None,
        levels: LogLevelFilter | None = None,
        plugin_failed: Callable[[], object] = lambda: None,
        without_config_file: bool = False,
        host_plugins: Sequence[object] = (),
        on_fatal: Callable[[BaseException], object] | None = None,
        open_connections: OpenConnections | None = None,
        restart: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        from relay.node.deployment import choose_deployment  # That module imports this one.

        MultiService.__init__(self)
        self.config = config
        self.reactor = reactor
        self.config_file = file
        self.own_files = OwnFiles()
        self.own_files.add(private_paths(config))
        self.deployment = deployment or choose_deployment(config)
        self.process = self.deployment.process
        self.worker = self.process.worker
        self.log_levels = levels or LogLevelFilter(config.log)
        self.plugin_failed = plugin_failed
        self.without_config_file = without_config_file
        self.host_plugins = host_plugins
        self.on_fatal = on_fatal
        self.open_connections = open_connections
        self.owns_data = self.process.owns_data
        """Whether this process owns the data directory, as the only process or the primary worker."""
        self.is_draining = False
        self.has_drained = False
        self.restart = restart
        self.is_restarting = False
        """Whether the node drains in order to start again, with its listening sockets kept open."""

        self._services: list[NodeService] = []
        self.stop_deadline = StopDeadline(reactor, lambda: self.config.timing.stop_max_s)
        self._stop_sequence = StopSequence(self._services, self.stop_deadline)
        self._by_class: dict[type, NodeService] = {}
        for service_class in service_classes:
            service = service_class(self)
            self._services.append(service)
            self._by_class[service_class] = service
            for base in service_class.__mro__:  # A deployment may replace a service with a subclass.
                self._by_class.setdefault(base, service)
            service.name = service.name or _default_name(service_class)
            service.setServiceParent(self)  # type: ignore[no-untyped-call]  # twisted's is untyped

    def __getitem__[ServiceT: NodeService](self, service_class: type[ServiceT]) -> ServiceT:
        """Return the service of this class. Raise ``KeyError`` if it is absent or has not been created yet."""
        service = self._by_class[service_class]
        assert isinstance(service, service_class)
        return service

    @property
    def api(self) -> IConnectableNode:
        """The node API, with which the services and routes of a protocol plugin can publish."""
        from relay.node.core import CoreService  # That module imports this one.

        return self[CoreService].node_api

    def has_service(self, service_class: type[NodeService]) -> bool:
        """Return whether a service of class ``service_class`` has been created."""
        return service_class in self._by_class

    def collaborators(self) -> HubCollaborators:
        """Ask every service for the objects that it provides to the core's ``Hub``, and return them together."""
        collected = HubCollaborators()
        for service in self._services:
            collected = service.collaborators(collected)
        return collected

    def collectors(self) -> list[Collector]:
        """Return the metrics collectors of the services created so far."""
        return [collector for service in self._services for collector in service.collectors]

    def problems(self) -> list[Problem]:
        """Return the current problems of the running services."""
        return [problem for service in self._services if service.running for problem in service.problems()]

    def history_catalogs(self) -> list[IHistoryCatalog]:
        """Return the history stores of this process's running services."""
        return [catalog for service in self._services if service.running for catalog in service.history_catalogs()]

    def key_store(self) -> KeyValueClient | None:
        """Return the key-value store, or None if this process has not opened one."""
        stores = (service.key_store() for service in self._services)
        return next((store for store in stores if store is not None), None)

    def open_keys(self, group: str) -> KeyValueClient:
        """Open and return a configured key group. Only the primary worker may call this. Raises ``RelayError``."""
        stores = (service.open_keys(group) for service in self._services)
        return next(store for store in stores if store is not None)

    def reconfigure(self, config: Config) -> None:
        """Apply ``config`` to every service. On ``ConfigError``, roll back to the current configuration."""
        self.own_files.add(private_paths(config))
        reconfigured: list[NodeService] = []
        try:
            for service in self._services:
                service.reconfigure(config)
                reconfigured.append(service)
        except ConfigError:
            for service in reversed(reconfigured):
                try:
                    service.reconfigure(self.config)
                except ConfigError as error:  # a file that the old configuration refers to has changed
                    log.error("returning to the old configuration failed: {error}", error=str(error))
            raise
        self.config = config
        for service in self._services:
            service.reconfigured(config)

    def adopt_config(self, config: Config, source: NodeService) -> None:
        """Adopt a configuration that the service ``source`` changed at run time.

        The services that come after ``source`` are reconfigured with it.
        """
        self.config = config
        self.own_files.add(private_paths(config))
        for service in self._services[self._services.index(source) + 1 :]:
            service.reconfigure(config)

    def tick(self, now_s: float) -> None:
        """Run every service's periodic work."""
        for service in self._services:
            service.tick(now_s)

    def drain(self) -> Deferred[None]:
        """Let the services finish their work, and return a Deferred that fires when they are ready to stop."""
        self.is_draining = True
        return Deferred.fromCoroutine(self._drain())

    async def _drain(self) -> None:
        await self._stop_sequence.drain()
        self.has_drained = not self.stop_deadline.is_hurried

    def stopService(self) -> Deferred[None]:
        """Stop the services in reverse order, and return a Deferred that fires when all have stopped."""
        Service.stopService(self)
        return Deferred.fromCoroutine(self._stop_sequence.stop_services())
