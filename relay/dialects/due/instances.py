"""Gates and nodes as due's registry has them, and which node gets a client's frame."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final
from urllib.parse import urlsplit

import msgspec

from relay.config.addresses import written
from relay.config.due import DuePeer
from relay.dialects.due import link
from relay.dialects.length_prefixed import whole
from relay.errors import Denied, NoProvider

EVENTS: Final = [link.CONNECTED, link.BOUND, link.DISCONNECTED]
UID_MAX: Final = 2**63 - 1


class Route(msgspec.Struct, frozen=True, omit_defaults=True):
    """``internal``: for other nodes only. ``authorized``: for clients with a user. ``stateful``: for the node where
    that user is bound."""

    number: int = msgspec.field(name="i", default=0)
    internal: bool = msgspec.field(name="n", default=False)
    stateful: bool = msgspec.field(name="s", default=False)
    authorized: bool = msgspec.field(name="a", default=False)


class Instance(msgspec.Struct, omit_defaults=True):
    """``name`` and ``kind`` are ``gate`` or ``node``. ``alias``: what a user is bound to one node of."""

    id: str
    endpoint: str
    name: str = ""
    kind: str = ""
    alias: str = ""
    state: str = ""
    events: list[int] = []
    routes: list[Route] = []
    weight: int = 0

    @property
    def address(self) -> tuple[str, int]:
        """Host and port. Raises ``ValueError``."""
        parts = urlsplit(self.endpoint)
        if not (parts.hostname and parts.port):
            raise ValueError(f"{self.endpoint!r} has no host and port")
        return parts.hostname, parts.port


class RouteTable:
    """The routes of these nodes. ``routes``: by number, as the first node that has it describes it."""

    def __init__(self, instances: Iterable[Instance] = ()) -> None:
        self.routes: dict[int, Route] = {}
        self._serving: dict[int, list[Instance]] = {}
        self._credit: dict[tuple[int, str], int] = {}
        for instance in instances:
            for route in instance.routes:
                self.routes.setdefault(route.number, route)
                self._serving.setdefault(route.number, []).append(instance)

    def choose(self, number: int, uid: int, bound: Mapping[str, str] | None) -> Instance:
        """The node for a frame of the user ``uid``, 0 for nobody. ``bound``: the user's nodes by their alias; None:
        nobody knows. Raises ``Denied``, ``NoProvider``."""
        route, serving = self.routes[number], self._serving[number]
        if route.internal:
            raise Denied(f"route {number} is internal")
        if not uid and (route.stateful or route.authorized):
            raise Denied(f"route {number} is for clients that are bound to a user")
        if not route.stateful:
            return self._next(number, serving)
        if bound is None:
            if len(serving) > 1:
                raise NoProvider(f"several nodes have the stateful route {number}; that needs due_cluster.locator")
            return serving[0]
        for each in serving:
            if bound.get(each.alias) == each.id:
                return each
        raise NoProvider(f"user {uid} is bound to no node that has the stateful route {number}")

    def _next(self, number: int, serving: list[Instance]) -> Instance:
        """In turn by weight, among those that work, else among the busy ones."""
        able = [each for each in serving if each.state == "work"] or [each for each in serving if each.state == "busy"]
        if not able:
            raise NoProvider(f"no node with route {number} is at work")
        credit = self._credit
        for each in able:
            credit[number, each.id] = credit.get((number, each.id), 0) + max(each.weight, 1)
        chosen = max(able, key=lambda each: credit[number, each.id])
        credit[number, chosen.id] -= sum(max(each.weight, 1) for each in able)
        return chosen


def endpoint_of(host: str, port: int) -> str:
    """As an instance has it."""
    return f"drpc://{written(host, port)}?is_secure=false"


def instance_in(value: bytes) -> Instance | None:
    """Of a key of the registry; None for what cannot be read."""
    try:
        found = msgspec.json.decode(value, type=Instance)
        return found if found.address else None
    except (ValueError, msgspec.MsgspecError, RecursionError):
        return None


def instance_of(peer: DuePeer) -> Instance:
    """One that the configuration names."""
    routes = [Route(each, stateful=each in peer.stateful) for each in dict.fromkeys(peer.routes + peer.stateful)]
    return Instance(peer.id, f"drpc://{peer.address}", alias=peer.alias, state="work", events=EVENTS, routes=routes)


def uid_of(user: str) -> int:
    """What due calls a user of relay's; 0: it has no number for that one."""
    uid = whole(user) or 0
    return uid if 0 < uid <= UID_MAX else 0
