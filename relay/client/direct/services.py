"""Opens a conversation with the client that offers one of relay's own services: a forwarded port, or receiving files.

An application that accepts every invitation also accepts those for a service. The node therefore looks up the provider
before it invites anybody. If no provider answers in time, any client may accept. So the caller checks who has answered,
and invites again without that session.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from relay import errors
from relay.client.api import RING_S, Client
from relay.wire.signaling import SKIPPED_SESSIONS_MAX, service_key

if TYPE_CHECKING:
    from relay.client.direct.conversation import Direct


LOOKUP_S: Final = 1.5
"""The timeout for looking up an absent provider, and also the pause before each lookup."""


async def reach_service[T](
    client: Client,
    user: str,
    info: dict[str, Any],
    start: Callable[[Direct], Awaitable[T | None]],
    *,
    skipped: list[str],
    device: str = "",
) -> T:
    """Invite the clients of ``user`` until the provider of a service accepts, and return the result of ``start``.

    Args:
        info: Names the service in the invitation.
        start: Starts to use the service, or returns None if the client that has accepted does not provide it.
        skipped: The sessions not to invite. Those that ``start`` rejects are appended.

    Raises:
        Refused: If no client offers the service to this user.
        RelayError: If the user cannot be invited.
    """
    conversations = client._conversations
    while len(skipped) <= SKIPPED_SESSIONS_MAX:
        direct = await conversations.call({"user": user, "device": device, "info": info, "skip": skipped}, RING_S)
        result = None
        try:
            result = await start(direct)
        finally:
            if result is None:
                direct.abort()
        if result is not None:
            return result
        skipped.append(direct.session)
    raise errors.Refused(f"only other programs of {user} have accepted the invitation")


async def wait_for_provider(client: Client, user: str, info: dict[str, Any], device: str = "") -> None:
    """Wait until a client of ``user`` says that it offers a service, or until this client is closed."""
    while client.state != "closed":
        await asyncio.sleep(LOOKUP_S)
        with suppress(errors.RelayError):  # An invitation reports why the provider cannot be reached.
            await client._conversations.find_provider(user, service_key(info), device=device, timeout_s=LOOKUP_S)
            return


async def race[T](*coroutines: Coroutine[Any, Any, T]) -> T:
    """Run the coroutines until one ends, and cancel the others. Return its result, or raise its error.

    If several end together, the one that is listed first counts.
    """
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_all(*tasks)
    done = {min(done, key=tasks.index)}
    del tasks  # A task holds its error, whose traceback will refer to this frame.
    return done.pop().result()


async def cancel_all(*tasks: asyncio.Task[Any]) -> None:
    """Cancel the tasks whose results are no longer needed, and wait until they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
