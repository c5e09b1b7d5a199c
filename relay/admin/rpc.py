"""Exposes the admin operations as procedures named ``$admin.NAME``, for clients and the command line.

The call's body is the request, as a JSON or MessagePack object. A session needs a ``call`` permission whose pattern
starts with ``$admin``, such as ``$admin.**`` or ``$admin.session.list``, and it acts in its own realm. If anonymous
sessions are allowed, sessions from this host have access too, since they could claim any identity anyway.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import TYPE_CHECKING, Any

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema.base import Operation, Reply, Request
from relay.admin.schema.catalog import OPERATIONS, PREFIX
from relay.app import Application, Context
from relay.wire.trace_context import continued

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable


def add_procedures(application: Application, dispatcher: AdminDispatcher) -> None:
    """Register a procedure for each operation. The hub must have an access check for ``PREFIX``."""
    for operation in OPERATIONS.values():
        handler = _stream(dispatcher, operation) if operation.follows else _procedure(dispatcher, operation)
        application.add_own(f"{PREFIX}.{operation.name}", handler)


def _procedure(
    dispatcher: AdminDispatcher, operation: Operation[Any, Any]
) -> Callable[..., Awaitable[Reply]]:
    async def procedure(ctx: Context, request: Request) -> Reply:
        reply: Reply = await dispatcher.execute(operation, request, _caller(ctx))
        return reply

    # The application decodes the body according to these annotations.
    procedure.__annotations__ = {"ctx": Context, "request": operation.request}
    return procedure


def _stream(
    dispatcher: AdminDispatcher, operation: Operation[Any, Any]
) -> Callable[..., AsyncGenerator[Reply, None]]:
    async def procedure(ctx: Context, request: Request) -> AsyncGenerator[Reply, None]:
        async with aclosing(dispatcher.follow(operation, request, _caller(ctx))) as replies:
            async for reply in replies:
                yield reply

    procedure.__annotations__ = {"ctx": Context, "request": operation.request}
    return procedure


def _caller(ctx: Context) -> Caller:
    session = ctx.session
    who = f"{session.user or 'nobody'} (session {session.id})"
    return Caller(
        who=who, address=session.peer.address if session.peer else "", realm=session.realm.name,
        trace=continued(None, ctx.message.fields),
    )  # fmt: skip
