"""Converts the Redis URLs that hosting providers hand out to the settings of the ``redis`` section."""

from __future__ import annotations

from typing import Final
from urllib.parse import unquote, urlsplit

from relay.errors import ConfigError

ENDPOINT_TYPES: Final = {"redis": "tcp", "rediss": "tls", "valkey": "tcp", "valkeys": "tls"}
DEFAULT_PORT: Final = 6379
INVALID: Final = (
    "--redis: expected redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE], or rediss:// for TLS. Remove any options after "
    "a question mark, and percent-encode special characters in the password"
)
"""The error does not quote the URL, which may contain a password."""


def parse_redis_url(url: str) -> dict[str, str | int]:
    """Return the settings that ``url`` specifies. Raises ``ConfigError``."""
    try:
        parts = urlsplit(url)
        port = parts.port or DEFAULT_PORT
        database = int(parts.path.strip("/") or 0)
    except ValueError:
        raise ConfigError(INVALID) from None
    if parts.scheme not in ENDPOINT_TYPES or not parts.hostname or parts.query or parts.fragment or database < 0:
        raise ConfigError(INVALID)

    username = parts.username or ""
    password = parts.password
    if password is None:  # As in redis-cli, a single value before the @ is the password.
        password = username
        username = ""

    host = parts.hostname.replace(":", "\\:")
    settings: dict[str, str | int] = {
        "address": f"{ENDPOINT_TYPES[parts.scheme]}:{host}:{port}",
        "username": unquote(username) if password else "",
        "password": unquote(password),
        "database": database,
    }
    return {name: value for name, value in settings.items() if value}
