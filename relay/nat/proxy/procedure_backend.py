"""Uses a relay procedure as a proxy backend: each HTTP request becomes a call, whose result is the response.

    call     {"method", "path", "query", "headers": {name: value}, and "body": text, or "data": Base64 if binary}
    result   {"status": 200, "headers": {name: value or values}, "body": text or any other value, or "data": Base64}

The procedure is wrapped in a ``relay.http`` server, to which the proxy connects through an in-memory pipe. The proxy
can therefore treat a procedure like any other backend.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Annotated, Any, Final

import msgspec
from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IProtocol, IReactorTime
from twisted.internet.protocol import connectionDone
from twisted.logger import Logger

from relay import errors
from relay.http.connection import HttpFactory
from relay.http.message import JSON, TEXT, HttpError, HttpOptions, HttpPeer, Response, RouteLimits
from relay.http.request import Request
from relay.http.response_writer import encode_response_head
from relay.http.site import Route
from relay.nat.proxy.headers import HOP_BY_HOP
from relay.util.log_throttle import LogThrottle, suppressed_suffix
from relay.util.timer_wheel import TimerWheel

log = Logger()

HEAD_BYTES_MAX: Final = 1_048_576
"""The size limit for request headers.

It can be generous, because the listener has already applied its own limit and the proxy adds only a few headers.
"""
STATUS_OF: Final[dict[type[Exception], int]] = {
    errors.NoProvider: HTTPStatus.SERVICE_UNAVAILABLE,
    errors.DeadlineExceeded: HTTPStatus.GATEWAY_TIMEOUT,
}

Call = Callable[[str, bytes], Awaitable[bytes]]
"""Calls a procedure with a JSON body and returns its JSON result. Raises ``RelayError``."""


class Result(msgspec.Struct, forbid_unknown_fields=True):
    """The HTTP response that a procedure returns. ``body`` is text or any JSON value, and ``data`` is binary."""

    status: Annotated[int, msgspec.Meta(ge=200, le=599)] = 200
    headers: dict[Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9_-]+\Z")], str | list[str]] = {}
    body: Any = None
    data: bytes = b""


class ProcedureConnector:
    """A ``Connector`` that serves requests by calling a procedure. ``bytes_max()`` returns the body size limit."""

    def __init__(
        self, name: str, call: Call, clock: IReactorTime, wheel: TimerWheel, bytes_max: Callable[[], int]
    ) -> None:
        self._name = name
        self._call = call
        self._clock = clock
        self._bytes_max = bytes_max
        self._log_throttle = LogThrottle(clock)
        self._server = HttpFactory(self, clock, wheel, HttpOptions(HEAD_BYTES_MAX))

    def open(self, protocol: IProtocol, client: HttpPeer) -> Deferred[None]:
        """Connect ``protocol`` to the in-memory HTTP server."""
        server = self._server.buildProtocol(None)
        client_end = MemoryPipeEnd(self._clock, protocol)
        server_end = MemoryPipeEnd(self._clock, server)
        client_end.other = server_end
        server_end.other = client_end
        server.makeConnection(server_end)  # type: ignore[arg-type]  # as much of a transport as is used
        protocol.makeConnection(client_end)  # type: ignore[arg-type]  # as above
        return succeed(None)

    def find(self, request: Request) -> Route:
        """Return the route that sends every request to the procedure. It has no timeouts, as the proxy has its own."""
        return Route(
            method="",
            path="",
            handler=self._handle_request,
            limits=RouteLimits(self._bytes_max(), body_s=None, answer_s=None),
        )

    async def _handle_request(self, request: Request) -> Response:
        names = dict(request.headers).keys() - HOP_BY_HOP
        headers = {name.decode("latin-1"): request.all(name).decode("latin-1") for name in sorted(names)}
        if "cookie" in headers:
            cookies = [value for name, value in request.headers if name == b"cookie"]
            headers["cookie"] = b"; ".join(cookies).decode("latin-1")  # A comma would not separate them.
        call_body = {"method": request.method, "path": request.path, "query": request.query, "headers": headers}
        body = await request.read()
        content: dict[str, object]
        try:
            content = {"body": body.decode()}
        except UnicodeDecodeError:
            content = {"data": body}

        try:
            result = await self._call(self._name, msgspec.json.encode({**call_body, **content}))
            return _build_response(msgspec.json.decode(result, type=Result))
        except (errors.RelayError, msgspec.DecodeError, ValueError) as error:
            suppressed = self._log_throttle.check("")
            if suppressed is not None:
                log.warn(
                    "procedure {name} gave no answer for the proxy: {error}{others}",
                    name=self._name,
                    error=str(error),
                    others=suppressed_suffix(suppressed),
                )
            status = STATUS_OF.get(type(error), HTTPStatus.BAD_GATEWAY)
            raise HttpError(status, "the service gave no valid answer") from None


def _build_response(result: Result) -> Response:
    """Build the HTTP response for a result. Raises ``ValueError`` for invalid headers."""
    headers = []
    for name, values in result.headers.items():
        if isinstance(values, str):
            values = [values]
        headers += [(name.encode(), value.encode("latin-1")) for value in values]

    if result.body is None:
        body = result.data
        content_type = (b"Content-Type", b"application/octet-stream")
    elif isinstance(result.body, str):
        body = result.body.encode()
        content_type = TEXT
    else:
        body = msgspec.json.encode(result.body)
        content_type = JSON
    if body and not any(name.lower() == b"content-type" for name, _ in headers):
        headers.append(content_type)

    encode_response_head(result.status, headers, b"")  # Called only to validate the headers.
    return Response(body, result.status, headers)


class MemoryPipeEnd:
    """One end of an in-memory transport pair. Data is delivered in a later reactor iteration.

    It has no flow control, because requests and results are bounded and held entirely in memory anyway.
    """

    other: MemoryPipeEnd

    def __init__(self, clock: IReactorTime, protocol: IProtocol) -> None:
        self._clock = clock
        self._protocol: IProtocol | None = protocol
        self._incoming: list[bytes] = []
        self._closing = False

    def write(self, data: bytes) -> None:
        """Send ``data`` to the other end."""
        if not self._closing:
            self.other.expect(data)

    def expect(self, data: bytes | None) -> None:
        """Schedule the delivery of ``data`` from the other end. None signals the end of the stream."""
        if not self._incoming and not self._closing:
            self._clock.callLater(0, self._deliver)
        if data is None:
            self._closing = True
        else:
            self._incoming.append(data)

    def _deliver(self) -> None:
        incoming, self._incoming = self._incoming, []
        closing = self._closing
        protocol = self._protocol
        if protocol is None:
            return
        if incoming:
            protocol.dataReceived(b"".join(incoming))
        if closing:
            self._protocol = None
            protocol.connectionLost(connectionDone)

    def _ignore(self, *result: object) -> None:
        pass

    # --- what is used of a transport --------------------------------------------------------------------------------

    def loseConnection(self) -> None:
        """Close both ends."""
        self.expect(None)
        self.other.expect(None)

    abortConnection = loseConnection
    pauseProducing = resumeProducing = registerProducer = unregisterProducer = _ignore
