"""User-level subscriptions, which apply to all of a user's current and future sessions until they are removed.

They are created by ``INode.subscribe_user``, held in memory and limited by ``limits.memberships_max``. In a cluster
they are replicated to all nodes through ``Hub.shared`` and last as long as the cluster does.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from relay import errors
from relay.wire.handshake import SubscribeOptions
from relay.wire.names import check_pattern

if TYPE_CHECKING:
    from relay.core.channels.channels import Channels
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session


class Memberships:
    """A node's user-level subscriptions. ``len()`` returns their total number."""

    def __init__(self, hub: Hub, channels: Channels) -> None:
        self._hub = hub
        self._channels = channels
        self._count = 0
        # By realm and user: channel -> role.
        self._by_user: dict[tuple[str, str], dict[str, str]] = {}

    def __len__(self) -> int:
        return self._count

    def of(self, session: Session) -> dict[str, str]:
        """Return the channels that the session's user is subscribed to, and the user's role in each."""
        return self.channel_roles(session.realm.name, session.user)

    def channel_roles(self, realm: str, user: str) -> dict[str, str]:
        """Return the channels that a user is subscribed to, and the user's role in each."""
        return self._by_user.get((realm, user), {})

    def join(self, realm: str, user: str, channel: str, role: str) -> None:
        """Subscribe a user to a channel or pattern. Raises ``BadName`` or ``LimitExceeded``."""
        check_pattern(channel)
        channels = self._by_user.get((realm, user), {})
        if channel not in channels:
            if self._count >= self._hub.config.limits.memberships_max:
                raise errors.LimitExceeded(
                    f"the node's limit of {self._count} memberships of users is reached (limits.memberships_max)"
                )
            self._count += 1
        self._by_user[realm, user] = {**channels, channel: role}

        for session in self._sessions(realm, user):
            self._channels.join(session, channel, SubscribeOptions(role=role))
            if session.peer is not None and session.peer.machine is not None:
                session.peer.machine.joined(channel)

    def part(self, realm: str, user: str, channel: str) -> bool:
        """Unsubscribe a user. Return False if the user was not subscribed."""
        channels = self._by_user.get((realm, user), {})
        if channels.pop(channel, None) is None:
            return False
        self._count -= 1
        if not channels:
            del self._by_user[realm, user]

        for session in self._sessions(realm, user):
            self._channels.part(session, channel)
            if session.peer is not None and session.peer.machine is not None:
                session.peer.machine.parted(channel)
        return True

    def _sessions(self, realm: str, user: str) -> list[Session]:
        local_realm = self._hub.realms.get(realm)
        return [] if local_realm is None else list(local_realm.users.get(user, ()))
