"""User-level subscriptions, which apply to all of a user's current and future sessions until they are removed.

Handlers and the admin API create them. They are held in memory and limited by ``limits.memberships_max``. Workers,
cluster nodes and nodes with the Redis store replicate them through the shared tables. Other nodes only send each change
to the peers that are running at the time. A single node can keep them on its disk (``relay.node.local_keys``).

A subscription that is limited to one session, or in time, is not a membership. It is kept only with the sessions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

import msgspec
from twisted.internet.defer import Deferred, DeferredList

from relay import errors
from relay.core.channel_access import Reason, SubscriptionGrant, grant_of
from relay.core.internode.announcing import until_announced
from relay.wire.handshake import SubscribeOptions
from relay.wire.names import check_pattern

if TYPE_CHECKING:
    from relay.core.channels.channels import Channels
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.sessions.session import Session

MEMBERS: Final = "members"
"""The name of the shared table."""
APPLY_CHANGE: Final = "memberships.apply"
SYNCHRONIZE: Final = "memberships.synchronize"
SUBSCRIBE_SESSIONS: Final = "memberships.subscribe_sessions"


class SessionSubscription(msgspec.Struct, frozen=True, array_like=True):
    """A request to subscribe a user's current sessions.

    Attributes:
        session: The ID of the only session to subscribe, or "" for all.
        expires_in_s: How long the subscription lasts, or 0 if it lasts as long as the session has this user.
    """

    realm: str
    user: str
    channel: str
    role: str
    session: str
    expires_in_s: float


class MembershipStore(Protocol):
    """Keeps the rows of a single node's memberships. A value of None deletes a row."""

    async def write(self, name: str, value: bytes | None) -> None:
        """Write a row, and wait until it is on the disk. Raises ``RelayError``."""

    def write_soon(self, name: str, value: bytes | None) -> None:
        """Write a row in the background."""


class Memberships:
    """A node's user-level subscriptions. ``len()`` returns their total number."""

    def __init__(self, hub: Hub, channels: Channels) -> None:
        self._hub = hub
        self._channels = channels
        self._count = 0
        # By realm and user: channel -> role.
        self._by_user: dict[tuple[str, str], dict[str, str]] = {}
        self.store: MembershipStore | None = None
        """The store of a node that has only this process, if it keeps its memberships."""
        self.directory_realms: set[str] = set()
        """The realms whose memberships are read from a user directory at each login."""
        self.unread_users: set[tuple[str, str]] = set()
        """The realm and name of each user for whom that read has failed."""

    def __len__(self) -> int:
        return self._count

    def of(self, session: Session) -> dict[str, str]:
        """Return the channels that the session's user is subscribed to, and the user's role in each."""
        return self.channel_roles(session.realm.name, session.user)

    def channel_roles(self, realm: str, user: str) -> dict[str, str]:
        """Return the channels that a user is subscribed to, and the user's role in each."""
        return self._by_user.get((realm, user), {})

    def in_realm(self, realm: str) -> list[tuple[str, str]]:
        """Return the user and the channel of each membership in a realm."""
        users = ((user, channels) for (its_realm, user), channels in self._by_user.items() if its_realm == realm)
        return [(user, channel) for user, channels in users for channel in channels]

    # --- all processes ----------------------------------------------------------------------------------------------

    def serve(self, requests: PeerRequests) -> None:
        """Handle the changes that other processes make."""
        requests.register(APPLY_CHANGE, tuple[str, str, str, str | None], self._apply_and_announce)
        requests.register(SYNCHRONIZE, tuple[str, str, str], self._synchronize)
        requests.register(SUBSCRIBE_SESSIONS, SessionSubscription, self._subscribe_and_announce)

    async def change(self, realm: str, user: str, channel: str, role: str | None) -> None:
        """Subscribe a user, or unsubscribe them if ``role`` is None, and wait for the other processes to follow.

        Raises:
            RelayError: If the change is invalid or cannot be stored.
        """
        tables = self._hub.shared_tables
        requests = self._hub.peer_requests
        if role is not None:
            self._check_join(realm, user, channel)
        if tables is not None:
            await tables.put(MEMBERS, *encode_row(realm, user, channel, role))
        self._apply(realm, user, channel, role)
        if self.store is not None:
            await self.store.write(*encode_row(realm, user, channel, role))

        if requests is None:
            return
        if role is not None:
            await self._until_routed(realm, user)
        if tables is not None:
            # A process that does not respond gets the change from the table later.
            await requests.call_each(requests.peers(), SYNCHRONIZE, (realm, user, channel), None)
            return
        for error in await requests.call_each(requests.peers(), APPLY_CHANGE, (realm, user, channel, role), None):
            if error is not None:
                raise errors.Unavailable(f"not all nodes have the change: {error}; try again", outcome="unknown")

    def change_soon(self, realm: str, user: str, channel: str, role: str | None) -> None:
        """Like ``change``, but apply the change here at once, and in the other processes in the background."""
        self._apply(realm, user, channel, role)
        requests = self._hub.peer_requests
        if self._hub.shared_tables is not None:
            self._hub.shared_tables.want(MEMBERS, *encode_row(realm, user, channel, role))
        elif self.store is not None:
            self.store.write_soon(*encode_row(realm, user, channel, role))
        elif requests is not None:
            requests.notify_all(APPLY_CHANGE, (realm, user, channel, role))

    async def subscribe_sessions(self, request: SessionSubscription) -> bool:
        """Subscribe a user's current sessions in all processes, and return whether any subscription has changed.

        Raises:
            RelayError: If the request is invalid, or a process that may have such a session has not carried it out.
        """
        check_pattern(request.channel)
        has_changed = await self._subscribe_and_announce(request)
        requests = self._hub.peer_requests
        if requests is None or (request.session and has_changed):
            return has_changed

        results = await requests.call_each(requests.peers(), SUBSCRIBE_SESSIONS, request, bool)
        has_changed |= True in results
        error = next((result for result in results if isinstance(result, errors.RelayError)), None)
        if error is not None and not (request.session and has_changed):
            raise errors.Unavailable(f"another node has not subscribed its sessions: {error}", outcome="unknown")
        return has_changed

    async def _synchronize(self, membership: tuple[str, str, str]) -> None:
        if self._hub.shared_tables is not None:
            await self._hub.shared_tables.synchronize()

        # A repeated request leaves the table unchanged, but must restore the subscriptions that have since ended.
        realm, user, channel = membership
        await self._apply_and_announce((realm, user, channel, self.channel_roles(realm, user).get(channel)))

    async def _apply_and_announce(self, change: tuple[str, str, str, str | None]) -> None:
        realm, user, channel, role = change
        self._apply(realm, user, channel, role)
        if role is not None:
            await self._until_routed(realm, user)

    async def _subscribe_and_announce(self, request: SessionSubscription) -> bool:
        has_changed = self._subscribe_local_sessions(request)
        await self._until_routed(request.realm, request.user)
        return has_changed

    async def _until_routed(self, realm: str, user: str) -> None:
        """Wait until every process sends the user's new channels here, because the operator may publish at once."""
        requests = self._hub.peer_requests
        if requests is None or not self._sessions(realm, user):
            return
        # A silent process must not delay the answer until the operator's process has given up on this one.
        timeout: Deferred[None] = Deferred()
        timer = self._hub.wheel.call_later(requests.timeout_s / 2, lambda: timeout.callback(None))
        await DeferredList([until_announced(self._hub), timeout], fireOnOneCallback=True)
        timer.cancel()

    # --- this process -----------------------------------------------------------------------------------------------

    def _apply(self, realm: str, user: str, channel: str, role: str | None) -> None:
        if role is None:
            self.leave(realm, user, channel)
        else:
            self.join(realm, user, channel, role)

    def _check_join(self, realm: str, user: str, channel: str) -> None:
        check_pattern(channel)
        is_new = channel not in self.channel_roles(realm, user)
        if is_new and self._count >= self._hub.config.limits.memberships_max:
            raise errors.LimitExceeded(
                f"the node's limit of {self._count} memberships of users is reached (limits.memberships_max)"
            )

    def join(self, realm: str, user: str, channel: str, role: str) -> None:
        """Subscribe a user to a channel or pattern. Raises ``BadName`` or ``LimitExceeded``."""
        self._check_join(realm, user, channel)
        channels = self.channel_roles(realm, user)
        if channel not in channels:
            self._count += 1
        self._by_user[realm, user] = {**channels, channel: role}

        for session in self._sessions(realm, user):
            self._subscribe(session, channel, role)
            self._channels.grants.set_by_membership(session, channel)

    def _subscribe_local_sessions(self, request: SessionSubscription) -> bool:
        channel = request.channel
        expires_at = self._hub.unix_time() + request.expires_in_s if request.expires_in_s else None
        grant = SubscriptionGrant(Reason.SERVER, request.user, expires_at, ends_with_user=True)
        sessions = [
            session
            for session in self._sessions(request.realm, request.user)
            if request.session in ("", session.id) and not _has_other_subscription(session, channel)
        ]
        for session in sessions:
            self._subscribe(session, channel, request.role)
            self._channels.grants.set(session, channel, grant)
        return bool(sessions)

    def _subscribe(self, session: Session, channel: str, role: str) -> None:
        self._channels.join(session, channel, SubscribeOptions(role=role))
        if session.peer is not None and session.peer.machine is not None:
            session.peer.machine.joined(channel)

    def leave(self, realm: str, user: str, channel: str) -> bool:
        """Unsubscribe a user. Return False if the user was not subscribed."""
        channels = self._by_user.get((realm, user), {})
        was_member = channels.pop(channel, None) is not None
        sessions = self._sessions(realm, user)
        if was_member:
            self._count -= 1
            if not channels:
                del self._by_user[realm, user]
        else:
            # A stored session outlives a membership that was only in memory.
            sessions = [session for session in sessions if _is_by_membership(session, channel)]

        for session in sessions:
            self._channels.leave(session, channel)
            if session.peer is not None and session.peer.machine is not None:
                session.peer.machine.parted(channel)
        return was_member or bool(sessions)

    def _sessions(self, realm: str, user: str) -> list[Session]:
        local_realm = self._hub.realms.get(realm)
        return [] if local_realm is None else list(local_realm.users.get(user, ()))


def _is_by_membership(session: Session, channel: str) -> bool:
    grant = grant_of(session, channel)
    return grant is not None and grant.reason is Reason.MEMBERSHIP


def _has_other_subscription(session: Session, channel: str) -> bool:
    """Return whether the session is subscribed for another reason than a ``SessionSubscription``."""
    grant = grant_of(session, channel)
    return channel in session.subscriptions and not (grant is not None and grant.ends_with_user)


def encode_row(realm: str, user: str, channel: str, role: str | None) -> tuple[str, bytes | None]:
    """Return the name and value of a membership's row in the shared table."""
    value = None if role is None else msgspec.json.encode((realm, user, channel, role))
    return f"{realm}\0{user}\0{channel}", value
