"""Rewrites HTTP headers for the reverse proxy.

The proxy always writes its own Content-Length and Transfer-Encoding headers, instead of copying the sender's. It
removes hop-by-hop headers (RFC 9110 section 7.6.1) from requests. It also removes forwarding headers that the client
supplied, such as X-Forwarded-For, even if they are spelled with ``_`` instead of ``-``. A response is rejected if its
length is ambiguous. Other irregular responses, such as those with bare line feeds, are repaired as nginx does, and
their connection is not reused.

Extra spaces in the status line or after a chunk's size, a status up to 999, the same ``Content-Length`` twice and
``Transfer-Encoding: identity`` are repaired too, and a header with characters such as ``/`` in its name is dropped. A
folded header, whitespace in a header's name, a NUL or a missing status line causes a 502. An ambiguous length is
accepted in a response that never has a body: 204, 304, or the answer to ``HEAD``.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

import msgspec

from relay.http.client_address import X_FORWARDED
from relay.http.head import CACHED_BYTES_MAX, CHUNKED
from relay.http.message import Headers
from relay.wire.cookies import split_cookies

UNTIL_CLOSED: Final = -2
"""The value of ``ResponseHeaders.length`` for a body that continues until the connection closes."""

NOT_HTTP: Final = "its response is not valid HTTP/1.1"

HOP_BY_HOP: Final = frozenset(
    (
        b"connection",
        b"keep-alive",
        b"proxy-connection",
        b"proxy-authenticate",
        b"proxy-authorization",
        b"te",
        b"trailer",
        b"transfer-encoding",
        b"upgrade",
        b"content-length",
    )
)
SET_BY_PROXY: Final = HOP_BY_HOP | {
    b"host",
    b"expect",
    b"http2-settings",
    b"forwarded",
    b"x-real-ip",
    b"x-request-id",
    b"proxy",
}
"""Request headers that are never copied to the backend.

``Proxy`` is included because a CGI backend would turn it into the ``HTTP_PROXY`` environment variable.
"""

_SAFE_VALUE: Final = re.compile(rb"[\w.:=@/+-]{1,200}", re.ASCII)
_BASIC_CREDENTIALS: Final = re.compile(rb"\r\nauthorization: basic\b[^\r]*", re.IGNORECASE)
_SHARED_CACHE_CONTROLS: Final = re.compile(
    rb"\r\n(?:x-accel-expires|surrogate-control|edge-control|[^:\r]*-cache-control):[^\r]*", re.IGNORECASE
)
"""The response headers that nginx or a CDN obeys in preference to ``Cache-Control``, as in RFC 9213."""
RESPONSE_HEAD_END: Final = re.compile(rb"\n\r?\n")
_TOKEN: Final = re.compile(rb"[\w!#$%&'*+.^`|~-]+")
_RESPONSE_HEAD: Final = re.compile(
    rb"HTTP/1\.([01]) (([1-9]\d\d)(?: [^\0\r\n]*)?)\r\n((?:%b:[^\0\r\n]*\r\n)*)\r\n" % _TOKEN.pattern
)
_IRREGULAR_STATUS: Final = re.compile(rb"HTTP/[1-9]\.\d +(\d\d\d)(?!\d)[ \t]*(.*)")
_IRREGULAR_NAME: Final = re.compile(rb"[!-~\x80-\xff]+")


class BadBackendResponse(Exception):
    """A backend sent an invalid HTTP response."""


class RequestHeaders(msgspec.Struct):
    """The result of processing a request's headers.

    Attributes:
        lines: The header lines for the backend.
        upgrade: The requested upgrade protocol, if any.
        id: The request ID from a trusted proxy, if any.
        secure: Whether the request was sent over TLS by the original client.
    """

    lines: bytes
    host: bytes
    upgrade: bytes
    id: bytes
    secure: bool
    has_content_length: bool


def request_headers_of(headers: Headers, address: str, secure: bool, trusted: bool) -> RequestHeaders:
    """Process the request headers of the client at ``address``. ``trusted`` means that a trusted proxy sent them."""
    by_name = dict(headers)
    connection_options = _parse_tokens(b",".join([value for name, value in headers if name == b"connection"]))
    host = by_name.get(b"host", b"")
    lines = [b"Host: %b\r\n" % host]
    for name, value in headers:
        dashed = name.replace(b"_", b"-")
        if dashed not in SET_BY_PROXY and name not in connection_options and not dashed.startswith(X_FORWARDED):
            lines.append(b"%b: %b\r\n" % (name, value))

    request_id = b""
    if trusted:
        secure = by_name.get(b"x-forwarded-proto", b"https" if secure else b"").lower() == b"https"
        request_id = by_name.get(b"x-request-id", b"")
    scheme = b"https" if secure else b"http"
    client = address.encode() or b"unknown"
    quoted_client = b'"[%b]"' % client if b":" in client else client
    lines.append(
        b"X-Forwarded-For: %b\r\nX-Forwarded-Proto: %b\r\nX-Forwarded-Host: %b\r\n"
        b'Forwarded: for=%b;proto=%b;host="%b"\r\n' % (client, scheme, host, quoted_client, scheme, host)
    )

    upgrade = by_name.get(b"upgrade", b"") if b"upgrade" in connection_options else b""
    # An upgrade to HTTP/2 or TLS would let later requests bypass routing.
    if not _SAFE_VALUE.fullmatch(upgrade) or upgrade.lower().startswith((b"h2", b"http", b"tls")):
        upgrade = b""
    if not _SAFE_VALUE.fullmatch(request_id):
        request_id = b""
    return RequestHeaders(b"".join(lines), host, upgrade, request_id, secure, b"content-length" in by_name)


def with_host(request: RequestHeaders, host: bytes) -> RequestHeaders:
    """Return ``request`` with another ``Host`` header. ``X-Forwarded-Host`` still has the original."""
    return msgspec.structs.replace(request, lines=b"Host: %b\r\n%b" % (host, request.lines.partition(b"\r\n")[2]))


def with_prefix(request: RequestHeaders, prefix: bytes) -> RequestHeaders:
    """Return ``request`` with an ``X-Forwarded-Prefix`` header."""
    return msgspec.structs.replace(request, lines=b"%bX-Forwarded-Prefix: %b\r\n" % (request.lines, prefix))


def without_basic_credentials(request: RequestHeaders) -> RequestHeaders:
    """Return ``request`` without its ``Authorization`` headers of the scheme Basic."""
    return msgspec.structs.replace(request, lines=_BASIC_CREDENTIALS.sub(b"", request.lines))


def forbid_shared_caching(lines: bytes) -> bytes:
    """Return a response's status line and headers, changed so that no cache gives the response to another client."""
    status_line, _, header_lines = _SHARED_CACHE_CONTROLS.sub(b"", lines).partition(b"\r\n")
    # This header comes before the backend's, because some caches, such as Fastly, read only the first of several.
    return b"%b\r\nCache-Control: private\r\n%b" % (status_line, header_lines)


class ResponseHeaders(msgspec.Struct):
    """A backend's parsed response headers.

    Attributes:
        lines: The status line and headers for the client, without Content-Length and Transfer-Encoding.
        keep_alive: Whether the backend connection can be reused.
        framing_error: Why the end of the body cannot be found, or ''. It does not matter if there can be no body.
    """

    status: int
    lines: bytes
    length: int
    keep_alive: bool
    upgrade: bytes
    framing_error: str


def parse_response(head: bytes) -> ResponseHeaders:
    """Parse response headers, including the final empty line. Raises ``BadBackendResponse``."""
    return _parse_response_cached(head) if len(head) <= CACHED_BYTES_MAX else _parse_response(head)


def _parse_response(head: bytes) -> ResponseHeaders:
    regular = _RESPONSE_HEAD.fullmatch(head)
    match = regular or _RESPONSE_HEAD.fullmatch(_repair_head(head))
    if match is None:
        raise BadBackendResponse(NOT_HTTP)

    minor_version, status_and_reason, status, header_block = match.groups()
    lines: list[bytes] = []
    hop_headers: dict[bytes, bytes] = {}
    for line in header_block.split(b"\r\n")[:-1]:
        name, _, value = line.partition(b":")
        name = name.lower()
        if name in HOP_BY_HOP:
            value = value.strip(b" \t")
            hop_headers[name] = hop_headers[name] + b"," + value if name in hop_headers else value
        else:
            lines.append(line)

    connection_options = _parse_tokens(hop_headers.get(b"connection", b""))
    if connection_options - {b"close", b"keep-alive", b""}:
        lines = [line for line in lines if line.partition(b":")[0].lower() not in connection_options]
    framing_error = ""
    try:
        length = _body_length(hop_headers.get(b"content-length"), hop_headers.get(b"transfer-encoding"))
    except BadBackendResponse as error:
        length = UNTIL_CLOSED
        framing_error = str(error)
    keep_alive = b"close" not in connection_options and (minor_version == b"1" or b"keep-alive" in connection_options)

    status_line = b"HTTP/1.1 " + status_and_reason
    if status_and_reason == status:
        status_line += b" "  # The space is required even if there is no reason phrase.
    return ResponseHeaders(
        status=int(status),
        lines=b"\r\n".join([status_line, *lines, b""]),
        length=length,
        keep_alive=keep_alive and regular is not None and not framing_error,
        upgrade=hop_headers.get(b"upgrade", b""),
        framing_error=framing_error,
    )


_parse_response_cached: Final = lru_cache(maxsize=256)(_parse_response)


def _repair_head(head: bytes) -> bytes:
    """Return the regular form of a response head. Raises ``BadBackendResponse``."""
    status_line, *header_lines = [line.rstrip(b"\r") for line in head.rstrip(b"\r\n").split(b"\n")]
    status = _IRREGULAR_STATUS.fullmatch(status_line)
    if status is None:
        raise BadBackendResponse(NOT_HTTP)

    lines = [b"HTTP/1.1 %b %b" % status.groups()]
    for line in header_lines:
        if line.startswith(b"HTTP/"):
            continue  # Some scripts print a status line of their own.
        name, _, value = line.partition(b":")
        if not _IRREGULAR_NAME.fullmatch(name):
            raise BadBackendResponse("its response has a folded header, or whitespace in the name of a header")
        # Other names are dropped, because a client could mistake one for a header that delimits the body.
        if _TOKEN.fullmatch(name):
            lines.append(b"%b:%b" % (name, value))
    return b"\r\n".join([*lines, b"", b""])


def _body_length(length: bytes | None, coding: bytes | None) -> int:
    if coding is not None and coding.lower() != b"identity":
        if length is not None or coding.lower() != b"chunked":
            raise BadBackendResponse(
                "its response has a Transfer-Encoding that is not chunked or is combined with Content-Length"
            )
        return CHUNKED
    if length is None:
        return UNTIL_CLOSED
    if b"," in length:
        values = _parse_tokens(length)
        if len(values) > 1:
            raise BadBackendResponse("its response has several values for Content-Length")
        (length,) = values
    if not length.isdigit() or len(length) > 18:
        raise BadBackendResponse("its response has an invalid Content-Length")
    return int(length)


def cookie_of(headers: Headers, cookie_name: bytes) -> bytes:
    """Return the value of the cookie ``cookie_name``, or b'' if it is absent."""
    for header, cookies in headers:
        if header == b"cookie":
            for cookie in split_cookies(cookies):
                if cookie.name == cookie_name:
                    return cookie.value
    return b""


def _parse_tokens(value: bytes) -> set[bytes]:
    return {token.strip(b" \t") for token in value.lower().split(b",")}
