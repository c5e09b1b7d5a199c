"""HTTP responses that go on, as connections of the core: each has a session with all that belongs to one.

    request ─▶ relay.http ─▶ carried_on ─▶ Answer ─▶ machine ─▶ the core      what the client says in the request
                                            ▲  └──── outbox ◀─────┘           what it hears, for as long as it listens
    further requests, where it has them ────┘  say

So who listens to a response is bounded, slowed down, watched, ended and seen by operators like any other client. The
response has no length: it ends with the connection, which also suits clients and proxies of HTTP/1.0.

``gathered`` answers with what comes within a time (long polling): there the transport is a list, and the connection
stays with HTTP. ``upgraded`` makes a WebSocket of a request that a route has looked at.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectionDone
from twisted.python.failure import Failure

from relay.core.sessions.outbox import CONTROL
from relay.dialects.registry import DialectSpec
from relay.http import origin
from relay.http.message import TAKEN_OVER, Headers, HttpError, Request, Response
from relay.http.response_writer import head_of
from relay.protocols.dialect_output import StreamOutput
from relay.protocols.http.server import ListenerHttpPeer
from relay.protocols.listener_context import PendingConnection, pass_on
from relay.protocols.peer import Peer
from relay.protocols.stream import DialectStreamProtocol
from relay.protocols.websocket import connection_of, located
from relay.wire import kinds, upgrade
from relay.wire.handshake import Goodbye, write

if TYPE_CHECKING:
    from relay.core.sessions.outbox import Outbox
    from relay.dialects.base import DialectProtocol
    from relay.dialects.http_streaming import HttpStreamProtocol

PREFLIGHT_S: Final = b"7200"
"""Browsers remember the answer to OPTIONS so long, at most."""


class HttpStreamWriter(StreamOutput):
    """Each call is an event, or a line, of the response."""

    __slots__ = ("answer", "later")

    machine: HttpStreamProtocol

    def __init__(
        self, machine: DialectProtocol, outbox: Outbox, later: Callable[[Callable[[], object]], object]
    ) -> None:
        super().__init__(machine, outbox)
        self.answer: HttpStreamConnection | None = None
        self.later = later

    def framed(self, frame: bytes) -> bytes:
        machine = self.machine
        return machine.before + frame + machine.after if frame else b""

    def write(self, head: bytes, body: bytes = b"", key: str | None = None, flags: int = 0) -> None:
        self.outbox.send(self.framed(head + body), key, flags)

    def ping(self) -> None:
        """The client has no way to answer: that the transport takes what is written has to do."""
        if self.machine.beat:
            self.outbox.send(self.machine.beat, None, CONTROL)
        if self.answer is not None and self.answer.connection is not None:
            self.answer.connection.heard = True

    def hear(self, data: bytes) -> None:
        """As ``AnsweringLine``."""
        if self.answer is not None:
            self.later(partial(self.answer.say, data))

    def leave(self) -> None:
        """As ``AnsweringLine``."""
        if self.answer is not None:
            self.later(partial(self.answer.receive, write(kinds.GOODBYE, Goodbye(kinds.NORMAL))))


class HttpStreamPeer(Peer):
    """A peer that is written a response."""

    __slots__ = ("clock",)

    machine: HttpStreamProtocol

    def __init__(
        self, arrival: PendingConnection, transport: Any, machine: HttpStreamProtocol
    ) -> None:
        self.clock = arrival.entrance.clock
        super().__init__(arrival, transport, "https" if arrival.secure else "http", machine)

    def line(self, machine: DialectProtocol, whole: bool) -> StreamOutput:
        return HttpStreamWriter(machine, self.outbox, partial(self.clock.callLater, 0))

    def last_frame(self, reason: int, text: str) -> bytes:
        """What the machine has to say at the end."""
        return self.machine.last(reason, text)


class HttpStreamConnection(DialectStreamProtocol):
    """A client that listens to a response."""

    __slots__ = ()

    peer: HttpStreamPeer

    def __init__(
        self, arrival: PendingConnection, transport: Any, machine: HttpStreamProtocol
    ) -> None:
        super().__init__(arrival.entrance, HttpStreamPeer(arrival, transport, machine), machine)

    def connectionMade(self) -> None:
        head = self.peer.machine.head
        if head:
            self.transport.write(head)
        super().connectionMade()
        line = self.peer.machine.line
        assert isinstance(line, HttpStreamWriter)
        line.answer = self

    def say(self, data: bytes) -> None:
        """The client has said ``data`` in a request."""
        if self.connection is not None and not self.peer.ended:
            super().dataReceived(data)

    def dataReceived(self, data: bytes) -> None:
        """Nothing is expected behind the request."""
        self.peer.forget(data)


def head(content_type: bytes, headers: Headers) -> bytes:
    """The head of a response that goes on. No proxy is to keep it, or to wait for more of it."""
    fields = [(b"Content-Type", content_type), (b"Cache-Control", b"no-store"), (b"X-Accel-Buffering", b"no")]
    return head_of(200, [*fields, *headers], b"", b"close")


def arrival_of(request: Request) -> PendingConnection:
    """What the listener knows of who asks."""
    client = request.client
    assert isinstance(client, ListenerHttpPeer)
    return client.arrival


def carried_on(request: Request, machine: HttpStreamProtocol, data: bytes = b"") -> Response:
    """Answer with what ``machine`` writes; ``data`` is what its client has said. Raises ``HttpError``."""
    arrival = arrival_of(request)
    denial = located(arrival, request.headers)
    if denial is not None:
        raise HttpError(*denial)

    def take(transport: Any, read: bytes, lost: Callable[[], None]) -> None:
        # The answer leaves the entrance itself: ``lost`` is not called.
        answer = HttpStreamConnection(arrival, transport, machine)
        pass_on(transport, answer)
        answer.say(data)

    return Response(status=TAKEN_OVER, tunnel=take)


def upgraded(request: Request, machine: DialectProtocol) -> Response:
    """Answer by opening a WebSocket for ``machine``, without subprotocol or extension (RFC 6455 section 4.2). Raises
    ``HttpError``."""
    key = request.all(b"sec-websocket-key").decode("latin-1")
    if (
        request.method != "GET" or b"websocket" not in request.all(b"upgrade").lower() or not upgrade.is_key(key)
        or request.all(b"sec-websocket-version") != b"13"
    ):  # fmt: skip
        wanted = [(b"Upgrade", b"websocket"), (b"Sec-WebSocket-Version", b"13")]
        raise HttpError(HTTPStatus.UPGRADE_REQUIRED, "this path accepts WebSocket connections only", wanted)
    arrival = arrival_of(request)
    denial = located(arrival, request.headers)
    if denial is not None:
        raise HttpError(*denial)

    def take(transport: Any, read: bytes, lost: Callable[[], None]) -> None:
        # The WebSocket leaves the entrance itself: ``lost`` is not called.
        transport.write(upgrade.response(upgrade.Request(request.path, "", "", [], key, False), ""))
        row = DialectSpec(name=machine.name, protocol=machine.name, text=machine.text, messages=lambda _: machine)
        pass_on(transport, connection_of(arrival, transport, row), read)

    return Response(status=TAKEN_OVER, tunnel=take)


class BufferingTransport:
    """A transport that keeps what is written. ``done`` is called in the turn of the first bytes, or at the end."""

    def __init__(self, done: Callable[[], None]) -> None:
        self._done = done
        self.written: list[bytes] = []

    def write(self, data: bytes) -> None:
        """Keep it."""
        self.written.append(data)
        self._done()

    def loseConnection(self) -> None:
        """The core has ended it."""
        self._done()

    abortConnection = loseConnection

    def registerProducer(self, producer: object, streaming: bool) -> None:
        """Nothing is held up here."""

    def unregisterProducer(self) -> None:
        """As above."""

    def pauseProducing(self) -> None:
        """Nothing is read here."""

    def resumeProducing(self) -> None:
        """As above."""


async def gathered(request: Request, machine: HttpStreamProtocol, wait_s: float) -> bytes:
    """What ``machine`` writes in the first turn in which it writes anything; b'' when ``wait_s`` is over before. Raises
    ``HttpError`` for one client too many behind a proxy."""
    client, caller, entrance = request.client, request.caller, arrival_of(request).entrance
    if caller.address != arrival_of(request).host and entrance.crowded(caller.address):
        sentence = f"{caller.address} has as many connections as it may (limits.connections_per_address_max)"
        raise HttpError(HTTPStatus.TOO_MANY_REQUESTS, sentence)
    # A client of its own: the next request on the connection may be somebody else's, behind a proxy.
    arrival = PendingConnection(
        entrance, client.address, caller.address, secure=client.secure, certificate=client.certificate
    )
    arrival.local = caller.local
    entrance.arrive(arrival.host)
    ready: Deferred[None] = Deferred()

    def fire() -> None:
        if not ready.called:
            ready.callback(None)

    def done() -> None:
        # Not now: the core may be in the middle of a delivery.
        entrance.clock.callLater(0, fire)

    transport = BufferingTransport(done)
    answer = HttpStreamConnection(arrival, transport, machine)
    late = entrance.wheel.after(wait_s, done)
    try:
        answer.makeConnection(transport)
        answer.say(b"")
        await ready
        answer.peer.outbox.flush()  # what the machine takes for written
    finally:
        late.cancel()
        answer.connectionLost(Failure(ConnectionDone()))
    return b"".join(transport.written)


# --- pages of other sites -------------------------------------------------------------------------------------------


def shared(request: Request) -> Headers:
    """The headers by which a page of another site may read the response. Raises ``HttpError`` for a page that may not
    connect: those that may open a WebSocket here may do this, too."""
    page = request.all(b"origin").decode("latin-1")
    if not page:
        return []
    arrival = arrival_of(request)
    entrance = arrival.entrance
    if not origin.allows(entrance.listener.websocket.origins, page, request.all(b"host").decode("latin-1")):
        sentence = f"pages from {page} may not connect here; websocket.origins of the listener names those that may"
        if entrance.on_refused is not None:
            entrance.on_refused(arrival.host, page, sentence)
        raise HttpError(HTTPStatus.FORBIDDEN, sentence)
    return [
        (b"Access-Control-Allow-Origin", page.encode("latin-1")), (b"Access-Control-Allow-Credentials", b"true"),
        (b"Vary", b"Origin"),
    ]  # fmt: skip


async def preflight(request: Request) -> Response:
    """What a browser asks before a page of another site sends its request."""
    wanted = request.all(b"access-control-request-headers")
    headers = [
        *shared(request), (b"Access-Control-Allow-Methods", b"GET, POST"), (b"Access-Control-Max-Age", PREFLIGHT_S),
    ]  # fmt: skip
    if wanted:
        headers.append((b"Access-Control-Allow-Headers", wanted))
    return Response(status=HTTPStatus.NO_CONTENT, headers=headers)
