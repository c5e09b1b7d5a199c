"""What a client of ``GET /events`` is written (``relay.protocols.http.events``): one machine, as events or as lines.

An event's id is the client's place in each channel that keeps history, in the order of the request: ``17-9f3a,,4-77c0``
is offset 17 of the first and 4 of the third.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec import UNSET, Raw

from relay import errors
from relay.core.rpc.pending_calls import error_of
from relay.dialects.base import ListenerSettings, SharedEncoding
from relay.dialects.http_streaming import HttpStreamProtocol
from relay.dialects.payloads import checked
from relay.http.message import Response
from relay.http.response_writer import head_of
from relay.http.sse import BEAT, ServerSentEvent, encode
from relay.wire import kinds, names
from relay.wire.handshake import Goodbye, Login, Position, Subscribed, SubscribeOptions, read, write
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.identity import Identity

EVENTS: Final = "events"
LINES: Final = "lines"
POLL: Final = "poll"
NDJSON: Final = b"application/x-ndjson"

Refusal = Callable[[errors.RelayError], Response]
"""Makes a response of an error."""


class EventStreamRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What a request asks for. ``since``: a place in each of ``channels``, None where it has none."""

    channels: tuple[str, ...]
    since: tuple[Position | None, ...] = ()
    last: int = 0
    retained: bool = False
    format: str = EVENTS
    wait_s: float


class EventPayload(msgspec.Struct, omit_defaults=True):
    """A message as clients get it, in the words of the HTTP API; ``push``: it is for the user, not in a channel."""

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


def said(message: Message) -> bytes:
    """A publication or a push as JSON, in one line."""
    get, sender = message.get, message.sender
    found = EventPayload(
        offset=get(kinds.OFFSET, 0), at_ms=get(kinds.ACCEPTED_AT, 0), retained=bool(message.flags & kinds.RETAINED),
        user=get(kinds.FROM_USER, "") if sender is None else sender.user,
        session=get(kinds.FROM_SESSION, "") if sender is None else sender.session,
        metadata=get(kinds.METADATA, {}), tags=get(kinds.TAGS, {}),
        traceparent=get(kinds.TRACEPARENT, ""),
    )  # fmt: skip
    if message.kind == kinds.EVENT:
        found.channel = message.name
    else:
        found.push = message.name
    body, codec = message.body, message.codec
    try:
        if codec in (kinds.JSON, kinds.WAMP) and body:
            # Lines part events; in JSON they can only stand between its tokens.
            found.body = Raw(checked(body).replace(b"\n", b" ").replace(b"\r", b" "))
        elif codec == kinds.TEXT:
            found.text = body.decode()
        elif body:
            found.data, found.codec = body, kinds.CODECS.get(codec, str(codec))
    except (errors.BadBody, UnicodeDecodeError):  # not what it says it is: the client gets the bytes
        found.data, found.codec = body, "raw"
    return msgspec.json.encode(found)


class EncodedEvent(SharedEncoding):
    """A message on its way to all who listen. ``place``: in the history of its channel."""

    def __init__(self, message: Message) -> None:
        super().__init__(message)
        self.place = ""
        self.data = b""
        if message.kind in (kinds.EVENT, kinds.PUSH):
            offset = message.get(kinds.OFFSET)
            if offset:
                self.place = f"{offset}-{message.get(kinds.EPOCH, '')}"
            elif message.kind == kinds.EVENT:
                self.name = message.name
            self.data = said(message)

    def frame(self, number: int) -> bytes:
        return FORMS[number].event(self.data)


class SseFormat:
    """Server-sent events."""

    number = 0
    content_type = b"text/event-stream"
    beat = BEAT

    def event(self, data: bytes) -> bytes:
        """An event."""
        return encode(ServerSentEvent(data.decode()))

    def placed(self, place: str, event: bytes) -> bytes:
        """``event``, as ``event`` has made it, with an id."""
        return b"id: %b\n%b" % (place.encode(), event)

    def notice(self, name: str, about: dict[str, object], back_ms: int = 0) -> bytes:
        """Something about the stream. ``back_ms``: a client that has to come back should wait so long."""
        return encode(ServerSentEvent(msgspec.json.encode(about).decode(), name=name, retry_ms=back_ms or None))

    def begin(self, place: str) -> bytes:
        """The first bytes: browsers fire "open" with them. An id without data is no event, but is remembered."""
        return b"id: %b\n\n" % place.encode() if place else BEAT


class JsonLinesFormat:
    """Lines of JSON."""

    number = 1
    content_type = NDJSON
    beat = b"\n"

    def event(self, data: bytes) -> bytes:
        """As ``SseFormat``."""
        return data + b"\n"

    def placed(self, place: str, event: bytes) -> bytes:
        """As ``SseFormat``."""
        return b'{"id":"%b",%b' % (place.encode(), event[1:])

    def notice(self, name: str, about: dict[str, object], back_ms: int = 0) -> bytes:
        """As ``SseFormat``."""
        return msgspec.json.encode({"event": name, **about}) + b"\n"

    def begin(self, place: str) -> bytes:
        """As ``SseFormat``."""
        return self.notice("position", {"id": place}) if place else self.beat


FORMS: Final = (SseFormat(), JsonLinesFormat())


class EventStreamProtocol(HttpStreamProtocol):
    """One client of ``/events``. ``refusal`` makes the response for an error before there was anything to hear.

    The response begins when the core has answered all that was asked for at once, so that a channel that the client
    may not have is an HTTP error; ``pong`` says when that is.
    """

    name = "http.events"
    encode = EncodedEvent

    def __init__(
        self,
        setting: ListenerSettings,
        wish: EventStreamRequest,
        token: str,
        identity: Identity | None,
        start: bytes,
        refusal: Refusal,
    ) -> None:
        super().__init__(setting)
        self._wish = wish
        self._token = token
        self.identity = identity
        self._start = start
        self.refusal = refusal
        self._form = FORMS[wish.format != EVENTS]
        self.beat = self._form.beat if wish.format != POLL else b""
        self._places = {
            name: "" if since is None else f"{since.offset}-{since.epoch}"
            for name, since in zip(wish.channels, wish.since, strict=True)
        }
        self._held: list[bytes] | None = []
        self.error: errors.RelayError | None = None
        """Why there is nothing to hear."""

    def receive(self, data: bytes) -> Iterator[Message]:
        """What the request asks for, once."""
        wish = self._wish
        yield write(kinds.HELLO, Login(token=self._token, client="http"))
        for seq, (name, since) in enumerate(zip(wish.channels, wish.since, strict=True), 1):
            last = 0 if since is not None or names.is_pattern(name) else wish.last
            options = SubscribeOptions(since=since, last=last, retained=wish.retained and since is None)
            yield write(kinds.SUBSCRIBE, options, seq, name)
        yield Message(kinds.PING, seq=1)

    @property
    def place(self) -> str:
        """Where the client is in each channel; '' where nothing has a place."""
        return ",".join(self._places.values()).rstrip(",")

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        assert isinstance(shared, EncodedEvent)
        message = shared.message
        kind = message.kind
        # Fast path: a publication. One that has a place in a history is never left out for a slow client.
        if kind == kinds.EVENT and shared.place and message.name in self._places:
            self._places[message.name] = shared.place
            self._write(self._form.placed(self.place, self._framed(shared)))
        elif shared.data:
            self._write(self._framed(shared), key, flags)
        elif kind == kinds.PONG:
            self._begin()
        elif kind == kinds.PING:
            self.line.ping()
        elif kind == kinds.REPLY:
            self._joined(message)
        elif kind == kinds.ERROR and message.seq:
            self._refused(self._wish.channels[message.seq - 1], error_of(message))
        elif kind == kinds.UNSUBSCRIBE:
            self._refused(message.name, error_of(message))
        elif kind == kinds.GOODBYE:
            self._end(read(message, Goodbye))

    def last(self, reason: int, text: str) -> bytes:
        """An HTTP error, where there was nothing to hear."""
        if self._held is None or not self._start:
            return b""
        error = self.refused or self.error or errors.Unavailable(text)
        response = self.refusal(error)
        assert isinstance(response.body, bytes)
        return head_of(
            response.status, response.headers, b"Content-Length: %d\r\n" % len(response.body), b"close"
        ) + response.body  # fmt: skip

    def _framed(self, shared: EncodedEvent) -> bytes:
        number = self._form.number
        frame = shared.frames.get(number)
        if frame is None:
            frame = shared.frames[number] = shared.frame(number)
        return frame

    def _write(self, data: bytes, key: str | None = None, flags: int = 0) -> None:
        if self._held is None:
            self.line.write(data, b"", key, flags)
        else:
            self._held.append(data)

    def _notice(self, name: str, back_ms: int = 0, **about: object) -> None:
        self._write(self._form.notice(name, about, back_ms))

    def _joined(self, message: Message) -> None:
        """The answer to a subscribe."""
        at = message.seq - 1
        name = self._wish.channels[at]
        reply = read(message, Subscribed)
        self._places[name] = "" if reply.offset is None else f"{reply.offset}-{reply.epoch}"
        if reply.recovered is False and self._wish.since[at] is not None:
            self._notice("gap", channel=name)

    def _begin(self) -> None:
        """All was asked for: the response begins, unless nothing came of it."""
        if self._held is None:
            return
        if self.error is not None:
            self.line.leave()
            return
        held, self._held = self._held, None
        if self._start:
            held.insert(0, self._start + self._form.begin(self.place))
        if held:
            self.line.write(b"".join(held))
        for name in self._wish.channels:
            if not names.is_pattern(name):
                self.ready[name] = self._form.number  # those with a place in a history come to ``send`` all the same

    def _refused(self, name: str, error: errors.RelayError) -> None:
        """No more of a channel."""
        self.ready.pop(name, None)
        if self._held is not None:
            self.error = self.error or error
        else:
            self._notice("unsubscribed", channel=name, code=errors.number_of(error), text=str(error))

    def _end(self, goodbye: Goodbye) -> None:
        if self._held is None:
            back_ms = goodbye.reconnect_after_ms
            self._notice("end", back_ms, reason=goodbye.name, reconnect=goodbye.reconnect, text=goodbye.text)
