"""Decides which tunnels keep their names, hosts and ports when those of several nodes conflict.

Conflicts arise from takeovers, simultaneous requests and network partitions. Every node applies the same rules to the
same descriptions, so the nodes agree without a leader.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from relay.errors import Conflict
from relay.nat.tunnels.quotas import Key
from relay.util.node_ids import NodeId
from relay.wire.pinned_errors import TUNNEL_TAKEN_OVER
from relay.wire.tunnels.messages import TunnelRequest

SETTINGS_DIFFER: Final = "the tunnels of {} differ in kind, address, balance or networks, or in their password"


class TunnelDescription(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a tunnel to other nodes.

    Attributes:
        owner: The realm and the user.
        port: The public port, or 0 for an HTTP tunnel.
        is_loopback: Whether the tunnel's own node listens on a loopback address only.
    """

    node: NodeId
    label: str
    owner: tuple[str, str]
    account: Key
    request: TunnelRequest
    port: int
    opened_at_s: float
    is_healthy: bool = True
    is_attached: bool = True
    is_loopback: bool = False


class Ownership:
    """Replays the opening of ``tunnels`` in order, with the outcome that it would have had on one node.

    Attributes:
        tunnels_by_name: The tunnels that stay open.
        errors_by_label: The reason why each other tunnel must close.
    """

    def __init__(self, tunnels: Iterable[TunnelDescription]) -> None:
        self.tunnels_by_name: dict[str, list[TunnelDescription]] = {}
        self.errors_by_label: dict[str, Conflict] = {}
        self._owners_by_host: dict[str, tuple[str, str]] = {}
        self._names_by_address: dict[str, str] = {}
        for tunnel in sorted(tunnels, key=lambda tunnel: (tunnel.opened_at_s, tunnel.label)):
            try:
                self._add(tunnel)
            except Conflict as error:
                self.errors_by_label[tunnel.label] = error

    def _add(self, tunnel: TunnelDescription) -> None:
        request = tunnel.request
        address = _address_of(tunnel)
        earlier = self.tunnels_by_name.get(request.name, [])
        if earlier and earlier[0].owner != tunnel.owner:
            raise Conflict(f"the name {request.name} belongs to another user's tunnel; choose another")
        if request.host and self._owners_by_host.get(request.host, tunnel.owner) != tunnel.owner:
            raise Conflict(f"the host {request.host} belongs to another user's tunnel; choose another")
        # The remaining errors are temporary, because the node may choose another port when the client tries again.
        if self._names_by_address.get(address, request.name) != request.name:
            raise Conflict(f"another tunnel has {address}", temporary=True)

        if request.balance == "alone":
            for replaced in earlier:
                self.errors_by_label[replaced.label] = Conflict(TUNNEL_TAKEN_OVER)
            earlier = []
        elif earlier and not _can_share_endpoint(earlier[0], tunnel):
            raise Conflict(SETTINGS_DIFFER.format(request.name), temporary=True)

        self.tunnels_by_name[request.name] = [*earlier, tunnel]
        self._owners_by_host[request.host] = tunnel.owner
        self._names_by_address[address] = request.name


def shared_settings(request: TunnelRequest) -> object:
    """Return the settings on which all tunnels of an endpoint must agree."""
    access = request.allow, request.deny, request.hashed_password
    return request.kind, request.host, request.path, request.balance, access


def _can_share_endpoint(first: TunnelDescription, second: TunnelDescription) -> bool:
    return first.port == second.port and shared_settings(first.request) == shared_settings(second.request)


def _address_of(tunnel: TunnelDescription) -> str:
    request = tunnel.request
    if request.kind == "http":
        return request.host + request.path
    return f"{request.kind} port {tunnel.port}"
