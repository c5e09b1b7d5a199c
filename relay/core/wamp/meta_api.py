"""The WAMP meta procedures: ``wamp.session.*``, ``wamp.registration.*`` and ``wamp.subscription.*``.

Results cover the clients of all nodes, whichever protocol they use. Queries need the ordinary ``call`` permission. To
kill a session, or to remove a callee or subscriber, the caller needs a permission pattern that starts with ``wamp.``.
The pattern ``**`` is not enough, because it is commonly granted to every client. Queries show only what
the caller may see (``relay.core.wamp.meta_visibility``).
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, Literal

import attrs
import msgspec
from twisted.logger import Logger
from zope.interface import implementer

from relay import errors
from relay.core.wamp.crossbar_details import expects_crossbar_messages
from relay.core.wamp.meta_calls import (
    MATCH_POLICIES,
    Handler,
    MetaCall,
    MetaError,
    as_id,
    as_text,
    check_access,
    without_repeats,
)
from relay.core.wamp.meta_crossbar import crossbar_procedures
from relay.core.wamp.meta_directory import Kill, MetaDirectory, Removal
from relay.core.wamp.meta_events import MetaEventPublisher
from relay.core.wamp.meta_objects import Answer, Kind, ObjectSummary, object_details, session_details, spelling_of
from relay.dialects.wamp import payload
from relay.dialects.wamp.match_table import build_entry
from relay.dialects.wamp.uris import ESCAPED, EXACT, VERBATIM, Spelling, wamp_id_of
from relay.interfaces import ILocalProvider, IResponder
from relay.util.coroutines import start_coroutine
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from twisted.python.failure import Failure

    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.router import Router
    from relay.core.sessions.session import Session

log = Logger()

NAMESPACE: Final = "$wamp"


@implementer(ILocalProvider)
class MetaProcedure:
    """Serves one meta procedure by calling ``handler`` with the ``MetaCall`` and the WAMP arguments.

    Clients that expect Crossbar's messages get ``crossbar_handler``, which is None if Crossbar lacks the procedure.
    """

    def __init__(self, handler: Handler, crossbar_handler: Handler | None) -> None:
        self._handler = handler
        self._crossbar_handler = crossbar_handler

    def pull(self, session: Session, message: Message, answer: IResponder) -> None:
        """Decode the WAMP arguments, run the procedure, and reply with its result as JSON."""

        def failed(failure: Failure) -> None:
            log.failure("the meta procedure {name} failed", failure, name=message.name)
            answer.fail(errors.InternalError())

        start_coroutine(self._run(session, message, answer)).addErrback(failed)

    async def _run(self, session: Session, message: Message, answer: IResponder) -> None:
        try:
            args, kwargs = payload.unpack(message)
            values = msgspec.json.decode(args or b"[]")
            options = msgspec.json.decode(kwargs or b"{}")
            result = await self._call_handler(MetaCall(session, message.name), values, options)
            answer.reply(msgspec.json.encode(result), kinds.JSON)
        except errors.RelayError as error:
            answer.fail(error)
        except (TypeError, ValueError, AttributeError) as error:
            answer.fail(errors.BadBody(f"{message.name[1:]}: {error}"))

    async def _call_handler(self, call: MetaCall, values: list[Any], options: dict[str, Any]) -> Answer:
        if expects_crossbar_messages(call.session):
            if self._crossbar_handler is None:
                raise errors.NoProvider(f"there is no procedure {call.name[1:]} (wamp.conventions)", temporary=False)
            return await self._crossbar_handler(call, *values, **options)

        text = ": ".join(str(options[key]) for key in ("reason", "message") if options.get(key))
        keywords = {"text": text} if options else {}
        return await self._handler(call, *values, **keywords)

    def push(self, session: Session, message: Message) -> None:
        """Reject the push, because meta procedures only handle calls."""
        raise errors.Unsupported("this procedure answers calls only; it cannot be pushed to")


@attrs.frozen
class MetaApi:
    """The parts of the meta API that other processes use."""

    directory: MetaDirectory
    events: MetaEventPublisher

    def serve(self, requests: PeerRequests) -> None:
        """Answer the requests of the other processes."""
        self.directory.serve(requests)
        self.events.serve(requests)


def add_procedures(hub: Hub, router: Router) -> MetaApi:
    """Register the meta procedures, their access check and the meta event topics."""
    hub.system_procedure_guards[NAMESPACE] = check_access
    directory = MetaDirectory(hub, router)
    handlers = _SessionProcedures(directory).by_name()
    handlers |= _ObjectProcedures(directory, "registration").by_name("callee")
    handlers |= _ObjectProcedures(directory, "subscription").by_name("subscriber")
    crossbar_handlers = crossbar_procedures(directory, handlers)
    for name, handler in handlers.items():
        hub.local_providers[f"{NAMESPACE}.{name}"] = MetaProcedure(handler, crossbar_handlers.get(name))
    return MetaApi(directory, MetaEventPublisher(hub))


class _SessionProcedures:
    """Implements ``wamp.session.*``."""

    def __init__(self, directory: MetaDirectory) -> None:
        self._directory = directory

    def by_name(self) -> dict[str, Handler]:
        return {
            "session.count": self._count,
            "session.list": self._list_ids,
            "session.get": self._describe,
            "session.kill": self._kill_one,
            "session.kill_by_authid": partial(self._kill_matching, "authid"),
            "session.kill_by_authrole": partial(self._kill_matching, "authrole"),
            "session.kill_all": self._kill_all,
        }

    async def _count(self, call: MetaCall, roles: Iterable[str] | None = None) -> int:
        return len(await self._list_ids(call, roles))

    async def _list_ids(self, call: MetaCall, roles: Iterable[str] | None = None) -> list[int]:
        role_set = None if roles is None else set(roles)
        sessions = await self._directory.list_sessions(call.realm)
        viewer = call.viewer()
        with_role = (session for session in sessions if role_set is None or session.role in role_set)
        return without_repeats(session.id for session in with_role if viewer.sees_session(session.id, session.name))

    async def _describe(self, call: MetaCall, id_: object) -> Answer:
        if id_ == wamp_id_of(call.session.id):
            return session_details(call.session, is_own=True)
        session = await self._directory.describe_session(call.realm, as_id(id_))
        viewer = call.viewer()
        if session is None or not viewer.sees_details(session):
            raise MetaError("no_such_session")
        return msgspec.Raw(session.details)

    async def _kill_one(self, call: MetaCall, id_: object, text: str = "") -> int:
        if id_ == wamp_id_of(call.session.id):
            return 0
        request = Kill(call.realm, "session", as_id(id_), as_text(text), call.session.id)
        if not await self._directory.kill_sessions(request):
            raise MetaError("no_such_session")
        return 1

    async def _kill_matching(
        self, by: Literal["authid", "authrole"], call: MetaCall, value: object, text: str = ""
    ) -> int:
        if not isinstance(value, str):
            return 0
        return await self._directory.kill_sessions(Kill(call.realm, by, value, as_text(text), call.session.id))

    async def _kill_all(self, call: MetaCall, text: str = "") -> int:
        return await self._directory.kill_sessions(Kill(call.realm, "all", "", as_text(text), call.session.id))


class _ObjectProcedures:
    """Implements ``wamp.subscription.*`` or ``wamp.registration.*``."""

    def __init__(self, directory: MetaDirectory, kind: Kind) -> None:
        self._directory = directory
        self._kind: Kind = kind

    def by_name(self, member: str) -> dict[str, Handler]:
        kind = self._kind
        return {
            f"{kind}.list": self._list_ids,
            f"{kind}.lookup": self._look_up,
            f"{kind}.match": self._match,
            f"{kind}.get": self._describe,
            f"{kind}.list_{member}s": self._list_members,
            f"{kind}.count_{member}s": self._count_members,
            f"{kind}.remove_{member}": self._remove_member,
        }

    async def _visible_parts(self, call: MetaCall, id_: int | None = None) -> list[ObjectSummary]:
        parts = await self._directory.list_objects(call.realm, self._kind, id_)
        viewer = call.viewer()
        return [part for part in parts if viewer.sees_target(self._kind, part.target_name)]

    def _require_member_access(self, call: MetaCall, target_names: set[str]) -> None:
        """Raise an error unless the object exists, and the caller may see its members."""
        viewer = call.viewer()
        if not target_names or not all(viewer.sees_target(self._kind, name) for name in target_names):
            raise MetaError(f"no_such_{self._kind}")
        for name in target_names:
            if not viewer.sees_members(self._kind, name):
                raise errors.Denied(f"no permission `presence` for channel {name}")

    async def _list_ids(self, call: MetaCall) -> Answer:
        parts = await self._visible_parts(call)
        return {policy: without_repeats(part.id for part in parts if part.match == policy) for policy in MATCH_POLICIES}

    async def _look_up(self, call: MetaCall, uri: str, options: dict[str, str] | None = None) -> int | None:
        match = (options or {}).get("match", EXACT)
        spelling = spelling_of(call.session)
        id_ = _id_of(str(uri), match, spelling)
        if await self._visible_parts(call, id_):
            return id_

        # The escaped spelling also shows this URI for a name that its clients cannot use, such as one with %2E.
        other_id = _id_of(str(uri), match, VERBATIM)
        if spelling is ESCAPED and other_id != id_:
            if any(part.uri == uri for part in await self._visible_parts(call, other_id)):
                return other_id
        return None

    async def _match(self, call: MetaCall, uri: str) -> Answer:
        spelling = spelling_of(call.session)
        name = spelling.to_name(uri)
        parts = await self._visible_parts(call)
        shown = (EXACT, uri) if spelling is ESCAPED else None  # See ``_look_up``.
        matching = [part for part in parts if part.matches(name) or (part.match, part.uri) == shown]
        # Exact matches come first, then prefixes (longest first), then wildcards.
        matching.sort(key=lambda part: (MATCH_POLICIES.index(part.match), -len(part.uri)))
        ids = without_repeats(part.id for part in matching)
        if not ids:
            return None
        return ids if self._kind == "subscription" else ids[0]

    async def _describe(self, call: MetaCall, id_: object) -> Answer:
        parts = await self._visible_parts(call, as_id(id_))
        if not parts:
            raise MetaError(f"no_such_{self._kind}")
        return object_details(min(parts, key=attrgetter("created_ms")), spelling_of(call.session))

    async def _list_members(self, call: MetaCall, id_: object) -> list[int]:
        members = await self._directory.list_members(call.realm, self._kind, as_id(id_))
        self._require_member_access(call, {member.target_name for member in members})
        return without_repeats(member.id for member in members)

    async def _count_members(self, call: MetaCall, id_: object) -> int:
        parts = await self._directory.list_objects(call.realm, self._kind, as_id(id_))
        self._require_member_access(call, {part.target_name for part in parts})
        return sum(part.member_count for part in parts)

    async def _remove_member(self, call: MetaCall, id_: object, session: object, text: str = "") -> bool:
        request = Removal(call.realm, self._kind, as_id(id_), as_id(session), as_text(text))
        was_removed = await self._directory.remove_member(request)
        if was_removed is not None:
            return was_removed
        exists = await self._directory.list_objects(call.realm, self._kind, request.id)
        raise MetaError("no_such_session" if exists else f"no_such_{self._kind}")


def _id_of(uri: str, match: str, spelling: Spelling) -> int:
    """Return the ID that a subscription or registration for ``uri`` has."""
    try:
        return build_entry(uri, match, spelling).id
    except errors.RelayError:
        # Clients of other protocols can have names that are shown as invalid URIs.
        return wamp_id_of(f"{match} {uri}")
