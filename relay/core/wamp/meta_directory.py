"""Collects a realm's sessions, subscriptions and registrations from all processes, for the meta procedures.

Nothing is stored or exchanged between calls. The results are not filtered by any client's permissions. They leave out
the processes that do not serve these requests.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec
from twisted.internet.defer import Deferred, gatherResults

from relay import errors
from relay.core.realm import procedure_key
from relay.core.wamp.crossbar_details import monitor_details
from relay.core.wamp.meta_objects import (
    Kind,
    MetaObject,
    ObjectSummary,
    registrations,
    session_details,
    subscriptions,
    summarize_object,
)
from relay.dialects.wamp.uris import wamp_id_of
from relay.wire import kinds
from relay.wire.audience import authid_of

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.router import Router
    from relay.core.sessions.session import Session

LIST_SESSIONS: Final = "wamp.list_sessions"
DESCRIBE_SESSION: Final = "wamp.describe_session"
LIST_OBJECTS: Final = "wamp.list_objects"
LIST_OBJECTS_OF: Final = "wamp.list_objects_of"
LIST_MEMBERS: Final = "wamp.list_members"
KILL_SESSIONS: Final = "wamp.kill_sessions"
KILL_AND_LIST: Final = "wamp.kill_and_list"
REMOVE_MEMBER: Final = "wamp.remove_member"

PAGE_BYTES: Final = 1 << 20
"""The size at which an answer is cut, so that it fits into a frame between nodes."""
PAGES_MAX: Final = 32
"""The number of pages that one list may have in one process."""
REQUESTS_MAX: Final = 1000
"""The number of lists that may be awaited at once."""


class SessionSummary(msgspec.Struct, frozen=True):
    """A session. ``name`` is what a ``presence`` permission must cover: its user, or else its ID in relay."""

    id: int
    name: str
    role: str


class SessionDescription(msgspec.Struct, frozen=True):
    """A session with its ``details`` as JSON, as other sessions may see them, and the channels that it has joined.

    Attributes:
        crossbar_details: Its details in Crossbar's form.
    """

    id: int
    name: str
    details: bytes
    channels: list[str]
    role: str
    crossbar_details: bytes


class Member(msgspec.Struct, frozen=True):
    """A subscriber or callee. ``target_name`` is the channel or procedure."""

    id: int
    target_name: str


class Query(msgspec.Struct, frozen=True):
    """A request for a list. ``id`` selects one session or object, and ``after`` is the last ID of the previous page."""

    realm: str
    kind: Kind = "subscription"
    id: int | None = None
    after: int = -1


class Page[RowT](msgspec.Struct, frozen=True):
    """A part of a list, in the order of its IDs."""

    rows: list[RowT]
    has_more: bool


class Kill(msgspec.Struct, frozen=True):
    """A request to close the sessions whose attribute ``by`` has ``value``, except for the caller's own.

    Attributes:
        spared_role: A role whose sessions stay open, or "".
    """

    realm: str
    by: Literal["session", "authid", "authrole", "all"]
    value: int | str
    text: str
    caller: str
    spared_role: str = ""


class Removal(msgspec.Struct, frozen=True):
    """A request to remove a subscriber or callee."""

    realm: str
    kind: Kind
    id: int
    session: int
    text: str


class MetaDirectory:
    """Answers questions about a realm for this process and all others, and carries out changes there.

    Its coroutines raise ``Unavailable`` if a process does not answer. Without other processes, they never wait.
    """

    def __init__(self, hub: Hub, router: Router) -> None:
        self._hub = hub
        self._router = router
        self._request_count = 0

    def serve(self, requests: PeerRequests) -> None:
        """Answer the requests of the other processes."""
        requests.register(LIST_SESSIONS, Query, partial(_page_of, self._local_sessions))
        requests.register(DESCRIBE_SESSION, Query, partial(_page_of, self._local_descriptions))
        requests.register(LIST_OBJECTS, Query, partial(_page_of, self._local_objects))
        requests.register(LIST_OBJECTS_OF, Query, partial(_page_of, self._local_objects_of))
        requests.register(LIST_MEMBERS, Query, partial(_page_of, self._local_members))
        requests.register(KILL_SESSIONS, Kill, self._kill_locally)
        requests.register(KILL_AND_LIST, Kill, self._kill_and_list_locally)
        requests.register(REMOVE_MEMBER, Removal, self._remove_locally)

    # --- all processes ----------------------------------------------------------------------------------------------

    async def list_sessions(self, realm: str) -> list[SessionSummary]:
        """Return the realm's sessions. One that is migrating may appear twice."""
        query = Query(realm)
        return self._local_sessions(query) + await self._collect(LIST_SESSIONS, query, Page[SessionSummary])

    async def describe_session(self, realm: str, id_: int) -> SessionDescription | None:
        """Return the session with this WAMP ID, or None."""
        query = Query(realm, id=id_)
        found = self._local_descriptions(query)
        if not found:
            found = await self._collect(DESCRIBE_SESSION, query, Page[SessionDescription])
        return found[0] if found else None

    async def list_objects(self, realm: str, kind: Kind, id_: int | None = None) -> list[ObjectSummary]:
        """Return each process's part of the subscriptions or registrations, or only of the one with ``id_``."""
        query = Query(realm, kind, id_)
        return self._local_objects(query) + await self._collect(LIST_OBJECTS, query, Page[ObjectSummary])

    async def list_objects_of(self, realm: str, kind: Kind, session: int) -> list[ObjectSummary]:
        """Return the subscriptions or registrations of one session."""
        query = Query(realm, kind, session)
        return self._local_objects_of(query) + await self._collect(LIST_OBJECTS_OF, query, Page[ObjectSummary])

    async def list_members(self, realm: str, kind: Kind, id_: int) -> list[Member]:
        """Return the subscribers or callees of one subscription or registration."""
        query = Query(realm, kind, id_)
        return self._local_members(query) + await self._collect(LIST_MEMBERS, query, Page[Member])

    async def kill_sessions(self, request: Kill) -> int:
        """Close sessions, and return their number."""
        count = self._kill_locally(request)
        if count and request.by == "session":
            return count
        remote_counts: list[int] = await self._change_remotely(KILL_SESSIONS, request, int)
        return count + sum(remote_counts)

    async def kill_and_list_sessions(self, request: Kill) -> list[int]:
        """Close sessions, and return their IDs."""
        ids = self._kill_and_list_locally(request)
        remote_ids = await self._change_remotely(KILL_AND_LIST, request, list[int])
        return ids + [id_ for of_process in remote_ids for id_ in of_process]

    async def remove_member(self, request: Removal) -> bool | None:
        """Remove a subscriber or callee. Return whether that was possible, or None if there is no such member."""
        outcome = self._remove_locally(request)
        if outcome is not None:
            return outcome
        outcomes = await self._change_remotely(REMOVE_MEMBER, request, bool | None)
        return next((outcome for outcome in outcomes if outcome is not None), None)

    async def _change_remotely(self, method: str, request: object, result_type: Any) -> list[Any]:
        requests = self._hub.peer_requests
        if requests is None:
            return []
        return _successes(await requests.call_each(requests.peers(), method, request, result_type))

    async def _collect[RowT](self, method: str, query: Query, page_type: type[Page[RowT]]) -> list[RowT]:
        requests = self._hub.peer_requests
        if requests is None:
            return []
        if self._request_count >= REQUESTS_MAX:
            raise errors.LimitExceeded("too many meta calls are waiting for other nodes; try again", temporary=True)

        self._request_count += 1
        try:
            reads = [_read_pages(requests, peer, method, query, page_type) for peer in requests.peers()]
            results = await gatherResults([Deferred.fromCoroutine(read) for read in reads], consumeErrors=True)
        finally:
            self._request_count -= 1
        return [row for rows in _successes(results) for row in rows]

    # --- this process -----------------------------------------------------------------------------------------------

    def _sessions_in(self, realm_name: str) -> Iterable[Session]:
        realm = self._hub.realms.get(realm_name)
        return () if realm is None else realm.sessions

    def _objects_in(self, realm_name: str, kind: Kind) -> dict[int, MetaObject]:
        realm = self._hub.realms.get(realm_name)
        if realm is None:
            return {}
        return registrations(realm) if kind == "registration" else subscriptions(realm)

    def _local_sessions(self, query: Query) -> list[SessionSummary]:
        return [
            SessionSummary(wamp_id_of(session.id), session.user or session.id, session.identity.known_as)
            for session in self._sessions_in(query.realm)
        ]

    def _local_descriptions(self, query: Query) -> list[SessionDescription]:
        for session in self._sessions_in(query.realm):
            id_ = wamp_id_of(session.id)
            if id_ == query.id:
                details = msgspec.json.encode(session_details(session))
                channels = [subscription.channel.name for subscription in session.subscriptions.values()]
                name = session.user or session.id
                crossbar_details = msgspec.json.encode(monitor_details(session))
                return [SessionDescription(id_, name, details, channels, session.identity.known_as, crossbar_details)]
        return []

    def _local_objects(self, query: Query) -> list[ObjectSummary]:
        meta_objects = self._objects_in(query.realm, query.kind).values()
        return [summarize_object(meta_object) for meta_object in meta_objects if query.id in (None, meta_object.id)]

    def _local_objects_of(self, query: Query) -> list[ObjectSummary]:
        session = next((each for each in self._sessions_in(query.realm) if wamp_id_of(each.id) == query.id), None)
        if session is None:
            return []
        meta_objects = self._objects_in(query.realm, query.kind).values()
        return [summarize_object(meta_object) for meta_object in meta_objects if session in meta_object.sessions]

    def _local_members(self, query: Query) -> list[Member]:
        meta_object = None if query.id is None else self._objects_in(query.realm, query.kind).get(query.id)
        if meta_object is None:
            return []
        return [Member(wamp_id_of(session.id), meta_object.target.name) for session in meta_object.sessions]

    def _kill_locally(self, request: Kill) -> int:
        return len(self._kill_and_list_locally(request))

    def _kill_and_list_locally(self, request: Kill) -> list[int]:
        others = [session for session in self._sessions_in(request.realm) if session.id != request.caller]
        selected = [session for session in others if _is_selected(session, request) and not session.is_in_process]
        for session in selected:
            session.close(kinds.KICKED, request.text)
        return [wamp_id_of(session.id) for session in selected]

    def _remove_locally(self, request: Removal) -> bool | None:
        meta_object = self._objects_in(request.realm, request.kind).get(request.id)
        if meta_object is None:
            return None
        member = next((session for session in meta_object.sessions if wamp_id_of(session.id) == request.session), None)
        if member is None:
            return None

        name = meta_object.target.name
        if member.is_in_process:
            # Such code registers and subscribes only when it starts, so the loss would last until the node restarts.
            raise errors.Denied(f"this {request.kind} belongs to a component or plugin; remove that from the node")
        if request.kind == "registration":
            return self._router.procedures.revoke(member, procedure_key(name, meta_object.prefix), request.text)
        reason = errors.Denied(request.text or "the subscription was revoked")
        return self._router.channels.revoke(member, name, reason, meta_object.prefix)


def _is_selected(session: Session, request: Kill) -> bool:
    if session.identity.known_as == request.spared_role:
        return False
    match request.by:
        case "session":
            return wamp_id_of(session.id) == request.value
        case "authid":
            return authid_of(session.user, session.id) == request.value
        case "authrole":
            return session.identity.known_as == request.value
        case "all":
            return True


def _page_of(list_rows: Callable[[Query], list[Any]], query: Query) -> Page[Any]:
    remaining = sorted((row for row in list_rows(query) if row.id > query.after), key=attrgetter("id"))
    size = 0
    for count, row in enumerate(remaining):
        if size >= PAGE_BYTES:
            return Page(remaining[:count], has_more=True)
        size += len(msgspec.msgpack.encode(row))
    return Page(remaining, has_more=False)


async def _read_pages(
    requests: PeerRequests, peer: int, method: str, query: Query, page_type: Any
) -> list[Any] | errors.RelayError:
    """Return one process's whole list, or the error, as ``PeerRequests.call_each`` does."""
    rows: list[Any] = []
    for _ in range(PAGES_MAX):
        try:
            page = await requests.call(peer, method, query, page_type)
        except errors.RelayError as error:
            return error
        rows += page.rows
        if not page.has_more:
            return rows
        query = msgspec.structs.replace(query, after=rows[-1].id)
    return errors.LimitExceeded("another node's list is too long for the meta API; use the admin API, which has pages")


def _successes(results: list[Any]) -> list[Any]:
    """Return the results of the processes that serve the request, and raise the first error of any other kind."""
    known = [result for result in results if not isinstance(result, errors.NotFound)]
    for result in known:
        if isinstance(result, errors.RelayError):
            raise result
    return known
