"""Server-sent events: an answer that goes on (https://html.spec.whatwg.org/multipage/server-sent-events.html).

A line that is a comment is sent every so many seconds, so that proxies do not take the connection for dead and the
node notices who is gone.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

import msgspec

from relay.http.message import NO_STORE, Response

BEAT: Final = b":\n\n"
_LINES: Final = re.compile(r"\r\n|\r|\n")


class ServerSentEvent(msgspec.Struct, frozen=True):
    """One event. ``id`` is what a browser that lost the connection names in ``Last-Event-ID``; ``name`` '' is a
    "message"."""

    data: str
    id: str = ""
    name: str = ""
    retry_ms: int | None = None


def encode(event: ServerSentEvent) -> bytes:
    """The lines of an event. Raises ``ValueError`` when id or name have more than one line."""
    if _LINES.search(event.id + event.name) or "\0" in event.id:
        raise ValueError("id and name of an event have one line")
    lines = []
    if event.name:
        lines.append(f"event: {event.name}")
    if event.id:
        lines.append(f"id: {event.id}")
    if event.retry_ms is not None:
        lines.append(f"retry: {event.retry_ms}")
    lines.extend(f"data: {line}" for line in _LINES.split(event.data))
    return "\n".join([*lines, "", ""]).encode()


def events(source: AsyncGenerator[ServerSentEvent, None], beat_s: float = 15.0) -> Response:
    """An answer of what ``source`` gives, for as long as the client listens; ``source`` is closed at its end."""
    headers = [(b"Content-Type", b"text/event-stream"), NO_STORE, (b"X-Accel-Buffering", b"no")]
    return Response(_encoded(source), headers=headers, beat=(beat_s, BEAT))


async def _encoded(source: AsyncGenerator[ServerSentEvent, None]) -> AsyncGenerator[bytes, None]:
    async with aclosing(source) as found:
        yield BEAT  # the head leaves at once: browsers fire "open" with the first bytes
        async for event in found:
            yield encode(event)
