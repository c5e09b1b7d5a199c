"""Exposes the admin operations as procedures named ``$admin.NAME``, for clients and the command line.

The call's body is the request, as a JSON or MessagePack object. A session needs a ``call`` permission whose pattern
starts with ``$admin``, such as ``$admin.**`` or ``$admin.session.list``, and the operation runs in that session's
realm. If anonymous sessions are allowed, sessions from this host need no such permission, because they could claim any
identity anyway. A session that was opened with an API key is limited to that key's role.
"""

from __future__ import annotations

from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import attrs

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.monitoring.trace_access import masked, needs_to_read
from relay.admin.schema.base import Operation, Reply, Request, SessionNeed
from relay.admin.schema.catalog import OPERATIONS, PREFIX
from relay.admin.schema.messages import request_decoder
from relay.admin.schema.traces import TraceShown
from relay.app import Application, Context
from relay.core.authorization import require
from relay.core.external_authorization import consult_authorizer
from relay.errors import RelayError, Unsupported
from relay.wire.trace_context import with_trace_context_of

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable

    from relay.admin.key_sessions import ApiKeySessions
    from relay.core.sessions.session import Session

DECISIONS_MAX: Final = 1000
"""The most decisions that a session's trace remembers. Other clients choose the names that they are about."""


def add_procedures(application: Application, dispatcher: AdminDispatcher, keys: ApiKeySessions) -> None:
    """Register a procedure for each operation.

    ``Hub.system_procedure_guards`` must contain an access check for ``PREFIX``.
    """
    for operation in OPERATIONS.values():
        make_procedure = _make_streaming_procedure if operation.is_streaming else _make_procedure
        procedure = make_procedure(dispatcher, operation, keys)
        application.add_own(f"{PREFIX}.{operation.name}", procedure, partial(_decode_json, operation.request))


def _decode_json(request_type: type[Request], body: bytes) -> Request:
    request: Request = request_decoder(request_type).decode(body)
    return request


def _make_procedure(
    dispatcher: AdminDispatcher, operation: Operation[Any, Any], keys: ApiKeySessions
) -> Callable[..., Awaitable[Reply]]:
    async def procedure(ctx: Context, request: Request) -> Reply:
        await _check_session_needs(ctx.session, request.session_needs())
        reply: Reply = await dispatcher.execute(operation, request, _identify_caller(ctx, keys))
        return reply

    # The application decodes the body according to these annotations.
    procedure.__annotations__ = {"ctx": Context, "request": operation.request}
    return procedure


def _make_streaming_procedure(
    dispatcher: AdminDispatcher, operation: Operation[Any, Any], keys: ApiKeySessions
) -> Callable[..., AsyncGenerator[Reply]]:
    async def procedure(ctx: Context, request: Request) -> AsyncGenerator[Reply]:
        trace_filter = _TraceFilter(ctx.session)
        async with aclosing(dispatcher.start_stream(operation, request, _identify_caller(ctx, keys))) as replies:
            async for reply in replies:
                yield await trace_filter.apply(reply) if isinstance(reply, TraceShown) else reply

    procedure.__annotations__ = {"ctx": Context, "request": operation.request}
    return procedure


class _TraceFilter:
    """Masks the traces of calls whose arguments a session could not read by itself.

    Decisions last until the session's identity changes. Asking the authorizer about every trace could continue forever,
    because whatever it does to answer is traced too.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._identity = session.identity
        self._decisions: dict[tuple[SessionNeed, ...], bool] = {}

    async def apply(self, trace: TraceShown) -> TraceShown:
        """Return what the session may see of ``trace``."""
        session = self._session
        if session.identity is not self._identity or len(self._decisions) >= DECISIONS_MAX:
            self._identity = session.identity
            self._decisions.clear()

        key_groups = [group.name for group in session.hub.config.key_groups]
        needs = tuple(needs_to_read(trace.name, key_groups))
        if needs not in self._decisions:
            try:
                await _check_session_needs(session, needs)
            except RelayError:
                self._decisions[needs] = False
            else:
                self._decisions[needs] = True
        return trace if self._decisions[needs] else masked(trace)


async def _check_session_needs(session: Session, needs: Iterable[SessionNeed]) -> None:
    """Raise ``RelayError`` unless the session may do all of ``needs`` by itself."""
    for action, name in needs:
        if action == "call":
            guard = session.hub.system_procedure_guards.get(name.partition(".")[0])
            if guard is None:
                raise Unsupported(f"this node does not provide {name}")
            guard(session, name)
            await consult_authorizer(session, action, "procedure", name)
        else:
            require(session.identity.permissions, action, "channel", name)
            await consult_authorizer(session, action, "channel", name)


def _identify_caller(ctx: Context, keys: ApiKeySessions) -> Caller:
    session = ctx.session
    caller = keys.caller_of(session.identity) or Caller(name=session.user or "nobody", realm=session.realm.name)
    return attrs.evolve(
        caller,
        name=f"{caller.name} (session {session.id})",
        address=session.peer.address if session.peer else "",
        trace=with_trace_context_of(None, ctx.message.fields),
    )
