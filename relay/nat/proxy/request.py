"""One request on its way to a backend, and the answer on its way back.

    choose ─▶ a link that waits, or a new one ─▶ head, body ─▶ the answer's head ─▶ its body ─▶ the link waits again
      ▲            │ no connection                    │ the link dies                │ 101: ``splice``
      └────────────┴──────────────────────────────────┘ only as said below

Another backend is tried when no connection came about. A request that was sent is sent again only if its method is
idempotent, its body is still here, and it went over a link that had been waiting and died without a byte: the backend
may have closed that just then.

It takes the place of an ``Exchange`` in a connection of ``relay.http``, and goes by callbacks: a request that is small
and finds a link costs neither a coroutine nor a Deferred.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred, maybeDeferred
from twisted.python.failure import Failure

from relay.http.body import RequestBody
from relay.http.connection import HttpConnection
from relay.http.exchange import SLOW
from relay.http.head import CHUNKED, ParsedHead
from relay.http.message import HttpError
from relay.http.response_writer import ResponseWriter, head_of
from relay.http.site import plain
from relay.nat.proxy.backend import Backend, BackendConnection
from relay.nat.proxy.headers import RequestHeaders, cookie_of
from relay.nat.proxy.pool import Pool
from relay.nat.proxy.response import ResponseForwarder

if TYPE_CHECKING:
    from relay.nat.proxy.proxy import Proxy

IDEMPOTENT: Final = frozenset(("GET", "HEAD", "OPTIONS", "PUT", "DELETE", "TRACE"))

NO_BACKEND: Final = HttpError(
    HTTPStatus.SERVICE_UNAVAILABLE, "no backend can take this request now", [(b"Retry-After", b"1")]
)
NO_ANSWER: Final = HttpError(HTTPStatus.BAD_GATEWAY, "the backend cannot be reached, or gave no valid answer")
LATE: Final = HttpError(HTTPStatus.GATEWAY_TIMEOUT, "the backend did not answer in time")


class RequestForwarder(ResponseForwarder):
    """See the module. ``target``: as the backend gets it; ``address``: the client's."""

    __slots__ = ("_address", "_began", "_key", "_outlet", "_target", "_tried", "_whole", "_work")

    def __init__(
        self,
        connection: HttpConnection,
        head: ParsedHead,
        proxy: Proxy,
        pool: Pool,
        asked: RequestHeaders,
        target: str,
        address: str,
    ) -> None:
        ResponseForwarder.__init__(self, connection, head, proxy, pool, asked)
        self._target = target
        self._address = address
        self._key = b""
        self._tried: tuple[Backend, ...] = ()
        self._whole: bytes | None = b""
        """The body, if it came with the head."""
        self._work: Deferred[Any] | None = None  # Any: a link that is opened, or a body that is sent
        self._outlet: ResponseWriter | None = None
        self._began = 0.0
        if head.length:
            self.body = RequestBody(head.length, pool.options.body_bytes_max, head.expects, connection)

    # --- for the connection -----------------------------------------------------------------------------------------

    def start(self) -> None:
        """Send it on."""
        body = self.body
        if body is not None:
            if body.failure is not None:
                self._refuse(body.failure)
                return
            self._whole = body.at_once()
        if self._pool.keyed:
            self._find_key()
        self._try()

    def lost(self) -> None:
        """The client is gone."""
        self._let_go(False)

    def patience_s(self) -> float | None:
        """How long what is waited for now may take."""
        if self._link is None:
            return self._proxy.options.connect_s
        if self._answering:
            return self._pool.options.silence_s
        return self._connection.factory.options.idle_s if self._waits_for_client() else self._pool.options.answer_s

    def expire(self) -> bool:
        """That time is over; False: there is nothing left but to cut the client off."""
        if self._answering:
            return False
        if self._link is None:
            self._failed(f"no connection within {self._proxy.options.connect_s:g} s", LATE, again=True)
        elif self._waits_for_client():
            self._refuse(SLOW)
        else:
            self._failed(f"no answer within {self._pool.options.answer_s:g} s", LATE, again=False)
        return True

    def progressed(self) -> None:
        """Something of the body has come."""
        assert self.body is not None
        if self.body.failure is not None:
            self._refuse(self.body.failure)
        elif self._link is not None:
            self._connection.watch()

    # --- the request ------------------------------------------------------------------------------------------------

    def _waits_for_client(self) -> bool:
        body, outlet = self.body, self._outlet
        return body is not None and not body.whole and not (outlet is not None and outlet.blocked)

    def _find_key(self) -> None:
        options, headers = self._pool.options, self._head.headers
        if options.policy == "cookie":
            self._key = cookie_of(headers, options.cookie.encode())
        elif options.hash_by == "path":
            self._key = self._head.path.encode("latin-1")
        else:
            name = options.hash_by.partition(":")[2].lower().encode()
            self._key = dict(headers).get(name) or self._address.encode()

    def _try(self, otherwise: HttpError = NO_BACKEND, fresh: bool = False) -> None:
        """Choose a backend, and ask it. ``fresh``: not over a link that has been waiting."""
        pool = self._pool
        backend = pool.choose(self._key, self._tried) if len(self._tried) < self._proxy.options.tries_max else None
        if backend is None:
            self._refuse(otherwise)
            return
        self._backend = backend
        backend.active += 1
        if backend.way.seen is not None:
            self._began = self._proxy.clock.seconds()
        if pool.keyed and pool.options.policy == "cookie":
            self._tell_cookie(backend.mark != self._key)
        if backend.idle and not fresh:
            self._send(backend.idle.pop())
            return
        link = BackendConnection(backend)
        self._connection.watch()
        work = self._work = maybeDeferred(backend.way.opener.open, link, self._connection.client)
        work.addBoth(self._opened, work, link)

    def _opened(self, result: object, work: Deferred[Any], link: BackendConnection) -> None:  # Any: nobody looks at it
        if work is not self._work:
            link.drop()  # cancelled
            return
        self._work = None
        if isinstance(result, Failure):
            self._failed(result.getErrorMessage() or type(result.value).__name__, NO_ANSWER, again=True)
        elif not link.usable:
            self._failed("it closed the connection at once", NO_ANSWER, again=True)
        else:
            self._send(link)

    def _send(self, link: BackendConnection) -> None:
        head, asked, whole = self._head, self._asked, self._whole
        self._link = link
        link.user = self
        link.backend.requests += 1
        if not head.length:
            last = b"Content-Length: 0\r\n" if asked.sized else b""
            if asked.upgrade and not head.old:
                self._upgrading = True
                last += b"Connection: upgrade\r\nUpgrade: %b\r\n" % asked.upgrade
        elif whole is None and head.length == CHUNKED:
            last = b"Transfer-Encoding: chunked\r\n"
        else:
            last = b"Content-Length: %d\r\n" % (head.length if whole is None else len(whole))
        first = f"{head.method} {self._target} HTTP/1.1\r\n".encode("latin-1")
        self._connection.watch()
        link.transport.write(
            b"%b%bX-Request-Id: %b\r\n%b\r\n%b" % (first, asked.lines, asked.id or self._proxy.id(), last, whole or b"")
        )
        if whole is None:
            self._stream(link)

    def _stream(self, link: BackendConnection) -> None:
        """Send the body as it comes, and as the backend takes it."""
        assert self.body is not None
        connection = self._connection
        outlet = self._outlet = ResponseWriter(connection.factory.later, connection.watch)
        link.transport.registerProducer(outlet, True)
        sending = outlet.send(link.transport.write, self.body.pieces(), None, self._head.length == CHUNKED)
        work = self._work = Deferred.fromCoroutine(sending)
        work.addBoth(self._sent, work)

    def _sent(self, result: object, work: Deferred[None]) -> None:
        if work is not self._work:
            return  # cancelled
        self._work = None
        if isinstance(result, Failure):
            if not isinstance(result.value, HttpError):
                result.raiseException()
            self._refuse(result.value)

    # --- its end ----------------------------------------------------------------------------------------------------

    def _broke(self, why: str, unheard: bool) -> None:
        link, backend = self._link, self._backend
        assert link is not None and backend is not None
        if not (unheard and link.used):
            self._failed(why, NO_ANSWER, again=False)
        elif self._whole is not None and self._head.method in IDEMPOTENT:
            self._let_go(False, told=False)
            self._try(NO_ANSWER, fresh=True)
        else:
            self._refuse(NO_ANSWER)

    def _failed(self, why: str, refusal: HttpError, again: bool) -> None:
        backend = self._backend
        assert backend is not None
        self._pool.failed(backend, why)
        if again:
            self._tried += (backend,)
            self._let_go(False, told=False)
            self._try(refusal)
        else:
            self._refuse(refusal)

    def _refuse(self, refused: HttpError) -> None:
        connection = self._connection
        if self._answering:
            self._let_go(False)
            connection.abort()  # so the client knows that something is missing
            return
        self._status = refused.status
        self._pool.answers[refused.status // 100] += 1
        self._let_go(False)
        keep = self._keeps()
        response = plain(refused)
        assert isinstance(response.body, bytes)
        words = b"close" if not keep else b"keep-alive" if self._head.old else b""
        start = head_of(response.status, response.headers, b"Content-Length: %d\r\n" % len(response.body), words)
        connection.write(start if self._head.method == "HEAD" else start + response.body)
        connection.finished(keep)

    def _let_go(self, reusable: bool, told: bool = True) -> BackendConnection | None:
        link, backend, work = self._link, self._backend, self._work
        self._link = self._backend = self._work = None
        if backend is None:
            return None
        backend.active -= 1
        if work is not None:
            work.cancel()
        if self._outlet is not None and link is not None:
            self._outlet.forget()
            self._outlet = None
            if link.usable:
                link.transport.unregisterProducer()
        if link is not None and self._status != HTTPStatus.SWITCHING_PROTOCOLS:
            if reusable and work is None:
                backend.keep(link, self._proxy.now, self._proxy.options.idle_connections_max)
            else:
                link.drop()
        if told and backend.way.seen is not None:
            seconds = self._proxy.clock.seconds() - self._began
            backend.way.seen(self._head.method, self._target, self._status, seconds, self._address)
        return link
