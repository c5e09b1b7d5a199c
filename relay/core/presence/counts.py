"""Counts the distinct users in a channel whose member list may be truncated.

A user can have sessions in several processes, so their counts cannot be added. Each process sends its users' names
instead, which are much smaller than member entries. A process that does not answer, or whose release does not know the
query, contributes only its users in the member list.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

import msgspec

from relay.core.presence.shared_queries import Answers, SharedQueries
from relay.wire import internode

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.presence.grace import PresenceGrace

OnUsers = Callable[[set[str]], object]


class UserCounter:
    """Counts a channel's users across the cluster. The caller must have authorized the request."""

    def __init__(self, hub: Hub, absences: PresenceGrace) -> None:
        self._hub = hub
        self._absences = absences
        self._queries = SharedQueries(hub, self._answered)

    def count(
        self, realm: str, name: str, member_count: int, listed_users: Collection[str], done: Callable[[int], object]
    ) -> None:
        """Call ``done`` with the number of users. ``listed_users`` has the user of each entry in the member list."""
        known_users = set(listed_users)
        if len(listed_users) >= member_count:
            done(len(known_users))
            return

        def users_found(users: set[str]) -> None:
            user_count = len(users) + len(known_users - users)
            # Users may have joined since the members were counted.
            done(min(user_count, member_count))

        self._queries.ask(internode.PresenceQuery(internode.USERS, realm, name), users_found)

    def list_for_peer(self, realm: str, name: str) -> list[str]:
        """Return the channel's users in this process. Like a member list, this is truncated to the frame size limit."""
        users = []
        bytes_left = self._hub.config.limits.frame_bytes_max
        for user in dict.fromkeys(self._local_users(realm, name)):
            bytes_left -= len(msgspec.json.encode(user)) + len(",")
            if bytes_left < 0:
                break
            users.append(user)
        return users

    def _local_users(self, realm: str, name: str) -> list[str]:
        users = [member.user for member in self._absences.members(realm, name)]
        local_realm = self._hub.realms.get(realm)
        channel = None if local_realm is None else local_realm.channels.get(name)
        if channel is not None:
            users += [session.user for session in channel.members if not session.is_offline]
        return users

    def _answered(
        self, query: internode.PresenceQuery, requests: list[OnUsers], answers: Answers, unanswered: int
    ) -> None:
        users = set(self._local_users(query.realm, query.name))
        users.update(*answers())
        for users_found in requests:
            users_found(users)
