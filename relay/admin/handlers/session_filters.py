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

Predicate = Callable[["Session"], bool]
Connections = Mapping["Session", "Connection"]
"""The open connection of each connected session."""

STATES: Final[dict[str, Predicate]] = {
    "connected": lambda session: session.peer is not None,
    "away": lambda session: session.peer is None,
    "slow": lambda session: session.peer is not None and session.peer.queued_bytes() > 0,
}


def predicates(request: Sessions, realm: str, connections: Connections) -> list[Predicate]:
    """Return the predicates that a session must satisfy, cheapest first.

    ``realm`` is the caller's realm, or "" for all realms. Raise ``BadBody`` if a filter is invalid.
    """
    result: list[Predicate] = []
    if realm:
        result.append(lambda session: session.realm.name == realm)
    for path, value in (
        ("user", request.user),
        ("device", request.device),
        ("identity.method", request.method),
        ("identity.token_id", request.token),
    ):
        if value:
            result.append(_attribute_filter(path, value))

    # A disconnected session has no peer, so it matches none of these.
    for name in ("listener", "dialect", "transport"):
        value = getattr(request, name, "")
        if value:
            result.append(_peer_filter(name, value))

    client = request.client
    if client:
        result.append(lambda session: session in connections and connections[session].client.startswith(client))
    if isinstance(request, ListSessions):
        result += _list_filters(request, connections)
    if request.address:
        result.append(_address_filter(request.address))
    return result


def _attribute_filter(path: str, value: str) -> Predicate:
    get = attrgetter(path)
    return lambda session: get(session) == value


def _peer_filter(name: str, value: str) -> Predicate:
    get = attrgetter(name)
    return lambda session: session.peer is not None and get(session.peer) == value


def _list_filters(request: ListSessions, connections: Connections) -> list[Predicate]:
    result: list[Predicate] = []
    if request.state:
        result.append(STATES[request.state])

    idle_s = request.idle_s
    if idle_s:
        result.append(lambda session: session in connections and connections[session].idle_s >= idle_s)

    search = request.search.casefold()
    if search:

        def matches_search(session: Session) -> bool:
            address = "" if session.peer is None else session.peer.address
            return search in f"{session.user}\n{session.device}\n{address}\n{session.id}".casefold()

        result.append(matches_search)
    return result


def _address_filter(address: str) -> Predicate:
    """Return a predicate for sessions connected from an IP address or network."""
    try:
        network = ipaddress.ip_network(address, strict=False)
    except ValueError:
        raise BadBody(f"address: an address or a network is expected, not {address!r}") from None

    networks = NetworkFilter(allow=(address,))
    base = int(network.network_address)
    mask = int(network.netmask)
    is_ipv4 = network.version == 4

    def is_in_network(session: Session) -> bool:
        peer_address = "" if session.peer is None else session.peer.address
        if not peer_address:
            return False
        if is_ipv4:
            # Fast path: ten times faster than ``ipaddress``.
            try:
                return int.from_bytes(socket.inet_aton(peer_address), "big") & mask == base
            except OSError:
                pass
        return networks.admits(peer_address)

    return is_in_network
