"""To whom a TURN server relays. The first row that fits decides:

=======================================================  ==============================================================
the peer's address is                                    datagrams go
=======================================================  ==============================================================
in ``deny``, or none that a host has (``reach``)         nowhere
this machine's, and ``allow`` names it alone (/32)       to all its ports but those that the node listens on
that of the relayed ports                                to other allocations, inside of the node
another of this machine's                                nowhere
public, or in ``allow``                                  to all its ports
loopback, link-local, private                            nowhere
=======================================================  ==============================================================
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from ipaddress import ip_address, ip_network
from typing import Literal

from relay.config.direct import Turn
from relay.nat.ice.address_policy import address_of, scope_of

Verdict = Literal["refused", "allocations", "own", "all"]


class PeerPolicy:
    """``is_own(host)``: whether this machine has that address. ``own_ports()``: those that the node listens on."""

    def __init__(self, config: Turn, is_own: Callable[[str], bool], own_ports: Callable[[], Collection[int]]) -> None:
        self._allow = [ip_network(each, strict=False) for each in config.allow]
        self._deny = [ip_network(each, strict=False) for each in config.deny]
        self._relaying = {ip_address(each) for each in (*config.addresses, config.public_address) if each}
        self._is_own = is_own
        self._own_ports = own_ports

    def verdict(self, host: str) -> Verdict:
        """See the module."""
        scope = scope_of(host)
        if scope == "never":
            return "refused"
        address = ip_address(host)
        if address != address_of(host) or any(address in each for each in self._deny):
            return "refused"
        listed = [each for each in self._allow if address in each]
        if address not in self._relaying and scope != "public" and not listed:
            return "refused"
        if address in self._relaying or scope == "machine" or self._is_own(host):
            if any(each.num_addresses == 1 for each in listed):
                return "own"
            return "allocations" if address in self._relaying else "refused"
        return "all"

    def leaves(self, verdict: Verdict, port: int) -> bool:
        """Whether a datagram for that port of an address with ``verdict`` may be given to a socket."""
        return port > 0 and (verdict == "all" or (verdict == "own" and port not in self._own_ports()))
