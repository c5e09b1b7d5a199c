"""The meta procedures with the parameters and results of Crossbar.io, for ``wamp.conventions: crossbar-exact``.

They are built on the standard ones, and check the same permissions. Like Crossbar's, they neither show nor kill the
sessions that have the role ``trusted``. The names of their parameters are the keywords that clients use.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final, Literal

import msgspec

from relay import errors
from relay.core.wamp.meta_calls import MATCH_POLICIES, Handler, MetaCall, MetaError, as_id, as_text, without_repeats
from relay.core.wamp.meta_directory import Kill, MetaDirectory, SessionDescription
from relay.core.wamp.meta_objects import Answer, Kind
from relay.dialects.wamp.crossbar import TRUSTED_ROLE

DEFAULT_REASON: Final = "wamp.close.normal"


def crossbar_procedures(directory: MetaDirectory, standard: Mapping[str, Handler]) -> dict[str, Handler]:
    """Return the handlers by name, given those of the standard procedures."""
    sessions = _SessionProcedures(directory)
    return {
        **sessions.by_name(),
        **_ObjectProcedures(directory, standard, sessions, "registration").by_name("callee", "procedure"),
        **_ObjectProcedures(directory, standard, sessions, "subscription").by_name("subscriber", "topic"),
    }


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
            "session.kill_by_authid": _with_keywords(partial(self._kill_matching, "authid"), "authid"),
            "session.kill_by_authrole": _with_keywords(partial(self._kill_matching, "authrole"), "authrole"),
        }

    async def find_visible(self, call: MetaCall, session_id: object) -> SessionDescription:
        """Return a session that the caller may see, or raise WAMP's error."""
        session = await self._directory.describe_session(call.realm, as_id(session_id))
        if session is None or session.role == TRUSTED_ROLE or not call.viewer().sees_details(session):
            raise MetaError("no_such_session")
        return session

    async def _count(self, call: MetaCall, filter_authroles: list[str] | None = None) -> int:
        return len(await self._list_ids(call, filter_authroles))

    async def _list_ids(self, call: MetaCall, filter_authroles: list[str] | None = None) -> list[int]:
        roles = None if filter_authroles is None else set(filter_authroles)
        sessions = await self._directory.list_sessions(call.realm)
        viewer = call.viewer()
        selected = [each for each in sessions if each.role != TRUSTED_ROLE and (roles is None or each.role in roles)]
        return without_repeats(each.id for each in selected if viewer.sees_session(each.id, each.name))

    async def _describe(self, call: MetaCall, session_id: object) -> Answer:
        session = await self.find_visible(call, session_id)
        is_detailed = call.viewer().sees_connection(session.id)
        return msgspec.Raw(session.crossbar_details if is_detailed else session.details)

    async def _kill_one(
        self, call: MetaCall, session_id: object, reason: str | None = None, message: str | None = None
    ) -> None:
        request = Kill(
            call.realm, "session", as_id(session_id), _explain(reason, message), call.session.id, TRUSTED_ROLE
        )
        if not await self._directory.kill_sessions(request):
            raise MetaError("no_such_session")

    async def _kill_matching(
        self,
        by: Literal["authid", "authrole"],
        call: MetaCall,
        value: object,
        reason: str | None = None,
        message: str | None = None,
    ) -> list[int]:
        if not isinstance(value, str):
            raise TypeError(f"the {by} must be a string")
        request = Kill(call.realm, by, value, _explain(reason, message), call.session.id, TRUSTED_ROLE)
        return await self._directory.kill_and_list_sessions(request)


class _ObjectProcedures:
    """Implements ``wamp.subscription.*`` or ``wamp.registration.*``."""

    def __init__(
        self, directory: MetaDirectory, standard: Mapping[str, Handler], sessions: _SessionProcedures, kind: Kind
    ) -> None:
        self._directory = directory
        self._standard = standard
        self._sessions = sessions
        self._kind: Kind = kind

    def by_name(self, member: str, uri_keyword: str) -> dict[str, Handler]:
        kind = self._kind
        first_keywords = {"lookup": uri_keyword, "match": uri_keyword}
        first_keywords |= dict.fromkeys(("get", f"list_{member}s", f"count_{member}s"), f"{kind}_id")
        handlers = {
            f"{kind}.{name}": _with_keywords(self._standard[f"{kind}.{name}"], keyword)
            for name, keyword in first_keywords.items()
        }
        remove = partial(self._remove_member, self._standard[f"{kind}.remove_{member}"])
        handlers[f"{kind}.remove_{member}"] = _with_keywords(remove, f"{kind}_id", f"{member}_id")
        handlers[f"{kind}.list"] = self._list_ids
        return handlers

    async def _list_ids(self, call: MetaCall, session_id: object = None) -> Answer:
        if not session_id:
            return await self._standard[f"{self._kind}.list"](call)
        session = await self._sessions.find_visible(call, session_id)
        parts = await self._directory.list_objects_of(call.realm, self._kind, session.id)
        viewer = call.viewer()
        visible = [part for part in parts if viewer.sees_members(self._kind, part.target_name)]
        return {
            policy: without_repeats(part.id for part in visible if part.match == policy) for policy in MATCH_POLICIES
        }

    async def _remove_member(
        self, remove: Handler, call: MetaCall, id_: object, session_id: object, reason: str | None = None
    ) -> None:
        try:
            was_removed = await remove(call, id_, session_id, reason or "")
        except MetaError:
            exists = await self._directory.describe_session(call.realm, as_id(session_id)) is not None
            raise MetaError(f"no_such_{self._kind}" if exists else "no_such_session") from None
        if not was_removed:
            raise errors.Unsupported(f"the client cannot be told that its {self._kind} has ended; kill its session")


def _with_keywords(handler: Handler, *keywords: str) -> Handler:
    """Return a handler whose first parameters can also be passed by these keywords."""

    async def bind(call: MetaCall, /, *args: object, **kwargs: object) -> Answer:
        missing = keywords[len(args) :]
        if not all(keyword in kwargs for keyword in missing):
            raise TypeError(f"the arguments must begin with {' and '.join(keywords)}")
        values = [kwargs.pop(keyword) for keyword in missing]
        return await handler(call, *args, *values, **kwargs)

    return bind


def _explain(reason: str | None, message: str | None) -> str:
    """Return the text from which a killed session's GOODBYE is built."""
    return f"{as_text(reason or DEFAULT_REASON)}: {as_text(message or '')}"
