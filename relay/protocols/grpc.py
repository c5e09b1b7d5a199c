"""Serves gRPC on a listener, for both client sessions and admin operations.

    PRI * HTTP/2.0 ─▶ ``Http2Connection`` ─┬─ the Session method ─▶ ``GrpcSession``, a peer of the core
                                           └─ all other methods ──▶ ``GrpcMethods`` (``relay.admin.grpc``)

The HTTP/2 stream of each client session acts as a separate transport. It counts as a connection, follows the listener's
slow-consumer policy, and closes without affecting the other calls and sessions on the same HTTP/2 connection.
"""

from __future__ import annotations

import typing
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.http.message import HttpPeer
from relay.http.request import Request
from relay.http2 import status
from relay.protocols.http.server import REFUSED, ListenerHttpPeer
from relay.protocols.listener_context import ListenerContext, PendingConnection, SetupProtocol, switch_protocol
from relay.protocols.peer import Peer
from relay.protocols.stream import StreamProtocol
from relay.wire import kinds
from relay.wire.contracts import BoundedDialect
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.http2.call import GrpcCall
    from relay.http2.connection import Http2Connection

log = Logger()

LABEL: Final = "grpc"
API_KEY_PREFIX: Final = "relay_"
"""The prefix of admin API keys, which are not client credentials."""


class GrpcMethods(typing.Protocol):
    """The interface of the gRPC method table. ``session`` is the path of the method that carries a client session."""

    session: str

    def find(self, call: GrpcCall, operations: bool) -> Any:
        """Return the handler for ``call``, or raise a gRPC error.

        Admin methods are found only if ``operations`` is true.
        """


class GrpcSession(StreamProtocol):
    """A client session on a gRPC stream.

    Attributes:
        token: The bearer token from the call's metadata. It is used if the client's handshake message (hello) has no
            credentials.
    """

    __slots__ = ("token",)

    def __init__(self, listener_context: ListenerContext, peer: Peer, dialect: BoundedDialect, token: str) -> None:
        super().__init__(listener_context, peer, dialect)
        self.token = token
        self.enable_turns(is_divisible=False)

    def _receive_first(self, message: Message) -> None:
        if self.token and message.kind == kinds.HELLO:
            message = with_token(message, self.token)
        super()._receive_first(message)

    def note_activity(self) -> None:
        """Count activity on the HTTP/2 connection as a heartbeat, so that the client need not answer pings."""
        if self.connection is not None:
            self.connection.heard = True

    def readConnectionLost(self) -> None:
        """Keep the session open after the client half-closes, because it may still be receiving."""


class PendingGrpcConnection(SetupProtocol):
    """Holds a connection while the gRPC method table is being built."""

    __slots__ = ()

    def process_buffer(self) -> None:
        """Leave the data buffered. There is little of it, because reading is paused."""


class GrpcServer:
    """Serves gRPC on one listener.

    ``load_methods`` returns a Deferred for the table of gRPC methods. The table is built on first use, so the first
    client may have to wait.
    """

    def __init__(self, listener_context: ListenerContext, load_methods: Callable[[], Deferred[GrpcMethods]]) -> None:
        self._listener_context = listener_context
        self._load_methods = load_methods
        self._connections: set[Http2Connection] = set()
        self._is_stopped = False

    def serve_connection(self, pending_connection: PendingConnection, transport: Any, data: bytes) -> None:
        """Serve a connection whose first bytes are ``data``."""
        pending = PendingGrpcConnection(pending_connection)
        switch_protocol(transport, pending, data)
        transport.pauseProducing()

        def ready(methods: GrpcMethods) -> None:
            if pending.transport is None or pending.closing:
                return
            if self._is_stopped:  # The connection was still being set up.
                transport.abortConnection()
            else:
                pending_connection.cancel_handshake_timeout()
                transport.resumeProducing()
                switch_protocol(transport, self._build_connection(pending_connection, methods), pending.data)

        def failed(failure: Failure) -> None:
            log.failure("gRPC cannot be served", failure)
            transport.abortConnection()

        self._load_methods().addCallback(ready).addErrback(failed)

    def stop(self) -> None:
        """Reject new calls, and close each connection when its current calls have finished."""
        self._is_stopped = True
        for connection in list(self._connections):
            connection.close_gracefully()

    def _build_connection(self, pending_connection: PendingConnection, methods: GrpcMethods) -> Http2Connection:
        """Create the HTTP/2 protocol for a connection."""
        # Imported lazily: the default listeners offer gRPC, but many nodes never see a gRPC client.
        from relay.http2.connection import Http2Connection
        from relay.http2.h2_tuning import Http2Options

        listener_context = self._listener_context
        settings = listener_context.listener.grpc
        options = Http2Options(
            settings.calls_max, settings.headers_bytes_max, settings.idle_frames_max, settings.idle_timeout_s
        )
        client: HttpPeer = ListenerHttpPeer(
            pending_connection.remote,
            pending_connection.host,
            pending_connection.secure,
            listener_context.name,
            pending_connection.certificate,
            pending=pending_connection,
        )
        find_handler = partial(self._find_handler, methods)

        def lost() -> None:
            self._connections.discard(connection)
            listener_context.remove_connection(pending_connection.host)

        connection = Http2Connection(find_handler, client, options, listener_context.wheel, lost)
        self._connections.add(connection)
        return connection

    def _find_handler(self, methods: GrpcMethods, call: GrpcCall) -> Any:
        """Check the client's address and return the handler for ``call``."""
        listener_context = self._listener_context
        request = call.request
        address = request.caller.address
        reason = 0 if address == request.client.host else listener_context.gate.admit(address, listener_context.name)
        if reason:
            text = REFUSED.get(reason, "the node is stopping")
            raise status.GrpcError(status.PERMISSION_DENIED, text)

        if request.path == methods.session:
            return self._create_session(call, request)
        return methods.find(call, listener_context.listener.grpc.api)

    def _create_session(self, call: GrpcCall, request: Request) -> GrpcSession:
        """Create a session, which counts as a connection of the listener until it closes."""
        from relay.dialects.relay_grpc import GrpcFrames

        listener_context = self._listener_context
        client = request.client
        host = request.caller.address
        is_full = listener_context.open >= listener_context.limits.connections_max
        if is_full or listener_context.is_at_address_limit(host):
            text = "too many connections (limits.connections_max, limits.connections_per_address_max)"
            raise status.GrpcError(status.RESOURCE_EXHAUSTED, text)

        pending_connection = PendingConnection(
            listener_context, client.address, host, secure=client.secure, certificate=client.certificate
        )
        pending_connection.local = request.caller.local
        pending_connection.store_headers(request.headers)
        listener_context.add_connection(host)
        call.long_lived = True
        call.set_timeout(None)

        dialect = GrpcFrames()
        return GrpcSession(
            listener_context, Peer(pending_connection, call, LABEL, dialect), dialect, _client_token(request)
        )


def _client_token(request: Request) -> str:
    """Return the request's bearer token, or "" if it has none or the token is an admin API key."""
    authorization = request.get(b"authorization") or b""
    scheme, _, token = authorization.decode("latin-1").partition(" ")
    if scheme.lower() != "bearer" or token.startswith(API_KEY_PREFIX):
        return ""
    return token.strip()


def with_token(hello: Message, token: str) -> Message:
    """Return the handshake message ``hello`` with ``token`` added as its credential.

    If the message already has credentials or cannot be parsed, it is returned unchanged.
    """
    try:
        fields = msgspec.json.decode(hello.body or b"{}", type=dict[str, msgspec.Raw])
    except msgspec.DecodeError:
        return hello
    if hello.codec not in (kinds.RAW, kinds.JSON) or not {"token", "password"}.isdisjoint(fields):
        return hello

    fields["token"] = msgspec.Raw(msgspec.json.encode(token))
    return msgspec.structs.replace(hello, body=msgspec.json.encode(fields), codec=kinds.JSON)
