"""Finds out whether a user, a device or a session has a connection in any process, without waiting for a client."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from relay.core.internode.outbound import sessions_of
from relay.wire.internode import USER, Target

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests

TIMEOUT_S: Final = 1.0

_IS_CONNECTED: Final = "presence.is_connected"


def serve_is_connected(hub: Hub, requests: PeerRequests) -> None:
    """Answer the requests of other processes."""
    requests.register(_IS_CONNECTED, tuple[str, Target], partial(_is_connected_locally, hub))


async def is_connected(hub: Hub, realm: str, target: Target) -> bool:
    """Return whether a receiver is known to be connected. A session that waits to be resumed does not count."""
    if _is_connected_locally(hub, (realm, target)):
        return True
    requests = hub.peer_requests
    if requests is None or hub.remote_nodes is None:
        return False
    hosts = requests.peers(hub.remote_nodes.find_possible(realm, target)) if target.what == USER else requests.peers()
    return True in await requests.call_each(hosts, _IS_CONNECTED, (realm, target), bool, TIMEOUT_S)


def _is_connected_locally(hub: Hub, realm_and_target: tuple[str, Target]) -> bool:
    realm_name, target = realm_and_target
    realm = hub.realms.get(realm_name)
    return realm is not None and any(session.peer is not None for session in sessions_of(hub, realm, target))
