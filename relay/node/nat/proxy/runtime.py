"""Connects the reverse proxy to the node's listeners, procedures and data directory."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from twisted.logger import Logger

from relay import errors
from relay.admin.dispatcher import Caller
from relay.admin.handlers.router_requests import RouterRequester
from relay.compat.registry import BUILTIN_INTEGRATIONS
from relay.config import Config, Listener
from relay.config.addresses import format_host_port
from relay.config.proxy import Table
from relay.core.sessions.internal_session import SEQ
from relay.dialects.registry import PROXY
from relay.http.connection import HttpConnection
from relay.http.message import HttpOptions, HttpPeer
from relay.nat.proxy import validation
from relay.nat.proxy.acme import AcmeRunner
from relay.nat.proxy.connectors import PROCEDURE, UNIX, Connector, SocketConnector
from relay.nat.proxy.drivers.base import ExternalProxyDriver
from relay.nat.proxy.drivers.haproxy import HAProxy
from relay.nat.proxy.drivers.nginx import Nginx
from relay.nat.proxy.frontend import ProxyFrontend
from relay.nat.proxy.procedure_backend import ProcedureConnector
from relay.nat.proxy.proxy import Proxy
from relay.nat.proxy.routes import matching_host_patterns
from relay.nat.proxy.versions import BY_FILE, TableHistory, Version
from relay.node.admission import AdmissionService
from relay.node.core import CoreService
from relay.node.endpoints import parse_endpoint
from relay.node.service import NodeServices
from relay.protocols.listener_context import ListenerContext, PendingConnection, switch_protocol
from relay.protocols.tls import TlsContexts
from relay.wire import kinds
from relay.wire.message import Message

log = Logger()

POLL_S: Final = 0.05
"""How often a draining node checks whether the proxy's requests have finished."""
PROBLEMS_MAX: Final = 10
"""The most problems to report in one error about a routing table."""
CALLER: Final = Caller(name="the proxy")


class ProxyListener:
    """Serves the connections of a ``proxy`` listener. Implements ``relay.protocols.listener_context.HttpAcceptor``."""

    def __init__(self, proxy: Proxy, listener_context: ListenerContext, contexts: TlsContexts | None) -> None:
        self.listener_context = listener_context
        self.contexts = contexts
        self._frontend = ProxyFrontend(
            proxy, lambda: listener_context.address_resolver, self._admits, self._count_refusal
        )
        self.configure()

    def configure(self) -> None:
        """Apply the listener's current HTTP limits."""
        http = self.listener_context.listener.http
        self._frontend.options = HttpOptions(http.request_bytes_max, http.idle_timeout_s)

    def stop(self) -> None:
        """Start closing connections as their requests finish."""
        self._frontend.closing = True

    def close(self) -> None:
        """Start no further request, and close each connection once it has none in progress."""
        self._frontend.close()

    def serve(self, pending: PendingConnection) -> HttpConnection:
        """Create the protocol for a new connection."""
        listener_context = self.listener_context
        client = HttpPeer(pending.remote, pending.host, pending.secure, listener_context.name, pending.certificate)
        return self._frontend.connection(client, lambda: listener_context.remove_connection(pending.host))

    def _admits(self, address: str) -> bool:
        rejection_reason = self.listener_context.gate.admit(address, self.listener_context.name)
        return not rejection_reason

    def _count_refusal(self) -> None:
        self.listener_context.refused += 1


class ProxyRuntime:
    """Owns the reverse proxy, the versions of its routing table and its ACME certificate orders.

    If an external proxy such as HAProxy or nginx is configured, this class also owns the driver that controls it.

    The constructor may raise ``ConfigError``.
    """

    def __init__(self, node: NodeServices, config: Config, directory: Path) -> None:
        self._node = node
        self._config = config
        self._initial_config = node.config
        self.expects_tunnels_since_s = node.reactor.seconds()
        self._core = core = node[CoreService]
        self._requester = RouterRequester(core.hub)
        self._acceptors: dict[str, ProxyListener] = {}
        self.overdue_requests: set[object] = set()
        """The requests for which a restart has already waited in vain."""
        self._acme = AcmeRunner(node.reactor, self._has_certificate, self._reload_certificates)
        self.proxy = Proxy(
            config.proxy,
            node.reactor,
            core.hub.wheel,
            self._create_connector,
            switch_protocol,
            self._https_port_suffix,
            node.own_files,
            self._may_reopen_tunnel,
            self._may_have_closed_tunnel,
        )
        self.driver: ExternalProxyDriver | None = None
        self._open(directory)

    def _open(self, directory: Path) -> None:
        node = self._node
        self.versions = TableHistory(directory / "tables.json")
        if node.config.proxy.driver != "builtin":
            driver_class = Nginx if node.config.proxy.driver == "nginx" else HAProxy
            self.driver = driver_class(node.reactor, self.proxy, directory, self._local_address)

    def create_acceptor(self, listener_context: ListenerContext, contexts: TlsContexts | None) -> ProxyListener:
        """Create and register the acceptor for a ``proxy`` listener."""
        acceptor = self._acceptors[listener_context.name] = ProxyListener(self.proxy, listener_context, contexts)
        return acceptor

    def start(self) -> None:
        """Activate the newest routing table and start the driver. May raise ``ConfigError``."""
        self.expects_tunnels_since_s = self._node.reactor.seconds()
        self._import_configured_table(self._config)
        try:
            self.check(self.versions.newest.table)  # the limits or driver may have changed since it was saved
        except errors.Conflict as error:
            raise errors.ConfigError(f"the proxy's table in the data directory (tables.json): {error}") from None
        self.proxy.activate_table(self.versions.newest.table)
        if self.driver is not None:
            self.driver.start()

    def reconfigure(self, config: Config) -> None:
        """Apply the new options and any new routing table. May raise ``ConfigError``."""
        self._config = config
        self._import_configured_table(config)
        self.proxy.options = config.proxy
        self.proxy.activate_table(self.versions.newest.table)

    def check(self, table: Table) -> None:
        """Raise ``Conflict`` if the routing table is invalid."""
        problems = [*validation.problems(table, self.proxy.options), *self._unreachable_backend_problems(table)]
        if not problems and self.driver is not None:
            problems = list(self.driver.problems(table))
        if problems:
            raise errors.Conflict("; ".join(problems[:PROBLEMS_MAX]))

    async def change(self, table: Table, by: str, what: str) -> Version:
        """Save ``table`` as a new version and activate it. Return that version. May raise ``RelayError``.

        If there is an external proxy, wait until it uses the new table.
        """
        self.check(table)
        self.versions.add(table, time.time(), by, what)
        version = self.versions.newest
        self.proxy.activate_table(table)
        if self.driver is not None:
            await self.driver.when_applied()
            if self.driver.error:
                raise errors.Unavailable(f"version {version.number} was saved but is not active: {self.driver.error}")
        return version

    def tick(self, now_s: float) -> None:
        """Run the periodic work of the proxy, ACME renewal and the driver."""
        self.proxy.tick(now_s)
        acme = self.proxy.options.acme
        if acme is not None and any(self._tls_contexts()):
            self._acme.run_if_needed(acme, self.proxy.table_routes.hosts(), self.proxy.routes.hosts())
        if self.driver is not None:
            self.driver.tick()

    async def drain(self) -> None:
        """Wait up to ``drain_s`` for in-flight requests to finish."""
        for acceptor in self._acceptors.values():
            acceptor.stop()
        await self._node.stop_deadline.wait_while(
            "proxied requests",
            lambda: bool(self.proxy.in_flight(self.overdue_requests)),
            self.proxy.options.drain_s,
        )

    async def stop(self) -> None:
        """Stop the proxy, certificate orders and the driver."""
        self.proxy.stop()
        self._acme.stop()
        if self.driver is not None:
            await self.driver.stop()

    # --- inside -----------------------------------------------------------------------------------------------------

    def _import_configured_table(self, config: Config) -> None:
        """Save the routing table in ``config`` as a new version, unless it equals the previously configured table."""
        table = Table(routes=config.proxy.routes, pools=config.proxy.pools)
        if table == self.versions.saved.configured:
            is_starting = not self.proxy.pools
            if is_starting and self.versions.newest.table != table:
                number = self.versions.newest.number
                log.info("the proxy uses version {number} of its table, not the configured one", number=number)
            return

        problems = list(self._unreachable_backend_problems(table))
        if self.driver is not None:
            problems.extend(self.driver.problems(table))
        if problems:
            raise errors.ConfigError(f"proxy.{problems[0]}")
        try:
            self.versions.add(table, time.time(), by=BY_FILE, description="read")
        except errors.Unavailable as error:
            raise errors.ConfigError(str(error)) from None

    def _unreachable_backend_problems(self, table: Table) -> Iterator[str]:
        """Yield an error for each pool with a backend in another system's network that the node has not joined."""
        for index, pool in enumerate(table.pools):
            addresses = [backend.address for backend in pool.backends]
            for integration in BUILTIN_INTEGRATIONS:
                for problem in integration.check_proxy_backends(self._initial_config, addresses):
                    yield f"pools[{index}].backends: {problem}"

    def _create_connector(self, address: str) -> Connector:
        reactor = self._node.reactor
        for integration in BUILTIN_INTEGRATIONS:
            connector = integration.proxy_connector(self._node, address)
            if connector is not None:
                return connector
        if not address.startswith(PROCEDURE):
            return SocketConnector(reactor, address)
        name = address.removeprefix(PROCEDURE)
        return ProcedureConnector(
            name, self._call_procedure, reactor, self.proxy.wheel, lambda: self.proxy.options.procedure_bytes_max
        )

    async def _call_procedure(self, name: str, body: bytes) -> bytes:
        request = Message(kinds.PULL, name, body, kinds.JSON, seq=SEQ)
        result = self._requester.request(CALLER, self._core.router.procedures.route_call, request)
        reply = result if isinstance(result, Message) else await result
        return self._core.hub.prepare_for_handler(reply).body

    def _may_reopen_tunnel(self, host: str) -> bool:
        """Return whether ``host`` may have had a tunnel before this node started or another one went away."""
        tunnels = self._config.tunnels
        if tunnels is None or self._node.reactor.seconds() - self.expects_tunnels_since_s >= tunnels.reopen_s:
            return False
        return self._is_tunnel_host(host)

    def _may_have_closed_tunnel(self, host: str) -> bool:
        """Return whether ``host`` may have had a tunnel before the node began to drain or stop."""
        node = self._node
        is_draining = node.is_draining or node[AdmissionService].admission.draining.is_active
        return is_draining and self._is_tunnel_host(host)

    def _is_tunnel_host(self, host: str) -> bool:
        tunnels = self._config.tunnels
        if tunnels is None:
            return False
        patterns = {f"*.{tunnels.domain}"}
        for quota in (tunnels.quota, *tunnels.quotas):
            patterns.update(quota.hosts)
        return not patterns.isdisjoint(matching_host_patterns(host))

    def _listeners(self) -> Iterator[Listener]:
        return (listener for listener in self._config.listeners if PROXY in listener.protocols)

    def _https_port_suffix(self) -> str:
        ports = [
            parse_endpoint(listener.address).options.get("port", "443")
            for listener in self._listeners()
            if listener.tls
        ]
        return "" if not ports or "443" in ports else f":{ports[0]}"

    def _local_address(self) -> str:
        """Return the address at which an external proxy on this host can reach the built-in proxy.

        This is the address of the first suitable listener, or "" if there is none. A listener is suitable if it has
        trusted proxies and uses neither TLS nor the PROXY protocol.
        """
        for listener in self._listeners():
            address = parse_endpoint(listener.address)
            if listener.tls is None and listener.proxies.trusted and not listener.proxy_protocol:
                if address.kind == "unix":
                    return UNIX + str(Path(address.options["address"]).absolute())
                if address.options.get("port", "0") != "0":
                    return format_host_port(address.interface or "127.0.0.1", int(address.options["port"]))
        return ""

    def _tls_contexts(self) -> Iterator[TlsContexts]:
        for name, acceptor in self._acceptors.items():
            is_listening = self._core.listener_contexts.get(name) is acceptor.listener_context
            if is_listening and acceptor.contexts is not None:
                yield acceptor.contexts

    def _has_certificate(self, host: str) -> bool:
        return any(contexts.sni_certificates.covers(host, time.time()) for contexts in self._tls_contexts())

    def _reload_certificates(self) -> None:
        for contexts in self._tls_contexts():
            contexts.check()


class SecondaryProxyRuntime(ProxyRuntime):
    """The proxy of a secondary worker. It has no table, because it hands its connections to the primary worker."""

    def _open(self, directory: Path) -> None:
        self.versions = TableHistory(None)

    def start(self) -> None:
        """Do nothing."""

    def reconfigure(self, config: Config) -> None:
        self._config = config
        self.proxy.options = config.proxy

    def tick(self, now_s: float) -> None:
        self.proxy.tick(now_s)
