"""The HTTP admin API: one route under ``/api/v1`` for each operation in the catalog.

    POST /api/v1/NAME                the request is a JSON or MessagePack object; the reply has the same encoding
    GET  /api/v1/NAME?field=value    for read-only operations
    POST /api/v1/publish/CHANNEL     short forms: the body is the message itself, and other fields go in the query
    POST /api/v1/call/PROCEDURE
    POST /api/v1/login               exchanges an API key for a temporary key that a browser can store
    POST /api/v1/logout              ends the login of a temporary key, with all that was derived from it
    POST /api/v1/ticket              issues a single-use key (``?ticket=``) for clients that cannot send headers
    POST /api/v1/whoami              tells any caller its name, its permissions and its realm
    GET  /api/v1/openapi.json        the OpenAPI document
    GET  /api/v1/application/openapi.json    the document from ``application.openapi``, without the reply around it

In the short forms, the content type selects the message's codec. If it is missing or is curl's default (form-encoded),
the body is treated as JSON if it parses and as text otherwise, so that ``curl -d '{"text":"hi"}'`` works as expected.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Callable, Container, Coroutine
from contextlib import aclosing
from functools import cache, partial
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import parse_qsl

import attrs
import msgspec

from relay import errors
from relay.admin.auth import PERMISSIONS, TICKET, ApiKeyAuthenticator, with_trace_context
from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers.bodies import floats_to_ints
from relay.admin.rest import problems
from relay.admin.rest.plain_publish import PlainPublishing
from relay.admin.schema.application import DESCRIBE_APPLICATION, DescribeApplication
from relay.admin.schema.base import Operation, Reply
from relay.admin.schema.catalog import OPERATIONS
from relay.admin.schema.messages import CALL, PUBLISH, request_decoder
from relay.admin.schema.sessions import REVOKE_TOKEN, RevokeToken
from relay.core.auth.revocation_entries import ALL_REALMS
from relay.http.message import JSON, NO_STORE, Handler, HttpError, Response, RouteLimits
from relay.http.query import known_parameters
from relay.http.request import Request
from relay.http.site import Route, ShortcutRoute
from relay.http.sse import ServerSentEvent, events
from relay.http.static_memory import file
from relay.wire.map_keys import UNCHECKED_BYTES_MAX, check_msgpack_keys
from relay.wire.names import EVERY_REALM
from relay.wire.size_limits import describe_fault
from relay.wire.spelling import closest_name
from relay.wire.typed.rounded_decimals import is_rounded

PREFIX: Final = "/api/v1/"
SHORTHAND_FIELDS: Final = {PUBLISH.name: "channel", CALL.name: "name"}
"""The operations that have a short form, such as ``publish/CHANNEL``.

Each operation's name maps to the request field whose value is the last part of the URL path.
"""
PARAMETERS_MAX: Final = 100
TICKET_S: Final = 30.0
"""The lifetime of a ticket (a single-use key), which is long enough to open a connection."""
CLOCK_MARGIN_S: Final = 60
"""How long after its expiry a login stays revoked, for the nodes whose clocks differ."""
BODY_TIMEOUT_S: Final = 60.0
"""The time limit for receiving a request: enough for 2 MiB over a slow connection."""

MSGPACK: Final = (b"application/msgpack", b"application/x-msgpack", b"application/vnd.msgpack")
SNIFFED_MEDIA_TYPES: Final = (b"", b"application/x-www-form-urlencoded")
CODECS: Final = {
    b"text/plain": "text",
    b"application/cbor": "cbor",
    b"application/x-protobuf": "protobuf",
    b"application/protobuf": "protobuf",
    **dict.fromkeys(MSGPACK, "msgpack"),
}
"""Message codecs by content type. Other types are treated as raw bytes."""

PendingResponse = Coroutine[Any, Any, Response]


@cache
def _openapi_handler() -> Handler:
    """Build the OpenAPI document on first use, because building it would add 10% to the start-up time."""
    from relay.admin.rest.openapi import build_document

    return file(build_document(SHORTHAND_FIELDS), "application/json", [])


async def _serve_openapi(request: Request) -> Response:
    return await _openapi_handler()(request)


class RestApi:
    """Serves a node's admin operations over HTTP.

    Args:
        listener_realms: Returns the realms of the listeners, to which the tokens that name none belong.
    """

    def __init__(
        self,
        dispatcher: AdminDispatcher,
        keys: ApiKeyAuthenticator,
        request_bytes_max: int,
        listener_realms: Callable[[], Container[str]] = lambda: ("default",),
    ) -> None:
        self._listener_realms = listener_realms
        self._dispatcher = dispatcher
        self.keys = keys
        self._limits = RouteLimits(request_bytes_max, BODY_TIMEOUT_S, None)
        plain = PlainPublishing(dispatcher, keys)
        self._shortcuts = {PUBLISH.name: plain.serve_request, f"{PUBLISH.name}/*": plain.serve_shorthand}

    def routes(self, openapi: bool = True) -> list[Route]:
        """Return the API's routes, for a ``Site``. If ``openapi`` is true, also serve the OpenAPI document."""
        routes = [self._route("GET", "openapi.json", _serve_openapi)] if openapi else []
        for operation in OPERATIONS.values():
            post = partial(self._handle_post, operation)
            routes.append(self._route("POST", operation.name, post, operation))
            if operation.is_read_only:
                routes.append(self._route("GET", operation.name, partial(self._handle_get, operation)))
            if operation.name in SHORTHAND_FIELDS:
                shorthand = partial(self._handle_shorthand, operation)
                routes.append(self._route("POST", f"{operation.name}/*", shorthand, operation))

        routes.append(self._route("GET", "application/openapi.json", self._handle_description))
        routes.append(self._route("POST", "login", self._handle_login))
        routes.append(self._route("POST", "logout", self._handle_logout))
        routes.append(self._route("POST", "ticket", self._handle_ticket))
        routes.append(self._route("POST", "whoami", self._handle_whoami))
        routes.append(self._route("", "*", self._handle_unknown))
        return routes

    def _route(self, method: str, path: str, handler: Handler, operation: Operation[Any, Any] | None = None) -> Route:
        def refuse(error: HttpError) -> Response:
            # A body that is too large may be refused before its handler has run.
            if operation is not None and error.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
                self._dispatcher.record_refusal(operation, None, None, errors.FrameTooLarge(error.message))
            return problems.from_http_error(error)

        arguments = method, PREFIX + path, handler, self._limits, refuse
        shortcut = self._shortcuts.get(path)
        return Route(*arguments) if shortcut is None else ShortcutRoute(*arguments, shortcut=shortcut)

    # --- route handlers ------------------------------------------------------------------------------------------

    def _handle_post(self, operation: Operation[Any, Any], request: Request) -> PendingResponse:
        """Handle a POST whose body is the encoded request."""
        is_msgpack = request.media_type in MSGPACK

        def read(data: bytes) -> Any:
            # Without a field such as ``realm``, the operation would succeed on the wrong target.
            if request.query and (misplaced := _parse_query(request.query, operation.request)):
                raise HttpError(422, f"{', '.join(misplaced)}: not allowed in the query of a POST; put it in the body")
            if is_msgpack:
                return _decode_msgpack(operation.request, data)
            return _decode_json(operation.request, data or b"{}")

        return self._respond(operation, request, read, is_msgpack)

    def _handle_get(self, operation: Operation[Any, Any], request: Request) -> PendingResponse:
        """Handle a GET whose query string holds the request."""

        def read(data: bytes) -> Any:
            return msgspec.convert(_parse_query(request.query, operation.request), operation.request, strict=False)

        return self._respond(operation, request, read)

    def _handle_shorthand(self, operation: Operation[Any, Any], request: Request) -> PendingResponse:
        """Handle a request such as ``publish/CHANNEL``, where the path names the target and the body is the message."""
        path_field = SHORTHAND_FIELDS[operation.name]

        def read(data: bytes) -> Any:
            codec = _detect_codec(request.media_type, data)
            if not request.query:
                return operation.request(**{path_field: request.rest, "data": data, "codec": codec})

            fields = _parse_query(request.query, operation.request)
            reserved = {path_field, "data", "codec", "text", "body"} & fields.keys()
            if reserved:
                raise HttpError(
                    422, f"{', '.join(sorted(reserved))}: not allowed in the query; the path and the body set it"
                )
            return msgspec.convert(
                {**fields, path_field: request.rest, "data": data, "codec": codec}, operation.request, strict=False
            )

        return self._respond(operation, request, read)

    async def _respond(
        self, operation: Operation[Any, Any], request: Request, read: Callable[[bytes], Any], is_msgpack: bool = False
    ) -> Response:
        """Run an operation and encode its reply. The caller is authenticated before the body is read."""
        result = self.keys.identify_caller(request)
        caller = result if isinstance(result, Caller) else await result
        caller = with_trace_context(caller, request)
        if request.get(b"relay-bodies") == b"verbatim":
            caller = attrs.evolve(caller, verbatim_bodies=True)
        elif operation.name in ("call", "channel.history") and not is_msgpack:  # No other node's reply is decoded.
            caller = attrs.evolve(caller, embeds_json=True)

        data = request.read_nowait()  # Most bodies have already arrived, which saves a coroutine.
        if data is None:
            data = await request.read()

        try:
            if operation.is_streaming:
                replies = self._dispatcher.start_stream(operation, read(data), caller)
                return events(_to_events(self.keys.while_valid(caller, replies)))
            reply = await self._dispatcher.execute(operation, read(data), caller)
        except msgspec.ValidationError as error:
            problem = problems.validation_problem(error, operation.request)
            self._dispatcher.record_invalid(operation, caller, problem.at)
            return problems.to_response(problem)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            text = f"the body is not {'MessagePack' if is_msgpack else 'JSON'}: {describe_fault(error)}"
            self._dispatcher.record_invalid(operation, caller)
            raise HttpError(400, text) from None
        except HttpError:
            self._dispatcher.record_invalid(operation, caller)
            raise
        except errors.RelayError as error:
            return problems.from_error(error)

        if is_msgpack:
            return Response(msgspec.msgpack.encode(reply), headers=[(b"Content-Type", MSGPACK[0]), NO_STORE])
        return Response(msgspec.json.encode(reply) + b"\n", headers=[JSON, NO_STORE])

    async def _handle_description(self, request: Request) -> Response:
        """Serve the description of the application's procedures as a document of its own, which generators need."""
        result = self.keys.identify_caller(request)
        caller = result if isinstance(result, Caller) else await result
        try:
            reply = await self._dispatcher.execute(DESCRIBE_APPLICATION, DescribeApplication(), caller)
        except errors.RelayError as error:
            return problems.from_error(error)
        return Response(msgspec.json.encode(reply.openapi) + b"\n", headers=[JSON, NO_STORE])

    async def _handle_login(self, request: Request) -> Response:
        """Exchange the caller's API key for a temporary one."""
        result = self.keys.identify_caller(request)
        caller = result if isinstance(result, Caller) else await result
        answer = {"key": self.keys.login(caller, request), **_describe_caller(caller)}
        return Response(msgspec.json.encode(answer) + b"\n", headers=[JSON, NO_STORE])

    async def _handle_whoami(self, request: Request) -> Response:
        """Describe the caller, so that a back end can tell whether its key and its tokens are for the same realm."""
        result = self.keys.identify_caller(request)
        caller = result if isinstance(result, Caller) else await result
        answer = {**_describe_caller(caller), "is_listener_realm": caller.realm in self._listener_realms()}
        return Response(msgspec.json.encode(answer) + b"\n", headers=[JSON, NO_STORE])

    async def _handle_logout(self, request: Request) -> Response:
        """Revoke the caller's login on all nodes, and report those that may not know yet."""
        result = self.keys.identify_caller(request)
        caller = result if isinstance(result, Caller) else await result
        if not caller.login_id or caller.expires_at is None:
            raise HttpError(400, "only a temporary key from POST /api/v1/login can be signed out")

        revocation = RevokeToken(token=caller.login_id, expires_at=math.ceil(caller.expires_at) + CLOCK_MARGIN_S)
        # Every role may end its own login. No realm is named, because a reload can move the key to another.
        revoker = attrs.evolve(caller, realm=ALL_REALMS, permissions=PERMISSIONS["operate"])
        try:
            reply = await self._dispatcher.execute(REVOKE_TOKEN, revocation, revoker)
        except errors.RelayError as error:
            return problems.from_error(error)
        return Response(msgspec.json.encode({"missing": reply.missing}) + b"\n", headers=[JSON, NO_STORE])

    async def _handle_ticket(self, request: Request) -> Response:
        """Issue a short-lived, single-use key, because a browser's EventSource cannot send headers.

        A client token can be exchanged for a ticket too.
        """
        if request.client.site_login is not None:
            # A ticket can be exchanged for a key, which would be valid outside the site and after its logout.
            raise HttpError(403, "a site's login gets no tickets; send the request through the site without one")
        result = self.keys.identify_caller(request, client=True)
        caller = result if isinstance(result, Caller) else await result
        answer = {"ticket": self.keys.issue_key(caller, TICKET_S, once=True), "expires_in_s": TICKET_S}
        return Response(msgspec.json.encode(answer) + b"\n", headers=[JSON, NO_STORE])

    async def _handle_unknown(self, request: Request) -> Response:
        """Respond with 404, suggesting the closest operation name."""
        name = request.path.removeprefix(PREFIX)
        closest = closest_name(name, OPERATIONS)
        hint = f"did you mean {PREFIX}{closest}?" if closest else f"see {PREFIX}openapi.json"
        raise HttpError(404, f"there is no such operation; {hint}")


def _describe_caller(caller: Caller) -> dict[str, Any]:
    """Return the caller's name, its permissions, and its realm as in ``api.keys``."""
    realm = EVERY_REALM if caller.reach == "all" else caller.realm
    return {"who": caller.name, "may": sorted(caller.permissions), "realm": realm}


async def _to_events(replies: AsyncGenerator[Reply]) -> AsyncGenerator[ServerSentEvent]:
    """Convert a stream of replies to server-sent events.

    An error is reported as a final ``error`` event, because the HTTP status has already been sent.
    """
    try:
        async with aclosing(replies):
            async for reply in replies:
                yield ServerSentEvent(msgspec.json.encode(reply).decode())
    except errors.RelayError as error:
        problem = {"error": error.label, "message": str(error)}
        yield ServerSentEvent(msgspec.json.encode(problem).decode(), name="error")


def _decode_msgpack(request_type: type[msgspec.Struct], data: bytes) -> Any:
    if len(data) > UNCHECKED_BYTES_MAX:
        check_msgpack_keys(data)
    return msgspec.msgpack.decode(data, type=request_type)


def _decode_json(request_type: type[msgspec.Struct], data: bytes) -> Any:
    """Decode a JSON request, accepting 5.0 for an integer because some languages write it that way."""
    try:
        return request_decoder(request_type).decode(data)
    except msgspec.ValidationError as error:
        if not str(error).startswith("Expected `int") or "got `float`" not in str(error):
            raise
        exact = msgspec.json.Decoder(float_hook=_read_float).decode(data)
        return request_decoder(request_type).decode(msgspec.json.encode(floats_to_ints(exact)))


def _read_float(text: str) -> float | msgspec.Raw:
    return msgspec.Raw(text) if is_rounded(text) else float(text)


def _parse_query(query: str, request_type: type[msgspec.Struct]) -> dict[str, str]:
    """Parse a query string into fields of ``request_type``. Raise ``HttpError`` if it is malformed."""
    try:
        pairs = parse_qsl(query, keep_blank_values=True, errors="strict", max_num_fields=PARAMETERS_MAX)
    except ValueError as error:
        raise HttpError(400, f"the query cannot be read: {error}") from None

    pairs = known_parameters(pairs, (*request_type.__struct_encode_fields__, TICKET))
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise HttpError(400, "the query repeats a field")
    fields.pop(TICKET, None)
    return fields


def _detect_codec(media_type: bytes, data: bytes) -> str:
    """Return the codec for a message body. Raise ``HttpError`` if the body does not match its content type."""
    if media_type in SNIFFED_MEDIA_TYPES:
        if _is_json(data):
            return "json"
        return "text" if _is_text(data) else "raw"
    if media_type == b"application/json" or media_type.endswith(b"+json"):
        if not _is_json(data):
            raise HttpError(400, "the body is not JSON, although its content type says so")
        return "json"
    if media_type == b"multipart/form-data":
        raise HttpError(415, "the message is the body itself; with curl use -d or --data-binary, not -F")
    codec = CODECS.get(media_type, "raw")
    if codec == "text" and not _is_text(data):
        raise HttpError(400, "the body is not UTF-8 text, although its content type says so")
    return codec


def _is_json(data: bytes) -> bool:
    try:
        msgspec.json.decode(data, type=msgspec.Raw)
        return _is_text(data)
    except msgspec.DecodeError, RecursionError:
        return False


def _is_text(data: bytes) -> bool:
    if data.isascii():
        return True
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True
