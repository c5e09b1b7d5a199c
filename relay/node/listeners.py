"""The service that opens the configured listeners, assembles their HTTP routes and updates them on reload."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from pathlib import Path
from socket import socket
from typing import Final

import attrs
import msgspec
from twisted.application.service import MultiService
from twisted.internet.defer import Deferred, gatherResults, maybeDeferred
from twisted.internet.interfaces import IStreamServerEndpoint
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.admin.handlers.listeners import ListenerOperations
from relay.admin.rest import problems
from relay.admin.site import REPLACEABLE, build_site, metrics_handler, pages_of
from relay.compat.registry import BUILTIN_INTEGRATIONS, PLUGIN_INTEGRATIONS, integrations_for, is_enabled_on
from relay.config import Config, Listener
from relay.config.listener import EXTERNAL
from relay.dialects.registry import ADMIN, GRPC, PROXY
from relay.errors import ConfigError
from relay.http import static_directory
from relay.http.request import Request
from relay.http.site import Route, RouteFinder, Site
from relay.interfaces.problems import Problem
from relay.node.admin import AdminService
from relay.node.admission import AdmissionService
from relay.node.auth import AuthService
from relay.node.checks.preflight import check_address
from relay.node.core import CoreService
from relay.node.endpoints import parse_endpoint
from relay.node.grpc import LazyGrpcService
from relay.node.health import READY, HealthService
from relay.node.key_files import load_identity
from relay.node.listener_control import ListenerControl
from relay.node.nat.direct import DirectPathService
from relay.node.nat.files import FileService
from relay.node.nat.proxy.service import ProxyService
from relay.node.nat.tunnels.service import TunnelService
from relay.node.process.fd_limit import FdExhaustionMonitor
from relay.node.process.kept_sockets import KeptListener
from relay.node.service import POLL_S, NodeService, NodeServices, wait_until
from relay.protocols.http.events import EventsEndpoint
from relay.protocols.http.server import AdmittedRoutes
from relay.protocols.listener import KEPT_KINDS, ListenerService, endpoint_words, update_socket
from relay.protocols.listener_context import HttpAcceptor, HttpLocation, ListenerContext
from relay.util.fork_descriptors import mark_listener
from relay.util.header_filter import HeaderFilter
from relay.util.reactor_interface import IReactor

log = Logger()

HANDSHAKES_S_MAX: Final = 2.0
"""How long a restarting node waits for the clients that it has accepted to log in."""


@attrs.frozen
class _AdminSource:
    """Supplies an admin listener's routes to its ``AdminResource``."""

    reactor: IReactor
    routes: RouteFinder

    def admin_route(self, request: Request) -> Route:
        return self.routes.find(request)


class ListenersService(NodeService, MultiService):
    """The parent service of all listeners."""

    def __init__(self, node: NodeServices) -> None:
        MultiService.__init__(self)
        self._node = node
        self._core = node[CoreService]
        self._health = node[HealthService]
        self._fd_monitor = FdExhaustionMonitor(node.reactor)
        self.listening: dict[str, ListenerService] = {}
        self._grpc = LazyGrpcService(node)
        self._embedded_sites: dict[bool, Site] = {}
        """The routes of ``AdminResource``, by whether it accepts the login of the application's site."""
        self.start_errors: dict[str, str] = {}
        """The error for each configured listener that failed to start, by label."""
        self.control = ListenerControl(node, self)
        ListenerOperations(self._core.dispatcher, self.control)
        for listener in node.config.listeners:
            self.add(node.config, listener)

    def tick(self, now_s: float) -> None:
        """Check whether the process has run out of file descriptors."""
        self._fd_monitor.check()

    def drain(self) -> Deferred[None]:
        """Stop accepting connections.

        The sockets are closed after a short delay, so that ``/readyz`` and gRPC health checks can first report that the
        node is shutting down.
        """
        if self._node.is_restarting and not self.has_successors():
            return Deferred.fromCoroutine(self._queue_new_connections())
        has_probes = any(
            not {"http", ADMIN, GRPC}.isdisjoint(listener.protocols) for listener in self._node.config.listeners
        )
        wait_s = self._node.config.timing.unready_s if has_probes else 0.0
        wait_s = max(0.0, min(wait_s, self._node.stop_deadline.remaining_s() / 2))  # The clients need the other half.
        refuse = self._turn_away_new_connections if self._node.is_restarting else self.stop_accepting
        return deferLater(self._node.reactor, wait_s, refuse)

    def has_successors(self) -> bool:
        """Return whether other nodes can take over this one's sessions."""
        migrations = self._core.hub.migrations
        return migrations is not None and migrations.has_successors()

    async def _queue_new_connections(self) -> None:
        """Leave new clients to the restarted node, and give those that this one has accepted time to log in."""
        reactor = self._node.reactor
        admission = self._node[AdmissionService].admission
        contexts = [service.listener_context for service in self.listening.values()]
        for service in self.listening.values():
            service.pause_accepting()

        def has_handshakes() -> bool:
            return any(context.in_setup for context in contexts) or admission.has_logins()

        await deferLater(reactor, POLL_S)  # The reactor may have accepted connections that it has not reported yet.
        await wait_until(reactor, lambda: not has_handshakes(), HANDSHAKES_S_MAX)
        self.stop_accepting()
        for context in contexts:
            if context.http is not None:
                context.http.stop()  # Its clients make their next requests on new connections, which wait.

    def _turn_away_new_connections(self) -> None:
        """Close each new connection at once, so that its client tries another node instead of waiting for this one."""
        for service in self.listening.values():
            service.factory.accepting = False
            if service.listener_context.grpc is not None:
                service.listener_context.grpc.stop()

    def describe_sockets(self) -> list[KeptListener]:
        """Describe the sockets that ``keep_sockets`` would keep, without their descriptors."""
        listeners = (service.listener_context.listener for service in self.listening.values())
        return [
            KeptListener(listener.label, listener.address, listener.reuse_port, self._node.process.count)
            for listener in listeners
            if endpoint_words(listener.address)[0] in KEPT_KINDS
        ]

    def keep_sockets(self) -> list[KeptListener]:
        """Duplicate the listening sockets for a restart, and keep their files. The caller owns the descriptors."""
        kept = []
        for described in self.describe_sockets():
            service = self.listening[described.label]
            workers_sockets = self._node.process.keep_sockets(service.listener_context.listener)
            sockets: list[socket | None] = [*workers_sockets] if workers_sockets else [service.keep_socket()]
            descriptors = tuple(sock.detach() for sock in sockets if sock is not None)
            for descriptor in descriptors:
                mark_listener(descriptor)
            if descriptors:
                kept.append(msgspec.structs.replace(described, descriptors=descriptors))
        return kept

    def adopt_sockets(self, label: str, sockets: list[socket]) -> None:
        """Give a listener the sockets that a restart has kept, before the node starts."""
        service = self.listening[label]
        listener = service.listener_context.listener
        for sock in sockets:
            update_socket(listener, sock)
        if not self._node.process.adopt_sockets(listener, sockets):
            service.adopt_socket(sockets[0])

    def stop_accepting(self) -> None:
        """Close every listener's socket, but not its connections."""
        for service in self.listening.values():
            service.stop_accepting().addErrback(lambda failure: log.failure("closing a listener", failure))
            if service.listener_context.grpc is not None:
                service.listener_context.grpc.stop()

    def problems(self) -> Iterable[Problem]:
        return [Problem("listener", f"listener {name} is closed: {error}") for name, error in self.start_errors.items()]

    def check_addresses(self, config: Config) -> None:
        """Raise ``ConfigError`` if a reload could not open a listener. By the time it tries, the old one is closed."""
        opening = {listener.label: listener for listener in config.listeners}
        released = []
        for name, service in self.listening.items():
            old = service.listener_context.listener
            new = opening.get(name)
            is_kept_by_workers = new is not None and new.address == old.address and self._node.worker is not None
            if new is not None and (is_kept_by_workers or service.can_stay_open(new)):
                del opening[name]
            elif not (old.address.startswith("udp:") and service.listener_context.open):  # Its clients keep the port.
                released.append(old)
        for name, listener in opening.items():
            try:
                check_address(listener, released)
            except ConfigError as error:
                raise ConfigError(f"listener {name}: {error}") from None

    def reconfigure(self, config: Config) -> None:
        """Stop removed listeners, start new ones and update the rest.

        A listener that fails in spite of ``check_addresses`` is a problem of the node until a reload opens it.
        """
        for new_listener in config.listeners:  # before any listener is closed
            self._require_plugin_services(config, new_listener)

        configured = {listener.label: listener for listener in config.listeners}
        self.start_errors = {}
        closing = []
        for name, service in list(self.listening.items()):
            listener = configured.get(name)
            try:
                reconfigured = listener and service.reconfigure(listener, config.limits, config.timing, config.slow)
            except ConfigError as error:
                log.error("listener {name} keeps its old settings: {error}", name=name, error=str(error))
                continue
            if not reconfigured:
                del self.listening[name], self._core.listener_contexts[name]
                closing.append(maybeDeferred(service.disownServiceParent))
                _end_requests(service.listener_context)
            else:
                service.listener_context.http_location = _http_location(config, service.listener_context.listener)
                service.listener_context.header_filter = _header_filter(config)

        def start_new_listeners(_: object) -> None:
            for name, listener in configured.items():
                if name in self.listening:
                    continue
                try:
                    self.add(config, listener)
                except ConfigError as error:
                    self.start_errors[name] = str(error)
                    log.error("listener {name} cannot start: {error}", name=name, error=str(error))

        def log_failure(failure: Failure) -> None:
            log.error("changing a listener failed: {error}", error=failure.getErrorMessage())

        # Wait for the ports to close, which takes a reactor iteration, because a new listener may reuse an address.
        gatherResults(closing, consumeErrors=True).addCallback(start_new_listeners).addErrback(log_failure)

    def add(self, config: Config, listener: Listener) -> None:
        """Create a listener's service, which listens immediately if the node is running. May raise ``ConfigError``."""
        self._require_plugin_services(config, listener)
        service = self._create_service(config, listener)
        service.listener_context.http_location = _http_location(config, listener)
        try:
            service.setServiceParent(self)  # type: ignore[no-untyped-call]  # twisted's is untyped
        except ConfigError:
            service.disownServiceParent()  # type: ignore[no-untyped-call]  # as above
            raise
        self.listening[listener.label] = service
        self._core.listener_contexts[listener.label] = service.listener_context

    def _create_service(self, config: Config, listener: Listener) -> ListenerService:
        core = self._core
        gate = self._node[AdmissionService].admission
        root = None
        if "http" in listener.protocols:
            root = self._create_site(listener, self._client_routes(config, listener))

        direct = self._node[DirectPathService]
        service = ListenerService(
            listener,
            self._node.reactor,
            gate,
            core.flusher,
            core.hub.wheel,
            config.limits,
            config.timing,
            config.slow,
            root,
            gate.addresses,
            self._node.process.shared_socket,
            self._grpc,
            demuxes=direct.demuxes,
            turn=lambda: direct.turn,
            udp_endpoint=self._foreign_udp_endpoint,
            are_logins_backed_up=self._are_logins_backed_up,
        )
        self._complete_context(config, service)
        return service

    def _complete_context(self, config: Config, service: ListenerService) -> None:
        """Give a new listener's context the parts that the node's other services provide."""
        context = service.listener_context
        context.wall = self._core.hub.unix_time  # Dialects compare it with the expiry times that the hub has set.
        context.clock_lag_s = self._core.hub.clock_skew.behind_s
        listener = context.listener
        for integration in BUILTIN_INTEGRATIONS:
            if is_enabled_on(integration, listener):
                integration.prepare_listener(self._node, context)

        if ADMIN in listener.protocols:
            context.http = self._create_admin_server(context)
        if PROXY in listener.protocols:
            context.http = self._node[ProxyService].ensure_runtime(config).create_acceptor(context, service.contexts)
        self._node.process.prepare_listener(self._node, context)
        if not {"relay", "websocket"}.isdisjoint(listener.protocols) and listener.transport == "stream":
            context.tunnel_handshake = self._node[TunnelService].create_handshake

        refusals = self._node[AdminService].refusals
        context.common = self._node[AdmissionService].protocol_state
        context.protocol_settings = self._node[AdmissionService].protocol_settings
        if listener.transport == "stream":
            context.open_connections = self._node.open_connections
        context.on_refused = refusals.origin_recorder(listener.label)
        context.on_dropped = refusals.message
        context.on_lost = self._node[CoreService].hub.losses.report
        context.prove_address = self._node[DirectPathService].address_proofs.issue
        context.header_filter = _header_filter(config)
        context.on_cookie_issued = self._node[AuthService].cookies.cookie_replaced
        if listener.secure is not None:
            context.identity = load_identity(Path(config.data))

    def _are_logins_backed_up(self) -> bool:
        migrations = self._core.hub.migrations
        return migrations is not None and migrations.is_backed_up

    def _client_routes(self, config: Config, listener: Listener) -> list[Route]:
        """Return the routes that an HTTP listener has and an admin listener does not."""
        routes: list[Route] = []
        if listener.http.events:
            keys = self._node[AdminService].api.keys
            routes += EventsEndpoint(keys.identify_subscriber, problems.from_error, problems.from_http_error).routes()
        for integration in integrations_for(config):
            if is_enabled_on(integration, listener):
                routes += integration.http_routes(self._node, listener)
        routes += self._node[FileService].routes()
        if listener.http.files:
            routes += static_directory.routes(listener.http.files, self._node.own_files)
            routes += static_directory.replacement_routes(REPLACEABLE, listener.http.files, self._node.own_files)
        for mount in listener.http.directories:
            routes += static_directory.mounted_routes(mount.path, mount.directory, self._node.own_files)
        return routes

    def _create_site(
        self, listener: Listener, extra_routes: Iterable[Route] = (), has_site_login: bool = False
    ) -> Site:
        """Return a listener's pages, metrics, health checks and HTTP API, together with ``extra_routes``."""
        admin = self._node[AdminService]
        http = listener.http
        metrics = metrics_handler(http, admin.api.keys, admin.metrics.serve)
        api_routes = admin.api.routes(http.openapi) if http.api else ()
        routes = [*api_routes, *extra_routes]
        return build_site(
            pages_of(listener),
            metrics,
            self._health_response,
            self._readiness_response,
            routes,
            listener.websocket.path,
            has_site_login,
            has_passwords=bool(self._node.config.auth.static),
        )

    def admin_route(self, request: Request) -> Route:
        """Return the route for a request to an ``AdminResource`` in an application's own site."""
        has_site_login = request.client.site_login is not None
        if has_site_login not in self._embedded_sites:
            listener = Listener(address=EXTERNAL, protocols=(ADMIN,))
            self._embedded_sites[has_site_login] = self._create_site(listener, has_site_login=has_site_login)
        return self._embedded_sites[has_site_login].find(request)

    def _create_admin_server(self, context: ListenerContext) -> HttpAcceptor:
        # Imported lazily: twisted.web's server adds to the start-up time, and only an admin listener needs it.
        from relay.admin.resource import AdminResource
        from relay.protocols.http.web_site import WebSiteServer, listener_peer

        routes = AdmittedRoutes(context, self._create_site(context.listener))
        resource = AdminResource(_AdminSource(self._node.reactor, routes), listener_peer)
        return WebSiteServer(context, resource, lambda: self._node.config.api.request_bytes_max)

    def _require_plugin_services(self, config: Config, listener: Listener) -> None:
        """Raise ``ConfigError`` if a reload has added a protocol plugin whose services are not running."""
        for protocol in listener.protocols:
            plugin = PLUGIN_INTEGRATIONS.get(protocol)
            if plugin is not None and not all(map(self._node.has_service, plugin.services(config))):
                raise ConfigError(f"protocol {protocol} has services that start with the node; restart the node")

    def _foreign_udp_endpoint(self, listener: Listener, inherited: socket | None) -> IStreamServerEndpoint | None:
        for integration in BUILTIN_INTEGRATIONS:
            udp_endpoint = integration.udp_endpoint(self._node.reactor, listener, inherited)
            if udp_endpoint is not None:
                return udp_endpoint
        return None

    def _health_response(self) -> tuple[int, object]:
        return 200, {"status": "ok", "node": self._core.node_id}

    def _readiness_response(self, exclude: Collection[str]) -> tuple[int, object]:
        state = self._health.reported_state(exclude)
        body: dict[str, object] = {"status": state, "node": self._core.node_id}
        if state == READY:
            body["sessions"] = len(self._core.hub.sessions)
        node_problems = self._health.current_problems()
        if node_problems:
            body["problems"] = [problem.describe_publicly() for problem in node_problems]
        status = 200 if state == READY else 503
        return status, body


def _end_requests(context: ListenerContext) -> None:
    """Keep the open connections of a closed listener from making further requests.

    Their routes hold the former settings, such as a bridge's secret. Sessions may stay, because they are revalidated.
    """
    if context.http is not None:
        context.http.close()
    if context.grpc is not None:
        context.grpc.stop()


def _header_filter(config: Config) -> HeaderFilter:
    """Return a filter for the headers and cookies that any authenticator or endpoint of the application reads."""
    endpoints = (*config.auth.http, *config.http_hooks)
    headers = [name for endpoint in endpoints for name in endpoint.headers]
    procedures = config.auth.procedures
    if procedures is not None and procedures.has_authenticator:
        headers += procedures.headers
    cookies = [name for endpoint in endpoints for name in endpoint.cookies]
    listeners = (*config.listeners, *config.standby_listeners)
    cookies += [listener.wamp.cookie.name for listener in listeners if listener.wamp.cookie is not None]
    return HeaderFilter(headers, cookies)


def _http_location(config: Config, listener: Listener) -> HttpLocation | None:
    """Return where HTTP clients of ``listener`` should be directed.

    This is the listener itself if it serves HTTP, and otherwise the first listener that does.
    """
    for candidate in (listener, *config.listeners):
        address = parse_endpoint(candidate.address)
        port = address.options.get("port", "0")
        if "http" in candidate.protocols and candidate.transport == "stream" and port != "0":
            return HttpLocation("https" if candidate.tls is not None else "http", int(port), address.is_local)
    return None
