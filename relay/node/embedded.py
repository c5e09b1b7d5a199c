"""A Twisted service that embeds a node in an application without changing process-wide state.

An embedded node has threads of its own, which end with it. It uses the reactor's pool only for the application's
``run_in_thread``, and uses the name resolver that the program has installed. A stop closes all connections of its
listeners, but not those of an ``AdminResource``.
"""

from __future__ import annotations

import os
import sys
from collections import deque
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, Unpack

import msgspec
from twisted.application.service import IService, MultiService
from twisted.internet.defer import Deferred, fail, maybeDeferred
from twisted.internet.task import LoopingCall, deferLater
from twisted.logger import Logger

from relay.admin.dispatcher import Caller
from relay.admin.handlers.router_requests import RouterRequester
from relay.config import Config
from relay.config.loader.error_messages import is_caused_by_placeholder, prefix_with_source
from relay.config.loader.load import follow_secrets, load, load_settings, review
from relay.config.loader.protocol_plugins import register_protocols
from relay.config.types import Sent
from relay.core.sessions.internal_session import SEQ
from relay.dialects.registry import protocols
from relay.errors import ConfigError, Unavailable, Unsupported
from relay.http.site import Route, rejecting_route
from relay.interfaces.link_version import describe_incompatible
from relay.interfaces.plugin import ConnectSettings
from relay.node.admin import AdminService
from relay.node.admission import AdmissionService
from relay.node.assembly import service_classes
from relay.node.checks.config import check, problems, problems_with_plugins
from relay.node.checks.costly_models import costly_model_warnings
from relay.node.checks.declarations import declaration_warnings
from relay.node.checks.missing_code import missing_code
from relay.node.checks.plugin_settings import located_settings_problems
from relay.node.checks.warnings import log_guard_warnings
from relay.node.command_line import CommandLineOverrides
from relay.node.core import CoreService
from relay.node.deployment import Deployment, choose_deployment
from relay.node.listeners import ListenersService
from relay.node.process.logs import LogLevelFilter
from relay.node.reloading import plan_node_reload, reject_emptied_file
from relay.node.service import TICK_S, NodeServices
from relay.protocols.open_connections import OpenConnections
from relay.util.beat import start_aligned
from relay.wire import kinds
from relay.wire.events import Event, compose
from relay.wire.message import Message

if TYPE_CHECKING:
    from twisted.logger import LogEvent

    from relay.client.api import Client
    from relay.http.request import Request
    from relay.node.workers.identity import WorkerIdentity
    from relay.protocols.listener import ListenerService

log = Logger()

NOT_RUNNING: Final = rejecting_route(HTTPStatus.SERVICE_UNAVAILABLE, "the relay service is not running")


class RelayService(MultiService):
    """A relay node that an application runs among its own services.

    It installs no signal handlers or log observers, and changes neither the reactor nor the garbage collector. Several
    instances can run in one process, each with its own data directory. A service that has been stopped cannot be
    started again.

    Args:
        config: The configuration. Use ``from_file`` to read it from a file, or ``from_settings`` for a dictionary.
        reactor: The reactor to run on. The default is the global one.
        on_fatal: Called once, in the reactor's thread, with an error that has stopped the node: its disk has failed,
            its cluster has refused it, or a plugin could not start. Without it, the first two end the process.

    Attributes:
        path: The configuration file, or None.
        parts: The node's services, which are created when the service starts.

    Raises:
        ConfigError: If the configuration is invalid. Starting the service can also raise this error, for example if a
            port is in use. In that case, call ``stopService`` to release whatever was already opened.
    """

    def __init__(
        self, config: Config, reactor: Any = None, *, on_fatal: Callable[[BaseException], object] | None = None
    ) -> None:
        MultiService.__init__(self)
        config = self._checked(config)
        self.config = config
        self._initial_config = config
        self.path: str | None = None
        self.parts: NodeServices | None = None
        self._reactor = reactor
        self._command_line = CommandLineOverrides()
        self._levels = LogLevelFilter(config.log)
        self._ticker: LoopingCall | None = None
        self._early_log: deque[LogEvent] = deque(maxlen=config.api.log_lines_max)
        self._plugins: list[object] = []
        self._declaration_warnings: list[str] = []
        self._on_fatal = on_fatal
        self._open_connections: OpenConnections | None = OpenConnections()
        self._failed = False
        self._has_halted = False
        self._stopping: Deferred[Any] | None = None

    @classmethod
    def from_file(
        cls,
        path: str | os.PathLike[str],
        reactor: Any = None,
        *,
        on_fatal: Callable[[BaseException], object] | None = None,
    ) -> RelayService:
        """Create a service from a YAML, JSON, TOML or XML file and the ``RELAY_…`` environment variables."""
        path = os.path.abspath(path)
        service = cls(load(path, os.environ), reactor)
        service._on_fatal = on_fatal  # A subclass's constructor may not take this argument.
        service.path = path
        return service

    @classmethod
    def from_settings(
        cls,
        settings: Mapping[str, Any],
        reactor: Any = None,
        *,
        on_fatal: Callable[[BaseException], object] | None = None,
    ) -> RelayService:
        """Create a service from a dictionary with the structure of a configuration file.

        The ``RELAY_…`` variables do not override it.
        """
        service = cls(load_settings(settings, os.environ), reactor)
        service._on_fatal = on_fatal
        return service

    @property
    def reactor(self) -> Any:
        """The reactor that the node runs on."""
        if self._reactor is None:
            from twisted.internet import reactor

            self._reactor = reactor
        return self._reactor

    def getServiceNamed(self, name: str) -> IService:  # noqa: N802 - Twisted's name
        """Return the service (such as ``routing``) or listener called ``name``.

        Raises ``KeyError`` if there is none.
        """
        parts = self._build()
        for parent in (self, parts, parts[ListenersService]):
            if name in parent.namedServices:
                service: IService = parent.namedServices[name]
                return service
        raise KeyError(name)

    def listener(self, name: str) -> ListenerService:
        """Return the listener called ``name``. Raises ``ConfigError`` if there is none."""
        listening = self._build()[ListenersService].listening
        if name not in listening:
            raise ConfigError(f"there is no listener {name}; the configuration has {', '.join(listening)}")
        return listening[name]

    def admin_route(self, request: Request) -> Route:
        """Return the route that answers a request to ``relay.admin.AdminResource``."""
        if self.parts is None or not self.parts.running or self._failed:
            return NOT_RUNNING
        return self.parts[ListenersService].admin_route(request)

    def observe_log(self, event: LogEvent) -> None:
        """Keep a log event for the console's log page. This is a log observer that the application may install."""
        if self.parts is None:
            self._early_log.append(event)
        else:
            self.parts[AdminService].log_buffer(event)

    # --- the application's use of the node --------------------------------------------------------------------------

    def add_plugin(self, plugin: object) -> None:
        """Add a plugin object, whose hooks run after those of the configured plugins.

        Raises:
            RuntimeError: If the node has already been created, by starting it or by looking up one of its parts.
        """
        if self.parts is not None:
            raise RuntimeError("the node has already been created; add plugins before you start it or use its parts")
        self._plugins.append(plugin)

    def publish(self, channel: str, value: Any = b"", *, realm: str = "default", **options: Any) -> Deferred[int]:
        """Publish ``value`` with all permissions. ``options`` are those of ``INode.publish``.

        Returns:
            A Deferred that fires with the number of sessions reached on this node, or fails with a ``RelayError``.
        """
        return Deferred.fromCoroutine(self._publish(channel, value, realm, options))

    async def _publish(self, channel: str, value: Any, realm: str, options: dict[str, Any]) -> int:
        reached: int = await self._running_core().node_api.publish(channel, value, realm=realm, **options)
        return reached

    def call(
        self, name: str, value: Any = b"", *, realm: str = "default", codec: str | None = None, **options: Any
    ) -> Deferred[Event]:
        """Call a procedure on any node, with all permissions.

        ``options`` are the message's fields, such as ``deadline_ms``, ``metadata``, or the ``user`` to call.

        Returns:
            A Deferred that fires with the reply, whose ``value`` is the result, or fails with a ``RelayError``.
            Cancelling it cancels the call.
        """
        return Deferred.fromCoroutine(self._call(name, value, realm, codec, options))

    async def _call(self, name: str, value: Any, realm: str, codec: str | None, options: dict[str, Any]) -> Event:
        core = self._running_core()
        request = compose(kinds.PULL, name, value, options, codec)
        request.seq = SEQ
        caller = Caller(name="the application", realm=realm)
        result = RouterRequester(core.hub).request(caller, core.router.procedures.route_call, request)
        reply = result if isinstance(result, Message) else await result
        return Event(core.hub.prepare_for_handler(reply))

    def connect(self, **settings: Unpack[ConnectSettings]) -> Deferred[Client]:
        """Open a client that is connected in process. ``settings`` are those of ``IConnectableNode.connect``.

        Returns:
            A Deferred that fires with the client, or fails with ``Unavailable`` if the service is not running.
        """
        try:
            core = self._running_core()
        except Unavailable as error:
            return fail(error)
        return core.node_api.connect(**settings)

    def _running_core(self) -> CoreService:
        if self.parts is None or not self.parts.running or self._failed:
            raise Unavailable("the relay service is not running; use it after it has started", outcome="not_done")
        return self.parts[CoreService]

    # --- starting and stopping --------------------------------------------------------------------------------------

    def privilegedStartService(self) -> None:
        """Create the node's services and open the ports, before twistd drops root privileges."""
        self._check_not_stopped()
        self._build()
        MultiService.privilegedStartService(self)

    def startService(self) -> None:
        """Start the node's services and their periodic work."""
        self._check_not_stopped()
        parts = self._build()
        MultiService.startService(self)
        self._log_startup_warnings()
        for text in self._declaration_warnings:
            log.warn("{text}", text=text)
        ticker = self._ticker = LoopingCall(lambda: parts.tick(self.reactor.seconds()))
        ticker.clock = parts.reactor
        start_aligned(ticker, TICK_S).addErrback(lambda failure: log.failure("the node's tick failed", failure))

    def stopService(self) -> Deferred[Any]:
        """Disconnect the clients in an orderly way and stop the node's services.

        If this is called again, the later call waits for the first to finish.
        """
        if self._stopping is None:
            if self.parts is not None and self._ticker is not None and not self.parts.is_draining:
                self._stopping = self.parts.drain().addCallback(lambda _: self._stop())
            else:
                self._stopping = self._stop()
        stopped: Deferred[Any] = Deferred()
        self._stopping.addBoth(stopped.callback)
        return stopped

    def _log_startup_warnings(self) -> None:
        log_guard_warnings(self.config)
        if self.config.handlers.working_directory:
            log.warn("handlers.working_directory has no effect in an embedded node; change the directory yourself")

    def _check_not_stopped(self) -> None:
        if self._stopping is not None:
            raise RuntimeError("a relay service that has been stopped cannot be started again; create a new one")

    def _stop(self) -> Deferred[Any]:
        ticker = self._ticker
        self._ticker = None
        if ticker is not None and ticker.running:
            ticker.stop()

        # Sessions have had their goodbye. This leaves idle HTTP connections, and those that have not logged in.
        if self._open_connections is not None and self._open_connections.abort():
            # An aborted connection is lost in the next iteration, and its session needs the stores until then.
            return deferLater(self.reactor, 0, MultiService.stopService, self)
        return maybeDeferred(MultiService.stopService, self)

    def _checked(self, config: Config) -> Config:
        """Validate ``config`` as if it came from a file, and return it with its secrets resolved."""
        try:
            # Constructing a section in Python checks neither types nor bounds.
            msgspec.convert(msgspec.to_builtins(config, enc_hook=str.__str__), Config)
        except (msgspec.ValidationError, TypeError) as error:
            raise ConfigError(f"the configuration is invalid: {error}") from None

        config = follow_secrets(config, os.environ)
        register_protocols(config)
        for name in {name for listener in config.listeners for name in listener.protocols} - set(protocols()):
            raise ConfigError(f"listeners: there is no protocol {name!r}; choose from {', '.join(sorted(protocols()))}")
        check(config)
        if config.workers != 1:
            raise ConfigError("workers: an embedded node runs in one process; remove this setting, or use relay run")
        return config

    def _build(self) -> NodeServices:
        if self.parts is None:
            deployment = choose_deployment(self.config, self._worker_identity())
            self._reject_incompatible_nodes(deployment)  # Creating the services opens the stores, and migrates them.
            earlier_modules = set(sys.modules)
            parts = NodeServices(
                self.config,
                self.reactor,
                service_classes(self.config, deployment),
                file=self,
                deployment=deployment,
                levels=self._levels,
                plugin_failed=self._plugin_failed,
                without_config_file=self._has_defaults_only(),
                host_plugins=self._plugins,
                on_fatal=None if self._on_fatal is None else self._fail_from_any_thread,
                open_connections=self._open_connections,
                restart=self._restart,
            )
            for problem in problems_with_plugins(self.config, parts[CoreService].plugins):
                raise ConfigError(problem)
            parts.setServiceParent(self)  # type: ignore[no-untyped-call]  # twisted's is untyped
            self.parts = parts
            loaded_modules = sys.modules.keys() - earlier_modules
            self._declaration_warnings = declaration_warnings(parts[CoreService].plugins, loaded_modules)
            application = parts[CoreService].application
            self._declaration_warnings += application.type_warnings()
            self._declaration_warnings += costly_model_warnings(self.config.handlers, application.parameter_types())
            while self._early_log:
                self.observe_log(self._early_log.popleft())
        return self.parts

    def _reject_incompatible_nodes(self, deployment: Deployment) -> None:
        incompatible_nodes = deployment.find_incompatible_nodes(self.config)
        if incompatible_nodes:
            cause = describe_incompatible(incompatible_nodes)
            raise ConfigError(f"this node does not start, and has changed no data: {cause}")

    def _worker_identity(self) -> WorkerIdentity | None:
        return None

    async def _restart(self) -> None:
        raise Unsupported("an embedded node cannot restart itself; restart the application")

    def _has_defaults_only(self) -> bool:
        """Return whether the node runs with the default configuration.

        In that case, its API is open to local clients.
        """
        return False

    def _plugin_failed(self) -> None:
        """Stop the node after a plugin has failed to start. That plugin might be the one that checks permissions."""
        self._failed = True
        self.reactor.callLater(0, self._stop_immediately)

    def _stop_immediately(self) -> None:
        # An orderly stop would accept new clients for another ``timing.unready_s``.
        self._build()[ListenersService].stop_accepting()
        self.stopService()
        self._report_fatal(ConfigError("a plugin failed to start; the log has the reason"))

    def _fail_from_any_thread(self, error: BaseException) -> None:
        self._failed = True
        self.reactor.callFromThread(self._halt, error)

    def _halt(self, error: BaseException) -> None:
        """Stop without draining, because the node's state can no longer be trusted or passed on."""
        if self._has_halted:
            return  # Several threads may notice the same failure.
        self._has_halted = True
        log.critical("the node must stop: {error}", error=f"{type(error).__name__}: {error}")

        if self.parts is not None:
            self.parts[ListenersService].stop_accepting()
            self.parts[AdmissionService].disconnect_all("the node has failed")
        if self._stopping is None:
            self._stopping = self._stop()
        self._report_fatal(error)

    def _report_fatal(self, error: BaseException) -> None:
        on_fatal = self._on_fatal
        self._on_fatal = None
        if on_fatal is not None:
            on_fatal(error)

    # --- reloading --------------------------------------------------------------------------------------------------

    def changes(self, sent: Sent | None = None) -> tuple[list[str], list[str]]:
        """Preview a reload of the configuration file, or of ``sent`` if it is given.

        Returns:
            The settings that would change immediately, and those that would need a restart.

        Raises:
            ConfigError: If the configuration is invalid. The message lists every error.
        """
        parts = self._build()
        file_config, messages, bad_paths, source = review(self.path, os.environ, sent)
        full_config = self._command_line.apply_to(file_config)
        config = parts[ListenersService].control.overrides.apply_to(full_config)
        messages += [
            prefix_with_source(problem, source)
            for problem in (*problems(config), *problems_with_plugins(full_config, parts[CoreService].plugins))
            if not any(is_caused_by_placeholder(problem, bad_path) for bad_path in bad_paths)
        ]
        messages += located_settings_problems(config, parts[CoreService].plugins, bad_paths, source)
        messages += [prefix_with_source(problem, source) for problem in missing_code(config, self._initial_config)]
        if messages:
            raise ConfigError("\n".join(messages))
        if sent is None:
            reject_emptied_file(self.path, parts.config, config)
        plan = plan_node_reload(self._initial_config, parts.config, config)
        parts[ListenersService].check_addresses(plan.config)
        return plan.applied, plan.pending

    def reload(self) -> tuple[list[str], list[str]]:
        """Apply the configuration file and return the settings that changed and those that need a restart.

        On ``ConfigError``, nothing changes.
        """
        if self._stopping is not None:
            raise ConfigError("the service has been stopped, so there is nothing to reload")
        parts = self._build()
        if self.path is None and not self._has_defaults_only():
            raise ConfigError("the service was created from a configuration object, so there is no file to reload")
        full_config, config = self._read(parts)
        reject_emptied_file(self.path, parts.config, config)
        plan = plan_node_reload(self._initial_config, parts.config, config)
        parts[ListenersService].check_addresses(plan.config)

        parts.reconfigure(plan.config)
        parts[ListenersService].control.overrides.prune(full_config)
        self.config = plan.config

        if plan.applied or not plan.pending:
            log.info("applied the changed configuration: {live}", live=", ".join(plan.applied) or "no changes")
        if plan.pending:
            log.warn("restart the node to apply: {restart}", restart=", ".join(plan.pending))
        log_guard_warnings(plan.config)
        return plan.applied, plan.pending

    def _read(self, parts: NodeServices) -> tuple[Config, Config]:
        """Read the configuration file and return two versions of the configuration.

        The first is what the file contains. The second also reflects the listeners that were started or stopped at run
        time.
        """
        full_config = self._command_line.apply_to(load(self.path, os.environ))
        config = parts[ListenersService].control.overrides.apply_to(full_config)
        check(config)
        for problem in problems_with_plugins(full_config, parts[CoreService].plugins):
            raise ConfigError(problem)
        parts[CoreService].plugin_settings.check(config)
        return full_config, config
