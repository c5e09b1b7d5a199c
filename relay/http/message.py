"""The request, response and error types that HTTP handlers use."""

from __future__ import annotations

import zlib
from collections.abc import AsyncGenerator, Callable, Coroutine
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.interfaces import IAddress

from relay.config.api import Role
from relay.http import client_address

if TYPE_CHECKING:
    from relay.http.body import RequestBody
    from relay.http.head import ParsedHead
    from relay.http.site import Route


Headers = list[tuple[bytes, bytes]]
"""Header names and values, in order. In a request, names are lower case and values are stripped of whitespace."""

TEXT: Final = (b"Content-Type", b"text/plain; charset=utf-8")
JSON: Final = (b"Content-Type", b"application/json")
NO_STORE: Final = (b"Cache-Control", b"no-store")

TAKEN_OVER: Final = 0
"""A special value for ``Response.status``, which tells the server not to write a status line or headers.

The response's ``tunnel`` callback takes over the connection and writes them itself.
"""


class RouteLimits(msgspec.Struct, frozen=True):
    """The size and time limits of a route.

    Attributes:
        body_s: The time allowed for the whole request body, or None to wait as long as bytes keep arriving.
        answer_s: The time allowed from the end of the request to the response headers, or None for no limit.
    """

    body_bytes_max: int = 65_536
    body_s: float | None = 10.0
    answer_s: float | None = 30.0


class SiteLogin(msgspec.Struct, frozen=True):
    """A user whom the application's own site has authenticated, with the role and realm that it grants in the API."""

    user: str
    role: Role
    realm: str


class HttpPeer(msgspec.Struct, frozen=True):
    """The remote end of an HTTP connection.

    Attributes:
        host: The IP address, or "" for a Unix socket.
        certificate: The common name of the verified client certificate, if any.
        site_login: The login of the application's own site, for a request to an ``AdminResource`` that accepts it.
    """

    address: IAddress | None = None
    host: str = ""
    secure: bool = False
    listener: str = ""
    certificate: str = ""
    site_login: SiteLogin | None = None

    @property
    def realm(self) -> str:
        """The realm for credentials that name none."""
        return "default"

    def caller(self, headers: Headers) -> client_address.ClientAddress:
        """Identify the sender of a request with ``headers`` on this connection."""
        return client_address.ClientAddress(self.host, client_address.is_local_client(self.host, headers))


class HttpError(Exception):
    """Raised to answer a request with an error status and a human-readable ``message``."""

    def __init__(self, status: int, message: str, headers: Headers | None = None) -> None:
        super().__init__(message)
        self.status = status
        self.message = message
        self.headers: Headers = headers or []


Tunnel = Callable[[Any, bytes, Callable[[], None]], None]
"""A function that takes over a connection from the HTTP server, as for a WebSocket upgrade.

It receives the transport, any bytes that have already been read, and a function to call when the connection closes.
"""


class Response(msgspec.Struct):
    """An HTTP response.

    Attributes:
        body: Either bytes or an async generator. A generator is advanced only as fast as the client reads, and is
            closed when the response ends.
        length: The length of a streamed body. If None, the body is sent with chunked encoding.
        heartbeat: An interval in seconds, and the keep-alive bytes to send at that interval while streaming.
        tunnel: Takes over the connection after a status of 101, 2xx or ``TAKEN_OVER``.
    """

    body: bytes | AsyncGenerator[bytes] = b""
    status: int = 200
    headers: Headers = []
    length: int | None = None
    heartbeat: tuple[float, bytes] | None = None
    tunnel: Tunnel | None = None


class HeadCache:
    """Caches values derived from a request head (the request line and headers).

    Later requests on the same connection reuse the values, as long as they have the same ``key`` (see
    ``ParsedHead.cache_key``), and the listener's ``options`` stay the same.

    Attributes:
        headers: The headers from which the values may be derived.
        route_for: The method and path for which ``route`` and ``rest`` were found.
        authenticated: A pair of the API key configuration and the caller that was authenticated with it. The cached
            caller is valid only while that configuration is current.
        authenticated_backend: The same for the further ways in which Centrifugo's API accepts a key.
    """

    __slots__ = (
        "authenticated",
        "authenticated_backend",
        "caller",
        "coding",
        "headers",
        "key",
        "media_type",
        "options",
        "rest",
        "route",
        "route_for",
    )

    def __init__(self, headers: Headers, options: object, key: object = None) -> None:
        self.key = key
        self.headers = headers
        self.options = options
        self.caller: client_address.ClientAddress | None = None
        self.coding: bytes | None = None
        self.media_type: bytes | None = None
        self.route: Route | None = None
        self.route_for = ("", "")
        self.rest = ""
        self.authenticated: tuple[object, Any] = (None, None)
        self.authenticated_backend: tuple[object, Any] = (None, None)


class Request:
    """An HTTP request.

    ``async for piece in request`` streams the body. The connection stops reading while the body is not being consumed.

    Attributes:
        path: The path as it was sent, without percent-decoding.
        rest: The decoded part of the path that matched the route's ``*``.
        body: The ``RequestBody``, which the connection sets. Handlers should call ``read`` instead of using it.
        head_cache: The connection's ``HeadCache``.
    """

    __slots__ = ("body", "client", "head_cache", "headers", "method", "path", "query", "rest", "target")

    def __init__(self, head: ParsedHead, client: HttpPeer, cache: HeadCache) -> None:
        self.body: RequestBody | None = None
        self.method = head.method
        self.target = head.target
        self.path = head.path
        self.query = head.query
        self.headers = head.headers
        self.client = client
        self.rest = ""
        self.head_cache = cache

    @property
    def caller(self) -> client_address.ClientAddress:
        """The client's address, resolved through trusted proxies, and whether the client is local."""
        cache = self.head_cache
        if cache.caller is None:
            cache.caller = self.client.caller(cache.headers)
        return cache.caller

    @property
    def media_type(self) -> bytes:
        """The body's content type in lower case, without parameters."""
        cache = self.head_cache
        if cache.media_type is None:
            cache.media_type = (self.get(b"content-type") or b"").partition(b";")[0].strip().lower()
        return cache.media_type

    @property
    def coding(self) -> bytes:
        """The body's content coding in lower case, or b"" if it has none."""
        cache = self.head_cache
        if cache.coding is None:
            cache.coding = self.all(b"content-encoding").strip().lower().removeprefix(b"identity")
        return cache.coding

    def get(self, name: bytes) -> bytes | None:
        """Return the first value of the header ``name``, which must be in lower case, or None."""
        for header_name, value in self.headers:
            if header_name == name:
                return value
        return None

    def all(self, name: bytes) -> bytes:
        """Return all values of the header ``name`` joined by commas (RFC 9110 section 5.3), or b"" if it is absent."""
        return b", ".join([value for header_name, value in self.headers if header_name == name])

    def __aiter__(self) -> AsyncGenerator[bytes]:
        if self.body is None:
            return _empty_body()
        if self.coding:
            raise _unsupported_coding(b"identity")
        return self.body.pieces()

    def read_nowait(self) -> bytes | None:
        """Return the whole body if it is available without waiting. If this returns None, use ``read``."""
        if self.body is None:
            return b""
        return None if self.coding else self.body.read_nowait()

    async def read(self) -> bytes:
        """Read and decompress the whole body. Raises ``HttpError`` if it is too large, malformed or too slow."""
        body = self.body
        if body is None:
            return b""
        if not self.coding:
            return await body.read()
        if self.coding not in (b"gzip", b"x-gzip", b"deflate"):
            raise _unsupported_coding(b"gzip, deflate")
        return _decompressed(await body.read(), body.bytes_max)

    async def value[T](self, kind: type[T]) -> T:
        """Decode the body as JSON of type ``kind``. Raise an ``HttpError`` that names any invalid value."""
        data = await self.read()
        try:
            return msgspec.json.decode(data, type=kind)
        except msgspec.ValidationError as error:
            raise HttpError(HTTPStatus.UNPROCESSABLE_ENTITY, str(error)) from None
        except msgspec.DecodeError as error:
            raise HttpError(HTTPStatus.BAD_REQUEST, f"the body is not JSON: {error}") from None


def _unsupported_coding(accepted: bytes) -> HttpError:
    message = f"this Content-Encoding is not supported here; use {accepted.decode()}"
    return HttpError(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, message, [(b"Accept-Encoding", accepted)])


def _decompressed(data: bytes, bytes_max: int) -> bytes:
    """Decompress a gzip or zlib stream. Raise ``HttpError`` if it is invalid or expands beyond ``bytes_max``."""
    stream = zlib.decompressobj(32 + zlib.MAX_WBITS)  # 32 accepts both headers
    try:
        data = stream.decompress(data, bytes_max + 1)
    except zlib.error as error:
        raise HttpError(HTTPStatus.BAD_REQUEST, f"the body does not match its Content-Encoding: {error}") from None

    if len(data) > bytes_max:
        message = f"the decompressed body is larger than {bytes_max} bytes, the limit here"
        raise HttpError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, message)
    if not stream.eof or stream.unused_data:
        raise HttpError(HTTPStatus.BAD_REQUEST, "the body must be exactly one complete compressed stream")
    return data


async def _empty_body() -> AsyncGenerator[bytes]:
    return
    yield b""


Handler = Callable[[Request], Coroutine[Any, Any, Response]]
