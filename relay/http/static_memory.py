"""Serves static files from memory, with ``ETag`` revalidation (RFC 9110 section 13)."""

from __future__ import annotations

from hashlib import sha256
from http import HTTPStatus

from relay.http.message import Handler, Headers, Request, Response


def etag_matches(request: Request, tag: bytes) -> bool:
    """Return whether the request's If-None-Match header matches ``tag``, which is a quoted ETag.

    The comparison is weak: a ``W/`` prefix is ignored.
    """
    header = request.all(b"if-none-match")
    if not header:
        return False
    cached_tags = [entry.strip(b" \t").removeprefix(b"W/") for entry in header.split(b",")]
    return header == b"*" or tag.removeprefix(b"W/") in cached_tags


def file(content: bytes, content_type: str, headers: Headers) -> Handler:
    """Return a handler that serves ``content``. Browsers must revalidate it on every use."""
    tag = b'"%b"' % sha256(content).hexdigest()[:20].encode()
    cache_headers: Headers = [(b"ETag", tag), (b"Cache-Control", b"no-cache"), *headers]
    all_headers: Headers = [(b"Content-Type", content_type.encode()), *cache_headers]

    async def serve(request: Request) -> Response:
        if etag_matches(request, tag):
            return Response(status=HTTPStatus.NOT_MODIFIED, headers=cache_headers)
        return Response(content, headers=all_headers)

    return serve
