"""Serves static files from memory, with ``ETag`` revalidation (RFC 9110 section 13)."""

from __future__ import annotations

from hashlib import sha256
from http import HTTPStatus

from relay.http.message import Handler, Headers, Request, Response


def etag_matches(request: Request, tag: bytes) -> bool:
    """Return whether the request's If-None-Match header matches ``tag``, which is a quoted ETag.

    The comparison is weak: a ``W/`` prefix is ignored.
    """
    known = request.all(b"if-none-match")
    if not known:
        return False
    opaque = tag.removeprefix(b"W/")
    return known == b"*" or opaque in [each.strip(b" \t").removeprefix(b"W/") for each in known.split(b",")]


def file(content: bytes, content_type: str, headers: Headers) -> Handler:
    """Return a handler that serves ``content``. Browsers must revalidate it on every use."""
    tag = b'"%b"' % sha256(content).hexdigest()[:20].encode()
    common: Headers = [(b"ETag", tag), (b"Cache-Control", b"no-cache"), *headers]
    whole: Headers = [(b"Content-Type", content_type.encode()), *common]

    async def serve(request: Request) -> Response:
        if etag_matches(request, tag):
            return Response(status=HTTPStatus.NOT_MODIFIED, headers=common)
        return Response(content, headers=whole)

    return serve
