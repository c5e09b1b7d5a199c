"""Moves the parts of a server's URL, such as ``REDIS_URL``, into the settings that they stand for.

The rest of relay thus sees only one form of each address, and a password only as a secret. A setting that the file
gives a value other than its default takes precedence over the URL.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import msgspec

from relay.config import Config
from relay.config._redis_url import ENDPOINT_TYPES, parse_redis_url
from relay.config._server_address import scheme_of
from relay.config.loader._secret_text import SecretText
from relay.config.loader.coercion import endpoint_for_host_and_port
from relay.config.loader.schema import Path
from relay.config.redis import Redis

Section = TypeVar("Section", bound=msgspec.Struct)
Refuse = Callable[[Path, str], None]
"""Reports an invalid URL, given the path of its setting and the reason."""


def expand_urls(config: Config, refuse: Refuse) -> Config:
    """Return ``config``, whose references must have been resolved, with its URLs expanded."""
    redis = config.redis and _expand_redis(config.redis, refuse)
    return msgspec.structs.replace(config, redis=redis)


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
    return text.startswith("unix:///") and "?" not in text


def _fill_in(section: Section, settings: Mapping[str, Any]) -> Section:
    """Return ``section`` with ``settings`` in place of its defaults."""
    changes = {}
    for field in msgspec.structs.fields(section):
        if field.name in settings and getattr(section, field.name) == field.default:
            value = settings[field.name]
            changes[field.name] = SecretText(value) if field.name == "password" else value
    return msgspec.structs.replace(section, **changes)
