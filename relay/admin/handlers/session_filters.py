"""Compiles the session filters of an admin request into predicates.

One request may scan 100,000 sessions, so the predicates have to be fast. Only the filters that the request sets are
evaluated, and each is a single expression where possible.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Callable, Mapping
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from relay.admin.schema.sessions import ListSessions, Sessions
from relay.errors import BadBody
from relay.util.addresses import NetworkFilter

if TYPE_CHECKING:
    from relay.core.sessions.connection import Connection
    from relay.core.sessions.session import Session

Test = Callable[["Session"], bool]
Connections = Mapping["Session", "Connection"]
"""The open connection of each connected session."""

STATES: Final[dict[str, Test]] = {
    "connected": lambda each: each.peer is not None,
    "away": lambda each: each.peer is None,
    "slow": lambda each: each.peer is not None and each.peer.queued_bytes() > 0,
}


def predicates(request: Sessions, realm: str, connections: Connections) -> list[Test]:
    """Return the predicates that a session must satisfy, cheapest first.

    ``realm`` is the caller's realm, or "" for all realms. Raise ``BadBody`` if a filter is invalid.
    """
    result: list[Test] = []
    if realm:
        result.append(lambda each: each.realm.name == realm)
    result += [_is(name, value) for name in ("user", "device") if (value := getattr(request, name))]
    result += [
        _is(f"identity.{name}", value)
        for name, value in (("method", request.method), ("token_id", request.token))
        if value
    ]
    # A disconnected session has no peer, so it matches none of these.
    result += [
        _peer_filter(name, value)
        for name in ("listener", "dialect", "transport")
        if (value := getattr(request, name, ""))
    ]
    if client := request.client:
        result.append(lambda each: each in connections and connections[each].client.startswith(client))
    if isinstance(request, ListSessions):
        result += _list_filters(request, connections)
    if request.address:
        result.append(_address_filter(request.address))
    return result


def _is(path: str, value: str) -> Test:
    get = attrgetter(path)
    return lambda each: get(each) == value


def _peer_filter(name: str, value: str) -> Test:
    get = attrgetter(name)
    return lambda each: each.peer is not None and get(each.peer) == value


def _list_filters(request: ListSessions, connections: Connections) -> list[Test]:
    result: list[Test] = []
    if request.state:
        result.append(STATES[request.state])
    if idle_s := request.idle_s:
        result.append(lambda each: each in connections and connections[each].idle_s >= idle_s)
    if part := request.search.casefold():

        def contains(each: Session) -> bool:
            address = "" if each.peer is None else each.peer.address
            return part in f"{each.user}\n{each.device}\n{address}\n{each.id}".casefold()

        result.append(contains)
    return result


def _address_filter(address: str) -> Test:
    """Return a predicate for sessions connected from an IP address or network."""
    try:
        network = ipaddress.ip_network(address, strict=False)
    except ValueError:
        raise BadBody(f"address: an address or a network is expected, not {address!r}") from None
    networks = NetworkFilter(allow=(address,))
    base, mask = int(network.network_address), int(network.netmask)
    version_4 = network.version == 4

    def comes(each: Session) -> bool:
        found = "" if each.peer is None else each.peer.address
        if not found:
            return False
        if version_4:
            # Fast path: ten times faster than ``ipaddress``.
            try:
                return int.from_bytes(socket.inet_aton(found), "big") & mask == base
            except OSError:
                pass
        return networks.admits(found)

    return comes
