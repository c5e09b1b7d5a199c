"""Sends requests to the message router on behalf of admin callers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from relay.core.sessions.internal_session import InternalSession, helper_identity

if TYPE_CHECKING:
    from relay.admin.dispatcher import Caller
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.wire.message import Message


IDLE_SESSIONS_MAX: Final = 100
"""The maximum number of realms for which an internal session is kept for reuse.

Creating a new session for each request would add 10% to the cost of a push.
"""


class RouterRequester:
    """Submits messages through internal sessions that have the caller's permissions. A node has one instance."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._idle_sessions: dict[str, InternalSession] = {}

    def request(
        self,
        caller: Caller,
        handle: Callable[[Session, Message], object],
        message: Message,
        parts: list[Message] | None = None,
    ) -> Message | Awaitable[Message]:
        """Call ``handle`` with ``message`` and a session that has the permissions of ``caller``. Return the reply.

        If ``parts`` is given, it collects the partial replies before the final one. See ``InternalSession.request``.
        """
        if caller.trace:
            message.fields = {**(message.fields or {}), **caller.trace}

        realm = caller.realm or "default"
        session = self._idle_sessions.pop(realm, None)
        if session is not None and session.identity.permissions is caller.name_permissions:
            session.act_for(None)
        else:
            identity = helper_identity(realm, caller.name_permissions)
            if session is None:
                session = InternalSession(self._hub, identity, is_for_api=True)
            else:
                session.act_for(identity)

        reply = session.request(handle, message, parts)
        if session.is_reusable and len(self._idle_sessions) < IDLE_SESSIONS_MAX:
            self._idle_sessions[realm] = session
        return reply


async def convert_reply[T](convert: Callable[[Message], T], reply: Awaitable[Message]) -> T:
    """Wait for a reply and convert it with ``convert``."""
    return convert(await reply)
