"""Admin operations that list, inspect, refresh and end sessions, and revoke tokens."""

from __future__ import annotations

import heapq
import math
from bisect import insort
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.task import deferLater

from relay import errors
from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers import session_filters
from relay.admin.pagination import SortKey, decode_cursor, encode_cursor
from relay.admin.schema import sessions as table
from relay.admin.schema.sessions import (
    AskSession,
    EndSessions,
    ListSessions,
    RefreshSessions,
    RevokeToken,
    SessionPage,
    SessionsChanged,
    SessionSeen,
    SessionShown,
    session_counter,
)
from relay.core.auth.revocations import Revocation, Revocations, replicate
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session

SCAN_BATCH_SIZE: Final = 500
"""The number of sessions to scan before yielding to the reactor. A batch takes at most a millisecond."""
SHOWN_MAX: Final = 250
"""The number of rows to build before yielding to the reactor."""
CHANGED_MAX: Final = 20
"""The number of sessions to change before yielding to the reactor."""
NAMES_MAX: Final = 100
"""The maximum number of channels listed for one session. The same limit applies to its procedures."""


class SessionOperations:
    """Handles the ``session.*`` operations and ``token.revoke``."""

    def __init__(
        self, dispatcher: AdminDispatcher, hub: Hub, sessions: SessionManager, revocations: Revocations
    ) -> None:
        self._hub = hub
        self._sessions = sessions
        self._revocations = revocations
        dispatcher.register(table.LIST_SESSIONS, self._list)
        dispatcher.register(table.SHOW_SESSION, self._show)
        dispatcher.register(table.END_SESSIONS, self._end)
        dispatcher.register(table.REFRESH_SESSIONS, self._refresh)
        dispatcher.register(table.REVOKE_TOKEN, self._revoke)

    async def _list(self, request: ListSessions, caller: Caller) -> SessionPage:
        """Return a page of sessions, newest first. A cursor stays valid after the session that it names has ended."""
        newest = NewestSessionsPage(request.after, request.limit)
        if request.order == "waiting":
            slow: list[Session] = []
            async for found in self._find(request, caller):
                slow = heapq.nlargest(request.limit, [*slow, *found], _waiting)
            return SessionPage(sessions=await self._describe_all(slow))
        async for found in self._find(request, caller, newest):
            for session in found:
                newest.add(session)
        return SessionPage(sessions=await self._describe_all(newest.page), next=newest.next)

    def _show(self, request: AskSession, caller: Caller) -> SessionSeen:
        session = self._hub.sessions.get(request.session)
        if session is None or (caller.realm and session.realm.name != caller.realm):
            raise errors.NotFound(f"there is no session {request.session}, or it has ended")
        return SessionSeen(
            session=self._describe(session),
            channels=tuple(islice(session.subscriptions, NAMES_MAX)),
            procedures=tuple(islice((each.procedure.name for each in session.registrations.values()), NAMES_MAX)),
            received=session.received,
            sent=session.sent,
            calls=len(session.calls),
            pending=len(session.pending),
        )

    async def _end(self, request: EndSessions, caller: Caller) -> SessionsChanged:
        """Close sessions with the reason ``kicked``."""
        if request.code and request.code < table.CODE_MIN:
            raise errors.BadBody(f"code must be {table.CODE_MIN} to {table.CODE_MAX}")
        sessions = await self._select_sessions(request, caller)
        if request.code:
            sessions = list(sessions)
            for session in sessions:
                if session.peer is not None and session.peer.machine is not None:
                    session.peer.machine.dismiss(request.code)
        text = request.text or "ended by an operator"
        return await self._close(sessions, lambda each: self._sessions.close(each, kinds.KICKED, text))

    async def _refresh(self, request: RefreshSessions, caller: Caller) -> SessionsChanged:
        """Require sessions to present new credentials within a time limit."""
        sessions = await self._select_sessions(request, caller)
        changed = 0
        for number, session in enumerate(sessions, 1):
            if not session.ended:
                self._sessions.tokens.expire(session, request.within_s)
                changed += 1
            if number % CHANGED_MAX == 0:
                await self._cooperate()
        return SessionsChanged(sessions=changed)

    async def _revoke(self, request: RevokeToken, caller: Caller) -> SessionsChanged:
        """Record a revocation, then close the affected sessions.

        A client that can obtain a new token reconnects automatically.
        """
        if bool(request.token) == bool(request.user):
            raise errors.BadBody("give either token or user")
        realm = caller.realm or "default"
        count_max = self._hub.config.auth.revocations_max
        subscriptions = {}
        if request.token:
            sessions = self._sessions.tokens.of_token(realm, request.token)
            subscriptions = self._sessions.token_subscriptions(realm, request.token)
            tokens = [*(each.identity for each in sessions), *subscriptions.values()]
            revocation = Revocation(realm=realm, token=request.token, until=self._token_expiry(request, tokens))
        else:
            sessions = self._sessions.tokens.of_user(realm, request.user)
            revocation = Revocation(realm=realm, user=request.user, issued_before=int(self._hub.wall()))
        try:
            if caller.forwarded and self._hub.shared is not None:
                pass  # The revocation reaches this node through replication, once a majority has stored it.
            else:
                await self._revocations.add(revocation, count_max)
            if self._hub.shared is not None and not caller.forwarded:
                await replicate(self._hub.shared, revocation, self._hub.clock)
        finally:
            for session, name in subscriptions:
                self._sessions.end_subscription(session, name, errors.Denied("the subscription token was revoked"))
            changed = await self._close(sessions, partial(self._sessions.rights.close, text="the token was revoked"))
        return changed

    def _token_expiry(self, request: RevokeToken, tokens: list[Identity]) -> int:
        """Return the Unix time by which the revoked token will have expired, or 0 if that is unknown."""
        known = [math.ceil(each.valid_until) for each in tokens if each.valid_until is not None]
        if request.expires_at:
            leeway_s = max((each.leeway_s for each in self._hub.config.auth.jwt), default=0)
            return max(request.expires_at + math.ceil(leeway_s), *known, 0)
        return max(known, default=0) if len(known) == len(tokens) else 0

    # --- helpers -------------------------------------------------------------------------------------------------

    async def _select_sessions(self, request: EndSessions | RefreshSessions, caller: Caller) -> Iterable[Session]:
        if not request.everybody and not any(getattr(request, name) for name in table.Sessions.__struct_fields__):
            raise errors.BadBody("select sessions with a filter, or set everybody")
        return [each async for found in self._find(request, caller) for each in found]

    async def _close(self, sessions: Iterable[Session], close: Callable[[Session], None]) -> SessionsChanged:
        closed = 0
        for number, session in enumerate(sessions, 1):
            if not session.ended:
                close(session)
                closed += 1
            if number % CHANGED_MAX == 0:
                await self._cooperate()
        return SessionsChanged(sessions=closed)

    async def _find(
        self, request: table.Sessions, caller: Caller, newest: NewestSessionsPage | None = None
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
            found = candidates[start : start + SCAN_BATCH_SIZE]
            if newest is not None:
                found = newest.eligible(found)
            for test in predicates:
                found = [each for each in found if test(each)]
            yield [each for each in found if not each.ended]

    def _candidates(self, request: table.Sessions, caller: Caller) -> list[Session]:
        """Return the sessions that might match, newest first, using the most selective index."""
        hub = self._hub
        if request.session:
            session = hub.sessions.get(request.session)
            return [] if session is None else [session]
        if request.user or request.token:
            found: list[Session] = []
            for name in [caller.realm] if caller.realm else list(hub.realms):
                realm = hub.realms.get(name)
                if request.user and realm is not None:
                    found += realm.users.get(request.user, ())
                elif not request.user:
                    found += self._sessions.tokens.of_token(name, request.token)
            return found[::-1]
        return list(hub.sessions.values())[::-1]

    async def _describe_all(self, sessions: list[Session]) -> tuple[SessionShown, ...]:
        result: list[SessionShown] = []
        for start in range(0, len(sessions), SHOWN_MAX):
            if start:
                await self._cooperate()
            result += map(self._describe, sessions[start : start + SHOWN_MAX])
        return tuple(result)

    def _describe(self, session: Session) -> SessionShown:
        identity, connection = session.identity, self._sessions.connections.get(session)
        connection_fields: dict[str, Any] = {}
        if connection is not None:
            peer = connection.peer
            connection_fields = {name: getattr(peer, name) for name in ("address", "listener", "transport", "dialect")}
            connection_fields |= {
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
        self._oldest = -math.inf
        self._has_cursor = after != ""
        self._number = 0
        if " " not in after and after:
            # Older versions used a session ID as the cursor.
            self._number, _ = session_counter(after)
            if not self._number:
                raise errors.BadBody(f"after: {after!r} is not the `next` of a page")
            after = ""
        self._after = decode_cursor(after, True, session_counter)

    def eligible(self, sessions: Iterable[Session]) -> list[Session]:
        """Return the sessions that could be on the page, given those added so far."""
        oldest = self._oldest
        found = [each for each in sessions if each.started_at >= oldest]
        if self._has_cursor:
            found = [
                each
                for each in found
                if self._after < _sort_key(each) and (not self._number or session_counter(each.id)[0] > self._number)
            ]
        return found

    def add(self, session: Session) -> None:
        """Add a session that ``eligible`` returned."""
        insort(self._newest, (_sort_key(session), session.id, session))
        if len(self._newest) > self._limit:
            del self._newest[self._limit + 1 :]
            self._oldest = self._newest[-1][2].started_at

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
        return encode_cursor(sort_key, name, True)


def _sort_key(session: Session) -> SortKey:
    return -int(session.started_at * 1000), session_counter(session.id)


def _waiting(session: Session) -> int:
    return 0 if session.peer is None else session.peer.queued_bytes()
