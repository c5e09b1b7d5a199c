"""Tries the outside systems that a configuration names, for ``relay config check --connect``.

Nothing here sends a message or changes an application's data.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Iterator
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred, gatherResults

from relay.bridges.brokers.interfaces import BrokerError, ConnectionParams, import_broker_module
from relay.bridges.brokers.reconnect import ReconnectingService
from relay.config import Config
from relay.config.bridges import Broker, Route
from relay.errors import Unavailable
from relay.node.checks.findings import Findings
from relay.util.reactor_interface import IReactor

NODE_ID_BYTES: Final = 6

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
        if bridge.kind != "postgres":
            yield f"bridges[{number}]", _try_broker(bridge, reactor)


async def _try_redis(config: Config, reactor: IReactor) -> Findings:
    from relay.node.redis.checks import RedisCheck  # txredisapi is optional

    try:
        return await RedisCheck(config, reactor).run()
    except Unavailable as error:
        return Findings([str(error)])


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
