"""Selects the request headers on which a connection's ``HeadCache`` depends.

Others, such as a request ID, may differ in each request without making the server identify the caller again.
"""

from __future__ import annotations

from typing import Final

from relay.http.client_address import PROXY_HEADERS, X_FORWARDED

_CREDENTIALS: Final = (b"authorization", b"x-api-key")
_ORIGIN: Final = (b"host", b"origin", b"referer", b"sec-fetch-site", b"user-agent")
_HANDLING: Final = (b"content-encoding", b"content-type", b"upgrade")
_NAMES: Final = frozenset((*_CREDENTIALS, *_ORIGIN, *_HANDLING, *PROXY_HEADERS))


def select_cached_headers(headers: list[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Return the headers that identify the caller or its address, or select the route or the body's decoder."""
    return [header for header in headers if header[0] in _NAMES or header[0].startswith(X_FORWARDED)]
