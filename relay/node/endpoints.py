"""Parses and validates listener addresses: Twisted endpoint strings and ``udp:HOST:PORT``."""

from __future__ import annotations

import ipaddress
import re
from typing import Any, Final, cast

import attrs
from twisted.internet.endpoints import serverFromString
from twisted.internet.interfaces import IStreamServerEndpointStringParser
from twisted.plugin import getPlugins

from relay.config.addresses import PORT_MAX
from relay.config.endpoints import endpoint_for
from relay.config.listener import EXTERNAL
from relay.config.loader.error_messages import suggest_closest
from relay.errors import ConfigError
from relay.protocols.datagram.sockets import datagram_address
from relay.protocols.listener import UNIX_KINDS, endpoint_words
from relay.util.addresses import is_loopback

ENDPOINT_OPTIONS: Final = {
    "tcp": ("port", "interface", "backlog"),
    "tcp6": ("port", "interface", "backlog"),
    "unix": ("address", "mode", "backlog", "lockfile"),
    "unixpacket": ("address", "mode", "backlog"),
    "systemd": ("domain", "index", "name"),
}
"""The options of each endpoint type, in positional order."""


@attrs.frozen
class Endpoint:
    """A parsed endpoint string."""

    kind: str
    options: dict[str, str]

    @property
    def interface(self) -> str:
        """The address to listen on, or "" for all interfaces."""
        return self.options.get("interface", "")

    @property
    def is_local(self) -> bool:
        """Whether the endpoint is reachable from this host only."""
        if self.kind in ("tcp", "tcp6", "udp"):
            return self.interface == "localhost" or (self.interface != "" and is_loopback(self.interface))
        return self.kind in UNIX_KINDS


def parse_endpoint(address: str) -> Endpoint:
    """Parse a listener's address. Raise ``ConfigError`` if it is invalid."""
    if address == EXTERNAL:
        return Endpoint(EXTERNAL, {})
    if address.startswith("udp:"):
        host, port = datagram_address(address)
        return Endpoint("udp", {"port": str(port), "interface": "" if host in ("0.0.0.0", "::") else host})

    kind, *arguments = [re.sub(r"\\(.)", r"\1", word) for word in endpoint_words(address)]
    option_names = ENDPOINT_OPTIONS.get(kind)
    if option_names is None:
        _check_plugin_endpoint(kind, address)
        return Endpoint(kind, {})

    options: dict[str, str] = {}
    for index, word in enumerate(arguments):
        name, equals, value = word.partition("=")
        if not equals:
            if index >= len(option_names) or kind == "systemd":
                raise ConfigError(f"{address}: {word!r} is an extra argument; write options as name=value")
            name = option_names[index]
            value = word
        elif name not in option_names:
            raise ConfigError(f"{address}: {kind} has no option {name!r}{suggest_closest(name, option_names)}")
        if name in options:
            raise ConfigError(f"{address}: {name} is given twice")
        options[name] = value

    _check_options(kind, options, address)
    return Endpoint(kind, options)


def _check_options(kind: str, options: dict[str, str], address: str) -> None:
    if kind in ("tcp", "tcp6"):
        _check_tcp_options(kind, options, address)
    elif kind in UNIX_KINDS and not options.get("address"):
        raise ConfigError(f"{address}: expected a path after {kind}:")
    elif kind in UNIX_KINDS and options["address"][0] in "~$":
        raise ConfigError(f"{address}: ~ and $ are not expanded in an address; write the full path")
    elif kind == "systemd" and not ("domain" in options and ("index" in options) != ("name" in options)):
        raise ConfigError(f"{address}: systemd needs domain, and one of index and name")

    backlog = options.get("backlog", "1")
    if not backlog.isdecimal():
        raise ConfigError(f"{address}: expected a number as backlog, got {backlog!r}")


def _check_tcp_options(kind: str, options: dict[str, str], address: str) -> None:
    port = options.get("port", "")
    if not port.isdecimal() or int(port) > PORT_MAX:
        suggestion = endpoint_for(address.removeprefix(f"{kind}:"))
        hint = f"; write `address: {suggestion}`" if suggestion and suggestion != address else ""
        raise ConfigError(f"{address}: expected a port from 0 to {PORT_MAX} after {kind}:, got {port!r}{hint}")

    interface = options.get("interface", "")
    if interface and interface != "localhost":
        try:
            version = ipaddress.ip_address(interface.partition("%")[0]).version
        except ValueError:
            raise ConfigError(f"{address}: expected an IP address as interface, got {interface!r}") from None
        if kind == "tcp6" and version == 4:
            raise ConfigError(f"{address}: {interface} is an IPv4 address; use tcp:")


def _check_plugin_endpoint(kind: str, address: str) -> None:
    """Validate any other type of endpoint, which Twisted or one of its plugins must be able to parse."""
    plugin_kinds = {parser.prefix for parser in getPlugins(IStreamServerEndpointStringParser)}
    if kind not in plugin_kinds:
        suggestion = endpoint_for(address)
        if suggestion:
            raise ConfigError(f"{address}: not an endpoint; write `address: {suggestion}`")
        raise ConfigError(f"{address}: there is no endpoint type {kind!r}{suggest_closest(kind, ENDPOINT_OPTIONS)}")
    try:
        serverFromString(cast(Any, None), address)  # only parses it, so no reactor is needed
    except (ValueError, TypeError, KeyError, IndexError, OSError) as error:
        raise ConfigError(f"{address}: {error}") from None
