"""Parses PostgreSQL's connection strings, including the URLs that frameworks and hosting providers print."""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import parse_qsl, quote, unquote, unquote_to_bytes

import attrs
import psycopg
from psycopg.conninfo import conninfo_to_dict

from relay.errors import ConfigError

_SCHEME: Final = re.compile(r"(?:jdbc:)?(?:postgres|postgresql|postgis|pgsql|psql|timescale|timescalegis)(?:\+\w+)?://")
_HOST: Final = r"(?:\[[^\]@/]*\]|[^@/?:,\[]*)(?::\d*)?"
_ADDRESS: Final = re.compile(rf"{_HOST}(?:,{_HOST})*(?:/[^@?]*(?:@[^@?/:]*)?)?(?:\?[^@=]*(?:=.*)?)?")
"""Hosts and ports, a database and parameters. An "@" is valid only in a database's name or a parameter's value."""
_SCHEMA_PARAMETERS: Final = frozenset(("schema", "currentSchema"))
_IGNORED_PARAMETERS: Final = frozenset(
    (
        # Prisma and Supabase
        *("pgbouncer", "connection_limit", "pool_timeout", "socket_timeout", "statement_cache_size", "supa"),
        # Doctrine
        *("serverVersion", "charset"),
        # Rails
        *("pool", "encoding", "prepared_statements"),
        # Django and SQLAlchemy
        *("conn_max_age", "conn_health_checks", "atomic_requests", "prepared_statement_cache_size"),
        # pgx and JDBC
        *("pool_max_conns", "pool_min_conns", "default_query_exec_mode", "prepareThreshold"),
    )
)
"""Parameters that only tune another client. None that concerns security belongs here."""
_FILE_PARAMETERS: Final = frozenset(("passfile", "sslcert", "sslcrl", "sslcrldir", "sslkey", "sslrootcert"))
_PLUS_BETWEEN_OPTIONS: Final = re.compile(r"^-\w\+|\+-")
"""Matches ``-c+NAME`` and ``VALUE+-c``, but not the plus in ``-cTimeZone=Etc/GMT+3``."""
_SSL_MODES: Final = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
"""From the weakest to the strictest."""
_EXPECTED: Final = "expected a libpq connection string, such as postgresql://USER:PASSWORD@HOST/DATABASE"


@attrs.frozen
class Dsn:
    """A parsed connection string.

    Attributes:
        parameters: The connection parameters for libpq, which may include the password.
        schema: The schema of tables whose names have none, or "" to use the search path.
    """

    parameters: dict[str, str] = attrs.field(repr=False)
    schema: str = ""


def parse_dsn(text: str) -> Dsn:
    """Parse a URL, or a string of ``KEY=VALUE`` pairs. Raise ``ConfigError``, which never quotes the password."""
    text = text.strip()
    scheme = _SCHEME.match(text)
    if scheme is None:
        parameters = _parse_with_libpq(text)
        if not parameters:
            raise ConfigError(_EXPECTED)
        return Dsn(parameters)

    return _parse_url(_escape_credentials(text[scheme.end() :]))


def _parse_url(location: str) -> Dsn:
    """Parse the part of a URL that follows the scheme."""
    address, _, query = location.partition("?")

    schema = ""
    libpq_pairs = []
    for pair in filter(None, query.split("&")):
        name, _, value = pair.partition("=")
        if name in _SCHEMA_PARAMETERS:
            schema = unquote(value)
        elif name == "ssl" and value != "true":  # asyncpg's name. libpq knows only ssl=true.
            libpq_pairs.append("sslmode=disable" if value == "false" else f"sslmode={value}")
        elif _parse_with_libpq(f"postgresql:///?{pair}") is not None:
            libpq_pairs.append(pair.replace("+", "%20") if _plus_means_space(name, value) else pair)
        elif name not in _IGNORED_PARAMETERS:
            raise ConfigError(_describe_bad_parameter(name, query))

    libpq_query = "&".join(libpq_pairs)
    parameters = _parse_with_libpq(f"postgresql://{address}?{libpq_query}")
    if parameters is None:
        raise ConfigError(_EXPECTED)
    if "sslmode" in parameters:
        parameters["sslmode"] = _strictest_ssl_mode(parameters["sslmode"], dict(parse_qsl(query)))
    return Dsn(parameters, schema)


def _plus_means_space(name: str, value: str) -> bool:
    """Return whether a parameter's value is encoded as in a form, which is how SQLAlchemy and JDBC write a space.

    For libpq, a plus is a plus. It stays one wherever that must be right, as in a password. Raises ``ConfigError`` for
    a plus in a path: libpq ignores some missing files, so the wrong reading could leave the server unverified.
    """
    if "+" not in value or " " in unquote(value):
        return False
    if name in _FILE_PARAMETERS:
        raise ConfigError(f"the plus in the parameter {name!r} is ambiguous; write %20 for a space, or %2B for a plus")
    return name == "options" and _PLUS_BETWEEN_OPTIONS.search(value) is not None


def _strictest_ssl_mode(mode: str, query: dict[str, str]) -> str:
    """Return the ``mode`` that libpq has read from a URL, unless ``ssl`` has overridden a stricter ``sslmode``."""
    intended = query.get("sslmode", mode)
    if intended in _SSL_MODES and mode in _SSL_MODES:
        return max(mode, intended, key=_SSL_MODES.index)
    return intended  # libpq reports an unknown mode when it connects.


def _describe_bad_parameter(name: str, query: str) -> str:
    may_be_password = "password=" in query or "@" in query or f"{name}=" not in query
    culprit = "one of the URL's parameters" if may_be_password else f"the parameter {name!r}"
    return f"libpq does not accept {culprit}; remove it, or percent-encode the punctuation in its value"


def _parse_with_libpq(text: str) -> dict[str, str] | None:
    """Return None if ``text`` is invalid. libpq's own message is dropped, because it may quote the password."""
    try:
        return {name: str(value) for name, value in conninfo_to_dict(text).items()}
    except psycopg.ProgrammingError, UnicodeError:
        return None


def _escape_credentials(location: str) -> str:
    """Percent-encode the user and password in the part of a URL that follows the scheme.

    libpq ends them at the first "@" or "/". It would take the rest of a password for the address, and quote it in its
    errors. Here, they end at the first "@" that is followed by a well-formed address.
    """
    has_credentials = "@" in location.partition("/")[0]
    if not has_credentials and _ADDRESS.fullmatch(location):
        return location
    for separator in re.finditer("@", location):
        address = location[separator.end() :]
        if _ADDRESS.fullmatch(address):
            user, colon, password = location[: separator.start()].partition(":")
            return f"{_escape(user)}{colon}{_escape(password)}@{address}"
    return location


def _escape(text: str) -> str:
    return quote(unquote_to_bytes(text), safe="")
