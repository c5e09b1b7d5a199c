"""One connection that speaks HTTP/1.1, and the factory that makes them.

Requests are served one after the other, in order: what a client sends ahead waits, and when it is much the connection
is read no further. So nothing is kept for answers whose turn it is not yet, and no request can overtake another.

    between ──head──▶ Exchange ──it is over──▶ between        the answer said "close", or a head that is none:
       │ idle_s                                                 ending ──▶ closed
       ▼ closed

A client that is refused may still be sending: then our half is closed first, and what comes is read and forgotten for a
while, because closing a socket with unread input makes the kernel answer with a reset, which takes the refusal away
from who has not read it yet.
"""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus
from typing import Any, Final, Protocol

import msgspec
from twisted.internet.interfaces import IAddress, IProtocol, IProtocolFactory, IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.http.body import HELD_BYTES_MAX, RequestBody
from relay.http.exchange import HttpExchange
from relay.http.head import ParsedHead, read
from relay.http.message import HeadCache, HttpError, HttpPeer, Tunnel
from relay.http.response_writer import ResponseWriter, head_of
from relay.http.site import RouteFinder, plain
from relay.util.timer_wheel import TimerEntry, TimerWheel

log = Logger(namespace="relay.protocols.http")

HEAD_END: Final = b"\r\n\r\n"
AHEAD_BYTES_MAX: Final = 65_536
"""What a client may send ahead of the answer that it waits for, before it is read no further."""
TURN_REQUESTS_MAX: Final = 16
"""After this many requests that came together others have their turn."""
LINGER_BYTES_MAX: Final = 1_048_576
"""What is read and forgotten of a client that was refused; one that goes on sending is cut off."""


class HttpOptions(msgspec.Struct, frozen=True):
    """For all connections of a listener. ``idle_s``: for a client that sends no request, or takes nothing."""

    head_bytes_max: int = 16_384
    idle_s: float = 30.0


class RequestProcessor(Protocol):
    """What serves one request, as ``HttpExchange`` does."""

    body: RequestBody | None

    def start(self) -> None:
        """Begin; ``HttpConnection.finished`` or ``hand_over`` is the end."""

    def lost(self) -> None:
        """The client is gone."""

    def patience_s(self) -> float | None:
        """How long what is waited for now may take; None: as long as it likes."""

    def expire(self) -> bool:
        """That time is over; False: there is nothing left but to cut the client off."""

    def progressed(self) -> None:
        """Something of the body has come."""

    def unblocked(self) -> None:
        """The client takes more again."""


@implementer(IProtocolFactory)
class HttpFactory:
    """Connections that ``site`` answers. ``options`` may be replaced at any time; ``wheel`` has all deadlines.

    ``clock`` is the reactor; ``refused()`` is called for what is no request.
    """

    noisy = False

    def __init__(
        self,
        site: RouteFinder,
        clock: IReactorTime,
        wheel: TimerWheel,
        options: HttpOptions | None = None,
        refused: Callable[[], None] | None = None,
    ) -> None:
        self.site = site
        self.clock = clock
        self.wheel = wheel
        self.options = options or HttpOptions()
        self.refused = refused or _nothing
        self.closing = False
        """Every answer from now on is the last of its connection."""

    def later(self, function: Callable[[], None]) -> None:
        """Call ``function`` in another turn of the reactor."""
        self.clock.callLater(0, function)

    def connection(self, client: HttpPeer, lost: Callable[[], None]) -> HttpConnection:
        """The protocol of one connection; ``lost()`` is called at its end."""
        return HttpConnection(self, client, lost)

    def exchange(self, connection: HttpConnection, head: ParsedHead) -> RequestProcessor:
        """What serves the request ``head``."""
        return HttpExchange(connection, head)

    # --- IProtocolFactory -------------------------------------------------------------------------------------------

    def buildProtocol(self, addr: IAddress | None) -> IProtocol:
        """The protocol of a connection from ``addr``."""
        return self.connection(HttpPeer(addr, getattr(addr, "host", "")), _nothing)

    def doStart(self) -> None:
        """A port listens."""

    def doStop(self) -> None:
        """A port does not listen any more."""


@implementer(IProtocol)
class HttpConnection(TimerEntry):
    """See the module. Its one deadline is set by ``watch``, for whatever is waited for; ``exchange`` is under way."""

    __slots__ = (
        "_data", "_ending", "_forgotten", "_lost", "_running", "_skipped", "_transport", "client", "exchange",
        "factory", "known", "outlet", "reading", "write",
    )  # fmt: skip

    def __init__(self, factory: HttpFactory, client: HttpPeer, lost: Callable[[], None]) -> None:
        super().__init__()
        self.factory = factory
        self.client = client
        self.exchange: RequestProcessor | None = None
        self.known: HeadCache | None = None
        """Of the last request."""
        self.reading = True
        self.write: Callable[[bytes], object] = _nowhere
        self.outlet = ResponseWriter(factory.later, self._turned)
        self._lost = lost
        self._transport: Any = None
        self._data = b""
        self._skipped: RequestBody | None = None
        self._running = False
        self._ending = False
        self._forgotten = 0

    # --- for the exchange -------------------------------------------------------------------------------------------

    @property
    def gone(self) -> bool:
        """Whether there is nobody to write to."""
        return self._transport is None

    def finished(self, keep: bool) -> None:
        """The answer is written; ``keep``: another request may follow."""
        exchange, self.exchange = self.exchange, None
        if self._ending:
            return
        body = None if exchange is None else exchange.body
        if body is not None and not body.whole:
            if not keep or body.failure is not None:
                self._end(True)
                return
            self._skipped = body
            body.skip(b"")
        elif not keep:
            self._end(False)
            return
        self.watch()
        self.pace()
        if self._data:
            self._next()

    def watch(self) -> None:
        """Set the deadline for what is waited for from now on."""
        patience_s: float | None = self.factory.options.idle_s
        if self.exchange is not None and not self.outlet.blocked:
            patience_s = self.exchange.patience_s()
        if patience_s is None:
            self.cancel()
        else:
            self.factory.wheel.add(self, patience_s)

    def pace(self) -> None:
        """Read on, or not, by what waits here."""
        body = None if self.exchange is None else self.exchange.body
        wanted = len(self._data) <= AHEAD_BYTES_MAX and (body is None or body.held <= HELD_BYTES_MAX)
        if wanted != self.reading and self._transport is not None:
            self.reading = wanted
            if wanted:
                self._transport.resumeProducing()
            else:
                self._transport.pauseProducing()

    def abort(self) -> None:
        """Cut the client off."""
        self._ending = True
        if self._transport is not None:
            self._transport.abortConnection()

    def hand_over(self, tunnel: Tunnel) -> None:
        """Give the connection away, with what was read of it already."""
        transport, self._transport = self._transport, None
        data, self._data = self._data, b""
        self.exchange = None
        self._ending = True
        self.cancel()
        transport.unregisterProducer()
        if not self.reading:
            transport.resumeProducing()
        tunnel(transport, data, self._lost)

    # --- requests ---------------------------------------------------------------------------------------------------

    def _next(self) -> None:
        """Serve what is in ``_data``, as long as each request is answered at once."""
        if self._running:
            return
        self._running = True
        left = TURN_REQUESTS_MAX
        try:
            while self._data and self.exchange is None and not self._ending and not self.outlet.blocked:
                if not left:
                    self.factory.later(self._next)
                    break
                left -= 1
                if not self._begin():
                    break
        except Exception:  # noqa: BLE001 - logged; our mistake must not reach the reactor
            self._broken()
        self._running = False

    def _begin(self) -> bool:
        """Serve the next request; False when its head is not complete, or was refused."""
        data = self._data.lstrip(b"\r\n")  # old clients end a body with an empty line (RFC 9112 section 2.2)
        end = data.find(HEAD_END)
        limit = self.factory.options.head_bytes_max
        try:
            if end < 0 or end > limit:
                self._data = data
                if len(data) > limit:
                    status = HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE
                    raise HttpError(status, f"the request head is larger than {limit} bytes (http.request_bytes_max)")
                if b"\n\n" in data or b"\n\r\n" in data:
                    raise HttpError(HTTPStatus.BAD_REQUEST, "the lines of a request end with CR LF")
                return False
            end += len(HEAD_END)
            head = read(data[:end])
        except HttpError as refused:
            self._refuse(refused)
            return False
        exchange = self.exchange = self.factory.exchange(self, head)
        data = data[end:]
        if exchange.body is not None and data:
            data = exchange.body.feed(data)
        self._data = data
        exchange.start()
        return True

    def _skip(self, body: RequestBody, data: bytes) -> bytes:
        """Read over the rest of a body that was answered without it."""
        data = body.skip(data)
        if body.failure is not None:
            self._end(True)
        elif body.whole:
            self._skipped = None
        return data

    def _refuse(self, refused: HttpError) -> None:
        """Answer what is no request, and hear nothing more."""
        self.factory.refused()
        response = plain(refused)
        assert isinstance(response.body, bytes)
        framing = b"Content-Length: %d\r\n" % len(response.body)
        self.write(head_of(response.status, response.headers, framing, b"close") + response.body)
        self._end(False)

    def _end(self, unread: bool) -> None:
        """Close; ``unread``: the client may be sending."""
        self._ending = True
        self._data = b""
        transport = self._transport
        transport.unregisterProducer()
        if not self.reading:
            transport.resumeProducing()  # the client's end is noticed only while reading
        self.factory.wheel.add(self, self.factory.options.idle_s)
        lose_half = None if self.client.secure else getattr(transport, "loseWriteConnection", None)
        if unread and lose_half is not None:
            lose_half()
        else:
            transport.loseConnection()

    def _broken(self) -> None:
        log.failure("an HTTP connection from {host!r} met an error", host=self.client.host)
        self.abort()

    def _turned(self) -> None:
        """The client takes no more for now, or does again."""
        if self._ending:
            return
        self.watch()
        if self.outlet.blocked:
            return
        if self.exchange is not None:
            self.exchange.unblocked()
        elif self._data:
            self._next()

    def expire(self) -> None:
        """What was waited for did not come in time."""
        exchange = self.exchange
        if self._ending or (self.outlet.blocked and exchange is not None):
            self.abort()
        elif exchange is None:
            self._end(False)
        elif exchange.expire():
            if self.exchange is exchange:
                self.watch()
        else:
            self.abort()

    # --- IProtocol --------------------------------------------------------------------------------------------------

    def makeConnection(self, transport: Any) -> None:
        self._transport = transport
        self.connectionMade()

    def connectionMade(self) -> None:
        """Wait for a request."""
        self.write = self._transport.write
        self._transport.registerProducer(self.outlet, True)
        self.watch()

    def dataReceived(self, data: bytes) -> None:
        """A body to its function, requests in their turn; nothing after the last answer."""
        exchange = self.exchange
        body = None if exchange is None else exchange.body
        if self._ending or (body is not None and body.failure is not None):
            self._forgotten += len(data)
            if self._forgotten > LINGER_BYTES_MAX:
                self.abort()
            return
        try:
            if exchange is not None and body is not None and not body.whole:
                self._data = body.feed(data)
                exchange.progressed()
                body.wake()
                self.pace()
                return
            if self._skipped is not None:
                data = self._skip(self._skipped, data)
            self._data = self._data + data if self._data else data
            if exchange is None:
                self._next()
            if len(self._data) > AHEAD_BYTES_MAX:
                self.pace()
        except Exception:  # noqa: BLE001 - logged; our mistake must not reach the reactor
            self._broken()

    def connectionLost(self, reason: Failure) -> None:
        """Tell the function, and let go of everything."""
        self._ending = True
        self._transport = None
        self._data = b""
        self.write = _nowhere
        self.cancel()
        self.outlet.forget()
        exchange, self.exchange = self.exchange, None
        if exchange is not None:
            exchange.lost()
        lost, self._lost = self._lost, _nothing
        lost()


def _nothing() -> None:
    """Nobody counts."""


def _nowhere(data: bytes) -> None:
    """There is no transport yet, or any more."""
