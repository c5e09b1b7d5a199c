"""Decides which hosts are reached through the egress proxy."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address, ip_network
from socket import inet_aton

from relay.config.egress_proxy import EgressProxy


def is_proxied(proxy: EgressProxy | None, host: str) -> bool:
    """Return whether a request to ``host``, a name or an IP address, goes through ``proxy``."""
    if proxy is None:
        return False

    host = host.lower().removesuffix(".")
    address = _address_in(host)
    if address is None:
        domains = (entry.lower().strip(".") for entry in ("localhost", *proxy.direct))
        return not any(f".{host}".endswith(f".{domain}") for domain in domains)

    # The proxy would take these for its own machine or link, and the request would reach another server.
    if address.is_loopback or address.is_link_local or address.is_unspecified:
        return False
    return not any(address in ip_network(entry) for entry in proxy.direct if is_network(entry))


def _address_in(host: str) -> IPv4Address | IPv6Address | None:
    """Return the IP address that a resolver would read in ``host``, also in a form such as 127.1, or None."""
    try:
        if ":" not in host:
            return IPv4Address(inet_aton(host))
        address = IPv6Address(host)
    except OSError, ValueError:
        return None
    return address.ipv4_mapped or address


def is_network(text: str) -> bool:
    """Return whether ``text`` is an IP address or a network in CIDR notation."""
    try:
        ip_network(text)
    except ValueError:
        return False
    return True
