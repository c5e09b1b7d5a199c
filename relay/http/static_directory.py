"""Serves static files from a directory, reading them from disk on each request.

Paths with a component that starts with a dot are not served, and neither are symbolic links that lead outside the
directory, or the node's own files. A request for a directory returns its ``index.html``, never a listing.
"""

from __future__ import annotations

import mimetypes
import os
from collections.abc import AsyncGenerator, Iterable
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Final
from urllib.parse import quote

from relay.http.message import Headers, HttpError, Response
from relay.http.request import Request
from relay.http.response_writer import PIECE_BYTES_MAX
from relay.http.site import Route
from relay.http.static_memory import etag_matches
from relay.util import platforms
from relay.util.own_files import OwnFiles

INDEX: Final = "index.html"
TYPES: Final = {".js": "text/javascript", ".mjs": "text/javascript", ".wasm": "application/wasm"}
"""Fixed content types for some file extensions.

Browsers require the exact type for these files, and the system's MIME table may have a different one.
"""


def routes(directory: str, own_files: OwnFiles) -> list[Route]:
    """Return a catch-all route for the directory, and a route for ``/`` if it has an index page."""

    async def serve(request: Request) -> Response:
        return _serve_file(Path(directory), request, own_files)

    paths = ("/*", "/") if Path(directory, INDEX).is_file() else ("/*",)
    return [Route("GET", path, serve) for path in paths]


def replacement_routes(names: Iterable[str], directory: str, own_files: OwnFiles) -> list[Route]:
    """Return a route for each of these files that the directory has. Unlike the catch-all, it replaces relay's own."""

    async def serve(name: str, request: Request) -> Response:
        request.rest = name
        return _serve_file(Path(directory), request, own_files)

    return [Route("GET", f"/{name}", partial(serve, name)) for name in names if Path(directory, name).is_file()]


def mounted_routes(path: str, directory: str, own_files: OwnFiles) -> list[Route]:
    """Return the routes that serve the directory under ``path``, which has no final slash."""

    async def serve(request: Request) -> Response:
        return _serve_file(Path(directory), request, own_files)

    async def add_slash(request: Request) -> Response:
        query = f"?{request.query}" if request.query else ""
        location = f"{quote(path)}/{query}".encode("latin-1")
        return Response(b"", HTTPStatus.PERMANENT_REDIRECT, [(b"Location", location)])

    return [Route("GET", f"{path}/*", serve), Route("GET", path, add_slash)]


def _serve_file(directory: Path, request: Request, own_files: OwnFiles) -> Response:
    segments = [segment for segment in request.rest.split("/") if segment]
    try:
        root = directory.resolve(strict=True)
        file = root.joinpath(*segments)
        if any(segment.startswith(".") or not platforms.is_ordinary_file_name(segment) for segment in segments):
            raise FileNotFoundError
        if (file / INDEX).is_file():
            if not request.path.endswith("/"):
                query = f"?{request.query}" if request.query else ""
                location = f"./{quote(segments[-1])}/{query}".encode("latin-1")
                return Response(b"", HTTPStatus.PERMANENT_REDIRECT, [(b"Location", location)])
            file /= INDEX
        if not file.resolve(strict=True).is_relative_to(root) or not file.is_file():
            raise FileNotFoundError
        status = file.stat()
        if own_files.includes(file, status):
            raise FileNotFoundError
        file.open("rb").close()
    except OSError, ValueError, RuntimeError:  # Also a NUL in the name, or a symlink loop.
        raise HttpError(HTTPStatus.NOT_FOUND, "there is no page at this path") from None

    etag = b'"%x-%x"' % (status.st_mtime_ns, status.st_size)
    headers: Headers = [(b"ETag", etag), (b"Cache-Control", b"no-cache"), (b"X-Content-Type-Options", b"nosniff")]
    if etag_matches(request, etag):
        return Response(status=HTTPStatus.NOT_MODIFIED, headers=headers)

    content_type = TYPES.get(file.suffix) or mimetypes.types_map.get(file.suffix.lower(), "application/octet-stream")
    if content_type.startswith("text/"):
        content_type += "; charset=utf-8"
    return Response(
        _read_file(file, status, own_files),
        headers=[(b"Content-Type", content_type.encode()), *headers],
        length=status.st_size,
    )


async def _read_file(file: Path, checked: os.stat_result, own_files: OwnFiles) -> AsyncGenerator[bytes]:
    with file.open("rb") as opened:
        status = os.fstat(opened.fileno())
        if not os.path.samestat(status, checked) and own_files.includes(file, status):
            raise PermissionError(f"{file} was replaced by one of the node's own files")
        while piece := opened.read(PIECE_BYTES_MAX):
            yield piece
