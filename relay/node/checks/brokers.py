"""Checks the ``bridges`` and ``bus`` sections."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator
from importlib.util import find_spec
from typing import Final

import msgspec

from relay.bridges.brokers.interfaces import KINDS, BrokerError
from relay.bridges.brokers.templates import IN_SINKS, IN_SOURCES, Template
from relay.config import Config
from relay.config.addresses import host_and_port
from relay.config.bridges import Broker, BrokerTls, Route, Sink, Source
from relay.config.webhooks import OCCURRENCES
from relay.errors import RelayError
from relay.util.extras import install_hint
from relay.wire.names import check_name, check_pattern, refuse_own

ONLY: Final = {
    "virtual_host": ("rabbitmq",),
    "exchange": ("rabbitmq",),
    "options": ("kafka",),
    "transactions": ("kafka",),
    "jetstream": ("nats",),
    "start": ("kafka", "nats"),
    "credentials": ("nats",),
    "first": ("nats",),
    "queue_type": ("rabbitmq",),
    "headers": ("kafka",),
}
"""The settings that only some kinds of broker support."""


def problems(config: Config) -> Iterator[str]:
    """Yield a message for each problem."""
    if config.bus is not None:
        yield from _broker("bus", config.bus)
        for other in ("cluster", "mesh", "redis"):
            if getattr(config, other) is not None:
                yield f"bus: cannot be combined with the {other} section; remove one of them"
    names: dict[str, str] = {}
    for number, bridge in enumerate(config.bridges):
        yield from _broker(f"bridges[{number}]", bridge)
        if not bridge.sources and not bridge.sinks:
            yield f"bridges[{number}]: needs at least one source or sink"
        routes: dict[str, Route] = {f"sources[{at}]": each for at, each in enumerate(bridge.sources)}
        routes |= {f"sinks[{at}]": each for at, each in enumerate(bridge.sinks)}
        for route_path, route in routes.items():
            path = f"bridges[{number}].{route_path}"
            if names.setdefault(route.name, path) != path:
                yield f"{path}.name: {route.name!r} is the name of {names[route.name]} too"
            yield from _route(path, route, bridge.kind)


def _broker(path: str, broker: Broker) -> Iterator[str]:
    kind = KINDS[broker.kind]
    if find_spec(kind.needs) is None:
        yield f"{path}: the client for {broker.kind} is not installed; {install_hint(kind.extra)}"
    elif broker.kind == "kafka" and broker.options:
        from relay.bridges.brokers.kafka import options_error

        if invalid := options_error(broker.options):
            yield f"{path}.options: {invalid}"
    for at, server in enumerate(broker.servers):
        try:
            host_and_port(server)
        except ValueError as error:
            yield f"{path}.servers[{at}]: {error}"
    if broker.tls is not None:
        if bool(broker.tls.certificate) != bool(broker.tls.key):
            yield f"{path}.tls: give both certificate and key, or neither"
        for name in ("ca", "certificate", "key"):
            if (file := getattr(broker.tls, name)) and not os.access(file, os.R_OK):
                yield f"{path}.tls.{name}: {file} cannot be read"
        yield from _inapplicable_settings(f"{path}.tls", broker.tls, broker.kind)
    if broker.kind == "nats" and broker.credentials:
        yield from _credentials(f"{path}.credentials", broker.credentials)
    yield from _inapplicable_settings(path, broker, broker.kind)


def _credentials(path: str, file: str) -> Iterator[str]:
    if find_spec("nkeys") is None:
        yield f"{path}: the library for NKeys is not installed; {install_hint('nats')}"
        return
    from relay.bridges.brokers.nats_credentials import login_fields

    try:
        login_fields(file, "")
    except BrokerError as error:
        yield f"{path}: {error}"


def _inapplicable_settings(path: str, section: Broker | BrokerTls | Route, kind: str) -> Iterator[str]:
    for field in msgspec.structs.fields(section):
        value = getattr(section, field.name)
        if kind not in ONLY.get(field.name, (kind,)) and value not in (field.default, {}):
            yield f"{path}.{field.name}: applies only to {' and '.join(ONLY[field.name])}, not to {kind}"


def _route(path: str, route: Route, kind: str) -> Iterator[str]:
    yield from _inapplicable_settings(path, route, kind)
    if route.retry_s_min > route.retry_s_max:
        yield f"{path}.retry_s_min: {route.retry_s_min} is more than retry_s_max, which is {route.retry_s_max}"
    checks: dict[str, Callable[[str], object]] = {"realm": check_name}
    if isinstance(route, Source):
        ends = ("channel", "queue", "user")
        checks |= dict.fromkeys(("channel", "queue", "route"), lambda text: _name(_example(text, IN_SOURCES)))
        checks["user"] = lambda text: _example(text, IN_SOURCES)
        if route.dead_topic == route.topic:
            yield f"{path}.dead_topic: must differ from the source's topic"
        if kind == "rabbitmq" and route.queue_type != "default" and not route.exchange:
            yield f"{path}.queue_type: applies only with an exchange; without one, declare the queue {route.topic}"
        if kind == "nats" and (" " in route.topic or not route.topic.isprintable()):
            yield f"{path}.topic: a NATS subject cannot contain whitespace"
    else:
        assert isinstance(route, Sink)
        ends = ("channel", "queue", "events")
        checks |= {"channel": check_pattern, "queue": _name}
        checks |= dict.fromkeys(("topic", "key"), lambda text: _example(text, IN_SINKS))
        if route.headers and route.events:
            yield f"{path}.headers: applies only to a channel or queue, not to events"
        for header, template in route.headers.items():
            try:
                _example(template, IN_SINKS)
            except RelayError as error:
                yield f"{path}.headers.{header}: {error}"
        for event in route.events.keys() - set(OCCURRENCES):
            yield f"{path}.events: {event!r} is not one of {', '.join(OCCURRENCES)}"
    if sum(bool(getattr(route, each)) for each in ends) != 1:
        yield f"{path}: give exactly one of {', '.join(ends)}"
    for setting, check in checks.items():
        try:
            if text := getattr(route, setting):
                check(text)
        except RelayError as error:
            yield f"{path}.{setting}: {error}"


def _example(text: str, choices: Collection[str]) -> str:
    return Template(text, choices).example()


def _name(text: str) -> None:
    check_name(text)
    refuse_own(text)
