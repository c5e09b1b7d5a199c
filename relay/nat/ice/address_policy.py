"""Classifies IP addresses, to decide whether it is safe to send to an ICE candidate or TURN peer.

Each address belongs to one of these scopes:

    never       unspecified, multicast, broadcast, reserved; IPv6 that embeds IPv4 (6to4, Teredo, NAT64)
    machine     loopback
    link        link-local, which includes cloud metadata services
    private     other non-global addresses: RFC 1918, carrier-grade 100.64/10, unique local, documentation
    public      everything else
"""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final, Literal

Scope = Literal["never", "machine", "link", "private", "public"]

_THIS_NETWORK: Final = ip_network("0.0.0.0/8")


def parse_ip_address(host: str) -> IPv4Address | IPv6Address:
    """Parse an IP address, converting an IPv4-mapped one to IPv4. Raises ``ValueError``."""
    address = ip_address(host)
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address


def scope_of(host: str) -> Scope:
    """Return the scope of the IP address ``host``, or ``never`` if it is not a valid address."""
    try:
        address = parse_ip_address(host)
    except ValueError:
        return "never"
    if address.is_loopback:
        return "machine"
    # The reserved IPv6 range ::/8 includes the NAT64 prefix and the obsolete IPv4-compatible addresses.
    if address.is_multicast or address.is_reserved or address.is_unspecified or address in _THIS_NETWORK:
        return "never"
    if isinstance(address, IPv6Address):
        if address.sixtofour or address.teredo:
            return "never"
        if address.scope_id and not address.is_link_local:
            return "never"
        if address.is_site_local:
            return "private"
    if address.is_link_local:
        return "link"
    return "public" if address.is_global else "private"
