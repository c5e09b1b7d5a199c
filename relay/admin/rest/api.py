"""The operations over HTTP, below ``/api/v1``: one path each, made from the table.

    POST /api/v1/NAME                the request as a JSON object, or MessagePack; the reply in the same form
    GET  /api/v1/NAME?field=value    the same, for operations that only read
    POST /api/v1/publish/CHANNEL     short forms: the body is the message itself, other fields are in the query
    POST /api/v1/call/PROCEDURE
    POST /api/v1/login               another key for the one that is sent: what a browser keeps
    POST /api/v1/ticket              a key for one request soon, also as ?ticket=: for who cannot send headers
    GET  /api/v1/openapi.json        all of it as an OpenAPI document

In a short form the content type says what the message is. Under curl's own (a form) and without one it is JSON when it
reads as JSON, else text: so that ``curl -d '{"text":"hi"}'`` does what it looks like.
"""

from __future__ import annotations

import difflib
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from functools import partial
from typing import Any, Final
from urllib.parse import parse_qsl

import msgspec

from relay import errors
from relay.admin.auth import TICKET, ApiKeyAuthenticator, traced
from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers.bodies import whole
from relay.admin.rest import problems
from relay.admin.rest.openapi import document
from relay.admin.schema.base import Operation, Reply
from relay.admin.schema.catalog import OPERATIONS
from relay.admin.schema.messages import CALL, PUBLISH
from relay.http.message import JSON, NO_STORE, Handler, HttpError, Request, Response, RouteLimits
from relay.http.site import Route
from relay.http.sse import ServerSentEvent, events
from relay.http.static_memory import file

PREFIX: Final = "/api/v1/"
SHORT: Final = {PUBLISH.name: "channel", CALL.name: "name"}
"""Operations with a short form, and the field that stands in the path."""
PARAMETERS_MAX: Final = 100
TICKET_S: Final = 30.0
"""Long enough to open a connection with it."""
BODY_S: Final = 60.0
"""For a whole request: 2 MiB over a slow line."""

MSGPACK: Final = (b"application/msgpack", b"application/x-msgpack", b"application/vnd.msgpack")
GUESSED: Final = (b"", b"application/x-www-form-urlencoded")
CODECS: Final = {
    b"text/plain": "text", b"application/cbor": "cbor", b"application/x-protobuf": "protobuf",
    b"application/protobuf": "protobuf", **dict.fromkeys(MSGPACK, "msgpack"),
}  # fmt: skip
"""What a message of this content type is; of any other it is bytes."""

Answering = Coroutine[Any, Any, Response]


class RestApi:
    """The routes of one node's API."""

    def __init__(self, desk: AdminDispatcher, keys: ApiKeyAuthenticator, request_bytes_max: int) -> None:
        self._desk = desk
        self.keys = keys
        self._limits = RouteLimits(request_bytes_max, BODY_S, None)

    def routes(self) -> list[Route]:
        """For a ``Site``."""
        found = [self._route("GET", "openapi.json", file(document(SHORT), "application/json", []))]
        for operation in OPERATIONS.values():
            post = partial(self._whole, operation, msgspec.json.Decoder(operation.request))
            found.append(self._route("POST", operation.name, post))
            if operation.reads:
                found.append(self._route("GET", operation.name, partial(self._asked, operation)))
            if operation.name in SHORT:
                found.append(self._route("POST", f"{operation.name}/*", partial(self._short, operation)))
        found.append(self._route("POST", "login", self._login))
        found.append(self._route("POST", "ticket", self._ticket))
        found.append(self._route("", "*", self._unknown))
        return found

    def _route(self, method: str, path: str, handler: Handler) -> Route:
        return Route(method, PREFIX + path, handler, self._limits, problems.answer)

    # --- functions that answer ------------------------------------------------------------------------------------

    def _whole(
        self, operation: Operation[Any, Any], decoder: msgspec.json.Decoder[Any], request: Request
    ) -> Answering:
        """The request is in the body."""

        def answer(data: bytes) -> Answering:
            if request.media_type in MSGPACK:
                return self._answer(
                    operation, request, lambda: msgspec.msgpack.decode(data, type=operation.request), True
                )
            return self._answer(operation, request, lambda: _read(decoder, data or b"{}"))

        return _with_body(request, answer)

    def _asked(self, operation: Operation[Any, Any], request: Request) -> Answering:
        """The request is in the query."""
        return self._answer(
            operation, request, lambda: msgspec.convert(_parameters(request.query), operation.request, strict=False)
        )

    def _short(self, operation: Operation[Any, Any], request: Request) -> Answering:
        """The path has whom it is for, the body is the message."""
        place = SHORT[operation.name]

        def answer(data: bytes) -> Answering:
            codec = _codec(request.media_type, data)
            if not request.query:
                wanted = operation.request(**{place: request.rest, "data": data, "codec": codec})
                return self._answer(operation, request, lambda: wanted)

            def read() -> Any:
                fields = _parameters(request.query)
                taken = {place, "data", "codec", "text", "body"} & fields.keys()
                if taken:
                    raise HttpError(422, f"{', '.join(sorted(taken))}: given in the path and in the body")
                return msgspec.convert(
                    {**fields, place: request.rest, "data": data, "codec": codec}, operation.request, strict=False
                )

            return self._answer(operation, request, read)

        return _with_body(request, answer)

    async def _answer(
        self, operation: Operation[Any, Any], request: Request, read: Callable[[], Any], packed: bool = False
    ) -> Response:
        """Who may not ask hears so before what is wrong with the request."""
        found = self.keys.caller(request)
        caller = found if isinstance(found, Caller) else await found
        caller = traced(caller, request)
        try:
            if operation.follows:
                return events(_events(self._desk.follow(operation, read(), caller)))
            reply = await self._desk.carry_out(operation, read(), caller)
        except msgspec.ValidationError as error:
            return problems.of_mistake(error, operation.request)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise HttpError(400, f"the body is not {'MessagePack' if packed else 'JSON'}: {error}") from None
        except errors.RelayError as error:
            return problems.of_error(error)
        if packed:
            return Response(msgspec.msgpack.encode(reply), headers=[(b"Content-Type", MSGPACK[0]), NO_STORE])
        return Response(msgspec.json.encode(reply) + b"\n", headers=[JSON, NO_STORE])

    async def _login(self, request: Request) -> Response:
        """Another key for who has one: it runs out, and the configuration does not know it."""
        found = self.keys.caller(request)
        caller = found if isinstance(found, Caller) else await found
        answer = {"key": self.keys.login(caller, request), "who": caller.who, "may": sorted(caller.permissions)}
        return Response(msgspec.json.encode(answer) + b"\n", headers=[JSON, NO_STORE])

    async def _ticket(self, request: Request) -> Response:
        """For browsers, whose EventSource sends no headers: good for one request, and for a short time. A client gets
        one for its token, too."""
        found = self.keys.caller(request, True)
        caller = found if isinstance(found, Caller) else await found
        answer = {"ticket": self.keys.issue(caller, TICKET_S, once=True), "expires_in_s": TICKET_S}
        return Response(msgspec.json.encode(answer) + b"\n", headers=[JSON, NO_STORE])

    async def _unknown(self, request: Request) -> Response:
        """No operation."""
        name = request.path.removeprefix(PREFIX)
        close = difflib.get_close_matches(name, OPERATIONS, 1)
        hint = f"did you mean {PREFIX}{close[0]}?" if close else f"{PREFIX}openapi.json lists all"
        raise HttpError(404, f"there is no such operation; {hint}")


def _with_body(request: Request, answer: Callable[[bytes], Answering]) -> Answering:
    """What ``answer`` gives for the body; most are there at once, and need no coroutine to wait for them."""
    data = request.at_once()
    return answer(data) if data is not None else _later(request, answer)


async def _later(request: Request, answer: Callable[[bytes], Answering]) -> Response:
    return await answer(await request.read())


async def _events(replies: AsyncGenerator[Reply, None]) -> AsyncGenerator[ServerSentEvent, None]:
    async with aclosing(replies) as found:
        async for reply in found:
            yield ServerSentEvent(msgspec.json.encode(reply).decode())


def _read(decoder: msgspec.json.Decoder[Any], data: bytes) -> Any:
    """A request; 5.0 is a whole number in JSON, and what some languages write for one."""
    try:
        return decoder.decode(data)
    except msgspec.ValidationError as error:
        if not str(error).startswith("Expected `int") or "got `float`" not in str(error):
            raise
        return msgspec.convert(whole(msgspec.json.decode(data)), decoder.type)


def _parameters(query: str) -> dict[str, str]:
    """The fields in a query. Raises ``HttpError``."""
    try:
        pairs = parse_qsl(query, keep_blank_values=True, errors="strict", max_num_fields=PARAMETERS_MAX)
    except ValueError as error:
        raise HttpError(400, f"the query cannot be read: {error}") from None
    found = dict(pairs)
    if len(found) < len(pairs):
        raise HttpError(400, "the query repeats a field")
    found.pop(TICKET, None)
    return found


def _codec(media_type: bytes, data: bytes) -> str:
    """What a message is. Raises ``HttpError`` when it is not what its type says."""
    if media_type in GUESSED:
        if _is_json(data):
            return "json"
        return "text" if _is_text(data) else "raw"
    if media_type == b"application/json" or media_type.endswith(b"+json"):
        if not _is_json(data):
            raise HttpError(400, "the body is not JSON, as its content type says")
        return "json"
    if media_type == b"multipart/form-data":
        raise HttpError(415, "the message is the body itself; with curl use -d or --data-binary, not -F")
    codec = CODECS.get(media_type, "raw")
    if codec == "text" and not _is_text(data):
        raise HttpError(400, "the body is not UTF-8 text, as its content type says")
    return codec


def _is_json(data: bytes) -> bool:
    try:
        msgspec.json.decode(data, type=msgspec.Raw)
        return _is_text(data)
    except (msgspec.DecodeError, RecursionError):
        return False


def _is_text(data: bytes) -> bool:
    if data.isascii():
        return True
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True
