"""Tries the outside systems that a configuration names, for ``relay config check --connect``.

Nothing here sends a message or changes an application's data.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from OpenSSL import SSL
from twisted.internet.defer import Deferred, gatherResults, succeed
from twisted.internet.defer import TimeoutError as DeferredTimeoutError
from twisted.internet.endpoints import connectProtocol
from twisted.internet.error import ConnectError, ConnectionClosed
from twisted.internet.interfaces import IHandshakeListener
from twisted.internet.protocol import Protocol, connectionDone
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.bridges.brokers.interfaces import BrokerError, ConnectionParams, import_broker_module
from relay.bridges.brokers.reconnect import ReconnectingService
from relay.config import Config
from relay.config._http_hooks import EndpointSettings
from relay.config._server_address import TlsParameters
from relay.config.addresses import format_host_port
from relay.config.bridges import Bridge, Broker, Route
from relay.config.webhooks import Webhook
from relay.errors import Unavailable
from relay.node.checks.findings import Findings
from relay.util.client_tls import CertificateRefused, TlsContext
from relay.util.http_agent import DEFAULT_PORTS, HttpDialers
from relay.util.reactor_interface import IReactor
from relay.util.threads import BLOCKING_CLIENTS
from relay.wire.server_urls import parse_http_url

NODE_ID_BYTES: Final = 6
HANDSHAKE_TIMEOUT_S: Final = 10.0

Trial = tuple[str, Awaitable[Findings]]
"""The name of a setting, and the attempt to use its server."""


async def check_connections(config: Config, reactor: IReactor) -> Findings:
    """Try all servers of a valid configuration at once. Each message starts with the name of its setting."""
    trials = list(_create_trials(config, reactor))
    results = await gatherResults([Deferred.fromCoroutine(_label(setting, trial)) for setting, trial in trials])
    errors = [message for result in results for message in result.errors]
    warnings = [message for result in results for message in result.warnings]
    return Findings(errors, warnings)


async def _label(setting: str, trial: Awaitable[Findings]) -> Findings:
    findings = await trial
    errors = [f"{setting}: {message}" for message in findings.errors]
    warnings = [f"{setting}: {message}" for message in findings.warnings]
    return Findings(errors, warnings)


def _create_trials(config: Config, reactor: IReactor) -> Iterator[Trial]:
    if config.redis is not None:
        yield "redis", _try_redis(config, reactor)
    if config.bus is not None:
        yield "bus", _try_broker(config.bus, reactor)
    for number, bridge in enumerate(config.bridges):
        trial = _try_postgres(bridge, reactor) if bridge.kind == "postgres" else _try_broker(bridge, reactor)
        yield f"bridges[{number}]", trial

    endpoints: dict[str, Sequence[EndpointSettings | Webhook]] = {
        "auth.http": config.auth.http,
        "http_hooks": config.http_hooks,
        "webhooks": config.webhooks,
    }
    for setting, entries in endpoints.items():
        for number, entry in enumerate(entries):
            yield f"{setting}[{number}].url", _try_url(str(entry.url), config, reactor)
    for number, issuer in enumerate(config.auth.jwt):
        if issuer.jwks_url:
            yield f"auth.jwt[{number}].jwks_url", _try_url(str(issuer.jwks_url), config, reactor)


async def _try_redis(config: Config, reactor: IReactor) -> Findings:
    from relay.node.redis.checks import RedisCheck  # txredisapi is optional

    try:
        return await RedisCheck(config, reactor).run()
    except Unavailable as error:
        return Findings([str(error)])


async def _try_postgres(bridge: Bridge, reactor: IReactor) -> Findings:
    from relay.bridges.brokers.postgres_check import check_postgres  # psycopg is optional

    problems = await BLOCKING_CLIENTS.run(reactor, check_postgres, bridge)
    errors = [problem.message for problem in problems if not problem.may_be_intended]
    warnings = [problem.message for problem in problems if problem.may_be_intended]
    return Findings(errors, warnings)


async def _try_broker(broker: Broker, reactor: IReactor) -> Findings:
    """Log in to each server of a broker. One that is down is only a warning if another one works."""
    module = import_broker_module(broker.kind)
    create_connection: Any
    if broker.kind == "redis":
        create_connection = partial(module.Bus, number=1, on_packet=lambda packet: None)
    else:
        create_connection = partial(module.Writer, config=Route(name="check"))

    failures = []
    for attempt, server in enumerate(map(str, broker.servers)):
        # A new ID keeps the broker from replacing the connection of a running node with this one.
        params = ConnectionParams(reactor, broker, "check", secrets.token_hex(NODE_ID_BYTES), attempt=attempt)
        try:
            async with ReconnectingService(params, server, 0, 0).connected(create_connection):
                pass
        except BrokerError as error:
            failures.append(f"cannot use {server}: {error}; check the server and the login")
    return Findings(errors=failures) if len(failures) == len(broker.servers) else Findings(warnings=failures)


async def _try_url(text: str, config: Config, reactor: IReactor) -> Findings:
    """Connect to an HTTP server and verify its certificate. A request could have an effect, so none is sent."""
    url = parse_http_url(text)
    port = url.port or DEFAULT_PORTS[url.scheme]
    protocol = _Handshake(expects_tls=url.scheme == "https")
    try:
        dialers = HttpDialers(reactor, TlsContext(TlsParameters()), config.egress_proxy)
        await connectProtocol(dialers.endpoint_for(url.scheme, url.host, port), protocol)
        await protocol.finished.addTimeout(HANDSHAKE_TIMEOUT_S, reactor)
    except (OSError, ValueError, ConnectError, ConnectionClosed, SSL.Error, CertificateRefused) as error:
        return Findings([f"cannot connect to {format_host_port(url.host, port)}: {error}"])
    except DeferredTimeoutError:
        return Findings([f"{format_host_port(url.host, port)} does not answer the TLS handshake; check the URL"])
    finally:
        protocol.close()
    return Findings()


@implementer(IHandshakeListener)
class _Handshake(Protocol):
    """Fires ``finished`` once the connection is ready for a request, or fails it with the reason why it ended."""

    def __init__(self, expects_tls: bool) -> None:
        self.finished: Deferred[None] = Deferred() if expects_tls else succeed(None)

    def handshakeCompleted(self) -> None:
        if not self.finished.called:
            self.finished.callback(None)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        if not self.finished.called:
            self.finished.errback(reason)

    def close(self) -> None:
        if self.transport is not None:
            self.transport.loseConnection()
