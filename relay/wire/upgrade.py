"""A fast path for the server side of the WebSocket opening handshake (RFC 6455 section 4.2).

``read`` accepts only requests of the form below, which nearly every client uses. Any other request is left to
Autobahn's full implementation of the handshake::

    GET /path[?query] HTTP/1.1
    Host: name[:port]                              once
    Upgrade: websocket                             once
    Connection: [keep-alive,] Upgrade              once
    Sec-WebSocket-Key: 16 bytes in base64          once
    Sec-WebSocket-Version: 13                      once
    Sec-WebSocket-Protocol: name[, name …]         once
    Origin: http[s]://name[:port]                  at most once
    Sec-WebSocket-Extensions: what browsers offer  at most once
    any others, in visible ASCII, spaces and tabs  at most once each

The accepted subset is unambiguous: it has no folded lines, bytes above 126 or repeated headers. A property test
compares this module with Autobahn's handshake.
"""

from __future__ import annotations

import re
from base64 import b64encode
from hashlib import sha1
from typing import Final

import attrs

KEY_SUFFIX: Final = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
PORT_MAX: Final = 65_535

_REQUEST: Final = re.compile(
    rb"GET (/(?!/)[\w.~/%-]*)(?:\?([!-\"$-~]*))? HTTP/1\.1\r\n((?:[\w!#$%&'*+.^`|~-]+:[\t -~]*\r\n)+)\r\n", re.ASCII
)
_HOST: Final = re.compile(r"(?:[a-z\d.-]+|\[[a-f\d:.]+\])(?::(\d{1,5}))?", re.ASCII | re.IGNORECASE)
_ORIGIN: Final = re.compile(r"https?://[a-z\d.-]+(?::(\d{1,5}))?", re.ASCII | re.IGNORECASE)
_STAR_ORIGIN: Final = re.compile(rb"\r\norigin:[ \t]*\*[ \t]*(?=\r\n)", re.IGNORECASE)
_REPEATABLE: Final = (
    (re.compile(rb"\r\ncookie:([^\r\n]*)(?=\r\n)", re.IGNORECASE), b"; "),
    (re.compile(rb"\r\nsec-websocket-extensions:([^\r\n]*)(?=\r\n)", re.IGNORECASE), b", "),
)
_KEY: Final = re.compile(r"[A-Za-z\d+/]{22}==", re.ASCII)
_CONNECTIONS: Final = frozenset(("upgrade", "keep-alive, upgrade"))
_EXTENSIONS: Final = frozenset(("permessage-deflate", "permessage-deflate; client_max_window_bits"))


@attrs.define(slots=True)
class Request:
    """A WebSocket upgrade request.

    Attributes:
        origin: The Origin header, or ''.
        deflate: Whether the client offers compression.
        headers: All headers, with lower-case names.
        query: The query string's parameters, undecoded.
    """

    path: str
    host: str
    origin: str
    protocols: list[str]
    key: str
    deflate: bool
    headers: list[tuple[bytes, bytes]] = attrs.field(factory=list, eq=False, repr=False)
    query: list[str] = attrs.field(factory=list, eq=False, repr=False)


def read(head: bytes) -> Request | None:
    """Parse request headers that end with an empty line. Return None if the fast path does not support them."""
    match = _REQUEST.fullmatch(head)
    if match is None:
        return None

    path, raw_query, header_block = match.groups()
    lines = header_block.decode("ascii").split("\r\n")
    fields = {}
    for line in lines[:-1]:
        name, _, value = line.partition(":")
        fields[name.lower()] = value.strip(" \t")
    if len(fields) != len(lines) - 1:
        return None  # A header is repeated.

    get = fields.get
    host = get("host", "")
    key = get("sec-websocket-key", "")
    origin = get("origin")
    protocols = [protocol.strip(" \t") for protocol in get("sec-websocket-protocol", "").split(",")]
    extensions = get("sec-websocket-extensions")
    if (
        get("upgrade", "").lower() != "websocket"
        or get("connection", "").lower() not in _CONNECTIONS
        or get("sec-websocket-version") != "13"
        or not is_key(key)
        or not _is_authority(_HOST, host)
        or not (origin is None or _is_authority(_ORIGIN, origin))
        or not (extensions is None or extensions in _EXTENSIONS)
        or len(set(protocols)) != len(protocols)
    ):
        return None

    return Request(
        path=path.decode("ascii"),
        host=host,
        origin=origin or "",
        protocols=protocols,
        key=key,
        deflate=extensions is not None,
        headers=[(name.encode(), value.encode()) for name, value in fields.items()],
        query=raw_query.decode("ascii").split("&") if raw_query else [],
    )


def join_repeated_headers(head: bytes) -> bytes:
    """Combine repeated Cookie headers into one, and likewise repeated Sec-WebSocket-Extensions headers.

    Autobahn would join the former with a comma, which hides a cookie, and reject the latter, although RFC 6455 section
    11.3.2 allows them.
    """
    for pattern, separator in _REPEATABLE:
        matches = list(pattern.finditer(head))
        if len(matches) > 1:
            values = [match[1].strip(b" \t") for match in matches]
            first = matches[0]
            head = head[: first.start(1)] + separator.join(filter(None, values)) + pattern.sub(b"", head[first.end() :])
    return head


def without_star_origin(head: bytes) -> bytes:
    """Remove an ``Origin: *`` header. Browsers never send that value, so it is treated like a missing header."""
    return _STAR_ORIGIN.sub(b"", head)


def without_library_origin(head: bytes, origin: str) -> bytes:
    """Remove the Origin header if its value is ``origin``, a placeholder that some client library sends.

    A real web page could have the same origin, and requests from browsers must still be checked. The header is
    therefore kept if the request has a User-Agent header, which every browser sends.
    """
    if b"\r\nuser-agent:" in head.lower():
        return head
    return head.replace(b"\r\nOrigin: %b\r\n" % origin.encode(), b"\r\n")


def response(request: Request, protocol: str, cookie: str = "") -> bytes:
    """Build the 101 response, with the subprotocol ``protocol`` and a ``cookie`` ('' for none), and no extensions."""
    accept = b64encode(sha1(request.key.encode() + KEY_SUFFIX, usedforsecurity=False).digest())
    protocol_header = b"Sec-WebSocket-Protocol: %s\r\n" % protocol.encode() if protocol else b""
    cookie_header = b"Set-Cookie: %s\r\n" % cookie.encode() if cookie else b""
    return (
        b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: WebSocket\r\nConnection: Upgrade\r\n"
        b"%s%sSec-WebSocket-Accept: %s\r\n\r\n" % (protocol_header, cookie_header, accept)
    )


def is_key(text: str) -> bool:
    """Return whether ``text`` is a valid Sec-WebSocket-Key."""
    return _KEY.fullmatch(text) is not None


def _is_authority(pattern: re.Pattern[str], text: str) -> bool:
    match = pattern.fullmatch(text)
    return match is not None and int(match[1] or 0) <= PORT_MAX
