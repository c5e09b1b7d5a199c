"""Admin operations that list, inspect, refresh and end sessions."""

from __future__ import annotations

import heapq
import math
import re
from bisect import insort
from collections.abc import AsyncIterator, Callable, Iterable
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.task import deferLater

from relay import errors
from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers import session_filters
from relay.admin.pagination import SortKey, decode_cursor, encode_cursor
from relay.admin.schema import sessions as schema
from relay.admin.schema.base import SESSION_CURSOR_PATTERN
from relay.admin.schema.sessions import (
    AskSession,
    EndSessions,
    ListSessions,
    RefreshSessions,
    SessionPage,
    SessionsChanged,
    SessionSeen,
    SessionShown,
    session_counter,
)
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.auth.cookies import CookieLogins
    from relay.core.hub import Hub
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session

SCAN_BATCH_SIZE: Final = 500
"""The number of sessions to scan before yielding to the reactor. A batch takes at most a millisecond."""
DESCRIBE_BATCH_SIZE: Final = 250
"""The number of rows to build before yielding to the reactor."""
CHANGE_BATCH_SIZE: Final = 20
"""The number of sessions to change before yielding to the reactor."""
NAMES_MAX: Final = 100
"""The maximum number of channels listed for one session. The same limit applies to its procedures."""


async def change_sessions(hub: Hub, sessions: Iterable[Session], change: Callable[[Session], None]) -> SessionsChanged:
    """Apply ``change`` to each session that has not ended, letting the reactor run in between."""
    changed = 0
    realms: set[str] = set()
    for number, session in enumerate(sessions, 1):
        if not session.ended:
            change(session)
            changed += 1
            realms.add(session.realm.name)
        if number % CHANGE_BATCH_SIZE == 0:
            await deferLater(hub.clock, 0)
    return SessionsChanged(sessions=changed, realms=tuple(sorted(realms)))


class SessionOperations:
    """Handles the ``session.*`` operations."""

    def __init__(
        self, dispatcher: AdminDispatcher, hub: Hub, sessions: SessionManager, cookies: CookieLogins | None = None
    ) -> None:
        self._hub = hub
        self._sessions = sessions
        self._cookies = cookies
        dispatcher.register(schema.LIST_SESSIONS, self._list)
        dispatcher.register(schema.SHOW_SESSION, self._show)
        dispatcher.register(schema.END_SESSIONS, self._end)
        dispatcher.register(schema.REFRESH_SESSIONS, self._refresh)

    async def _list(self, request: ListSessions, caller: Caller) -> SessionPage:
        """Return a page of sessions, newest first. A cursor stays valid after the session that it names has ended."""
        newest = NewestSessionsPage(request.after, request.limit)
        if request.order == "waiting":
            slowest: list[Session] = []
            async for batch in self._find_sessions(request, caller):
                slowest = heapq.nlargest(request.limit, [*slowest, *batch], _queued_bytes)
            return SessionPage(sessions=await self._describe_all(slowest))

        async for batch in self._find_sessions(request, caller, newest):
            for session in batch:
                newest.add(session)
        return SessionPage(sessions=await self._describe_all(newest.page), next=newest.next)

    def _show(self, request: AskSession, caller: Caller) -> SessionSeen:
        session = self._hub.sessions.get(request.session)
        if session is None or (caller.realm and session.realm.name != caller.realm):
            raise errors.NotFound(f"there is no session {request.session}, or it has ended")

        procedures = (registration.procedure.name for registration in session.registrations.values())
        return SessionSeen(
            session=self._describe(session),
            channels=tuple(islice(session.subscriptions, NAMES_MAX)),
            procedures=tuple(islice(procedures, NAMES_MAX)),
            received=session.received,
            sent=session.sent,
            calls=len(session.outgoing_calls),
            pending=len(session.incoming_calls),
        )

    async def _end(self, request: EndSessions, caller: Caller) -> SessionsChanged:
        """Close sessions with the reason ``kicked``."""
        if request.code and request.code < schema.CODE_MIN:
            raise errors.BadBody(f"code must be {schema.CODE_MIN} to {schema.CODE_MAX}")

        sessions = await self._select_sessions(request, caller)
        if request.code:
            sessions = list(sessions)
            for session in sessions:
                if session.peer is not None and session.peer.machine is not None:
                    session.peer.machine.dismiss(request.code)

        text = request.text or "ended by an operator"
        return await change_sessions(
            self._hub, sessions, lambda session: self._sessions.close(session, kinds.KICKED, text)
        )

    async def _refresh(self, request: RefreshSessions, caller: Caller) -> SessionsChanged:
        """Require sessions to present new credentials within a time limit."""
        sessions = await self._select_sessions(request, caller)
        await self._forget_cookies(request, caller, sessions)
        return await change_sessions(
            self._hub, sessions, lambda session: self._sessions.tokens.expire(session, request.within_s)
        )

    async def _forget_cookies(self, request: RefreshSessions, caller: Caller, sessions: Iterable[Session]) -> None:
        """Keep the clients from answering a refresh with a cookie, for which no authenticator would be asked."""
        if self._cookies is None:
            return
        filters = {name for name in schema.FILTERS if getattr(request, name)}
        if filters <= {"user"}:
            await self._cookies.forget((), caller.realm, request.user, everybody=not request.user)
        else:
            await self._cookies.forget(sessions, caller.realm)

    # --- helpers -------------------------------------------------------------------------------------------------

    async def _select_sessions(self, request: EndSessions | RefreshSessions, caller: Caller) -> Iterable[Session]:
        if not request.everybody and not any(getattr(request, name) for name in schema.FILTERS):
            raise errors.BadBody("select sessions with a filter, or set everybody")
        sessions = [session async for batch in self._find_sessions(request, caller) for session in batch]
        # An in-process client is part of the application. It has no credential, and would not reconnect.
        return [session for session in sessions if not session.is_in_process]

    async def _find_sessions(
        self, request: schema.Sessions, caller: Caller, newest: NewestSessionsPage | None = None
    ) -> AsyncIterator[Iterable[Session]]:
        """Yield the matching sessions in batches, letting the reactor run in between.

        ``newest`` is the page of results that is being filled, if there is one. Sessions that cannot belong on that
        page are skipped.
        """
        predicates = session_filters.predicates(request, caller.realm, self._sessions.connections)
        candidates = self._candidates(request, caller)
        for start in range(0, len(candidates), SCAN_BATCH_SIZE):
            if start:
                await self._cooperate()
            batch = candidates[start : start + SCAN_BATCH_SIZE]
            if newest is not None:
                batch = newest.eligible(batch)
            for predicate in predicates:
                batch = [session for session in batch if predicate(session)]
            yield [session for session in batch if not session.ended]

    def _candidates(self, request: schema.Sessions, caller: Caller) -> list[Session]:
        """Return the sessions that might match, newest first, using the most selective index."""
        hub = self._hub
        if request.session:
            session = hub.sessions.get(request.session)
            return [] if session is None else [session]

        if request.user or request.token:
            sessions: list[Session] = []
            realm_names = [caller.realm] if caller.realm else list(hub.realms)
            for name in realm_names:
                if not request.user:
                    sessions += self._sessions.tokens.of_token(name, request.token)
                elif name in hub.realms:
                    sessions += hub.realms[name].users.get(request.user, ())
        else:
            sessions = list(hub.sessions.values())
        return sessions[::-1]

    async def _describe_all(self, sessions: list[Session]) -> tuple[SessionShown, ...]:
        result: list[SessionShown] = []
        for start in range(0, len(sessions), DESCRIBE_BATCH_SIZE):
            if start:
                await self._cooperate()
            result += map(self._describe, sessions[start : start + DESCRIBE_BATCH_SIZE])
        return tuple(result)

    def _describe(self, session: Session) -> SessionShown:
        identity = session.identity
        connection = self._sessions.connections.get(session)
        connection_fields: dict[str, Any] = {}
        if connection is not None:
            peer = connection.peer
            connection_fields = {
                "address": peer.address,
                "listener": peer.listener,
                "transport": peer.transport,
                "dialect": peer.dialect,
                "queued_bytes": peer.queued_bytes(),
                "client": connection.client,
                "idle_s": connection.idle_s,
            }

        return SessionShown(
            session=session.id,
            user=session.user,
            device=session.device,
            realm=session.realm.name,
            method=identity.method,
            token=identity.token_id,
            started_at_ms=int(session.started_at * 1000),
            expires_at_ms=int((identity.expires_at or 0) * 1000),
            connected=connection is not None,
            subscriptions=len(session.subscriptions),
            registrations=len(session.registrations),
            **connection_fields,
        )

    async def _cooperate(self) -> None:
        await deferLater(self._hub.clock, 0)


class NewestSessionsPage:
    """Collects one page of the newest sessions after a cursor.

    A node stores its sessions roughly in the order in which they started. Once the page is full, most remaining
    sessions are therefore too old, and a single comparison rejects each of them. They still have to be checked, because
    the order is not exact: the clock can be adjusted, and sessions can be restored from disk or migrate from other
    nodes.
    """

    def __init__(self, after: str, limit: int) -> None:
        self._limit = limit
        self._newest: list[tuple[SortKey, str, Session]] = []
        self._oldest_started_at = -math.inf
        self._has_cursor = after != ""
        if not re.search(SESSION_CURSOR_PATTERN, after):
            raise errors.BadBody(f"after: {after!r} is not the `next` of a page")
        self._cursor = decode_cursor(after, ranked=True, tie_breaker=session_counter)

    def eligible(self, sessions: Iterable[Session]) -> list[Session]:
        """Return the sessions that could be on the page, given those added so far."""
        oldest = self._oldest_started_at
        candidates = [session for session in sessions if session.started_at >= oldest]
        if self._has_cursor:
            candidates = [session for session in candidates if self._cursor < _sort_key(session)]
        return candidates

    def add(self, session: Session) -> None:
        """Add a session that ``eligible`` returned."""
        insort(self._newest, (_sort_key(session), session.id, session))
        if len(self._newest) > self._limit:
            del self._newest[self._limit + 1 :]
            _, _, last_session = self._newest[-1]
            self._oldest_started_at = last_session.started_at

    @property
    def page(self) -> list[Session]:
        """The sessions on the page, newest first."""
        return [session for *_, session in self._newest[: self._limit]]

    @property
    def next(self) -> str:
        """The cursor for the next page, or "" if this is the last page."""
        if len(self._newest) <= self._limit:
            return ""
        sort_key, name, _ = self._newest[self._limit - 1]
        return encode_cursor(sort_key, name, ranked=True)


def _sort_key(session: Session) -> SortKey:
    return -int(session.started_at * 1000), session_counter(session.id)


def _queued_bytes(session: Session) -> int:
    return 0 if session.peer is None else session.peer.queued_bytes()
