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

from relay.http.message import Headers, HttpError

CHUNKED: Final = -1
"""The ``length`` of a chunked body."""

_AUTHORITY: Final = re.compile(rb"(?:\[[0-9A-Fa-f:.]+(?:%25[\w.~-]+)?\]|[\w.~%-]*)(?::\d{0,5})?", re.ASCII)
_ABSOLUTE: Final = re.compile(rb"https?://([^/?#]+)([^#]*)", re.IGNORECASE)
REMEMBERED_BYTES_MAX: Final = 1024
"""Request heads up to this size are cached.

Clients often repeat the same head, and parsing it costs as much as all other HTTP processing of the request.
"""

_SPECIAL: Final = frozenset((b"host", b"content-length", b"transfer-encoding", b"connection", b"expect"))


class ParsedHead(msgspec.Struct):
    """A parsed request line and headers. Instances are cached, so several requests may share one.

    Attributes:
        length: The body length, or ``CHUNKED``.
        old: Whether the request is HTTP/1.0.
        keep_alive: Whether the connection may be reused.
        expects: Whether the client is waiting for "100 Continue".
    """

    method: str
    target: str
    path: str
    query: str
    headers: Headers
    length: int
    old: bool
    keep_alive: bool
    expects: bool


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
    return _remembered(data) if len(data) <= REMEMBERED_BYTES_MAX else _read(data)


def _read(data: bytes) -> ParsedHead:
    found = _Collector()
    parser = HttpRequestParser(found)
    try:
        parser.feed_data(data)
    except HttpParserUpgrade:
        pass  # The head is complete, and the handler decides whether to upgrade.
    except HttpParserInvalidMethodError:
        raise HttpError(HTTPStatus.NOT_IMPLEMENTED, "unknown request method") from None
    except HttpParserError as error:
        raise _bad(f"the request head cannot be read: {error}") from None
    version = parser.get_http_version()
    if version not in ("1.1", "1.0"):
        raise HttpError(HTTPStatus.HTTP_VERSION_NOT_SUPPORTED, "this server speaks HTTP/1.1 and HTTP/1.0 only")
    if found.complete != 1:
        raise _bad("the request head cannot be read")
    old = version == "1.0"
    length = hosts = codings = 0
    keep_alive, expects = not old, False
    for name, value in found.headers:
        if name not in _SPECIAL:
            continue
        if name == b"host":
            hosts += 1
            if not _is_authority(value):
                raise _bad("the Host header is not host or host:port")
        elif name == b"content-length":
            if not value.isdigit():
                raise _bad("Content-Length is not a number")
            length = int(value)
        elif name == b"transfer-encoding":
            codings += 1
            if value.lower() != b"chunked" or codings > 1:
                raise HttpError(HTTPStatus.NOT_IMPLEMENTED, "this server supports no Transfer-Encoding but chunked")
        elif name == b"connection":
            options = [each.strip(b" \t") for each in value.lower().split(b",")]
            keep_alive = b"close" not in options and (keep_alive or b"keep-alive" in options)
        elif value.lower() != b"100-continue":
            raise HttpError(HTTPStatus.EXPECTATION_FAILED, "this server supports no Expect but 100-continue")
        else:
            expects = not old
    if hosts != 1 and not (old and hosts == 0):
        raise _bad("a request needs exactly one Host header")
    if codings:
        if old:
            raise _bad("Transfer-Encoding needs HTTP/1.1")
        length = CHUNKED
    method = parser.get_method().decode("ascii")
    target = found.target
    if target[:1] != b"/" or method == "CONNECT":
        target = _check_non_path_target(method, target, found.headers)
    if b"#" in target:
        raise _bad("the request's target has a fragment (#)")
    text = target.decode("latin-1")
    path, _, query = text.partition("?")
    return ParsedHead(method, text, path, query, found.headers, length, old, keep_alive, expects and length != 0)


_remembered: Final = lru_cache(maxsize=256)(_read)


@lru_cache(maxsize=256)
def _is_authority(text: bytes) -> bool:
    return _AUTHORITY.fullmatch(text) is not None


def _check_non_path_target(method: str, target: bytes, headers: Headers) -> bytes:
    """Validate a request target that is something other than a path (RFC 9112 section 3.2).

    An absolute URL is reduced to its path and query, and its host replaces the Host header.
    """
    if method == "CONNECT":
        if not _is_authority(target) or b":" not in target:
            raise _bad("CONNECT needs a target of the form host:port")
        return target
    if target == b"*" and method == "OPTIONS":
        return target
    match = _ABSOLUTE.fullmatch(target)
    if match is None or not _is_authority(match[1]):
        raise _bad("the request's target is neither a path nor a URL")
    headers[:] = [(b"host", match[1]), *(each for each in headers if each[0] != b"host")]
    return match[2] if match[2].startswith(b"/") else b"/" + match[2]


def _bad(reason: str) -> HttpError:
    return HttpError(HTTPStatus.BAD_REQUEST, reason)
