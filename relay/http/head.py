"""Parses and validates the head of an HTTP request: its request line and headers.

httptools (llhttp) rejects line endings without CR, folded lines, control characters, duplicate Content-Length headers,
Content-Length combined with chunked encoding, and invalid numbers. This module applies the remaining rules:

- The version must be 1.0 or 1.1.
- ``Host`` must be a name or an address. It must occur exactly once, but is optional in HTTP/1.0. If the request target
  is an absolute URL, the host in that URL overrides the header.
- ``Transfer-Encoding`` must be exactly ``chunked``, and requires 1.1 (RFC 9112 section 6.1).
- The target ``*`` is only for OPTIONS, ``host:port`` is only for CONNECT, and fragments are not allowed.
- Trailing whitespace is stripped from header values.

llhttp is never given a request's body. It considers a request with an ``Upgrade`` header to be complete after the head,
and would parse the body as the next request. Withholding the body also means that trailers cannot be mistaken for
headers. Each head is parsed with a new parser, which costs 0.8 us to create.
"""

from __future__ import annotations

import re
from functools import lru_cache
from http import HTTPStatus
from typing import Final

import msgspec
from httptools import HttpParserError, HttpParserInvalidMethodError, HttpParserUpgrade, HttpRequestParser

from relay.http._cached_headers import select_cached_headers
from relay.http.message import Headers, HttpError
from relay.wire._masked_repr import masked_repr

CHUNKED: Final = -1
"""The ``length`` of a chunked body."""

_AUTHORITY: Final = re.compile(rb"(?:\[[0-9A-Fa-f:.]+(?:%25[\w.~-]+)?\]|[\w.~%-]*)(?::\d{0,5})?", re.ASCII)
_ABSOLUTE: Final = re.compile(rb"https?://([^/?#]+)([^#]*)", re.IGNORECASE)
CACHED_BYTES_MAX: Final = 1024
"""Request heads up to this size are cached.

Clients often repeat the same head, and parsing it costs as much as all other HTTP processing of the request.
"""

_SPECIAL: Final = frozenset((b"host", b"content-length", b"transfer-encoding", b"connection", b"expect"))


class ParsedHead(msgspec.Struct):
    """A parsed request line and headers. Instances are cached, so several requests may share one.

    Attributes:
        length: The body length, or ``CHUNKED``.
        is_http_10: Whether the request is HTTP/1.0.
        keep_alive: Whether the connection may be reused.
        expects_continue: Whether the client is waiting for "100 Continue".
        cache_key: The query and the headers on which a ``HeadCache`` depends.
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
    cache_key: tuple[str, Headers] = msgspec.field(default_factory=lambda: ("", []))

    def __repr__(self) -> str:
        return masked_repr(self, "target", "query", "headers", "cache_key")


class _Collector:
    """Receives the parser callbacks from httptools."""

    __slots__ = ("complete", "headers", "target")

    def __init__(self) -> None:
        self.target = b""
        self.headers: Headers = []
        self.complete = 0

    def on_url(self, url: bytes) -> None:
        self.target = url

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers.append((name.lower(), value.rstrip(b" \t")))

    def on_headers_complete(self) -> None:
        self.complete += 1


def read(data: bytes) -> ParsedHead:
    """Parse a request head, from the method to the blank line. Raises ``HttpError`` if it is invalid."""
    return _read_cached(data) if len(data) <= CACHED_BYTES_MAX else _read(data)


def _read(data: bytes) -> ParsedHead:
    collector = _Collector()
    parser = HttpRequestParser(collector)
    try:
        parser.feed_data(data)
    except HttpParserUpgrade:
        pass  # The head is complete, and the handler decides whether to upgrade.
    except HttpParserInvalidMethodError:
        raise HttpError(HTTPStatus.NOT_IMPLEMENTED, "unknown request method") from None
    except HttpParserError as error:
        raise _bad_request(f"the request head cannot be read: {error}") from None

    version = parser.get_http_version()
    if version not in ("1.1", "1.0"):
        raise HttpError(HTTPStatus.HTTP_VERSION_NOT_SUPPORTED, "this server speaks HTTP/1.1 and HTTP/1.0 only")
    if collector.complete != 1:
        raise _bad_request("the request head cannot be read")

    head = ParsedHead(
        method=parser.get_method().decode("ascii"),
        target="",
        path="",
        query="",
        headers=collector.headers,
        length=0,
        is_http_10=version == "1.0",
        keep_alive=version != "1.0",
        expects_continue=False,
    )
    _apply_headers(head)

    target = collector.target
    if target[:1] != b"/" or head.method == "CONNECT":
        target = _check_non_path_target(head.method, target, head.headers)
    if b"#" in target:
        raise _bad_request("the request's target has a fragment (#)")
    head.target = target.decode("latin-1")
    head.path, _, head.query = head.target.partition("?")
    head.cache_key = head.query, select_cached_headers(head.headers)
    return head


def _apply_headers(head: ParsedHead) -> None:
    """Validate the headers that the server itself interprets, and set the body and connection options of ``head``."""
    host_count = 0
    is_chunked = False
    for name, value in head.headers:
        if name not in _SPECIAL:
            continue
        if name == b"host":
            host_count += 1
            if not _is_authority(value):
                raise _bad_request("the Host header is not host or host:port")
        elif name == b"content-length":
            if not value.isdigit():
                raise _bad_request("Content-Length is not a number")
            head.length = int(value)
        elif name == b"transfer-encoding":
            if value.lower() != b"chunked" or is_chunked:
                raise HttpError(HTTPStatus.NOT_IMPLEMENTED, "this server supports no Transfer-Encoding but chunked")
            is_chunked = True
        elif name == b"connection":
            options = [option.strip(b" \t") for option in value.lower().split(b",")]
            head.keep_alive = b"close" not in options and (head.keep_alive or b"keep-alive" in options)
        elif value.lower() != b"100-continue":
            raise HttpError(HTTPStatus.EXPECTATION_FAILED, "this server supports no Expect but 100-continue")
        else:
            head.expects_continue = not head.is_http_10

    if host_count != 1 and not (head.is_http_10 and host_count == 0):
        raise _bad_request("a request needs exactly one Host header")
    if is_chunked:
        if head.is_http_10:
            raise _bad_request("Transfer-Encoding needs HTTP/1.1")
        head.length = CHUNKED
    if head.length == 0:
        head.expects_continue = False


_read_cached: Final = lru_cache(maxsize=256)(_read)


@lru_cache(maxsize=256)
def _is_authority(text: bytes) -> bool:
    return _AUTHORITY.fullmatch(text) is not None


def _check_non_path_target(method: str, target: bytes, headers: Headers) -> bytes:
    """Validate a request target that is something other than a path (RFC 9112 section 3.2).

    An absolute URL is reduced to its path and query, and its host replaces the Host header.
    """
    if method == "CONNECT":
        if not _is_authority(target) or b":" not in target:
            raise _bad_request("CONNECT needs a target of the form host:port")
        return target
    if target == b"*" and method == "OPTIONS":
        return target
    match = _ABSOLUTE.fullmatch(target)
    if match is None or not _is_authority(match[1]):
        raise _bad_request("the request's target is neither a path nor a URL")

    host, path = match.groups()
    other_headers = [(name, value) for name, value in headers if name != b"host"]
    headers[:] = [(b"host", host), *other_headers]
    return path if path.startswith(b"/") else b"/" + path


def _bad_request(reason: str) -> HttpError:
    return HttpError(HTTPStatus.BAD_REQUEST, reason)
