"""Counts a user's sessions in other processes, for ``limits.sessions_per_user_max``.

Only the processes that have the user are asked, so a user's first login costs nothing. Logins that reach different
processes at the same moment do not see each other, and a process that does not respond counts as having no sessions.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred

from relay.wire.internode import USER, Target

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests

COUNT_SESSIONS: Final = "sessions.count"


def serve_session_counts(hub: Hub, requests: PeerRequests) -> None:
    """Answer the requests of other processes."""
    requests.register(COUNT_SESSIONS, tuple[str, str, str], partial(_count_local_sessions, hub))


def count_remote_sessions(hub: Hub, realm: str, user: str, device: str) -> Deferred[int] | None:
    """Count the user's sessions elsewhere, or return None if no other process has the user.

    The session of ``device`` does not count, because the login replaces it.
    """
    requests = hub.peer_requests
    if not user or requests is None or hub.remote_nodes is None:
        return None
    nodes = requests.peers(hub.remote_nodes.find(realm, Target(USER, user)))
    if not nodes:
        return None

    responses = requests.call_each(nodes, COUNT_SESSIONS, (realm, user, device), int)
    return responses.addCallback(lambda counts: sum(count for count in counts if isinstance(count, int)))


def _count_local_sessions(hub: Hub, login: tuple[str, str, str]) -> int:
    realm_name, user, device = login
    realm = hub.realms.get(realm_name)
    if realm is None:
        return 0
    count = len(realm.users.get(user, ()))
    if device and (user, device) in realm.devices:
        count -= 1
    return count
