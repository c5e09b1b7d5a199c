"""Decides which peer addresses the TURN server may relay to.

``allow`` and ``deny`` are lists of networks in the TURN settings. The scope ``never`` covers multicast, reserved and
similar addresses (see ``address_policy``). A *relay address* is one of the TURN server's own ``addresses``, or its
``public_address``. The first row that matches the peer's address applies:

    Peer address                                       Allowed destinations
    in ``deny``, or of scope ``never``                 none
    of this host, and listed in ``allow`` as a /32     all ports except the node's listening ports
    a relay address                                    other allocations on this node
    any other address of this host                     none
    public, or in ``allow``                            all ports
    loopback, link-local or private                    none

After a reload, ``allow`` and ``deny`` apply to existing allocations too.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from ipaddress import ip_address, ip_network
from typing import Literal

from relay.config.direct import Turn
from relay.nat.ice.address_policy import parse_ip_address, scope_of

Verdict = Literal["refused", "allocations", "own", "all"]


class PeerPolicy:
    """Applies the ``allow`` and ``deny`` settings, and protects the node's own services from TURN clients.

    ``is_own(host)`` returns whether an address belongs to this host, and ``own_ports()`` returns the node's listening
    ports.
    """

    def __init__(self, config: Turn, is_own: Callable[[str], bool], own_ports: Callable[[], Collection[int]]) -> None:
        self._allow = [ip_network(network, strict=False) for network in config.allow]
        self._deny = [ip_network(network, strict=False) for network in config.deny]
        self._relay_addresses = {ip_address(host) for host in (*config.addresses, config.public_address) if host}
        self._is_own = is_own
        self._own_ports = own_ports

    def verdict(self, host: str) -> Verdict:
        """Return which destinations at ``host`` are allowed."""
        scope = scope_of(host)
        if scope == "never":
            return "refused"
        address = ip_address(host)
        if address != parse_ip_address(host) or any(address in network for network in self._deny):
            return "refused"

        allowing_networks = [network for network in self._allow if address in network]
        if address not in self._relay_addresses and scope != "public" and not allowing_networks:
            return "refused"
        if address in self._relay_addresses or scope == "machine" or self._is_own(host):
            if any(network.num_addresses == 1 for network in allowing_networks):
                return "own"
            return "allocations" if address in self._relay_addresses else "refused"
        return "all"

    def may_send_externally(self, verdict: Verdict, port: int) -> bool:
        """Return whether a datagram may be sent over the network to ``port``, given the ``verdict`` for its host."""
        return port > 0 and (verdict == "all" or (verdict == "own" and port not in self._own_ports()))
