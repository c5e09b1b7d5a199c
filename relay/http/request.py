"""The request that an HTTP handler receives, and the values that a connection's requests share."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Coroutine
from typing import TYPE_CHECKING, Any

from mypy_extensions import mypyc_attr

from relay.http import client_address
from relay.http.body import RequestBody, empty_body
from relay.http.content import read_decoded, read_json, unsupported_coding
from relay.http.message import Headers, HttpPeer, ParsedHead

if TYPE_CHECKING:
    from relay.http.site import Route


@mypyc_attr(allow_interpreted_subclasses=True)
class HeadCache:
    """Caches values derived from a request head (the request line and headers).

    Later requests on the same connection reuse the values, as long as they have the same ``query`` and
    ``ParsedHead.cached_headers``, and the listener's ``options`` stay the same.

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
        "media_type",
        "options",
        "query",
        "rest",
        "route",
        "route_for",
    )

    def __init__(self, headers: Headers, options: object, query: str | None = None) -> None:
        self.query = query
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
            return empty_body()
        if self.coding:
            raise unsupported_coding(b"identity")
        return self.body.pieces()

    def read_nowait(self) -> bytes | None:
        """Return the whole body if it is available without waiting. If this returns None, use ``read``."""
        if self.body is None:
            return b""
        return None if self.coding else self.body.read_nowait()

    def read(self) -> Coroutine[Any, Any, bytes]:
        """Read and decompress the whole body. Raises ``HttpError`` if it is too large, malformed or too slow."""
        return read_decoded(self.body, self.coding)

    def value[T](self, kind: type[T]) -> Coroutine[Any, Any, T]:
        """Decode the body as JSON of type ``kind``. Raise an ``HttpError`` that names any invalid value."""
        return read_json(self.body, self.coding, kind)
