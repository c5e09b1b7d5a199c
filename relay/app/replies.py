"""Sends a handler's result to its caller, as one reply or as a stream."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Buffer
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Final, Protocol

import attrs
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from relay.app.arguments import encode
from relay.interfaces import IResponder
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.sessions.session import Session

# After this many replies, a streaming handler pauses for GIVE_WAY_S so that it cannot starve other clients.
REPLIES_PER_TURN_MAX: Final = 64
GIVE_WAY_S: Final = 0.001

# A stream pauses while more than this is queued for its caller. It is well below ``slow.queue_bytes_max``.
QUEUED_BYTES_MAX: Final = 65_536
BEHIND_CHECK_S: Final = 0.02

FORWARDED_CALLER_ID: Final = "worker"
"""The ID of the session that stands in for a caller on another worker. No client's session can have it."""


@attrs.frozen
class Reply:
    """A handler result with an explicit codec (from ``relay.wire.kinds``) and metadata. ``body`` is sent unchanged."""

    body: bytes
    codec: int = kinds.RAW
    metadata: dict[str, str] | None = None

    def __attrs_post_init__(self) -> None:
        if not isinstance(self.codec, int) or not 0 <= self.codec <= 255:
            raise ValueError(f"a codec is a number from 0 to 255, such as kinds.JSON, not {self.codec!r}")


class ReplySender(Protocol):
    """The signature of ``send_reply``."""

    def __call__(self, answer: IResponder, result: Any, codec: int, more: bool = False) -> None: ...


def send_reply(answer: IResponder, result: Any, codec: int, more: bool = False) -> None:
    """Encode ``result`` to suit a caller that has used ``codec``, and send it."""
    if isinstance(result, Reply):
        fields = {kinds.METADATA: result.metadata} if result.metadata else None
        answer.reply(_bytes_of(result.body), result.codec, more, fields)
    else:
        answer.reply(*encode(result, codec), more)


def _bytes_of(body: object) -> bytes:
    """Return the body of a ``Reply`` as exactly ``bytes``, since compiled code takes nothing else."""
    if not isinstance(body, Buffer):
        raise TypeError(f"the body of a Reply must be bytes, not {type(body).__name__}; encode it first")
    return bytes(body)


async def stream_replies(
    generator: AsyncGenerator[Any],
    session: Session,
    answer: IResponder,
    codec: int,
    clock: IReactorTime,
    send: ReplySender = send_reply,
) -> None:
    """Send each yielded value as a progressive reply, then an empty final reply."""
    sent = 0
    async with aclosing(generator) as values:
        async for value in values:
            if answer.done:
                return
            send(answer, value, codec, more=True)
            sent += 1
            if sent % REPLIES_PER_TURN_MAX == 0:
                await deferLater(clock, GIVE_WAY_S)
            while _is_congested(session) and not answer.done:
                await deferLater(clock, BEHIND_CHECK_S)
    answer.reply(b"", kinds.RAW)


def _is_congested(session: Session) -> bool:
    """Return whether the caller is disconnected or has too much data waiting to be sent to it."""
    peer = session.peer
    if peer is None:
        # The caller of a forwarded call is connected to another worker, which limits what waits for it. The session of
        # an API request has no ID, and discards intermediate replies.
        return session.id not in (FORWARDED_CALLER_ID, "")
    return peer.queued_bytes() > QUEUED_BYTES_MAX
