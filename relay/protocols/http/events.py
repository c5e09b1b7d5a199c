"""The ``GET /events`` endpoint, which lets plain HTTP clients subscribe to channels.

    curl -N 'localhost:8080/events?channel=room.*&channel=news'

The ``format`` parameter selects the response:
    events: Server-sent events. Events without a name are publications. Named events, such as ``gap``, report on the
        stream itself.
    lines: The same events as lines of JSON. ``Accept: application/x-ndjson`` also selects this.
    poll: One JSON object that lists the available events. If there are none, the request waits for up to ``wait_s``
        seconds.

To resume, a client sends the last event's ID in the ``Last-Event-ID`` header (as browsers do) or in the ``since``
parameter. The publications that it missed are sent first. If some of them are no longer stored, the client also
receives a ``gap`` event, as it does when its node may have missed publications.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qsl

import msgspec

from relay.core.identity import Identity, UnverifiedToken
from relay.errors import RelayError
from relay.http.message import JSON, NO_STORE, Headers, HttpError, Response, RouteLimits
from relay.http.query import known_parameters
from relay.http.request import Request
from relay.http.site import Route
from relay.protocols.http.event_stream import (
    EVENTS,
    FORMATS,
    LINES,
    NDJSON,
    POLL,
    EventStreamProtocol,
    EventStreamRequest,
    Refusal,
)
from relay.protocols.http.streaming import (
    checked_cors_headers,
    encode_stream_head,
    long_poll,
    pending_connection_of,
    preflight,
    streaming_response,
)
from relay.wire.control import SAFE_INTEGER_MAX
from relay.wire.handshake import EPOCH_MAX, Position

PATH: Final = "/events"
FIELDS: Final = ("channel", "format", "last", "retained", "since", "subscription_token", "ticket", "wait_s")
POLYFILL_IDS: Final = ("lastEventId", "evs_last_event_id")
"""The parameters in which EventSource polyfills send the last event ID, because they cannot always set a header."""
REPEATED: Final = ("channel", "subscription_token")
FIELDS_MAX: Final = 1000
LAST_ID: Final = b"last-event-id"
TRUE: Final = ("", "1", "true", "yes")
EPOCH: Final = re.compile(r'[^\x00-\x1f"\\]*')
"""Matches a valid epoch, which is the part of an event ID that identifies a channel's history.

The epoch may be sent back to the client, so it must be safe both in an SSE line and in a JSON string.
"""
FALSE: Final = ("0", "false", "no")

Identify = Callable[[Request], Identity | UnverifiedToken | Awaitable[Identity | UnverifiedToken]]
"""Authenticates a request. It returns either an identity or a client token that the core must still verify.

The token is "" if the request has no credentials.
"""


class EventsEndpoint:
    """Serves ``/events`` on one listener.

    ``refusal`` builds the response for a ``RelayError``, and ``refused`` builds the response for an ``HttpError``.
    """

    def __init__(self, identify: Identify, refusal: Refusal, refused: Callable[[HttpError], Response]) -> None:
        self._identify = identify
        self._refusal = refusal
        self._refused = refused

    def routes(self) -> list[Route]:
        """Return the endpoint's HTTP routes."""
        limits = RouteLimits(answer_s=None)
        return [
            Route("GET", PATH, self._handle_request, limits, self._refused),
            Route("OPTIONS", PATH, preflight, limits, self._refused),
        ]

    async def _handle_request(self, request: Request) -> Response:
        headers = checked_cors_headers(request)
        try:
            return await self._subscribe(request, headers)
        except HttpError as refused:
            # Without the CORS headers, a cross-origin page could not read the error.
            raise HttpError(refused.status, refused.message, [*refused.headers, *headers]) from None

    async def _subscribe(self, request: Request, headers: Headers) -> Response:
        listener_context = pending_connection_of(request).listener_context
        settings = listener_context.listener.http
        options = parse_request(request, settings.event_channels_max, settings.poll_s_max)

        credential = self._identify(request)
        if not isinstance(credential, Identity | UnverifiedToken):
            credential = await credential

        content_type = FORMATS[options.format != EVENTS].content_type
        if request.method == "HEAD":
            return Response(headers=[(b"Content-Type", content_type), NO_STORE, *headers])

        def refusal(error: RelayError) -> Response:
            response = self._refusal(error)
            response.headers = [*response.headers, *headers]
            return response

        start = b"" if options.format == POLL else encode_stream_head(content_type, headers)
        adapter = EventStreamProtocol(listener_context, options, credential, start, refusal)
        if options.format == POLL:
            return await self._poll(request, adapter, options, headers)
        return streaming_response(request, adapter)

    async def _poll(
        self, request: Request, adapter: EventStreamProtocol, options: EventStreamRequest, headers: Headers
    ) -> Response:
        """Answer a long poll with the available events and the position from which to continue."""
        lines = await long_poll(request, adapter, options.wait_s)
        error = adapter.refused or adapter.error
        if error is not None and not lines:
            return adapter.refusal(error)
        body = b'{"events":[%b],"next":%b}\n' % (b",".join(lines.splitlines()), msgspec.json.encode(adapter.event_id))
        return Response(body, headers=[JSON, NO_STORE, *headers])


def parse_request(request: Request, channels_max: int, wait_s_max: float) -> EventStreamRequest:
    """Parse the request's query. Raise an ``HttpError`` that names any invalid parameter."""
    try:
        pairs = parse_qsl(request.query, keep_blank_values=True, errors="strict", max_num_fields=FIELDS_MAX)
    except ValueError as error:
        raise HttpError(HTTPStatus.BAD_REQUEST, f"the query cannot be read: {error}") from None

    polyfill_ids = [value for name, value in pairs if name in POLYFILL_IDS and value]
    pairs = known_parameters([(name, value) for name, value in pairs if name not in POLYFILL_IDS], FIELDS)
    channels = tuple(dict.fromkeys(value for name, value in pairs if name == "channel"))
    single_valued = [(name, value) for name, value in pairs if name not in REPEATED]
    params = dict(single_valued)
    if len(params) < len(single_valued):
        raise _invalid("only channel and subscription_token may be given more than once")
    if not channels:
        raise _invalid("channel is required: /events?channel=news, or a pattern: /events?channel=room.*")
    if len(channels) > channels_max:
        raise _invalid(f"at most {channels_max} channels in one request (http.event_channels_max)")

    tokens = tuple(value for name, value in pairs if name == "subscription_token")
    if len(tokens) > len(channels):
        raise _invalid("give at most one subscription_token for each channel, in the same order")

    format_name = params.get("format") or (LINES if NDJSON in request.all(b"accept") else EVENTS)
    if format_name not in (EVENTS, LINES, POLL):
        raise _invalid(f"format must be events, lines or poll, not {format_name!r}")

    last_id = request.all(LAST_ID).decode("latin-1")
    if not last_id:
        last_id = polyfill_ids[-1] if polyfill_ids else params.get("since", "")

    retained = params.get("retained", "0").lower()
    if retained not in (*TRUE, *FALSE):
        raise _invalid(f"retained must be true or false, not {retained!r}")

    return EventStreamRequest(
        channels=channels,
        since=parse_event_id(last_id, len(channels)),
        last=int(_parse_number("last", params.get("last", "0"))),
        retained=retained in TRUE,
        format=format_name,
        tokens=tokens,
        wait_s=min(_parse_number("wait_s", params.get("wait_s", str(wait_s_max))), wait_s_max),
    )


def parse_event_id(last_id: str, count: int) -> tuple[Position | None, ...]:
    """Parse an event ID into a position for each of ``count`` channels. Raise ``HttpError`` if it is invalid."""
    positions: list[Position | None] = []
    parts = last_id.split(",") if last_id else []
    for part in parts[: count + 1]:
        offset, dash, epoch = part.strip().partition("-")
        valid = offset.isdecimal() and dash and len(offset) < 17 and len(epoch) <= EPOCH_MAX and EPOCH.fullmatch(epoch)
        if not part.strip():
            positions.append(None)
        elif valid and int(offset) <= SAFE_INTEGER_MAX:
            positions.append(Position(int(offset), epoch))
        else:
            raise _invalid(f"{part!r} is not a valid event id, such as 17-9f3a; omit it to start afresh")

    if len(positions) > count:
        raise _invalid("the id of the last event has more channels than the request: request the same channels")
    return (*positions, *[None] * (count - len(positions)))


def _parse_number(name: str, text: str) -> float:
    try:
        number = float(text)
    except ValueError:
        number = -1.0
    if not 0 <= number <= SAFE_INTEGER_MAX:
        raise _invalid(f"{name} must be a non-negative number, not {text!r}")
    return number


def _invalid(text: str) -> HttpError:
    return HttpError(HTTPStatus.UNPROCESSABLE_ENTITY, text)
