"""Parses and formats ``HOST:PORT`` addresses."""

from __future__ import annotations

from ipaddress import IPv4Address
from typing import Final

from relay.wire.hosts import bracket_host

PORT_MAX: Final = 65_535


def host_and_port(text: str) -> tuple[str, int]:
    """Split ``relay.example:7400`` or ``[::1]:7400`` into host and port. Raises ``ValueError`` if it is invalid."""
    host, _, port = text.strip().rpartition(":")
    if ":" in host and not (host.startswith("[") and host.endswith("]")):
        raise ValueError(f"write an IPv6 address in brackets, such as [2001:db8::5]:7400, got {text!r}")
    host = host.strip("[]")
    if not host or not (port.isascii() and port.isdecimal()) or not 0 < int(port) <= PORT_MAX:
        raise ValueError(f"expected HOST:PORT, such as 10.0.0.5:7400, got {text!r}")
    return host, int(port)


def multicast_group(text: str) -> tuple[str, int]:
    """Parse the address and port of an IPv4 multicast group. Raises ``ValueError`` if it is invalid."""
    host, port = host_and_port(text)
    try:
        if IPv4Address(host).is_multicast:
            return host, port
    except ValueError:
        pass  # reported below
    raise ValueError(f"expected an IPv4 multicast address and a port, such as 239.255.74.0:7400, got {text!r}")


def format_host_port(host: str, port: int) -> str:
    """Format a host and port as ``HOST:PORT``, with brackets around an IPv6 address."""
    return f"{bracket_host(host)}:{port}"
