"""Describes the services to expose and the ports to forward.

The Python API, the command line and the tunnels file all use these types.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, Final, Literal, NamedTuple

import msgspec
from msgspec import Meta

from relay.errors import ConfigError
from relay.util import platforms
from relay.wire._masked_repr import masked_repr
from relay.wire.hosts import bracket_host
from relay.wire.tunnels.messages import Networks, TunnelRequest, hash_password

LOOPBACK: Final = "127.0.0.1"
LOOPBACK_6: Final = "::1"
UNIX: Final = "unix:"
_HOST: Final = re.compile(r"[\w.:%-]*\Z")
_NAME_HINT: Final = "small letters, digits, - and ."
_PATH_HINT: Final = "a path such as /api"


class Target(NamedTuple):
    """A host and port, or a Unix socket path if the port is 0."""

    host: str
    port: int

    def __str__(self) -> str:
        if not self.port:
            return UNIX + self.host
        return f"{bracket_host(self.host)}:{self.port}"


def target_of(text: str | int) -> Target:
    """Parse ``PORT``, ``HOST:PORT``, ``unix:PATH`` or ``http://HOST[:PORT]``. Raises ``ConfigError``."""
    original = text = str(text).strip()
    if text.startswith(UNIX) and text != UNIX:
        if not platforms.IS_POSIX:
            raise ConfigError(f"{original}: {platforms.NO_UNIX_SOCKETS}")
        return Target(text.removeprefix(UNIX), 0)

    scheme, is_url, rest = text.partition("://")
    if is_url:
        text, _, path = rest.partition("/")
        if scheme.lower() != "http":
            raise ConfigError(
                f"{original}: a tunnel cannot connect with {scheme}; give the service's HOST:PORT, which for an http "
                "tunnel must not use TLS"
            )
        if path:
            raise ConfigError(f"{original}: a tunnel exposes the whole service; remove the path, or use --path /{path}")
        if text.endswith("]") or ":" not in text:
            text += ":80"

    host, _, port = text.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    is_valid_port = port.isascii() and port.isdecimal() and len(port) <= 5 and 0 < int(port) <= 65_535
    if not is_valid_port or not _HOST.match(host):
        raise ConfigError(f"expected PORT, HOST:PORT or unix:PATH, got {original!r}")
    return Target(host or LOOPBACK, int(port))


def hosts_of(text: str | int) -> tuple[str, ...]:
    """Return the hosts at which to look for the target ``text``, in order.

    A port without a host refers to this machine. Both loopback addresses are returned in that case, because a service
    that listens on ``localhost`` may use either IPv4 or IPv6.
    """
    is_port_only = str(text).strip().lstrip(":").isdecimal()
    if is_port_only:
        return (LOOPBACK, LOOPBACK_6)
    return (target_of(text).host,)


class Omitted(tuple[str, ...]):
    """The default of a list that restricts access. It equals ``()``, but shows that no empty list was given."""

    __slots__ = ()


class Exposure(TunnelRequest, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A local service to expose. The fields inherited from ``TunnelRequest`` are sent to the node.

    Leave ``to`` and ``allow`` out to admit everybody. An empty list is refused, and so are ``allow``, ``deny`` and
    ``path`` beside ``to``, because they would keep nobody out.

    Attributes:
        target: The service's address: ``PORT``, ``HOST:PORT``, ``unix:PATH`` or ``http://HOST:PORT``.
        proxy_protocol: The version of the PROXY protocol header to send on each connection, or 0 for none.
        health_s: The interval between health checks. If 0, checks run only if ``health_path`` is set.
        health_path: The path to GET for a health check. If empty, the check only connects.
        to: If set, the service is not public, and only these users may forward a port to it.
        password: If set, visitors of an HTTP tunnel must give it by Basic authentication, with any user name.
    """

    target: str | int  # type: ignore[assignment]  # A file may give a port as a number; ``wanted`` converts it.
    proxy_protocol: Literal[0, 1, 2] = 0
    health_s: Annotated[float, Meta(ge=0, le=3600)] = 0.0
    health_path: Annotated[str, Meta(pattern=r"^(/[!-~]*)?\Z")] = ""
    allow: Networks = Omitted()
    to: tuple[str, ...] = Omitted()
    password: str = ""

    def __repr__(self) -> str:
        return masked_repr(self, "password", "hashed_password")

    def wanted(self) -> TunnelRequest:
        """Build the request to send to the node. Raises ``ConfigError`` if the options are invalid or conflict."""
        target = target_of(self.target)
        if self.kind == "udp" and (self.proxy_protocol or self.health_s or self.health_path or not target.port):
            raise ConfigError("udp has no PROXY protocol, no health checks and no Unix sockets")
        if self.host_header and self.kind != "http":
            raise ConfigError("only http tunnels have a Host header")
        if self.rewrite_responses and self.kind != "http":
            raise ConfigError("only http tunnels have responses to rewrite")
        if not isinstance(self.password, str) or not self.password.isprintable():
            # None, as for an environment variable that is not set, must not open the tunnel to everybody.
            raise ConfigError("password: expected text without line breaks or other control characters")
        if (self.password or self.hashed_password) and self.kind != "http":
            raise ConfigError("only http tunnels can require a password")
        if self.to and self.kind != "tcp":
            raise ConfigError("only tcp can be forwarded between clients")
        self._check_restrictions()

        fields = {name: getattr(self, name) for name in TunnelRequest.__struct_fields__}
        if self.password:
            fields["hashed_password"] = hash_password(self.password.encode())
        try:
            return msgspec.convert(
                fields | {"target": str(target), "announced": bool(self.proxy_protocol)}, TunnelRequest
            )
        except msgspec.ValidationError as error:
            raise describe_validation_error(error, fields) from None

    def _check_restrictions(self) -> None:
        """Refuse a restriction that cannot do what its author must have meant."""
        if not self.to and not isinstance(self.to, Omitted):
            raise ConfigError("`to` is empty; list the users who may connect, or remove `to` for a public service")
        if not self.allow and not isinstance(self.allow, Omitted):
            raise ConfigError("`allow` is empty; list the networks that may connect, or remove `allow` to admit all")
        if not all(self.to):
            raise ConfigError("`to` has an empty name, which matches nobody; give the name of a user")
        # The node applies these, and it has no part in admitting the users of a service with ``to``.
        for name in ("allow", "deny", "path"):
            if self.to and getattr(self, name):
                raise ConfigError(f"`{name}` has no effect beside `to`, which alone decides who may connect; remove it")


def describe_validation_error(error: msgspec.ValidationError, fields: Mapping[str, object]) -> ConfigError:
    """Convert an ``Exposure`` validation error to a readable message that does not quote a regular expression."""
    field = str(error).rpartition(" - at `$")[2].rstrip("`").rpartition(".")[2]
    expected = {
        "name": _NAME_HINT,
        "host": _NAME_HINT,
        "path": _PATH_HINT,
        "health_path": _PATH_HINT,
        "host_header": "HOST or HOST:PORT",
    }.get(field)
    return ConfigError(str(error) if expected is None else f"{field}: expected {expected}, got {fields[field]!r}")


class Forward(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Forwards connections from the local address ``listen`` to the service ``name`` of ``user``."""

    listen: str | int
    user: str
    name: str | int


class Receiving(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Saves the files that the users in ``senders`` send, if they have at most ``size_max`` bytes."""

    directory: Annotated[str, Meta(min_length=1)]
    senders: tuple[str, ...] = msgspec.field(name="from")
    size_max: Annotated[int, Meta(ge=0)] | None = None

    def __post_init__(self) -> None:
        # An empty name would admit every client that has no user.
        if not self.senders or any(not sender or "*" in sender for sender in self.senders):
            raise ValueError("from must name each user who may send files, without patterns")


class TunnelsFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The contents of a tunnels file.

    ``allow`` lists the local addresses to which the node's operators may open tunnels.
    """

    expose: tuple[Exposure, ...] = ()
    forward: tuple[Forward, ...] = ()
    allow: tuple[str | int, ...] = ()
    receive: Receiving | None = None
