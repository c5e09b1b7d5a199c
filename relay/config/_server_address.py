"""The address of a server to which relay connects, and the parsers for the forms in which people write one.

``relay.util.dialer`` connects to these addresses. No error message quotes an address, which may contain a password.
"""

import re
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from relay.wire.server_urls import parse_url, scheme_of

_PARAMETERS_BY_ENDPOINT_TYPE: Final = {
    "tcp": ("host", "port", "timeout", "bindAddress"),
    "tls": ("host", "port", "timeout", "bindAddress", "certificate", "privateKey", "trustRoots", "endpoint"),
    "ssl": ("host", "port", "timeout", "bindAddress", "certKey", "privateKey", "caCertsDir", "hostname"),
}
_ENDPOINT_ARGUMENT: Final = re.compile(r"(?:((?:[^\\:=]|\\.)*)=)?((?:[^\\:]|\\.)*):", re.DOTALL)
_ESCAPE: Final = re.compile(r"\\(.)", re.DOTALL)


class TlsParameters(Struct, frozen=True, kw_only=True):
    """How to secure a connection.

    Attributes:
        ca: A PEM file with any number of CA certificates, or a directory of such files. Empty: the system's.
        key: The PEM file with the key of ``certificate``. Empty: the key is in that file.
        names: The server's certificate must be for one of these names. Empty: the host of the address.
        protocols: The application protocols to offer (ALPN).
    """

    ca: str = ""
    certificate: str = ""
    key: str = ""
    names: tuple[str, ...] = ()
    protocols: tuple[bytes, ...] = ()


class ServerAddress(Struct, frozen=True):
    """A host and port, or the path of a Unix socket, and how to connect to it.

    Attributes:
        timeout_s: The time limit for connecting to each IP address of the host. None: the dialer's default.
        source_host: The local IP address from which to connect. Empty: any.
        prefers_ipv4: Whether to try IPv4 addresses first, instead of following the resolver's order.
        route: Where to connect instead, while still expecting a certificate for ``host``.
        foreign_endpoint: An endpoint string of a type that is left to Twisted or one of its plugins.
    """

    host: str = ""
    port: int = 0
    tls: TlsParameters | None = None
    path: str = ""
    timeout_s: float | None = None
    source_host: str = ""
    prefers_ipv4: bool = False
    route: ServerAddress | None = None
    foreign_endpoint: str = ""

    def moved_to(self, host: str, port: int) -> ServerAddress:
        """Return the address of another server that is reached in the same way."""
        if not self.foreign_endpoint:
            return replace(self, host=host, port=port, path="")

        (_, kind), *arguments = _split_endpoint(self.foreign_endpoint)
        if kind == "unix":
            return ServerAddress(host, port, prefers_ipv4=True)
        options = [f"{name}={quote_argument(value)}" for name, value in arguments if name not in ("", "host", "port")]
        return ServerAddress(foreign_endpoint=":".join([format_endpoint(kind, host, port), *options]))


def parse_endpoint(text: str) -> ServerAddress:
    """Parse a Twisted client endpoint string, or a ``tcp://`` or ``tls://`` URL. Raises ``ValueError``."""
    if scheme_of(text) in ("tcp", "tls"):
        url = parse_url(text)
        if not url.host or url.port is None:
            raise ValueError("the host or the port is missing")
        return ServerAddress(url.host, url.port, TlsParameters() if url.scheme == "tls" else None)

    (_, kind), *arguments = _split_endpoint(text)
    kind = kind.lower()
    if kind not in _PARAMETERS_BY_ENDPOINT_TYPE:
        return ServerAddress(foreign_endpoint=text)

    values = _bind_arguments(_PARAMETERS_BY_ENDPOINT_TYPE[kind], arguments)
    if "host" not in values or "port" not in values:
        raise ValueError("the host or the port is missing")
    return ServerAddress(
        host=values["host"] or "0.0.0.0",  # Like Twisted, take an empty host for this machine.
        port=_whole_number(values, "port"),
        tls=_tls_parameters(kind, values),
        timeout_s=_whole_number(values, "timeout") if "timeout" in values else None,
        source_host=values.get("bindAddress", ""),
        prefers_ipv4=kind != "tls",  # Twisted's endpoints of these types use only IPv4.
        route=parse_endpoint(values["endpoint"]) if "endpoint" in values else None,
    )


def format_endpoint(kind: str, host: str, port: int) -> str:
    """Return a Twisted client endpoint string, such as ``tcp:HOST:PORT``."""
    return f"{kind}:{quote_argument(host)}:{port}"


def quote_argument(argument: str) -> str:
    """Escape the characters that have a meaning in an endpoint string."""
    return re.sub(r"([\\:=])", r"\\\1", argument)


def _split_endpoint(text: str) -> list[tuple[str, str]]:
    """Return the name and value of each part of an endpoint string. A positional argument has the name ""."""
    parts = _ENDPOINT_ARGUMENT.findall(f"{text}:")
    return [(name, _ESCAPE.sub(r"\1", value)) for name, value in parts]


def _bind_arguments(parameters: tuple[str, ...], arguments: list[tuple[str, str]]) -> dict[str, str]:
    values = {name: value for name, value in arguments if name}
    if not values.keys() <= set(parameters):
        raise ValueError(f"unknown option; the options of this type are {', '.join(parameters[2:])}")

    positional = [value for name, value in arguments if not name]
    unbound = [name for name in parameters if name not in values]
    # Only ``tls:`` takes its options by position.
    positional_max = len(unbound) if "endpoint" in parameters else 2
    if len(positional) > positional_max:
        raise ValueError("too many colons; escape those of an IPv6 address with backslashes")
    return values | dict(zip(unbound, positional, strict=False))


def _whole_number(values: dict[str, str], name: str) -> int:
    try:
        return int(values[name])
    except ValueError:
        raise ValueError(f"the {name} is not a whole number") from None


def _tls_parameters(kind: str, values: dict[str, str]) -> TlsParameters | None:
    if kind == "tcp":
        return None
    key = values.get("privateKey", "")
    if kind == "tls":
        return TlsParameters(ca=values.get("trustRoots", ""), certificate=values.get("certificate", ""), key=key)

    names = (values["hostname"],) if "hostname" in values else ()
    return TlsParameters(ca=values.get("caCertsDir", ""), certificate=values.get("certKey", ""), key=key, names=names)
