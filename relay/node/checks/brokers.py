"""Checks the ``bridges`` and ``bus`` sections."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Iterator
from importlib.util import find_spec
from typing import Final, get_args

import msgspec

from relay.bridges.brokers.interfaces import KINDS, BrokerError
from relay.bridges.brokers.templates import SINK_VARIABLES, SOURCE_VARIABLES, Template
from relay.config import Config
from relay.config.addresses import host_and_port
from relay.config.bridges import Bridge, Broker, BrokerTls, Route, Sink, Source
from relay.config.webhooks import OccurrenceName
from relay.errors import RelayError
from relay.node.checks.common import MissingResource, errors_from
from relay.util.extras import install_hint
from relay.wire.names import EVERY_REALM, check_name, check_pattern, refuse_own

BROKERS_BY_SETTING: Final = {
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
    "dsn": ("postgres",),
    "format": ("postgres",),
    "allow": ("postgres",),
    "poll_s": ("postgres",),
    "notify_channel": ("postgres",),
}
"""The settings that only some kinds of broker support."""
REASON_BY_NON_POSTGRES_SETTING: Final = {
    **dict.fromkeys(("servers", "username", "password", "tls"), "put it in dsn"),
    **dict.fromkeys(("channel", "queue", "user", "inbox", "route", "codec", "metadata"), "each row specifies it"),
    **dict.fromkeys(("sinks", "own"), "relay only reads from an outbox"),
    "keep_undeliverable": "such rows move to the table that dead_topic names",
}


def problems(config: Config) -> Iterator[str]:
    """Yield a message for each problem."""
    if config.bus is not None:
        yield from _check_broker("bus", config.bus)
        for other in ("cluster", "mesh", "redis"):
            if getattr(config, other) is not None:
                yield f"bus: cannot be combined with the {other} section; remove one of them"

    path_by_name: dict[str, str] = {}
    for number, bridge in enumerate(config.bridges):
        yield from _check_broker(f"bridges[{number}]", bridge)
        if bridge.kind == "postgres":
            yield from _check_dsn(f"bridges[{number}].dsn", bridge)
        elif not bridge.servers:
            yield f"bridges[{number}].servers: give at least one HOST:PORT"
        if not bridge.sources and not bridge.sinks:
            yield f"bridges[{number}]: needs at least one source or sink"

        routes: dict[str, Route] = {f"sources[{index}]": route for index, route in enumerate(bridge.sources)}
        if bridge.kind != "postgres":  # Its sinks have been rejected as a whole.
            routes |= {f"sinks[{index}]": route for index, route in enumerate(bridge.sinks)}
        for route_path, route in routes.items():
            path = f"bridges[{number}].{route_path}"
            if path_by_name.setdefault(route.name, path) != path:
                yield f"{path}.name: {route.name!r} is the name of {path_by_name[route.name]} too"
            yield from _check_route(path, route, bridge.kind)


def _check_broker(path: str, broker: Broker) -> Iterator[str]:
    kind = KINDS[broker.kind]
    if find_spec(kind.required_module) is None:
        yield MissingResource(f"{path}: the client for {broker.kind} is not installed; {install_hint(kind.extra)}")
    elif broker.kind == "kafka" and broker.options:
        from relay.bridges.brokers.kafka import options_error

        problem = options_error(broker.options)
        if problem:
            yield f"{path}.options: {problem}"

    for index, server in enumerate(broker.servers):
        try:
            host_and_port(str(server))
        except ValueError as error:
            yield f"{path}.servers[{index}]: {error}"

    if broker.tls is not None:
        if bool(broker.tls.certificate) != bool(broker.tls.key):
            yield f"{path}.tls: give both certificate and key, or neither"
        for name in ("ca", "certificate", "key"):
            file = getattr(broker.tls, name)
            if file and not os.access(file, os.R_OK):
                yield f"{path}.tls.{name}: {file} cannot be read"
        yield from _inapplicable_settings(f"{path}.tls", broker.tls, broker.kind)

    if broker.kind == "nats" and broker.credentials:
        yield from _check_nats_credentials(f"{path}.credentials", broker.credentials)
    yield from _inapplicable_settings(path, broker, broker.kind)


def _check_dsn(path: str, bridge: Bridge) -> Iterator[str]:
    if find_spec("psycopg") is None:
        return  # _check_broker reports this.
    from relay.bridges.brokers.postgres_dsn import parse_dsn

    yield from errors_from(path, parse_dsn, str(bridge.dsn))


def _check_nats_credentials(path: str, file: str) -> Iterator[str]:
    if find_spec("nkeys") is None:
        yield MissingResource(f"{path}: the library for NKeys is not installed; {install_hint('nats')}")
        return
    from relay.bridges.brokers.nats_credentials import login_fields

    try:
        login_fields(file, "")
    except BrokerError as error:
        yield f"{path}: {error}"


def _inapplicable_settings(path: str, section: Broker | BrokerTls | Route, kind: str) -> Iterator[str]:
    for field in msgspec.structs.fields(section):
        value = getattr(section, field.name)
        is_applicable = field.name not in BROKERS_BY_SETTING or kind in BROKERS_BY_SETTING[field.name]
        is_set = value not in (field.default, {})
        if is_set and not is_applicable:
            yield f"{path}.{field.name}: applies only to {' and '.join(BROKERS_BY_SETTING[field.name])}, not to {kind}"
        if is_set and kind == "postgres" and field.name in REASON_BY_NON_POSTGRES_SETTING:
            yield f"{path}.{field.name}: does not apply to postgres; {REASON_BY_NON_POSTGRES_SETTING[field.name]}"


def _check_route(path: str, route: Route, kind: str) -> Iterator[str]:
    yield from _inapplicable_settings(path, route, kind)
    if route.retry_s_min > route.retry_s_max:
        yield f"{path}.retry_s_min: {route.retry_s_min} is more than retry_s_max, which is {route.retry_s_max}"

    checks: dict[str, Callable[[str], object]] = {"realm": check_name}
    if kind == "postgres" and isinstance(route, Source) and route.format == "relay" and route.realm == EVERY_REALM:
        del checks["realm"]  # Only these rows name their realm.
    if isinstance(route, Source):
        exclusive_settings = ("channel", "queue", "user")
        checks |= dict.fromkeys(
            ("channel", "queue", "route"), lambda text: _check_unreserved_name(_expand_example(text, SOURCE_VARIABLES))
        )
        checks["user"] = lambda text: _expand_example(text, SOURCE_VARIABLES)
        yield from _check_source(path, route, kind)
    else:
        assert isinstance(route, Sink)
        exclusive_settings = ("channel", "queue", "events")
        checks |= {"channel": check_pattern, "queue": _check_unreserved_name}
        checks |= dict.fromkeys(("topic", "key"), lambda text: _expand_example(text, SINK_VARIABLES))
        yield from _check_sink(path, route)

    if kind != "postgres" and sum(bool(getattr(route, setting)) for setting in exclusive_settings) != 1:
        yield f"{path}: give exactly one of {', '.join(exclusive_settings)}"
    for setting, check in checks.items():
        try:
            text = getattr(route, setting)
            if text:
                check(text)
        except RelayError as error:
            yield f"{path}.{setting}: {error}"


def _check_source(path: str, source: Source, kind: str) -> Iterator[str]:
    if source.dead_topic == source.topic:
        yield f"{path}.dead_topic: must differ from the source's topic"
    if kind == "postgres":
        for setting, table in (("topic", source.topic), ("dead_topic", source.dead_topic)):
            if table and not re.fullmatch(r"\w+(\.\w+)?", table):
                yield f"{path}.{setting}: expected TABLE or SCHEMA.TABLE, without quotes"
    if kind == "rabbitmq" and source.queue_type != "default" and not source.exchange:
        yield f"{path}.queue_type: applies only with an exchange; without one, declare the queue {source.topic}"
    if kind == "nats" and (" " in source.topic or not source.topic.isprintable()):
        yield f"{path}.topic: a NATS subject cannot contain whitespace"


def _check_sink(path: str, sink: Sink) -> Iterator[str]:
    if sink.headers and sink.events:
        yield f"{path}.headers: applies only to a channel or queue, not to events"
    for header, template in sink.headers.items():
        try:
            _expand_example(template, SINK_VARIABLES)
        except RelayError as error:
            yield f"{path}.headers.{header}: {error}"
    known_events = get_args(OccurrenceName)
    for event in sink.events.keys() - set(known_events):
        yield f"{path}.events: {event!r} is not one of {', '.join(known_events)}"


def _expand_example(text: str, choices: Collection[str]) -> str:
    return Template(text, choices).example()


def _check_unreserved_name(text: str) -> None:
    check_name(text)
    refuse_own(text)
