"""The records and the error type that the HTTP server and its handlers share."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.interfaces import IAddress

from relay.config.api import Role
from relay.http import client_address
from relay.wire._masked_repr import masked_repr

if TYPE_CHECKING:
    from relay.http.request import Request


Headers = list[tuple[bytes, bytes]]
"""Header names and values, in order. In a request, names are lower case and values are stripped of whitespace."""

TEXT: Final = (b"Content-Type", b"text/plain; charset=utf-8")
JSON: Final = (b"Content-Type", b"application/json")
NO_STORE: Final = (b"Cache-Control", b"no-store")

TAKEN_OVER: Final = 0
"""A special value for ``Response.status``, which tells the server not to write a status line or headers.

The response's ``tunnel`` callback takes over the connection and writes them itself.
"""


class HttpOptions(msgspec.Struct, frozen=True):
    """A listener's HTTP options.

    ``idle_s`` is the timeout for a client that sends no request or stops reading.
    """

    head_bytes_max: int = 16_384
    idle_s: float = 30.0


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


class ParsedHead(msgspec.Struct):
    """A parsed request line and headers. Instances are cached, so several requests may share one.

    Attributes:
        length: The body length, or ``relay.http.head.CHUNKED``.
        is_http_10: Whether the request is HTTP/1.0.
        keep_alive: Whether the connection may be reused.
        expects_continue: Whether the client is waiting for "100 Continue".
        cached_headers: The headers on which a ``HeadCache`` depends.
    """

    method: str
    target: str
    path: str
    query: str
    headers: Headers
    length: int
    is_http_10: bool
    keep_alive: bool
    expects_continue: bool
    cached_headers: Headers = []

    def __repr__(self) -> str:
        return masked_repr(self, "target", "query", "headers", "cached_headers")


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


Handler = Callable[["Request"], Coroutine[Any, Any, Response]]
