"""Admin operations on last values (retained messages), and their part in ``channel.list`` and ``channel.show``.

A page is built in two steps: find the names of the channels, and then read their values. With the Redis store, both
come from Redis. Otherwise, every process has all values in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from relay.admin.handlers.bodies import describe_body
from relay.admin.pagination import name_filter
from relay.admin.schema import _retained as schema
from relay.admin.schema._retained import DeleteRetained, ListRetained, RetainedDeleted, RetainedPage, RetainedShown
from relay.core.authorization import is_allowed, pattern_reaches, require
from relay.core.last_values.reader import READS_MAX, LastValueReader, LastValueSource
from relay.core.last_values.table import LastValueTable
from relay.core.sessions.internal_session import SEQ
from relay.errors import LimitExceeded
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.names import is_pattern

if TYPE_CHECKING:
    from relay.admin.dispatcher import AdminDispatcher, Caller
    from relay.admin.handlers.router_requests import RouterRequester
    from relay.core.hub import Hub
    from relay.core.last_values.base import BaseLastValues, LastValueEntry
    from relay.core.router import Router

NAME_READS_MAX: Final = 10
"""The most pages of names that ``retained.list`` reads from a shared store for one request."""
PAGE_BYTES: Final = 1_048_576
"""A page ends once its values have this size."""

Predicate = Callable[[str], bool]


class RetainedValues:
    """Finds, reads and describes last values. Its coroutines raise ``RelayError``."""

    def __init__(self, hub: Hub, table: BaseLastValues) -> None:
        self._hub = hub
        self._table = table

    def is_read_for(self, caller: Caller) -> bool:
        """Return whether this process adds last values to an operation that runs on all nodes.

        A shared store is read only by the process that received the request.
        """
        return self._table.is_in_memory or not caller.forwarded

    async def first_names(self, realm: str, pattern: str, predicate: Predicate, after: str, count: int) -> list[str]:
        """Return the first ``count`` channels after ``after`` that satisfy ``predicate``, searching all names."""
        found: list[str] = []
        while True:
            names, after = await self.find_names(realm, pattern, predicate, after, count - len(found))
            found += names
            if not after or len(found) == count:
                return found

    async def find_names(
        self, realm: str, pattern: str, predicate: Predicate, after: str, count: int, may_see: Predicate | None = None
    ) -> tuple[list[str], str]:
        """Return up to ``count`` sorted channels that satisfy ``predicate``, and the next cursor or "".

        Args:
            pattern: Narrows the search. ``predicate`` must check it too.
            may_see: If given, the cursor is a name that satisfies it, as all that satisfy ``predicate`` must.
        """

        def is_match(name: str) -> bool:
            return predicate(name) and pattern_reaches(pattern, name)

        def is_cursor(name: str) -> bool:
            return may_see is None or (may_see(name) and pattern_reaches(pattern, name))

        if isinstance(self._table, LastValueTable):
            return await self._table.find_names(realm, pattern, is_match, after, count)
        if pattern and not is_pattern(pattern):
            return [pattern] if pattern > after and is_match(pattern) else [], ""
        assert isinstance(self._table, LastValueReader)
        source = self._table.get_source()
        return await _search_source(source, realm, pattern.partition("*")[0], is_match, is_cursor, after, count)

    async def read(self, realm: str, channels: Sequence[str]) -> dict[str, LastValueEntry]:
        """Return the unexpired last values of those ``channels`` that have one, in the same order."""
        entries = await self._table.read(realm, [channel for channel in channels if not is_pattern(channel)])
        now_ms = int(self._hub.unix_time() * 1000)
        return {entry.name: entry for entry in entries if not 0 < entry.expires_ms <= now_ms}

    def describe(self, entry: LastValueEntry, caller: Caller) -> RetainedShown:
        """Describe an entry that ``read`` has just returned."""
        event = entry.event
        assert event is not None
        is_restricted = event.get(kinds.AUDIENCE) is not None
        plain = self._hub.undo_filters(event) if event.get(kinds.FILTERS) else event
        content: dict[str, Any] = (
            {} if is_restricted else describe_body(plain.body, plain.codec, caller.verbatim_bodies)
        )
        return RetainedShown(
            channel=entry.name,
            at_ms=entry.at_ms,
            size=len(plain.body),
            expires_ms=entry.expires_ms,
            user=event.get(kinds.FROM_USER, ""),
            restricted=is_restricted,
            **content,
        )


async def _search_source(
    source: LastValueSource, realm: str, prefix: str, is_match: Predicate, is_cursor: Predicate, after: str, count: int
) -> tuple[list[str], str]:
    """Examine up to ``NAME_READS_MAX`` pages of names, and return the matches and the next cursor."""
    found: list[str] = []
    cursor = ""
    for _ in range(NAME_READS_MAX):
        names, after = await source.read_names(realm, prefix, after)
        for name in filter(is_match, names):
            if len(found) == count:
                return found, found[-1]
            found.append(name)
        if not after:
            return found, ""
        # The last name that was examined may be one that the caller must not know of.
        cursor = next(filter(is_cursor, reversed(names)), cursor)

    if not cursor:
        raise LimitExceeded("too many last values are hidden from this caller; give a pattern that it may subscribe to")
    return found, cursor


class RetainedOperations:
    """Handles the ``retained.*`` operations."""

    def __init__(self, dispatcher: AdminDispatcher, hub: Hub, router: Router, requester: RouterRequester) -> None:
        self._values = RetainedValues(hub, router.last_values)
        self._router = router
        self._requester = requester
        dispatcher.register(schema.LIST_RETAINED, self._list)
        dispatcher.register(schema.DELETE_RETAINED, self._delete)

    async def _list(self, request: ListRetained, caller: Caller) -> RetainedPage:
        realm = caller.realm
        matches = name_filter(request.pattern, request.search)

        def may_see(name: str) -> bool:
            return is_allowed(caller.name_permissions, "subscribe", "channel", name)

        def is_listed(name: str) -> bool:
            return matches(name) and may_see(name)

        names, next_cursor = await self._values.find_names(
            realm, request.pattern, is_listed, request.after, request.limit, may_see
        )
        stale = self._router.last_values.completeness.is_stale
        rows: list[RetainedShown] = []
        size = 0
        for start in range(0, len(names), READS_MAX):
            entries = await self._values.read(realm, names[start : start + READS_MAX])
            for entry in entries.values():
                if size >= PAGE_BYTES:
                    return RetainedPage(values=tuple(rows), next=rows[-1].channel, stale=stale)
                rows.append(self._values.describe(entry, caller))
                size += rows[-1].size
        return RetainedPage(values=tuple(rows), next=next_cursor, stale=stale)

    async def _delete(self, request: DeleteRetained, caller: Caller) -> RetainedDeleted:
        require(caller.name_permissions, "manage", "channel", request.channel)
        if not await self._values.read(caller.realm, [request.channel]):
            return RetainedDeleted(deleted=False)

        await clear_last_value(self._requester, self._router, caller, request.channel)
        return RetainedDeleted(deleted=True)


async def clear_last_value(requester: RouterRequester, router: Router, caller: Caller, channel: str) -> None:
    """Publish an empty value. Every store treats that as a deletion, on all nodes."""
    frame = Message(kinds.PUBLISH, channel, flags=kinds.RETAINED, seq=SEQ)
    reply = requester.request(caller, router.channels.publish, frame)
    if not isinstance(reply, Message):
        await reply
