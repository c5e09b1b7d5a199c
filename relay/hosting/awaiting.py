"""The coroutines through which an ``Entry`` waits for the application's code.

This module must not be compiled, because asyncio, anyio and ``relay.hosting.stacks`` inspect a coroutine's frame.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import TYPE_CHECKING, Any

from relay.hosting.invocation import current_invocation

if TYPE_CHECKING:
    from relay.hosting.entry import Entry


async def wait_for(awaitable: Awaitable[Any]) -> Any:
    """Turn any awaitable into a coroutine."""
    return await awaitable


async def call_and_wait(function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
    """Call ``function``, and wait for its result if that is awaitable."""
    result = function(*args)
    return await result if isinstance(result, Awaitable) else result


async def run_inline(entry: Entry, function: Callable[..., Awaitable[Any]], *args: Any, context: Context) -> None:
    """Call ``function`` as a part of the awaiting coroutine or task, and discard its outcome.

    A loop that handles a backlog uses this, since a task for each item would take an iteration of the event loop.
    """
    coroutine = call_and_wait(function, args)
    try:
        awaited = context.run(coroutine.send, None)
    except StopIteration:
        return
    except BaseException as error:  # noqa: BLE001 - it ends only this call
        entry.report_if_unexpected(error, context)
        return
    invocation = context.run(current_invocation)
    assert invocation is not None
    await invocation.continue_inline(coroutine, awaited, context)
