"""gRPC on a listener: HTTP/2 by its first bytes, operations by whoever has them, and sessions of clients.

    Greeting ── PRI * HTTP/2.0 ─▶ relay.http2 ─┬─ the method Session ─▶ GrpcSession: a peer of the core, like any other
                                               └─ all others ─────────▶ ``GrpcMethods`` (relay.admin.grpc)

A session's stream is a transport of its own: it counts as a connection, has the slow-consumer policy of the listener,
and ends alone. The connection below it carries other calls and sessions meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.http.message import HttpPeer, Request
from relay.http2 import status
from relay.http2.call import GrpcCall
from relay.http2.connection import Http2Connection
from relay.http2.h2_tuning import Http2Options
from relay.protocols.http.server import ListenerHttpPeer
from relay.protocols.listener_context import ListenerContext, PendingConnection, SetupProtocol, pass_on
from relay.protocols.peer import Peer
from relay.protocols.stream import StreamProtocol
from relay.wire import kinds
from relay.wire.contracts import BoundedDialect
from relay.wire.message import Message

log = Logger()

LABEL: Final = "grpc"
API_KEY: Final = "relay_"
"""Keys of the API begin so; they are nothing that a client logs in with."""


class GrpcMethods(Protocol):
    """What has the methods of gRPC. ``session``: the path of the one that carries a session."""

    session: str

    def find(self, call: GrpcCall, operations: bool) -> Any:
        """What answers ``call``; ``operations``: whether those are served here. Raises ``status.Ended``."""


class GrpcSession(StreamProtocol):
    """A session on a stream of its own. ``token``: what the call's metadata have as ``authorization: Bearer``, for a
    hello that says nothing of who it is."""

    __slots__ = ("token",)

    def __init__(self, entrance: ListenerContext, peer: Peer, dialect: BoundedDialect, token: str) -> None:
        super().__init__(entrance, peer, dialect)
        self.token = token

    def _receive_first(self, message: Message) -> None:
        if self.token and message.kind == kinds.HELLO:
            message = with_token(message, self.token)
        super()._receive_first(message)

    def heard(self) -> None:
        """The client's side of the connection lives: it need not answer pings of the session."""
        if self.connection is not None:
            self.connection.heard = True

    def readConnectionLost(self) -> None:
        """The client has nothing more to say, but may go on to listen."""


class PendingGrpcConnection(SetupProtocol):
    """Serves a connection until there is what answers its calls."""

    __slots__ = ()

    def step(self) -> None:
        """Keep what comes: little, as nothing more is read."""


class GrpcServer:
    """gRPC of one listener. ``answers`` is asked for when a client comes; the first one may have to wait."""

    def __init__(self, entrance: ListenerContext, answers: Callable[[], Deferred[GrpcMethods]]) -> None:
        self._entrance = entrance
        self._answers = answers
        self._open: set[Http2Connection] = set()

    def take(self, arrival: PendingConnection, transport: Any, data: bytes) -> None:
        """Serve a connection, beginning with ``data``."""
        waiting = PendingGrpcConnection(arrival)
        pass_on(transport, waiting, data)
        transport.pauseProducing()

        def ready(answers: GrpcMethods) -> None:
            if waiting.transport is not None and not waiting.closing:
                arrival.arrived()
                transport.resumeProducing()
                pass_on(transport, self._serve(arrival, answers), waiting.data)

        def failed(failure: Failure) -> None:
            log.failure("gRPC cannot be served", failure)
            transport.abortConnection()

        self._answers().addCallback(ready).addErrback(failed)

    def stop(self) -> None:
        """See ``Called``."""
        for connection in list(self._open):
            connection.leave()

    def _serve(self, arrival: PendingConnection, answers: GrpcMethods) -> Http2Connection:
        """The protocol of one connection."""
        entrance = self._entrance
        given = entrance.listener.grpc
        options = Http2Options(given.calls_max, given.headers_bytes_max, given.idle_frames_max, given.idle_timeout_s)
        client: HttpPeer = ListenerHttpPeer(
            arrival.remote, arrival.host, arrival.secure, entrance.name, arrival.certificate, arrival=arrival
        )
        answer = partial(self._answer, answers)

        def lost() -> None:
            self._open.discard(made)
            entrance.leave(arrival.host)

        made = Http2Connection(answer, client, options, entrance.wheel, lost)
        self._open.add(made)
        return made

    def _answer(self, answers: GrpcMethods, call: GrpcCall) -> Any:
        """What ``call`` is for."""
        entrance, request = self._entrance, call.request
        address = request.caller.address
        if address != request.client.host and entrance.gate.admit(address, entrance.name):
            sentence = "this address may not connect (allow and deny of the listener)"
            raise status.GrpcError(status.PERMISSION_DENIED, sentence)
        if request.path == answers.session:
            return self._session(call, request)
        return answers.find(call, entrance.listener.grpc.api)

    def _session(self, call: GrpcCall, request: Request) -> GrpcSession:
        """A peer of the core. It leaves the entrance itself."""
        from relay.dialects.relay_grpc import GrpcFrames

        entrance, client = self._entrance, request.client
        host = request.caller.address
        if entrance.open >= entrance.limits.connections_max or entrance.crowded(host):
            sentence = "too many connections (limits.connections_max, limits.connections_per_address_max)"
            raise status.GrpcError(status.RESOURCE_EXHAUSTED, sentence)
        arrival = PendingConnection(
            entrance, client.address, host, secure=client.secure, certificate=client.certificate
        )
        arrival.local = request.caller.local
        entrance.arrive(host)
        call.lasting = True
        call.within(None)
        dialect = GrpcFrames()
        scheme, _, token = (request.get(b"authorization") or b"").decode("latin-1").partition(" ")
        token = token.strip() if scheme.lower() == "bearer" and not token.startswith(API_KEY) else ""
        return GrpcSession(entrance, Peer(arrival, call, LABEL, dialect), dialect, token)


def with_token(hello: Message, token: str) -> Message:
    """``hello`` with ``token`` in its body, unless it names a token or a password; what cannot be read stays as it
    is."""
    try:
        said = msgspec.json.decode(hello.body or b"{}", type=dict[str, msgspec.Raw])
    except msgspec.DecodeError:
        return hello
    if hello.codec not in (kinds.RAW, kinds.JSON) or not {"token", "password"}.isdisjoint(said):
        return hello
    said["token"] = msgspec.Raw(msgspec.json.encode(token))
    return msgspec.structs.replace(hello, body=msgspec.json.encode(said), codec=kinds.JSON)
