"""Which addresses may be sent to when somebody else names them: a peer's candidates, the peers of a TURN user.

==========  =================================================================================================
scope       addresses
==========  =================================================================================================
never       unspecified, multicast, broadcast, reserved; IPv6 that wraps IPv4 (6to4, Teredo, NAT64)
machine     loopback
link        link-local, where clouds have their metadata services
private     all else that is not on the internet: RFC 1918, carriers' 100.64/10, unique local, documentation
public      the rest
==========  =================================================================================================
"""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final, Literal

Scope = Literal["never", "machine", "link", "private", "public"]

_THIS_NETWORK: Final = ip_network("0.0.0.0/8")


def address_of(host: str) -> IPv4Address | IPv6Address:
    """The address in ``host``; one of IPv4 in IPv6's form is given as IPv4. Raises ``ValueError``."""
    address = ip_address(host)
    return address.ipv4_mapped or address if isinstance(address, IPv6Address) else address


def scope_of(host: str) -> Scope:
    """See the module; what is no address is ``never``."""
    try:
        address = address_of(host)
    except ValueError:
        return "never"
    if address.is_loopback:
        return "machine"
    # Reserved in IPv6 is ::/8, which has NAT64's prefix and the old IPv4-compatible addresses.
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
