"""Encodes the response to ``GET /events`` (``relay.protocols.http.events``) as server-sent events or JSON lines.

An event's ID holds the client's position in each requested channel that stores a history of its messages. The positions
are separated by commas, and are in the same order as the channels in the request. Each position consists of an offset
and an epoch, which identifies the history. For example, ``17-9f3a,,4-77c0`` means offset 17 in the first channel, no
position in the second, and offset 4 in the third.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec
from msgspec import UNSET, Raw

from relay import errors
from relay.core.identity import Identity, UnverifiedToken
from relay.core.rpc.pending_calls import error_of
from relay.dialects.base import ListenerSettings, SharedEncoding
from relay.dialects.http_streaming import HttpStreamProtocol
from relay.dialects.payloads import require_json
from relay.http.message import Response
from relay.http.response_writer import encode_response_head
from relay.http.sse import HEARTBEAT, ServerSentEvent, encode
from relay.wire import kinds, names
from relay.wire.handshake import Goodbye, Login, Position, Subscribed, SubscribeOptions, read, write
from relay.wire.message import Message

EVENTS: Final = "events"
LINES: Final = "lines"
POLL: Final = "poll"
NDJSON: Final = b"application/x-ndjson"
BUFFERED_BYTES_MAX: Final = 1_048_576
"""The limit on the events that are buffered until all subscriptions have been confirmed.

If it is exceeded, the response starts without waiting for the remaining confirmations.
"""

Refusal = Callable[[errors.RelayError], Response]
"""Converts an error to an HTTP response."""


class EventStreamRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The parsed query of a request.

    Attributes:
        since: A starting position, or None, for each of ``channels``.
        tokens: The subscription tokens, in the same order as ``channels``. There may be fewer tokens than channels.
    """

    channels: tuple[str, ...]
    since: tuple[Position | None, ...] = ()
    tokens: tuple[str, ...] = ()
    last: int = 0
    retained: bool = False
    format: str = EVENTS
    wait_s: float


class EventPayload(msgspec.Struct, omit_defaults=True):
    """An event's JSON, with the HTTP API's field names. A direct message sets ``push`` instead of ``channel``."""

    channel: str = ""
    push: str = ""
    offset: int = 0
    at_ms: int = 0
    user: str = ""
    session: str = ""
    retained: bool = False
    body: Any = UNSET
    text: Any = UNSET
    data: Any = UNSET
    codec: str = ""
    metadata: dict[str, str] = {}
    tags: dict[str, str] = {}
    traceparent: str = ""


def json_line_of(message: Message) -> bytes:
    """Encode a publication or a direct message (push) as one line of JSON."""
    get = message.get
    sender = message.sender
    payload = EventPayload(
        offset=get(kinds.OFFSET, 0),
        at_ms=get(kinds.ACCEPTED_AT, 0),
        retained=bool(message.flags & kinds.RETAINED),
        user=get(kinds.FROM_USER, "") if sender is None else sender.user,
        session=get(kinds.FROM_SESSION, "") if sender is None else sender.session,
        metadata=get(kinds.METADATA, {}),
        tags=get(kinds.TAGS, {}),
        traceparent=get(kinds.TRACEPARENT, ""),
    )
    if message.kind == kinds.EVENT:
        payload.channel = message.name
    else:
        payload.push = message.name

    body = message.body
    codec = message.codec
    try:
        if codec in (kinds.JSON, kinds.WAMP) and body:
            # Newlines separate events. Valid JSON has them only between tokens, so they can be replaced.
            payload.body = Raw(require_json(body).replace(b"\n", b" ").replace(b"\r", b" "))
        elif codec == kinds.TEXT:
            payload.text = body.decode()
        elif body:
            payload.data = body
            payload.codec = kinds.CODECS.get(codec, str(codec))
    except errors.BadBody, UnicodeDecodeError:  # the body does not match its codec, so send it as bytes
        payload.data = body
        payload.codec = "raw"
    return msgspec.json.encode(payload)


class EncodedEvent(SharedEncoding):
    """A message encoded once for all ``/events`` clients.

    Attributes:
        event_id: The event's position in the channel's history, or "".
        previous_id: The position of a client for which this is the next event, or None.
        frames_with_id: The encoded event for such a client if it has no other channel, by the number of the format.
    """

    def __init__(self, message: Message) -> None:
        super().__init__(message)
        self.event_id = ""
        self.previous_id: str | None = None
        self.frames_with_id: dict[int, bytes] = {}
        self.data = b""
        if message.kind in (kinds.EVENT, kinds.PUSH):
            offset = message.get(kinds.OFFSET)
            if offset:
                epoch = message.get(kinds.EPOCH, "")
                self.event_id = f"{offset}-{epoch}"
                if not message.flags & kinds.RETAINED:
                    self.previous_id = f"{offset - 1}-{epoch}"
            elif message.kind == kinds.EVENT:
                self.name = message.name
            self.data = json_line_of(message)

    def frame(self, number: int) -> bytes:
        return FORMATS[number].event(self.data)


class SseFormat:
    """Formats a stream as server-sent events."""

    number = 0
    content_type = b"text/event-stream"
    heartbeat = HEARTBEAT

    def event(self, data: bytes) -> bytes:
        """Encode an event."""
        return encode(ServerSentEvent(data.decode()))

    def with_id(self, event_id: str, event: bytes) -> bytes:
        """Add ``event_id`` to an encoded event."""
        return b"id: %b\n%b" % (event_id.encode(), event)

    def notice(self, name: str, details: dict[str, object], retry_ms: int = 0) -> bytes:
        """Encode a named event about the stream itself. ``retry_ms`` is the client's reconnect delay."""
        return encode(ServerSentEvent(msgspec.json.encode(details).decode(), name=name, retry_ms=retry_ms or None))

    def begin(self, event_id: str) -> bytes:
        """Return an event whose ID is the starting position ``event_id``, or an SSE comment if ``event_id`` is empty.

        The event includes a data field, because clients such as event-source-polyfill ignore the ID of an event that
        has no data.
        """
        return self.with_id(event_id, self.notice("position", {"id": event_id})) if event_id else HEARTBEAT


class JsonLinesFormat:
    """Formats a stream as newline-delimited JSON."""

    number = 1
    content_type = NDJSON
    heartbeat = b"\n"

    def event(self, data: bytes) -> bytes:
        """Encode an event as a line."""
        return data + b"\n"

    def with_id(self, event_id: str, event: bytes) -> bytes:
        """Add ``event_id`` to an encoded event."""
        return b'{"id":"%b",%b' % (event_id.encode(), event[1:])

    def notice(self, name: str, details: dict[str, object], retry_ms: int = 0) -> bytes:
        """Encode a line about the stream itself."""
        return msgspec.json.encode({"event": name, **details}) + b"\n"

    def begin(self, event_id: str) -> bytes:
        """Return a line that reports the starting position ``event_id``, or an empty line if ``event_id`` is empty."""
        return self.notice("position", {"id": event_id}) if event_id else self.heartbeat


FORMATS: Final = (SseFormat(), JsonLinesFormat())


class EventStreamProtocol(HttpStreamProtocol):
    """The session of one ``/events`` client.

    The response starts only after the core has accepted or rejected every subscription, so that a rejection can be
    reported as an HTTP error. Events that arrive earlier are buffered, because an event's ID must contain a position
    for every channel. The subscribe requests are followed by a ping, and the pong shows that the core has received all
    of them. The pong alone does not start the response, because a subscribe reply that has to wait for the history
    store may arrive later.

    An ID never points past an event that the client has not been sent. If some events are no longer stored, the ID
    skips them only after a ``gap`` event has reported the loss. The client can therefore always resume from the last ID
    that it received, no matter when the connection breaks.

    Args:
        start: The encoded response headers, or ``b""`` for a long poll.
        refusal: Builds the response for an error that occurs before the stream starts.
    """

    name = "http.events"
    encode = EncodedEvent

    def __init__(
        self,
        setting: ListenerSettings,
        request: EventStreamRequest,
        credential: Identity | UnverifiedToken,
        start: bytes,
        refusal: Refusal,
    ) -> None:
        super().__init__(setting)
        self._request = request
        if isinstance(credential, UnverifiedToken):
            self._token = credential.token
            self.login_id = credential.login_id
        else:
            self._token = ""
            self.identity = credential
        self._response_head = start
        self.refusal = refusal
        self._format = FORMATS[request.format != EVENTS]
        self.heartbeat = self._format.heartbeat if request.format != POLL else b""
        self._positions = {
            name: "" if since is None else f"{since.offset}-{since.epoch}"
            for name, since in zip(request.channels, request.since, strict=True)
        }

        self._unanswered = set(request.channels)
        self._has_pong = False
        self._gaps: list[str] = []
        self._buffered: list[EncodedEvent] | None = []
        self._buffered_bytes = 0
        self._start_positions = dict(self._positions)
        """The positions that take effect when the response starts."""
        patterns = [name for name in request.channels if names.is_pattern(name)]
        self._overlapped = {
            name for name in request.channels if any(names.matches(pattern, name) for pattern in patterns)
        }
        """The requested channels that also match a requested pattern.

        The pattern can deliver a new event on such a channel before the channel's older events have been replayed.
        """
        self.error: errors.RelayError | None = None
        """The error that prevented the stream from starting."""

    def receive(self, data: bytes) -> Iterator[Message]:
        """Yield the hello, subscribe and ping messages that are equivalent to the HTTP request. This is called once."""
        request = self._request
        yield write(kinds.HELLO, Login(token=self._token, client="http"))
        for seq, (name, since) in enumerate(zip(request.channels, request.since, strict=True), 1):
            last = 0 if since is not None or names.is_pattern(name) else request.last
            token = request.tokens[seq - 1] if seq <= len(request.tokens) else ""
            options = SubscribeOptions(since=since, last=last, retained=request.retained and since is None, token=token)
            yield write(kinds.SUBSCRIBE, options, seq, name)
        yield Message(kinds.PING, seq=1)

    @property
    def event_id(self) -> str:
        """The client's position in each channel as an event ID, or "" if no channel has a history."""
        return ",".join(self._positions.values()).rstrip(",")

    def advance_if_next(self, shared: EncodedEvent) -> bytes | None:
        """If the stream has started and this is the next event of a history, advance past it and return its frame.

        The caller must write the frame. If the result is None, nothing has changed.
        """
        name = shared.message.name
        positions = self._positions
        if positions.get(name, "") != shared.previous_id or self._buffered is not None or self._unanswered:
            return None

        positions[name] = shared.event_id
        if len(positions) == 1:
            return shared.frames_with_id.get(self._format.number) or self._cache_frame_with_id(shared)
        return self._format.with_id(self.event_id, self._framed(shared))

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        assert isinstance(shared, EncodedEvent)
        frame = self.advance_if_next(shared)
        if frame is not None:
            self.line.write(frame)  # never dropped for a slow client
            return

        message = shared.message
        kind = message.kind
        if shared.data:
            if self._buffered is not None:
                self._buffered.append(shared)
                self._buffered_bytes += len(shared.data)
                self._start_response_if_ready()
            elif self._has_position_for(shared):
                self.line.write(self._advance_position(shared))  # never dropped for a slow client
            else:
                self.line.write(self._framed(shared), b"", key, flags)
        elif kind == kinds.PONG:
            self._has_pong = True
            self._start_response_if_ready()
        elif kind == kinds.PING:
            self.line.ping()
        elif kind == kinds.REPLY:
            self._handle_subscribe_reply(message)
        elif kind == kinds.ERROR and message.seq:
            name = self._request.channels[message.seq - 1]
            self._handle_subscription_error(name, error_of(message))
            self._mark_answered(name)
        elif kind == kinds.UNSUBSCRIBE:
            self._handle_subscription_error(message.name, error_of(message))
        elif kind == kinds.GOODBYE:
            self._send_end_notice(read(message, Goodbye))

    def report_gap(self) -> bool:
        for name in self._request.channels:
            if self._buffered is None:
                self._send_notice("gap", channel=name)
            elif name not in self._gaps:
                self._gaps.append(name)
        return True

    def can_receive(self, message: Message) -> bool:
        return message.kind != kinds.PULL

    def closing_bytes(self, reason: int, text: str) -> bytes:
        """Return an HTTP error response if the stream never started."""
        if self._buffered is None or not self._response_head:
            return b""

        error = self.refused or self.error or errors.Unavailable(text)
        response = self.refusal(error)
        assert isinstance(response.body, bytes)
        framing = b"Content-Length: %d\r\n" % len(response.body)
        return encode_response_head(response.status, response.headers, framing, b"close") + response.body

    def _framed(self, shared: EncodedEvent) -> bytes:
        number = self._format.number
        frame = shared.frames.get(number)
        if frame is None:
            frame = shared.frames[number] = shared.frame(number)
        return frame

    def _cache_frame_with_id(self, shared: EncodedEvent) -> bytes:
        frame = self._format.with_id(shared.event_id, self._framed(shared))
        shared.frames_with_id[self._format.number] = frame
        return frame

    def _has_position_for(self, shared: EncodedEvent) -> bool:
        """Return whether the event ID has a position for this message's channel."""
        return bool(shared.event_id) and shared.message.name in self._positions

    def _advance_position(self, shared: EncodedEvent) -> bytes:
        """Advance the client's position past an event from a channel's history, and return the event with its ID."""
        message = shared.message
        event = self._framed(shared)
        name = message.name
        if name in self._unanswered:
            return event

        gap = b""
        offset_text, _, epoch = self._positions[name].partition("-")
        offset = int(offset_text or 0)
        new_offset = message.get(kinds.OFFSET)
        if message.flags & kinds.RETAINED:
            advances = False  # A retained message repeats an earlier publication.
        elif epoch == message.get(kinds.EPOCH, "") or (not offset and epoch[:1] in ("", "-")):
            # An empty channel has a provisional epoch, and gets its real one with its first publication.
            advances = new_offset == offset + 1 or (new_offset > offset and name not in self._overlapped)
        else:
            advances = True
            gap = self._format.notice("gap", {"channel": name})

        if advances:
            self._positions[name] = shared.event_id
        if not self._unanswered:
            event = self._format.with_id(self.event_id, event)
        return gap + event

    def _send_notice(self, name: str, retry_ms: int = 0, **details: object) -> None:
        self.line.write(self._format.notice(name, details, retry_ms))

    def _handle_subscribe_reply(self, message: Message) -> None:
        """Record the position in a subscribe reply. Report a gap if the missed events could not be recovered."""
        index = message.seq - 1
        name = self._request.channels[index]
        reply = read(message, Subscribed)
        positions = self._positions if self._buffered is None else self._start_positions
        positions[name] = "" if reply.offset is None else f"{reply.offset}-{reply.epoch}"

        if reply.recovered is False and self._request.since[index] is not None:
            if self._buffered is None:
                self._send_notice("gap", channel=name)
            else:
                self._gaps.append(name)
        self._mark_answered(name)

    def _mark_answered(self, name: str) -> None:
        """Record that the subscription to ``name`` was accepted or rejected.

        Once every subscription has been answered, send the client its position.
        """
        self._unanswered.discard(name)
        if self._buffered is not None:
            self._start_response_if_ready()
        elif not self._unanswered and self._response_head:
            self.line.write(self._format.begin(self.event_id))

    def _start_response_if_ready(self) -> None:
        """Start the response once all subscriptions have been accepted. Close the connection if one was rejected."""
        if self._buffered is None or not self._has_pong:
            return
        if self.error is not None:
            self._has_pong = False  # Close only once.
            self.line.leave()
            return
        if self._unanswered and self._buffered_bytes <= BUFFERED_BYTES_MAX:
            return

        buffered = self._buffered
        self._buffered = None
        self._positions = self._start_positions
        parts = [self._response_head, *(self._format.notice("gap", {"channel": name}) for name in self._gaps)]
        if self._response_head:
            parts.append(self._format.begin("" if self._unanswered else self.event_id))
        parts += [
            self._advance_position(event) if self._has_position_for(event) else self._framed(event)
            for event in buffered
        ]
        if any(parts):
            self.line.write(b"".join(parts))

        for name in self._request.channels:
            if not names.is_pattern(name):
                self.ready[name] = self._format.number  # only for events without a history position

    def _handle_subscription_error(self, name: str, error: errors.RelayError) -> None:
        """Handle a subscription that was rejected or has been ended by the server."""
        self.ready.pop(name, None)
        if self._buffered is not None:
            self.error = self.error or error
        else:
            self._send_notice("unsubscribed", channel=name, code=errors.number_of(error), text=str(error))

    def _send_end_notice(self, goodbye: Goodbye) -> None:
        if self._buffered is None:
            retry_ms = goodbye.reconnect_after_ms
            self._send_notice("end", retry_ms, reason=goodbye.name, reconnect=goodbye.reconnect, text=goodbye.text)
