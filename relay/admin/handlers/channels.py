"""Admin operations on channels: listing, presence, history and server-side subscriptions."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from relay import errors
from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers._retained import RetainedValues
from relay.admin.handlers.bodies import describe_body
from relay.admin.handlers.router_requests import RouterRequester
from relay.admin.handlers.stored_channels import StoredChannels
from relay.admin.monitoring.activity import ChannelActivity
from relay.admin.pagination import decode_cursor, keys_to_scan, name_filter, select_page
from relay.admin.schema import channels as schema
from relay.admin.schema.channels import (
    AskChannel,
    AskHistory,
    AskPresence,
    ChannelPage,
    ChannelSeen,
    ChannelShown,
    HistoryPage,
    HistoryPurged,
    ListChannels,
    Member,
    MembershipChanged,
    MembersShown,
    MessageShown,
    PurgeHistory,
    Remove,
    Removed,
    Subscribe,
)
from relay.core.authorization import is_allowed, require
from relay.core.channels.memberships import SessionSubscription
from relay.core.sessions.internal_session import SEQ
from relay.errors import Denied
from relay.wire import kinds, names
from relay.wire.handshake import HistoryEnd, HistoryOptions, Members, PresenceOptions, read, write
from relay.wire.message import Message
from relay.wire.names import is_pattern, matches

if TYPE_CHECKING:
    from relay.core.channels.memberships import Memberships
    from relay.core.hub import Hub
    from relay.core.router import Router
    from relay.interfaces.storage import IHistoryCatalog

RevokeTokens = Callable[[Remove, Caller, Callable[[], int]], Awaitable[Removed]]


class ChannelOperations:
    """Handles the ``channel.*`` operations.

    Args:
        catalogs: Returns the history stores of this process.
        revoke_tokens: Is ``RevocationOperations.remove_from_channel``, where there are revocations.
    """

    def __init__(
        self,
        dispatcher: AdminDispatcher,
        hub: Hub,
        router: Router,
        memberships: Memberships,
        requester: RouterRequester,
        catalogs: Callable[[], Iterable[IHistoryCatalog]] = tuple,
        revoke_tokens: RevokeTokens | None = None,
    ) -> None:
        self._revoke_tokens = revoke_tokens
        self.activity = ChannelActivity(hub)
        self._stored = StoredChannels(hub.clock, catalogs)
        self._retained = RetainedValues(hub, router.last_values)
        self._hub = hub
        self._router = router
        self._memberships = memberships
        self._requester = requester

        dispatcher.register(schema.LIST_CHANNELS, self._list)
        dispatcher.register(schema.SHOW_CHANNEL, self._show)
        dispatcher.register(schema.PRESENCE, self._presence)
        dispatcher.register(schema.HISTORY, self._history)
        dispatcher.register(schema.PURGE, self._purge)
        dispatcher.register(schema.SUBSCRIBE, self._subscribe)
        dispatcher.register(schema.UNSUBSCRIBE, self._unsubscribe)
        dispatcher.register(schema.REMOVE, self._remove)

    async def _list(self, request: ListChannels, caller: Caller) -> ChannelPage:
        realm = caller.realm
        activity = self.activity
        subscribed = self._hub.realms[realm].channels if realm in self._hub.realms else {}
        matches = name_filter(request.pattern, request.search)
        if request.samples or request.order == "rate":
            activity.watch()

        def is_listed(name: str) -> bool:
            return matches(name) and is_allowed(caller.name_permissions, "subscribe", "channel", name)

        def members(name: str) -> int:
            channel = subscribed.get(name)
            return 0 if channel is None else len(channel.members)

        def per_minute(name: str) -> int:
            return activity.per_minute(realm, name)

        rank = {"members": members, "rate": per_minute}.get(request.order)
        # This is also read first, because Redis may be back by the end of the request.
        earlier_omissions = self._stored.list_omissions() if request.stored else ()
        idle_names = await self._idle_channels(request, caller, is_listed, rank) if request.stored else ()
        candidates = [
            *keys_to_scan(subscribed, request.pattern, caller.only_rows),
            *(name for name in idle_names if name not in subscribed),
        ]
        page_names, next_cursor = await select_page(
            self._hub.clock, candidates, is_listed, request.after, request.limit, rank
        )

        stored = await self._stored.counts(realm, page_names) if request.stored else {}
        rows = tuple(
            ChannelShown(
                channel=name,
                members=members(name),
                stored=stored.get(name, 0),
                per_minute=per_minute(name),
                rates=activity.rates(realm, name, request.samples),
            )
            for name in page_names
            if request.stored or name in subscribed
        )
        missing = (self._stored.list_omissions() or earlier_omissions) if request.stored else ()
        return ChannelPage(channels=rows, next=next_cursor, missing=missing)

    async def _idle_channels(
        self, request: ListChannels, caller: Caller, is_listed: Callable[[str], bool], rank: Callable[[str], int] | None
    ) -> Collection[str]:
        """Return the channels that may belong on the requested page even if they have no subscribers.

        These are channels that have a stored history, a last value or recent publications.
        """
        realm = caller.realm
        active = set(self.activity.names(realm))
        reads_retained = self._retained.is_read_for(caller)
        if caller.only_rows or (request.pattern and not names.is_pattern(request.pattern)):
            patterns = caller.only_rows or (request.pattern,)
            retained = await self._retained.read(realm, patterns) if reads_retained else {}
            return {*await self._stored.counts(realm, patterns), *active.intersection(patterns), *retained}

        # Channels that only a store knows have rank 0, so they follow all ranked ones, in the order of their names.
        cursor_rank, cursor_name = decode_cursor(request.after, rank is not None)
        after = "" if cursor_rank else cursor_name

        def is_unranked_match(name: str) -> bool:
            return is_listed(name) and (rank is None or rank(name) == 0)

        stored = await self._stored.find_names(realm, is_unranked_match, after, request.limit + 1)
        if reads_retained:
            stored += await self._retained.first_names(
                realm, request.pattern, is_unranked_match, after, request.limit + 1
            )
        return active.union(stored)

    async def _show(self, request: AskChannel, caller: Caller) -> ChannelSeen:
        name = request.channel
        require(caller.name_permissions, "subscribe", "channel", name)
        realm_name = caller.realm
        realm = self._hub.realms.get(realm_name)
        channel = None if realm is None else realm.channels.get(name)
        members = 0 if channel is None else len(channel.members)

        if names.is_pattern(name):
            return ChannelSeen(members=members, history="", presence=False)
        rule = self._hub.channel_rule(name)
        history = "" if rule.history is None else rule.history.kind
        values = await self._retained.read(realm_name, [name]) if self._retained.is_read_for(caller) else {}
        retained = tuple(self._retained.describe(entry, caller) for entry in values.values())
        return ChannelSeen(members=members, history=history, presence=rule.presence, retained=retained)

    async def _presence(self, request: AskPresence, caller: Caller) -> MembersShown:
        frame = write(kinds.PRESENCE, PresenceOptions(request.count_only), SEQ)
        frame.name = request.channel
        answer = self._requester.request(caller, self._router.presence.handle_query, frame)
        members = read(answer if isinstance(answer, Message) else await answer, Members)
        return msgspec.convert(members, MembersShown, from_attributes=True)

    async def _history(self, request: AskHistory, caller: Caller) -> HistoryPage:
        options = HistoryOptions(request.after, request.before, request.since_time, request.limit, request.backwards)
        frame = write(kinds.HISTORY, options, SEQ)
        frame.name = request.channel
        parts: list[Message] = []
        answer = self._requester.request(caller, self._router.handlers[kinds.HISTORY], frame, parts)
        end = read(answer if isinstance(answer, Message) else await answer, HistoryEnd)
        return HistoryPage(
            messages=tuple(self._describe_message(part, caller) for part in parts),
            epoch=end.epoch,
            first=end.first,
            last=end.last,
            next=end.next,
            stale=end.stale,
        )

    async def _purge(self, request: PurgeHistory, caller: Caller) -> HistoryPurged:
        name = request.channel
        require(caller.name_permissions, "manage", "channel", name)
        await self._router.purger.purge(caller.realm, name)
        return HistoryPurged()

    def _describe_message(self, message: Message, caller: Caller) -> MessageShown:
        get = message.get
        plain = self._hub.undo_filters(message) if get(kinds.FILTERS) else message
        value: dict[str, Any] = describe_body(plain.body, plain.codec, caller.verbatim_bodies, caller.embeds_json)
        return MessageShown(
            offset=get(kinds.OFFSET, 0),
            at_ms=get(kinds.ACCEPTED_AT, 0),
            user=get(kinds.FROM_USER, ""),
            session=get(kinds.FROM_SESSION, ""),
            metadata=get(kinds.METADATA, {}),
            tags=get(kinds.TAGS, {}),
            **value,
        )

    async def _subscribe(self, request: Subscribe, caller: Caller) -> MembershipChanged:
        """Subscribe a user's sessions. Repeating a membership with the same role changes nothing."""
        require(caller.name_permissions, "subscribe", "channel", request.channel)
        realm = caller.realm
        if request.session or request.expires_in_s:
            subscription = SessionSubscription(
                realm, request.user, request.channel, request.role, request.session, request.expires_in_s
            )
            return MembershipChanged(changed=await self._memberships.subscribe_sessions(subscription))

        previous_role = self._memberships.channel_roles(realm, request.user).get(request.channel)
        await self._memberships.change(realm, request.user, request.channel, request.role)
        return MembershipChanged(changed=previous_role != request.role)

    async def _unsubscribe(self, request: Member, caller: Caller) -> MembershipChanged:
        require(caller.name_permissions, "subscribe", "channel", request.channel)
        realm = caller.realm
        changed = request.channel in self._memberships.channel_roles(realm, request.user)
        await self._memberships.change(realm, request.user, request.channel, None)
        return MembershipChanged(changed=changed)

    async def _remove(self, request: Remove, caller: Caller) -> Removed:
        """Unsubscribe a user's sessions, and keep them from returning with their subscription tokens."""
        require(caller.name_permissions, "subscribe", "channel", request.channel)
        unsubscribe = partial(self._unsubscribe_sessions, request, caller)
        if request.session or request.keep_tokens or self._revoke_tokens is None:
            return Removed(sessions=unsubscribe())
        if is_pattern(request.channel.rpartition(".")[0]):
            raise errors.BadName("to revoke tokens, a pattern may have a wildcard only at its end; or set keep_tokens")
        return await self._revoke_tokens(request, caller, unsubscribe)

    def _unsubscribe_sessions(self, request: Remove, caller: Caller) -> int:
        """Unsubscribe a user's sessions and notify their clients. Return the number of sessions."""
        realm = self._hub.realms.get(caller.realm)
        sessions = [] if realm is None else list(realm.users.get(request.user, ()))

        reason = Denied("unsubscribed by the server")
        removed = 0
        for session in sessions:
            if request.session in ("", session.id):
                matching = [name for name in session.subscriptions if _is_removed_with(request.channel, name)]
                ended = [self._router.channels.revoke(session, name, reason) for name in {request.channel, *matching}]
                removed += any(ended)
        return removed


def _is_removed_with(pattern: str, name: str) -> bool:
    return not name.startswith("$") and not is_pattern(name) and matches(pattern, name)
