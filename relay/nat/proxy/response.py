"""The second half of a ``Forwarding``: what a backend answers goes to the client, as fast as the client takes it."""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

from relay.http.body import RequestBody
from relay.http.connection import HEAD_END, HttpConnection
from relay.http.framing import BadFraming, ChunkedFraming, ContentLengthFraming, Framing
from relay.http.head import CHUNKED, ParsedHead
from relay.http.response_writer import LAST_CHUNK, chunk
from relay.nat.proxy import headers
from relay.nat.proxy.backend import Backend, BackendConnection
from relay.nat.proxy.headers import BadBackendResponse, RequestHeaders, ResponseHeaders
from relay.nat.proxy.pool import Pool
from relay.nat.proxy.splice import Splice

if TYPE_CHECKING:
    from relay.nat.proxy.proxy import Proxy

INTERIM_MAX: Final = 8
"""Answers with 1xx before the real one; none is passed on."""


class ResponseForwarder:
    """The user of a link. ``_framing`` is None for a body that ends with the connection."""

    __slots__ = (
        "_answering", "_asked", "_backend", "_chunked", "_connection", "_cookie", "_framing", "_head", "_held",
        "_interim", "_keep", "_link", "_paused", "_pool", "_proxy", "_reusable", "_status", "_upgrading", "body",
    )  # fmt: skip

    def __init__(
        self, connection: HttpConnection, head: ParsedHead, proxy: Proxy, pool: Pool, asked: RequestHeaders
    ) -> None:
        self._connection = connection
        self._head = head
        self._proxy = proxy
        self._pool = pool
        self._asked = asked
        self.body: RequestBody | None = None
        self._backend: Backend | None = None
        self._link: BackendConnection | None = None
        self._framing: Framing | None = None
        self._held = self._cookie = b""
        self._status = self._interim = 0
        self._answering = self._upgrading = self._chunked = self._keep = self._reusable = self._paused = False

    def _broke(self, why: str, unheard: bool) -> None:
        """There is no answer, or no whole one. ``unheard``: the link has ended without a byte."""
        raise NotImplementedError

    def _let_go(self, reusable: bool, told: bool = True) -> BackendConnection | None:
        """Have done with the backend. ``told``: it was the last one for this request."""
        raise NotImplementedError

    def unblocked(self) -> None:
        """The client takes more again."""
        if self._paused and self._link is not None:
            self._paused = False
            self._link.transport.resumeProducing()

    # --- User -------------------------------------------------------------------------------------------------------

    def received(self, data: bytes) -> None:
        """As ``User``."""
        try:
            if self._answering:
                self._pass(b"", data)
            else:
                self._read_head(self._held + data if self._held else data)
        except (BadBackendResponse, BadFraming) as error:
            self._broke(str(error), False)

    def closed(self, clean: bool) -> None:
        """As ``User``."""
        if self._answering and self._framing is None and clean:
            if self._chunked:
                self._connection.write(LAST_CHUNK)
            self._let_go(False)
            self._connection.finished(self._keep)
        else:
            unheard = not (self._answering or self._held or self._interim)
            self._broke(f"it closed the connection before {'' if unheard else 'the end of '}its answer", unheard)

    # --- inside -----------------------------------------------------------------------------------------------------

    def _tell_cookie(self, wanted: bool) -> None:
        assert self._backend is not None
        name, secure = self._pool.options.cookie.encode(), b"; Secure" if self._asked.secure else b""
        line = b"Set-Cookie: %b=%b; Path=/; HttpOnly; SameSite=Lax%b\r\n" % (name, self._backend.mark, secure)
        self._cookie = line if wanted else b""

    def _keeps(self) -> bool:
        """Whether the client's connection serves another request."""
        body = self.body
        if body is not None and (not body.whole or body.failure is not None):
            body.expected = False
            return False
        return self._head.keep and not self._connection.factory.closing

    def _read_head(self, data: bytes) -> None:
        limit = self._proxy.options.answer_head_bytes_max
        while True:
            end = data.find(HEAD_END, 0, limit) + len(HEAD_END)
            if end < len(HEAD_END):
                if len(data) >= limit:
                    raise BadBackendResponse(
                        f"the head of its answer has more than {limit} bytes (proxy.answer_head_bytes_max)"
                    )
                if not b"HTTP/1.".startswith(data[:7]) or b"\n\n" in data:
                    raise BadBackendResponse("the head of its answer is not HTTP/1.1")
                self._held = data
                return
            answer, data = headers.answer(data[:end]), data[end:]
            if answer.status >= 200:
                self._begin(answer, data)
                return
            if answer.status == HTTPStatus.SWITCHING_PROTOCOLS:
                self._switch(answer, data)
                return
            self._interim += 1
            if self._interim > INTERIM_MAX:
                raise BadBackendResponse(f"it sent more than {INTERIM_MAX} interim answers")

    def _begin(self, answer: ResponseHeaders, data: bytes) -> None:
        head, length, status = self._head, answer.length, answer.status
        assert self._backend is not None
        self._backend.in_a_row = 0
        self._status = status
        self._reusable = answer.keep
        keep = self._keeps()
        lines = b"Content-Length: %d\r\n" % length if length >= 0 and status != 204 else b""
        if status == 204 or status == 304 or head.method == "HEAD":
            self._framing = ContentLengthFraming(0)
        elif length >= 0:
            self._framing = ContentLengthFraming(length)
        else:
            self._framing = ChunkedFraming() if length == CHUNKED else None
            self._chunked = not head.old
            keep = keep and self._chunked
            lines = b"Transfer-Encoding: chunked\r\n" if self._chunked else b""
        self._keep = keep
        if not keep or head.old:
            lines += b"Connection: keep-alive\r\n" if keep else b"Connection: close\r\n"
        self._pass(b"%b%b%b\r\n" % (answer.lines, self._cookie, lines), data)

    def _pass(self, start: bytes, data: bytes) -> None:
        """Write ``start``, and what ``data`` has of the body. Raises ``BadFraming`` before anything is written."""
        connection, framing, link = self._connection, self._framing, self._link
        assert link is not None
        piece, rest = (data, b"") if framing is None else framing.take(data)
        done = framing is not None and framing.done
        if start:
            self._answering = True
            self._pool.answers[self._status // 100] += 1
        if self._chunked:
            piece = (chunk(piece) if piece else b"") + (LAST_CHUNK if done else b"")
        connection.write(start + piece)
        if done:
            self.unblocked()
            self._let_go(self._reusable and not rest)
            connection.finished(self._keep)
            return
        connection.watch()
        if connection.outlet.blocked and not self._paused:
            self._paused = True
            link.transport.pauseProducing()

    def _switch(self, answer: ResponseHeaders, early: bytes) -> None:
        """The two connections carry something else from now on."""
        if not self._upgrading or answer.upgrade.lower() != self._asked.upgrade.lower():
            raise BadBackendResponse("it switched to a protocol that nobody asked for")
        self._status = answer.status
        self._pool.answers[1] += 1
        link = self._let_go(False)
        assert link is not None
        backend, proxy = link.backend, self._proxy
        backend.in_a_row = 0
        backend.active += 1
        proxy.spliced += 1

        def take(transport: Any, data: bytes, lost: Callable[[], None]) -> None:  # Any: whatever carries it
            def ended() -> None:
                backend.active -= 1
                proxy.spliced -= 1
                lost()

            proxy.pass_on(transport, Splice(link, proxy.wheel, self._pool.options.silence_s, ended), data)

        upgrade = b"Connection: upgrade\r\nUpgrade: %b\r\n\r\n" % answer.upgrade
        self._connection.write(answer.lines + self._cookie + upgrade + early)
        self._connection.hand_over(take)
