"""Converts the Redis URLs that hosting providers and frameworks use to the settings of the ``redis`` section."""

from typing import Final
from urllib.parse import unquote

from relay.config._server_address import format_endpoint, quote_argument
from relay.wire.server_urls import ENCODING_HINT, ServerUrl, parse_url

ENDPOINT_TYPES: Final = {
    "redis": "tcp",
    "rediss": "tls",
    "valkey": "tcp",
    "valkeys": "tls",
    "unix": "unix",
    "redis+unix": "unix",
    "redis+socket": "unix",
}
DEFAULT_PORT: Final = 6379
DATABASE_MAX: Final = 65_535

_CLIENT_CERTIFICATE_OPTIONS: Final = {"ssl_certfile": "certificate", "ssl_keyfile": "privateKey"}
_USED_OPTIONS: Final = (
    *("db", "virtual_host", "username", "password"),
    *("ssl", "ssl_cert_reqs", "ssl_check_hostname", "ssl_ca_certs", *_CLIENT_CERTIFICATE_OPTIONS),
)
_IGNORED_OPTIONS: Final = (
    *("client_name", "decode_responses", "encoding", "family", "health_check_interval", "max_connections", "protocol"),
    *("retry_on_timeout", "socket_connect_timeout", "socket_keepalive", "socket_timeout", "timeout"),
)
"""Options that tune the application's own client."""
_TRUE: Final = ("true", "yes", "1")


def parse_redis_url(text: str) -> dict[str, str | int]:
    """Return the settings that a URL specifies. Raises ``ValueError``, whose message does not quote the URL."""
    url = parse_url(text)
    if url.scheme not in ENDPOINT_TYPES:
        raise ValueError("expected redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE], or rediss:// for TLS")
    options = url.options
    _check_options(url)

    username = url.username
    password = url.password
    if password is None and "password" not in options:  # As in redis-cli, a single value before the @ is the password.
        password = username
        username = ""
    password = password or options.get("password", "")
    username = username or options.get("username", "")

    settings: dict[str, str | int] = {
        "address": _endpoint_of(url),
        "username": username,
        "password": password,
        "database": _database_of(url),
        "ca": options.get("ssl_ca_certs", ""),
    }
    return {name: value for name, value in settings.items() if value}


def _check_options(url: ServerUrl) -> None:
    options = url.options
    for name in options:
        if name not in _USED_OPTIONS and name not in _IGNORED_OPTIONS:
            if "@" in url.query:  # The supposed option may be a part of the password.
                raise ValueError(f"the URL has an unknown option; {ENCODING_HINT}")
            raise ValueError(f"relay does not know the option {name!r}; remove it from the URL")

    verifies_chain = options.get("ssl_cert_reqs", "required").lower().endswith(("required", "optional"))
    verifies_name = options.get("ssl_check_hostname", "true").lower() in _TRUE
    if not (verifies_chain and verifies_name):
        raise ValueError(
            "relay always verifies the server's certificate; remove ssl_cert_reqs and ssl_check_hostname from the URL, "
            "and put the certificate of a private authority in redis.ca"
        )


def _endpoint_of(url: ServerUrl) -> str:
    kind = ENDPOINT_TYPES[url.scheme]
    if kind == "unix":
        return f"unix:{quote_argument(unquote(url.host + url.path))}"
    if not url.host:
        raise ValueError(f"the URL has no host; {ENCODING_HINT}")

    options = url.options
    if options.get("ssl", "").lower() in _TRUE:
        kind = "tls"
    if kind != "tls" and any(name.startswith("ssl_") for name in options):
        raise ValueError("the URL has options for TLS; start it with rediss://")

    endpoint = format_endpoint(kind, url.host, url.port or DEFAULT_PORT)
    for option, name in _CLIENT_CERTIFICATE_OPTIONS.items():
        if option in options:
            endpoint += f":{name}={quote_argument(options[option])}"
    return endpoint


def _database_of(url: ServerUrl) -> int:
    in_path = "" if ENDPOINT_TYPES[url.scheme] == "unix" else url.path.strip("/")
    if "@" in in_path:
        raise ValueError(f"the URL has a slash before its @; {ENCODING_HINT}")
    options = url.options
    text = options.get("db") or options.get("virtual_host") or in_path or "0"
    if not (text.isascii() and text.isdecimal()) or int(text) > DATABASE_MAX:
        raise ValueError(f"the database in the URL must be a number from 0 to {DATABASE_MAX}")
    return int(text)
