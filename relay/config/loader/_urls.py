"""Moves the parts of a server's URL, such as ``REDIS_URL``, into the settings that they stand for.

The rest of relay thus sees only one form of each address, and a password only as a secret. A setting that the file
gives a value other than its default takes precedence over the URL.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from relay.config import Config
from relay.config._broker_url import SCHEMES_BY_KIND, parse_broker_url
from relay.config._redis_url import ENDPOINT_TYPES, parse_redis_url
from relay.config._server_address import parse_endpoint
from relay.config.addresses import format_host_port, host_and_port
from relay.config.bridges import Broker
from relay.config.due import DueLocator
from relay.config.loader._secret_text import SecretText
from relay.config.loader.coercion import endpoint_for_host_and_port
from relay.config.loader.schema import Path
from relay.config.redis import Redis
from relay.wire.server_urls import scheme_of

Refuse = Callable[[Path, str], None]
"""Reports an invalid URL, given the path of its setting and the reason."""

_BEFORE_NEXT_URL: Final = re.compile(r",\s*(?=[A-Za-z+_]+://)")


def expand_urls(config: Config, refuse: Refuse) -> Config:
    """Return ``config``, whose references must have been resolved, with its URLs expanded."""
    redis = config.redis and _expand_redis(config.redis, refuse)
    bus = config.bus and _expand_broker(config.bus, ("bus",), refuse)
    bridges = tuple(_expand_broker(bridge, ("bridges", index), refuse) for index, bridge in enumerate(config.bridges))
    due = config.due_cluster
    if due is not None and due.locator is not None:
        due = msgspec.structs.replace(due, locator=_expand_locator(due.locator, refuse))
    return msgspec.structs.replace(config, redis=redis, bus=bus, bridges=bridges, due_cluster=due)


def _expand_redis(redis: Redis, refuse: Refuse) -> Redis:
    url = str(redis.address)
    if not scheme_of(url):
        # The loader has converted a literal ``HOST:PORT``, but not one from a variable or a file.
        return msgspec.structs.replace(redis, address=endpoint_for_host_and_port(url) or url)
    if scheme_of(url) not in ENDPOINT_TYPES or _is_unix_endpoint(url):
        return redis
    try:
        settings = parse_redis_url(url)
    except ValueError as error:
        refuse(("redis", "address"), str(error))
        return msgspec.structs.replace(redis, address=Redis().address)
    return _fill_in(msgspec.structs.replace(redis, address=settings.pop("address")), settings)


def _is_unix_endpoint(text: str) -> bool:
    """Return whether ``text`` is an endpoint string such as ``unix:///run/redis.sock:timeout=5``, and no URL."""
    return text.startswith("unix:") and "?" not in text and "@" not in text


def _expand_locator(locator: DueLocator, refuse: Refuse) -> DueLocator:
    url = str(locator.address)
    if not scheme_of(url):
        return locator
    try:
        settings = parse_redis_url(url)
        server = parse_endpoint(str(settings.pop("address")))
        if server.tls is not None or server.foreign_endpoint:
            raise ValueError("the locator supports neither TLS nor Unix sockets; use a redis:// URL")
    except ValueError as error:
        refuse(("due_cluster", "locator", "address"), str(error))
        return msgspec.structs.replace(locator, address=DueLocator().address)
    return _fill_in(msgspec.structs.replace(locator, address=format_host_port(server.host, server.port)), settings)


def _expand_broker[AnyBroker: Broker](broker: AnyBroker, path: Path, refuse: Refuse) -> AnyBroker:
    if broker.kind not in SCHEMES_BY_KIND:
        return broker

    servers: list[str] = []
    settings: dict[str, Any] = {}
    for index, entry in enumerate(map(str, broker.servers)):
        # A variable such as NATS_URL or KAFKA_BROKERS often lists several servers.
        if all(map(_is_host_and_port, entry.split(","))):
            servers += map(str.strip, entry.split(","))
            continue
        if not scheme_of(entry) and "@" not in entry:  # It has no password, so the checks may quote it.
            servers.append(entry)
            continue
        try:
            for url in _BEFORE_NEXT_URL.split(entry):
                server, implied = parse_broker_url(broker.kind, url)
                if any(settings.setdefault(name, value) != value for name, value in implied.items()):
                    raise ValueError("all servers must have the same credentials and virtual host")
                servers.append(server)
        except ValueError as error:
            refuse((*path, "servers", index), str(error))
            servers.append("")  # This keeps the indexes of the other entries, for their errors.
    return _fill_in(msgspec.structs.replace(broker, servers=tuple(servers)), settings)


def _is_host_and_port(text: str) -> bool:
    try:
        host_and_port(text)
    except ValueError:
        return False
    return True


def _fill_in[Section: msgspec.Struct](section: Section, settings: Mapping[str, Any]) -> Section:
    """Return ``section`` with ``settings`` in place of its defaults."""
    changes = {}
    for field in msgspec.structs.fields(section):
        if field.name in settings and getattr(section, field.name) == field.default:
            value = settings[field.name]
            changes[field.name] = SecretText(value) if field.name == "password" else value
    return msgspec.structs.replace(section, **changes)
