"""Serves static files from memory, with gzip and ``ETag`` revalidation (RFC 9110 section 13)."""

from __future__ import annotations

import functools
import gzip
from hashlib import sha256
from http import HTTPStatus

from relay.http._content_coding import accepts_gzip
from relay.http.message import Handler, Headers, Response
from relay.http.request import Request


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
    """Return a handler that serves ``content``, compressed if the client accepts gzip.

    Browsers must revalidate it on every use.
    """
    digest = sha256(content).hexdigest()[:20].encode()

    # Compressed on first use, because most nodes never serve most of their files.
    @functools.cache
    def compressed() -> bytes:
        return gzip.compress(content, mtime=0)

    async def serve(request: Request) -> Response:
        use_gzip = accepts_gzip(request.all(b"accept-encoding"))
        tag = b'"%b-gzip"' % digest if use_gzip else b'"%b"' % digest
        cache_headers: Headers = [
            (b"ETag", tag),
            (b"Cache-Control", b"no-cache"),
            (b"Vary", b"Accept-Encoding"),
            *headers,
        ]
        if etag_matches(request, tag):
            return Response(status=HTTPStatus.NOT_MODIFIED, headers=cache_headers)

        all_headers: Headers = [(b"Content-Type", content_type.encode()), *cache_headers]
        if use_gzip:
            return Response(compressed(), headers=[*all_headers, (b"Content-Encoding", b"gzip")])
        return Response(content, headers=all_headers)

    return serve
