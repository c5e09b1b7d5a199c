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
from relay.http.message import Headers, HttpError, Request, Response
from relay.http.site import Route
from relay.protocols.http.streaming import arrival_of, head, preflight, shared, streaming_response
from relay.wire import kinds
from relay.wire.internode import DeliveryTally, Target
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.dialects.http_streaming import HttpStreamProtocol

PROTOBUF: Final = b"application/octet-stream"
BEGINNING: Final = b"\r\n"
"""The first bytes of every response. Some clients do not consider the connection open until a byte arrives."""

_emulation: Final = msgspec.json.Decoder(commands.Emulation).decode


def routes(hub: Hub) -> list[Route]:
    """Return the routes of all of Centrifuge's HTTP transports."""
    found = [Route("POST", "/emulation", EmulationEndpoint(hub).handle)]
    for name, factory in {
        "http_stream": _lines,
        "sse": _events,
        "uni_http_stream": _one_way_lines,
        "uni_sse": _one_way_events,
    }.items():
        path = f"/connection/{name}"
        found += [Route("POST", path, _stream(name, factory)), Route("GET", path, _stream(name, factory))]
    return [*found, *(Route("OPTIONS", path, preflight) for path in {each.path for each in found})]


ProtocolFactory = Callable[[Any, bytes, Callable[[bytes], bytes]], "HttpStreamProtocol"]
"""The type of a function that creates the protocol for a streaming request.

Its arguments are the listener context, the request's content type, and a function that builds the response headers for
a given content type.
"""


def _require_transport(request: Request, *names: str) -> None:
    """Respond with 404 unless the request's listener enables one of the transports in ``names``."""
    enabled = arrival_of(request).listener_context.listener.centrifuge.transports
    if not any(name in enabled for name in names):
        raise HttpError(HTTPStatus.NOT_FOUND, f"{' or '.join(names)} is not enabled (centrifuge.transports)")


def _stream(name: str, make: ProtocolFactory) -> Callable[[Request], Any]:
    async def serve(request: Request) -> Response:
        _require_transport(request, name)
        headers = shared(request)
        if not headers and request.get(b"sec-fetch-site") in (b"cross-site", b"same-site"):
            # A GET request carries commands, and the browser adds the user's client certificate even for an image.
            raise HttpError(HTTPStatus.FORBIDDEN, "a request from another site needs an allowed Origin header")
        if request.method == "HEAD":
            return Response(headers=headers)
        data = await request.read() if request.method == "POST" else _in_query(request)
        setting = arrival_of(request).listener_context
        machine = make(setting, request.media_type, lambda content_type: head(content_type, headers))
        return streaming_response(request, machine, data)

    return serve


def _lines(setting: Any, sent: bytes, start: Callable[[bytes], bytes]) -> HttpStreamProtocol:
    if sent == PROTOBUF:
        return http_streaming.ProtobufStream(setting, start(PROTOBUF))
    return http_streaming.JsonLines(setting, start(b"application/json"))


def _events(setting: Any, sent: bytes, start: Callable[[bytes], bytes]) -> HttpStreamProtocol:
    return http_streaming.ServerSent(setting, start(b"text/event-stream") + BEGINNING)


def _one_way_lines(setting: Any, sent: bytes, start: Callable[[bytes], bytes]) -> HttpStreamProtocol:
    return http_streaming.UnidirectionalLines(setting, start(b"application/json"))


def _one_way_events(setting: Any, sent: bytes, start: Callable[[bytes], bytes]) -> HttpStreamProtocol:
    return http_streaming.UnidirectionalEvents(setting, start(b"text/event-stream") + BEGINNING)


def _in_query(request: Request) -> bytes:
    """Return the connect command from the ``cf_connect`` query parameter."""
    try:
        found = parse_qs(request.query, errors="strict", max_num_fields=100)
    except ValueError as error:
        raise HttpError(HTTPStatus.BAD_REQUEST, f"the query cannot be read: {error}") from None
    return found.get("cf_connect", [""])[-1].encode()


class EmulationEndpoint:
    """Handles ``/emulation`` by forwarding commands to their session on this node or another."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub

    async def handle(self, request: Request) -> Response:
        """Forward a request's commands to their session, and respond with 204.

        If the session is unknown, respond with 404. The client must then reconnect.
        """
        _require_transport(request, "http_stream", "sse")
        headers: Headers = shared(request)
        data = await request.read()
        try:
            parsed = _emulation(data) if data[:1] == b"{" else protobuf.emulation(data)
            commands = bytes(parsed.data)
            if data[:1] == b"{":
                commands = msgspec.json.decode(commands or b'""', type=str).encode()
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, RemoteProtocolError) as error:
            text = f"expected session, node and data: {error}"
            raise HttpError(HTTPStatus.BAD_REQUEST, text, headers) from None
        realm, target = http_streaming.target_of(parsed.session)
        if not (run_commands(self._hub, realm, target, commands) or await self._remote_nodes(realm, target, commands)):
            raise HttpError(HTTPStatus.NOT_FOUND, "there is no such session: connect again", headers)
        return Response(status=HTTPStatus.NO_CONTENT, headers=headers)

    async def _remote_nodes(self, realm: str, target: Target, data: bytes) -> bool:
        """Forward the commands to other nodes, and return whether one of them has the session."""
        remote_nodes = self._hub.remote_nodes
        delivered: Deferred[DeliveryTally] = Deferred()
        if remote_nodes is None or not remote_nodes.tell(
            realm, target, Message(kinds.PUSH, "", data), None, delivered.callback
        ):
            return False
        return (await delivered).reached > 0
