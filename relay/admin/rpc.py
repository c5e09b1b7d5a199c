"""Exposes the admin operations as procedures named ``$admin.NAME``, for clients and the command line.

The call's body is the request, as a JSON or MessagePack object. A session needs a ``call`` permission whose pattern
starts with ``$admin``, such as ``$admin.**`` or ``$admin.session.list``, and the operation runs in that session's
realm. If anonymous sessions are allowed, sessions from this host need no such permission, because they could claim any
identity anyway. A session that was opened with an API key is limited to that key's role.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import TYPE_CHECKING, Any

import attrs

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema.base import Operation, Reply, Request
from relay.admin.schema.catalog import OPERATIONS, PREFIX
from relay.app import Application, Context
from relay.core.authorization import consult_authorizer, require
from relay.wire.trace_context import with_trace_context_of

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable

    from relay.admin.key_sessions import ApiKeySessions
    from relay.core.sessions.session import Session


def add_procedures(application: Application, dispatcher: AdminDispatcher, keys: ApiKeySessions) -> None:
    """Register a procedure for each operation.

    ``Hub.system_procedure_guards`` must contain an access check for ``PREFIX``.
    """
    for operation in OPERATIONS.values():
        if operation.is_streaming:
            application.add_own(f"{PREFIX}.{operation.name}", _make_streaming_procedure(dispatcher, operation, keys))
        else:
            application.add_own(f"{PREFIX}.{operation.name}", _make_procedure(dispatcher, operation, keys))


def _make_procedure(
    dispatcher: AdminDispatcher, operation: Operation[Any, Any], keys: ApiKeySessions
) -> Callable[..., Awaitable[Reply]]:
    async def procedure(ctx: Context, request: Request) -> Reply:
        await _check_session_needs(ctx.session, request)
        reply: Reply = await dispatcher.execute(operation, request, _identify_caller(ctx, keys))
        return reply

    # The application decodes the body according to these annotations.
    procedure.__annotations__ = {"ctx": Context, "request": operation.request}
    return procedure


def _make_streaming_procedure(
    dispatcher: AdminDispatcher, operation: Operation[Any, Any], keys: ApiKeySessions
) -> Callable[..., AsyncGenerator[Reply, None]]:
    async def procedure(ctx: Context, request: Request) -> AsyncGenerator[Reply, None]:
        async with aclosing(dispatcher.start_stream(operation, request, _identify_caller(ctx, keys))) as replies:
            async for reply in replies:
                yield reply

    procedure.__annotations__ = {"ctx": Context, "request": operation.request}
    return procedure


async def _check_session_needs(session: Session, request: Request) -> None:
    """Raise ``RelayError`` if ``request`` would let the session read or change what it could not by itself."""
    for action, name in request.session_needs():
        if action == "call":
            session.hub.system_procedure_guards[name.partition(".")[0]](session, name)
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
