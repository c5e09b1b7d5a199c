"""Service discovery and routing for the "due" game server framework.

Each record in due's service registry describes either a gateway ("gate") or a back-end server ("node"). Each client
frame carries a route number, which determines the node that receives it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final
from urllib.parse import urlsplit

import msgspec

from relay.compat.due.protocol import link
from relay.config.addresses import format_host_port
from relay.config.due import DuePeer
from relay.dialects.length_prefixed import parse_integer
from relay.errors import Denied, NoProvider

EVENTS: Final = [link.CONNECTED, link.BOUND, link.DISCONNECTED]
UID_MAX: Final = 2**63 - 1


class Route(msgspec.Struct, frozen=True, omit_defaults=True):
    """A route that a due node serves.

    Attributes:
        internal: Only other nodes may use it.
        stateful: Frames go to the node that the user is bound to.
        authorized: Only clients that are bound to a user may use it.
    """

    number: int = msgspec.field(name="i", default=0)
    internal: bool = msgspec.field(name="n", default=False)
    stateful: bool = msgspec.field(name="s", default=False)
    authorized: bool = msgspec.field(name="a", default=False)


class Instance(msgspec.Struct, omit_defaults=True):
    """A registry record of a gateway, node or mesh instance.

    ``name`` and ``kind`` are ``gate``, ``node`` or ``mesh``. A mesh instance is a server that offers RPC services, and
    only it has ``services``.

    Several nodes can share an ``alias``. A user is bound to at most one of those nodes, which then receives the user's
    frames for stateful routes.
    """

    id: str
    endpoint: str
    name: str = ""
    kind: str = ""
    alias: str = ""
    state: str = ""
    events: list[int] = []
    routes: list[Route] = []
    weight: int = 0
    services: list[str] = []

    @property
    def address(self) -> tuple[str, int]:
        """The endpoint's host and port. Raises ``ValueError`` if either is missing."""
        parts = urlsplit(self.endpoint)
        if not (parts.hostname and parts.port):
            raise ValueError(f"{self.endpoint!r} has no host and port")
        return parts.hostname, parts.port


class RouteTable:
    """Selects the node that serves a route.

    ``routes`` holds the definition of each route. If several nodes serve a route, the first node's definition is used.
    """

    def __init__(self, instances: Iterable[Instance] = ()) -> None:
        self.routes: dict[int, Route] = {}
        self._nodes_by_route: dict[int, list[Instance]] = {}
        self._credit: dict[tuple[int, str], int] = {}
        for instance in instances:
            for route in instance.routes:
                self.routes.setdefault(route.number, route)
                self._nodes_by_route.setdefault(route.number, []).append(instance)

    def select_node(self, number: int, uid: int, bound: Mapping[str, str] | None) -> Instance:
        """Select the node for a client's frame. Raises ``Denied`` or ``NoProvider`` if it cannot be routed.

        Args:
            number: The route.
            uid: The user, or 0 for an anonymous client.
            bound: The IDs of the user's nodes by alias, or None if they are unknown.
        """
        route = self.routes[number]
        nodes = self._nodes_by_route[number]
        if route.internal:
            raise Denied(f"route {number} is internal")
        if not uid and (route.stateful or route.authorized):
            raise Denied(f"route {number} is for clients that are bound to a user")

        if not route.stateful:
            return self._pick_round_robin(number, nodes)
        if bound is None:
            if len(nodes) > 1:
                raise NoProvider(f"several nodes have the stateful route {number}; that needs due_cluster.locator")
            return nodes[0]
        for node in nodes:
            if bound.get(node.alias) == node.id:
                return node
        raise NoProvider(f"user {uid} is not bound to a node that serves stateful route {number}")

    def _pick_round_robin(self, number: int, nodes: list[Instance]) -> Instance:
        """Pick a node by weighted round robin.

        Nodes in the "work" state are preferred. If there are none, a node in the "busy" state is picked.
        """
        available = [node for node in nodes if node.state == "work"]
        if not available:
            available = [node for node in nodes if node.state == "busy"]
        if not available:
            raise NoProvider(f"no node that serves route {number} is available")

        credit = self._credit
        for node in available:
            credit[number, node.id] = credit.get((number, node.id), 0) + max(node.weight, 1)
        chosen = max(available, key=lambda node: credit[number, node.id])
        credit[number, chosen.id] -= sum(max(node.weight, 1) for node in available)
        return chosen


def endpoint_of(host: str, port: int) -> str:
    """Format an address as a registry endpoint URL."""
    return f"drpc://{format_host_port(host, port)}?is_secure=false"


def parse_instance(value: bytes) -> Instance | None:
    """Parse a registry value. Return None if it is malformed."""
    try:
        instance = msgspec.json.decode(value, type=Instance)
        return instance if instance.address else None
    except ValueError, msgspec.MsgspecError, RecursionError:
        return None


def instance_of(peer: DuePeer) -> Instance:
    """Build the record of a statically configured node."""
    routes = [Route(number, stateful=number in peer.stateful) for number in dict.fromkeys(peer.routes + peer.stateful)]
    return Instance(peer.id, f"drpc://{peer.address}", alias=peer.alias, state="work", events=EVENTS, routes=routes)


def uid_of(user: str) -> int:
    """Return due's numeric ID for a relay user, or 0 if the user name is not a valid ID."""
    uid = parse_integer(user) or 0
    return uid if 0 < uid <= UID_MAX else 0
