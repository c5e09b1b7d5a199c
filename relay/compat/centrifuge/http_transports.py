"""HTTP routes for Centrifuge clients that cannot use WebSocket (``relay.compat.centrifuge.protocol.http_streaming``).

POST /connection/http_stream      sends the first commands, then streams replies and pushes
GET  /connection/sse?cf_connect=  the same with server-sent events
POST /emulation                   sends further commands, through any node
…/uni_http_stream, …/uni_sse      unidirectional variants
"""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qs

import msgspec
from twisted.internet.defer import Deferred

from relay.compat.centrifuge.protocol import commands, http_streaming, protobuf
from relay.core.internode.outbound import run_commands
from relay.errors import RemoteProtocolError
from relay.http.message import Headers, HttpError, Response
from relay.http.request import Request
from relay.http.site import Route
from relay.protocols.http.streaming import (
    checked_cors_headers,
    encode_stream_head,
    pending_connection_of,
    preflight,
    streaming_response,
)
from relay.wire import kinds
from relay.wire.internode import DeliveryTally, Target
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.dialects.http_streaming import HttpStreamProtocol

PROTOBUF: Final = b"application/octet-stream"
SSE_PREAMBLE: Final = b"\r\n"
"""The first bytes of every response. Some clients do not consider the connection open until a byte arrives."""

_decode_emulation: Final = msgspec.json.Decoder(commands.Emulation).decode


def routes(hub: Hub) -> list[Route]:
    """Return the routes of all of Centrifuge's HTTP transports."""
    factories = {
        "http_stream": _create_http_stream,
        "sse": _create_sse,
        "uni_http_stream": _create_uni_http_stream,
        "uni_sse": _create_uni_sse,
    }
    all_routes = [Route("POST", "/emulation", EmulationEndpoint(hub).handle), Route("OPTIONS", "/emulation", preflight)]
    for name, factory in factories.items():
        path = f"/connection/{name}"
        handler = _stream_handler(name, factory)
        all_routes += [Route("POST", path, handler), Route("GET", path, handler), Route("OPTIONS", path, preflight)]
    return all_routes


ProtocolFactory = Callable[[Any, bytes, Callable[[bytes], bytes]], "HttpStreamProtocol"]
"""The type of a function that creates the protocol for a streaming request.

Its arguments are the listener context, the request's content type, and a function that builds the response headers for
a given content type.
"""


def _require_transport(request: Request, *names: str) -> None:
    """Respond with 404 unless the request's listener enables one of the transports in ``names``."""
    enabled = pending_connection_of(request).listener_context.listener.centrifuge.transports
    if not any(name in enabled for name in names):
        raise HttpError(HTTPStatus.NOT_FOUND, f"{' or '.join(names)} is not enabled (centrifuge.transports)")


def _stream_handler(name: str, create_protocol: ProtocolFactory) -> Callable[[Request], Any]:
    async def serve(request: Request) -> Response:
        _require_transport(request, name)
        cors_headers = checked_cors_headers(request)
        if not cors_headers and request.get(b"sec-fetch-site") in (b"cross-site", b"same-site"):
            # A GET request carries commands, and the browser adds the user's client certificate even for an image.
            raise HttpError(HTTPStatus.FORBIDDEN, "a request from another site needs an allowed Origin header")
        if request.method == "HEAD":
            return Response(headers=cors_headers)

        if request.method == "POST":
            data = await request.read()
        else:
            data = _connect_command_in_query(request)
        context = pending_connection_of(request).listener_context
        protocol = create_protocol(
            context, request.media_type, lambda content_type: encode_stream_head(content_type, cors_headers)
        )
        return streaming_response(request, protocol, data)

    return serve


def _create_http_stream(context: Any, request_type: bytes, build_head: Callable[[bytes], bytes]) -> HttpStreamProtocol:
    if request_type == PROTOBUF:
        return http_streaming.ProtobufStream(context, build_head(PROTOBUF))
    return http_streaming.JsonLines(context, build_head(b"application/json"))


def _create_sse(context: Any, request_type: bytes, build_head: Callable[[bytes], bytes]) -> HttpStreamProtocol:
    return http_streaming.ServerSent(context, build_head(b"text/event-stream") + SSE_PREAMBLE)


def _create_uni_http_stream(
    context: Any, request_type: bytes, build_head: Callable[[bytes], bytes]
) -> HttpStreamProtocol:
    return http_streaming.UnidirectionalLines(context, build_head(b"application/json"))


def _create_uni_sse(context: Any, request_type: bytes, build_head: Callable[[bytes], bytes]) -> HttpStreamProtocol:
    return http_streaming.UnidirectionalEvents(context, build_head(b"text/event-stream") + SSE_PREAMBLE)


def _connect_command_in_query(request: Request) -> bytes:
    """Return the connect command from the ``cf_connect`` query parameter."""
    try:
        parameters = parse_qs(request.query, errors="strict", max_num_fields=100)
    except ValueError as error:
        raise HttpError(HTTPStatus.BAD_REQUEST, f"the query cannot be read: {error}") from None
    return parameters.get("cf_connect", [""])[-1].encode()


class EmulationEndpoint:
    """Handles ``/emulation`` by forwarding commands to their session on this node or another."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub

    async def handle(self, request: Request) -> Response:
        """Forward a request's commands to their session, and respond with 204.

        If the session is unknown, respond with 404. The client must then reconnect.
        """
        _require_transport(request, "http_stream", "sse")
        headers: Headers = checked_cors_headers(request)
        data = await request.read()
        try:
            if data.startswith(b"{"):
                parsed = _decode_emulation(data)
                commands = msgspec.json.decode(bytes(parsed.data) or b'""', type=str).encode()
            else:
                parsed = protobuf.decode_emulation(data)
                commands = bytes(parsed.data)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, RemoteProtocolError) as error:
            text = f"expected session, node and data: {error}"
            raise HttpError(HTTPStatus.BAD_REQUEST, text, headers) from None

        realm, target = http_streaming.parse_session_address(parsed.session)
        is_delivered = run_commands(self._hub, realm, target, commands)
        if not is_delivered:
            is_delivered = await self._forward_to_other_nodes(realm, target, commands)
        if not is_delivered:
            raise HttpError(HTTPStatus.NOT_FOUND, "there is no such session: connect again", headers)
        return Response(status=HTTPStatus.NO_CONTENT, headers=headers)

    async def _forward_to_other_nodes(self, realm: str, target: Target, data: bytes) -> bool:
        """Forward the commands to other nodes, and return whether one of them has the session."""
        remote_nodes = self._hub.remote_nodes
        if remote_nodes is None:
            return False
        delivered: Deferred[DeliveryTally] = Deferred()
        if not remote_nodes.send_message(realm, target, Message(kinds.PUSH, "", data), None, delivered.callback):
            return False
        return (await delivered).reached > 0
