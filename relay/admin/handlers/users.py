"""Admin operations that list online users and show one user, online or offline."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.pagination import keys_to_scan, name_filter, select_page
from relay.admin.schema import users as schema
from relay.admin.schema.users import AskUser, ListUsers, MembershipShown, UserPage, UserSeen, UserShown
from relay.core.queues.enqueue import inbox_of
from relay.util.coroutines import defer_outcome

if TYPE_CHECKING:
    from relay.core.channels.memberships import Memberships
    from relay.core.hub import Hub
    from relay.core.router import Router
    from relay.wire.handshake import UserPresence


class UserOperations:
    """Handles the ``user.*`` operations."""

    def __init__(self, dispatcher: AdminDispatcher, hub: Hub, router: Router, memberships: Memberships) -> None:
        self._hub = hub
        self._users = router.presence.users
        self._queues = router.queues.registry
        self._memberships = memberships
        dispatcher.register(schema.LIST_USERS, self._list)
        dispatcher.register(schema.SHOW_USER, self._show)

    async def _list(self, request: ListUsers, caller: Caller) -> UserPage:
        realm = self._hub.realms.get(caller.realm)
        users = {} if realm is None else realm.users

        def count_sessions(user: str) -> int:
            return len(users.get(user, ()))

        rank = count_sessions if request.order == "sessions" else None
        names, next_cursor = await select_page(
            self._hub.clock,
            keys_to_scan(users, "", caller.only_rows),
            name_filter("", request.search),
            request.after,
            request.limit,
            rank,
        )

        rows = [
            UserShown(
                user=user,
                sessions=len(users[user]),
                connected=sum(session.peer is not None for session in users[user]),
                since_at_ms=int(min(session.started_at for session in users[user]) * 1000),
            )
            for user in names
            if users.get(user)
        ]
        return UserPage(users=tuple(rows), next=next_cursor)

    async def _show(self, request: AskUser, caller: Caller) -> UserSeen:
        realm = caller.realm
        presence: UserPresence = await defer_outcome(partial(self._users.find, realm, request.user))

        inbox = self._queues.find(realm, inbox_of(request.user))
        memberships = self._memberships.channel_roles(realm, request.user)
        return UserSeen(
            online=presence.online,
            sessions=presence.sessions,
            last_seen_at_ms=presence.last_seen,
            memberships=tuple(MembershipShown(channel=channel, role=role) for channel, role in memberships.items()),
            inbox=0 if inbox is None else inbox.waiting,
            inbox_dead=0 if inbox is None else inbox.dead,
        )
