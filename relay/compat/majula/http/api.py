"""The HTTP endpoints under ``/majula``.

Parameters can be given in the body, as JSON or as a form, and in the query string. If a parameter is in both, the query
string takes precedence.

Non-streaming requests have no session. Their client ID is only validated and echoed back, so they do not affect a
connected client that has the same ID.

``/pub`` and ``/rpc`` echo the ID as ``client``, and ``/send`` as ``source_client``. A request may have 100 parameters
in its query or form, and JSON may have 100 levels.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable
from functools import partial
from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qs

from relay import errors
from relay.admin.dispatcher import Caller
from relay.compat.majula.http.auth import (
    SECRETS,
    ApiAccess,
    credentials_for_session,
    error_response,
    json_response,
    to_http_error,
    with_origin_check,
)
from relay.compat.majula.http.operations import NODE_PATHS, MajulaOperations, WebSocketBackend
from relay.compat.majula.protocol import names, packages
from relay.compat.majula.protocol.client import MajulaClientProtocol
from relay.compat.majula.protocol.login import check_id
from relay.compat.majula.protocol.packages import Args, require_strings
from relay.compat.majula.protocol.sse import MajulaSseProtocol
from relay.http.message import Headers, HttpError, Response, RouteLimits
from relay.http.request import Request
from relay.http.response_writer import encode_response_head
from relay.http.site import Route
from relay.protocols.http.streaming import (
    encode_stream_head,
    pending_connection_of,
    preflight,
    streaming_response,
    upgrade_to_websocket,
)

PARAMETERS_MAX: Final = 100
FORM: Final = b"application/x-www-form-urlencoded"
PATHS_WITH_CLIENT_ID: Final = ("ws", "h", "sub", "pub", "rpc", "send", "list_rpc")
CALL_PARAMETERS: Final = ("fun", "target_node", "provider")
ID_BITS: Final = 48
"""The number of random bits in a generated client ID. A counter would produce the same IDs on every worker."""


class MajulaApi:
    """Serves the ``/majula`` endpoints on one listener."""

    def __init__(self, operations: MajulaOperations, admission: ApiAccess) -> None:
        self._operations = operations
        self._access = admission

    def routes(self, request_bytes_max: int) -> list[Route]:
        """Return the API's HTTP routes."""
        limits = RouteLimits(request_bytes_max, 60.0, None)
        serve = with_origin_check(self._serve)
        handlers = {"GET": serve, "POST": serve, "OPTIONS": _handle_preflight}
        return [Route(method, "/majula/*", handler, limits, error_response) for method, handler in handlers.items()]

    async def _serve(self, request: Request, headers: Headers) -> Response:
        path, _, client = request.rest.removesuffix("/").partition("/")
        if path not in PATHS_WITH_CLIENT_ID:
            path = request.rest.removesuffix("/")
            client = ""
        if (path not in PATHS_WITH_CLIENT_ID and path not in NODE_PATHS) or "/" in client:
            return Response(b"404 page not found", HTTPStatus.NOT_FOUND, [(b"Content-Type", b"text/plain"), *headers])
        if request.method == "HEAD":
            raise HttpError(HTTPStatus.METHOD_NOT_ALLOWED, "GET or POST expected", [(b"Allow", b"GET, OPTIONS, POST")])

        caller = await self._access.authenticate(request)
        args = parameters(request, await request.read())
        client = client or f"client-{secrets.randbits(ID_BITS)}"
        check_id(client, "the client id")
        if client == names.INIT:
            raise errors.BadName(f"the client id: {names.INIT} is the provider of the node's own functions")

        if path == "ws":
            backend = WebSocketBackend(self._operations, caller)
            context = pending_connection_of(request).listener_context
            return upgrade_to_websocket(
                request, MajulaClientProtocol(context, backend, client, partial(credentials_for_session, caller))
            )
        if path in ("h", "sub"):
            topic = require_strings(args, "topic")[0] if path == "sub" else ""
            protocol = MajulaSseProtocol(
                pending_connection_of(request).listener_context,
                node_id=self._operations.config.node,
                client=client,
                topic=topic,
                admit=partial(credentials_for_session, caller),
                start=encode_stream_head(b"text/event-stream", headers),
                refusal=partial(_raw_error_response, headers),
            )
            return streaming_response(request, protocol)

        if path in NODE_PATHS:
            result = await _with_majula_errors(self._operations.execute(path, caller, args))
        else:
            handlers = {"pub": self._publish, "send": self._send, "rpc": self._call, "list_rpc": self._list_functions}
            result = await handlers[path](caller, client, args)
        return json_response(result, headers=headers)

    async def _publish(self, caller: Caller, client: str, args: Args) -> Args:
        topic, text = require_strings(args, "topic", "msg", missing="missing topic or msg")
        await self._operations.publish(caller, topic, text)
        return {"status": "published", "topic": topic, "client": client, "message": text}

    async def _send(self, caller: Caller, client: str, args: Args) -> Args:
        missing = "missing required fields: to_node, to_client, msg"
        node, target, text = require_strings(args, "target_node", "target_client", "msg", missing=missing)
        await self._operations.send(caller, node, target, text)
        return {
            "status": "sent",
            "source_client": client,
            "target_node": node,
            "target_client": target,
            "message": text,
        }

    async def _call(self, caller: Caller, client: str, args: Args) -> Args:
        function, node, provider = require_strings(
            args, *CALL_PARAMETERS, missing="missing required fields: fun, targetNode, provider"
        )
        raw_args = args.get("args")
        if isinstance(raw_args, str):
            call_args = packages.parse_object(raw_args)
        else:
            call_args = {key: args[key] for key in args if key not in CALL_PARAMETERS}
        if call_args is None:
            raise errors.BadBody("invalid args JSON")

        call_fields = {"fun": function, "args": call_args, "client": client, "provider": provider, "target_node": node}
        try:
            result = await self._operations.call(caller, node, provider, function, call_args)
        except errors.RelayError as error:
            error_fields = {"error": packages.rpc_failure_text(node, provider), "detail": str(error)}
            return call_fields | {"result": None, "success": False} | error_fields
        return call_fields | {"result": result, "success": True}

    async def _list_functions(self, caller: Caller, client: str, args: Args) -> Args:
        node, provider = require_strings(args, "target_node", "provider", missing="missing to_node or provider")
        try:
            result = await self._operations.call(caller, node, names.INIT, "allrpcs", {"rpc_provider": provider})
        except errors.Denied:
            raise
        except errors.RelayError:
            raise HttpError(HTTPStatus.INTERNAL_SERVER_ERROR, "RPC call failed or timed out") from None

        if not isinstance(result, list):
            result = []
        listed = [entry for entry in result if isinstance(entry, dict)]
        rpcs = [{"name": entry.get("name", ""), "note": entry.get("note", "")} for entry in listed]
        return {"target_node": node, "provider": provider, "rpcs": rpcs}


def parameters(request: Request, body: bytes) -> Args:
    """Return the request's parameters without its credentials, or raise ``BadBody``.

    JSON is accepted whatever the content type, because ``curl -d`` labels it as a form.
    """
    json_args = packages.parse_object(body or b"{}")
    if json_args is None and request.media_type != FORM:
        raise errors.BadBody("the body must be a JSON object or a form")

    args = json_args or {}
    try:
        form = body.decode() if json_args is None else ""
        for text in (form, request.query):
            fields = parse_qs(text, keep_blank_values=True, errors="strict", max_num_fields=PARAMETERS_MAX)
            args |= {key: " ".join(values) for key, values in fields.items() if key not in SECRETS}
    except ValueError as error:
        raise errors.BadBody(f"at most {PARAMETERS_MAX} parameters in UTF-8 are expected: {error}") from None
    return args


async def _with_majula_errors(outcome: Awaitable[object]) -> object:
    """Await an operation, and convert its errors to the HTTP statuses that Majula uses.

    Majula reports most errors with the status 500. The main exception is a malformed request.
    """
    try:
        return await outcome
    except errors.Unsupported as error:
        raise HttpError(HTTPStatus.NOT_IMPLEMENTED, str(error)) from None
    except errors.BadBody, errors.BadName, errors.Denied, errors.NotFound:
        raise
    except errors.RelayError as error:
        raise HttpError(HTTPStatus.INTERNAL_SERVER_ERROR, str(error)) from None


async def _handle_preflight(request: Request) -> Response:
    return json_response("Options Request!", headers=(await preflight(request)).headers)


def _raw_error_response(headers: Headers, error: errors.RelayError) -> bytes:
    response = error_response(to_http_error(error, headers))
    assert isinstance(response.body, bytes)
    length = b"Content-Length: %d\r\n" % len(response.body)
    return encode_response_head(response.status, response.headers, length, b"close") + response.body
