"""Selects the headers and cookies of a client's HTTP request that are forwarded to the application."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from relay.wire.cookies import split_cookies

ForwardedHeaders = tuple[tuple[bytes, bytes], ...]
"""Headers with distinct lower-case names."""

UNFORWARDABLE: Final = frozenset(
    (
        "accept-encoding",
        "connection",
        "content-encoding",
        "content-length",
        "content-type",
        "expect",
        "host",
        "keep-alive",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    )
)
"""The headers that determine how relay's own request and its response are routed and encoded."""


class HeaderFilter:
    """An allow-list of headers and cookies. Allowing the header ``Cookie`` allows every cookie."""

    def __init__(self, headers: Iterable[str] = (), cookies: Iterable[str] = ()) -> None:
        self._headers = frozenset(name.lower().encode() for name in headers)
        self._cookies = frozenset(name.encode() for name in cookies)

    def select(self, headers: Iterable[tuple[bytes, bytes]]) -> ForwardedHeaders:
        """Return the allowed part of ``headers``, whose names must be in lower case. Repeated headers are joined."""
        if not self._headers and not self._cookies:
            return ()

        selected: dict[bytes, list[bytes]] = {}
        for name, value in headers:
            if name in self._headers:
                selected.setdefault(name, []).append(value)
            elif name == b"cookie":
                selected.setdefault(name, []).extend(self._allowed_cookies(value))
        return tuple((name, _join_values(name, values)) for name, values in selected.items() if values)

    def _allowed_cookies(self, header: bytes) -> list[bytes]:
        return [cookie.text for cookie in split_cookies(header) if cookie.name in self._cookies]


def forwarded_headers_of(peer: object) -> ForwardedHeaders:
    """Return the headers that a peer has kept. A plugin's transport need not keep any."""
    return getattr(peer, "http_headers", ())


def without_cookies(headers: ForwardedHeaders, names: Collection[str]) -> ForwardedHeaders:
    """Return ``headers`` without the cookies that have one of the given names."""
    kept = []
    for name, value in headers:
        if name != b"cookie":
            kept.append((name, value))
            continue
        others = [cookie.text for cookie in split_cookies(value) if cookie.name.decode("latin-1") not in names]
        if others:
            kept.append((name, _join_values(name, others)))
    return tuple(kept)


def _join_values(name: bytes, values: list[bytes]) -> bytes:
    separator = b"; " if name == b"cookie" else b", "
    return separator.join(values)
