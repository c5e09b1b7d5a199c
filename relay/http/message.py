"""What a function that answers requests sees: the request, the response, and how to refuse."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Coroutine
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec
from twisted.internet.interfaces import IAddress

from relay.http import client_address

if TYPE_CHECKING:
    from relay.http.body import RequestBody
    from relay.http.head import ParsedHead
    from relay.http.site import Route

T = TypeVar("T")

Headers = list[tuple[bytes, bytes]]
"""Names and values in order. Those of a request have names in lower case, and values without white space around."""

TEXT: Final = (b"Content-Type", b"text/plain; charset=utf-8")
JSON: Final = (b"Content-Type", b"application/json")
NO_STORE: Final = (b"Cache-Control", b"no-store")

TAKEN_OVER: Final = 0
"""The status of a response with a ``tunnel`` that writes the answer itself."""


class RouteLimits(msgspec.Struct, frozen=True):
    """Limits of one path. ``body_s`` is for the whole body; None: as long as bytes keep coming. ``answer_s`` is from
    the end of the request to the head of the answer; None: as long as it takes."""

    body_bytes_max: int = 65_536
    body_s: float | None = 10.0
    answer_s: float | None = 30.0


class HttpPeer(msgspec.Struct, frozen=True):
    """Who is on the other side of a connection. ``host`` is '' for a Unix socket; ``certificate`` is the common name of
    a client certificate that was checked."""

    address: IAddress | None = None
    host: str = ""
    secure: bool = False
    listener: str = ""
    certificate: str = ""

    def caller(self, headers: Headers) -> client_address.ClientAddress:
        """Who sends a request with ``headers`` over this connection."""
        return client_address.ClientAddress(self.host, client_address.on_this_machine(self.host, headers))


class HttpError(Exception):
    """A request is answered with an error: an HTTP status and a sentence for the person who sent it."""

    def __init__(self, status: int, sentence: str, headers: Headers | None = None) -> None:
        super().__init__(sentence)
        self.status = status
        self.sentence = sentence
        self.headers: Headers = headers or []


Tunnel = Callable[[Any, bytes, Callable[[], None]], None]
"""Takes a connection over: ``(transport, bytes read already, lost)``; ``lost()`` is to be called when it has ended."""


class Response(msgspec.Struct):
    """An answer.

    ``body`` may be an iterator, which is asked for more only while the client takes it, and closed at the end; with
    ``length`` it is that many bytes long, else it is sent in chunks. ``beat``: meanwhile these bytes are sent every so
    many seconds. ``tunnel`` takes the connection over, after a status of 101 or 2xx, or with ``TAKEN_OVER``.
    """

    body: bytes | AsyncGenerator[bytes, None] = b""
    status: int = 200
    headers: Headers = []
    length: int | None = None
    beat: tuple[float, bytes] | None = None
    tunnel: Tunnel | None = None


class HeadCache:
    """What is found out once for all requests of a connection that have the same head, with these ``headers``, as long
    as ``options`` are the listener's. ``who``: for what finds out who asks, with the state by which it did."""

    __slots__ = ("caller", "headers", "media_type", "options", "rest", "route", "who")

    def __init__(self, headers: Headers, options: object) -> None:
        self.headers = headers
        self.options = options
        self.caller: client_address.ClientAddress | None = None
        self.media_type: bytes | None = None
        self.route: Route | None = None
        self.rest = ""
        self.who: tuple[object, object] | None = None


class Request:
    """One request. ``path`` is as it was sent, ``rest`` what a route's ``*`` stands for, decoded.

    ``async for piece in request`` gives the body as it comes; the client is read no further while nobody takes it.
    ``body`` and ``known`` are for the connection.
    """

    __slots__ = ("body", "client", "headers", "known", "method", "path", "query", "rest", "target")

    def __init__(self, head: ParsedHead, client: HttpPeer, known: HeadCache) -> None:
        self.body: RequestBody | None = None
        self.method = head.method
        self.target = head.target
        self.path = head.path
        self.query = head.query
        self.headers = head.headers
        self.client = client
        self.rest = ""
        self.known = known

    @property
    def caller(self) -> client_address.ClientAddress:
        """Who asks: an address, also behind proxies that are trusted, and whether that is on this machine."""
        known = self.known
        if known.caller is None:
            known.caller = self.client.caller(self.headers)
        return known.caller

    @property
    def media_type(self) -> bytes:
        """The content type of the body without its parameters, in small letters."""
        known = self.known
        if known.media_type is None:
            known.media_type = (self.get(b"content-type") or b"").partition(b";")[0].strip().lower()
        return known.media_type

    def get(self, name: bytes) -> bytes | None:
        """The value of the first header ``name`` (in lower case)."""
        for each, value in self.headers:
            if each == name:
                return value
        return None

    def all(self, name: bytes) -> bytes:
        """The values of all headers ``name`` as one list (RFC 9110 section 5.3); b'' without any."""
        return b", ".join([value for each, value in self.headers if each == name])

    def __aiter__(self) -> AsyncGenerator[bytes, None]:
        return _nothing() if self.body is None else self.body.pieces()

    def at_once(self) -> bytes | None:
        """The whole body, if there is no need to wait for it; else ``read`` gives it."""
        return b"" if self.body is None else self.body.at_once()

    async def read(self) -> bytes:
        """The whole body. Raises ``HttpError`` when it is too large, cannot be read or takes too long."""
        body = self.body
        return b"" if body is None else await body.read()

    async def value(self, kind: type[T]) -> T:
        """The body, as JSON. Raises ``HttpError`` with the place of the mistake."""
        data = await self.read()
        try:
            return msgspec.json.decode(data, type=kind)
        except msgspec.ValidationError as error:
            raise HttpError(HTTPStatus.UNPROCESSABLE_ENTITY, str(error)) from None
        except msgspec.DecodeError as error:
            raise HttpError(HTTPStatus.BAD_REQUEST, f"the body is not JSON: {error}") from None


async def _nothing() -> AsyncGenerator[bytes, None]:
    return
    yield b""


Handler = Callable[[Request], Coroutine[Any, Any, Response]]
