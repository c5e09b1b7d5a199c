"""Builds responses that stream server-sent events (https://html.spec.whatwg.org/multipage/server-sent-events.html).

A comment line is sent periodically, so that proxies keep the connection open and the node detects lost clients.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

import msgspec

from relay.http.message import NO_STORE, Response

HEARTBEAT: Final = b":\n\n"
_LINES: Final = re.compile(r"\r\n|\r|\n")


class ServerSentEvent(msgspec.Struct, frozen=True):
    """A server-sent event.

    Attributes:
        id: The value that a reconnecting browser sends as ``Last-Event-ID``.
        name: The event type. Browsers treat "" as "message".
    """

    data: str
    id: str = ""
    name: str = ""
    retry_ms: int | None = None


def encode(event: ServerSentEvent) -> bytes:
    """Encode an event. Raises ``ValueError`` if its ID or name contains a line break."""
    if _LINES.search(event.id + event.name) or "\0" in event.id:
        raise ValueError("an event's id and name must each be a single line")
    lines = []
    if event.name:
        lines.append(f"event: {event.name}")
    if event.id:
        lines.append(f"id: {event.id}")
    if event.retry_ms is not None:
        lines.append(f"retry: {event.retry_ms}")
    lines.extend(f"data: {line}" for line in _LINES.split(event.data))
    return "\n".join([*lines, "", ""]).encode()


def events(source: AsyncGenerator[ServerSentEvent], heartbeat_s: float = 15.0) -> Response:
    """Build a response that streams the events from ``source``.

    ``source`` is closed when it ends or the client disconnects.
    """
    headers = [(b"Content-Type", b"text/event-stream"), NO_STORE, (b"X-Accel-Buffering", b"no")]
    return Response(_encoded(source), headers=headers, heartbeat=(heartbeat_s, HEARTBEAT))


async def _encoded(source: AsyncGenerator[ServerSentEvent]) -> AsyncGenerator[bytes]:
    async with aclosing(source):
        yield HEARTBEAT  # Send something at once: browsers fire "open" only when the first bytes arrive.
        async for event in source:
            yield encode(event)
