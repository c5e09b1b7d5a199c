"""The file store's HTTP API: tus 1.0.0 uploads (https://tus.io) and range downloads (RFC 9110 section 14).

POST /files         Start an upload. Takes ``Upload-Length``, and ``Upload-Metadata`` with ``filename`` and
                    optionally ``to`` and ``keep_s``. The body may contain the start of the file.
HEAD /files/ID      With ``Tus-Resumable``, return the upload offset.
PATCH /files/ID     Append data.
DELETE /files/ID    Delete the file.
GET /files/ID       Download the file or one range. The sender and the recipient may do this, and so may anyone
                    who passes the file's secret key as ``?key=``.
"""

from __future__ import annotations

import base64
import hmac
import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from email.utils import formatdate
from functools import partial
from http import HTTPStatus
from typing import Final
from urllib.parse import quote

from relay import errors
from relay.core.auth.grant import check_login
from relay.core.identity import Identity
from relay.http import static_memory as tags
from relay.http.message import NO_STORE, Handler, Headers, HttpError, Request, Response, RouteLimits
from relay.http.site import Route
from relay.nat.files.partial_file import PartialFile
from relay.nat.files.store import PATH, FileRepository, StoredFile
from relay.wire.files import PIECE_BYTES, SIZE_MAX, safe_file_name

VERSION: Final = b"1.0.0"
DATA: Final = b"application/offset+octet-stream"
TUS: Final[Headers] = [(b"Tus-Resumable", VERSION)]
EXPOSED: Final = (
    b"Location, Upload-Offset, Upload-Length, Upload-Expires, Upload-Metadata, Tus-Resumable, Tus-Version, "
    b"Tus-Max-Size, Tus-Extension, Content-Range, Content-Disposition, ETag"
)
INERT: Final[Headers] = [
    (b"Content-Type", b"application/octet-stream"),
    (b"X-Content-Type-Options", b"nosniff"),
    (b"Content-Security-Policy", b"sandbox"),
    (b"Cache-Control", b"private, no-cache"),
    (b"Accept-Ranges", b"bytes"),
]
"""Headers that stop a browser from running uploaded content as a page of this site."""
STATUSES: Final[tuple[tuple[type[errors.RelayError], int], ...]] = (
    (errors.Unauthenticated, 401),
    (errors.Expired, 401),
    (errors.Denied, 403),
    (errors.NotFound, 404),
    (errors.Conflict, 409),
    (errors.LimitExceeded, 413),
    (errors.BadName, 400),
    (errors.BadBody, 400),
)

_NUMBER: Final = re.compile(rb"[0-9]{1,15}")
_RANGE: Final = re.compile(rb"bytes=([0-9]{0,15})-([0-9]{0,15})")


class FileHttpApi:
    """Serves uploads and downloads for a ``FileRepository``.

    Args:
        identify: Authenticates a bearer token.
        shared: Returns the CORS headers for a request, or raises ``HttpError`` if its origin is not allowed.
        approve: Asks the external authorizer whether an identity may upload a file for a user.
    """

    def __init__(
        self,
        repository: FileRepository,
        identify: Callable[[str], Awaitable[Identity]],
        shared: Callable[[Request], Headers],
        approve: Callable[[Identity, str], Awaitable[None]],
    ) -> None:
        self._store = repository
        self._identify = identify
        self._shared = shared
        self._approve = approve

    def routes(self) -> list[Route]:
        """Return the routes to add to a ``Site``."""
        long, one = RouteLimits(SIZE_MAX, None, None), f"{PATH}/*"
        table = (
            ("OPTIONS", PATH, self._options),
            ("OPTIONS", one, self._options),
            ("POST", PATH, self._create),
            ("POST", one, self._overridden),
            ("HEAD", one, self._head),
            ("PATCH", one, self._patch),
            ("DELETE", one, self._delete),
            ("GET", one, self._get),
        )
        return [Route(method, path, partial(self._answer, handler), long) for method, path, handler in table]

    async def _answer(self, handler: Handler, request: Request) -> Response:
        common = [*TUS, *self._shared(request), (b"Access-Control-Expose-Headers", EXPOSED)]
        try:
            if request.method not in ("GET", "HEAD", "OPTIONS") and request.get(b"tus-resumable") != VERSION:
                raise HttpError(412, "uploads use tus; send Tus-Resumable: 1.0.0", [(b"Tus-Version", VERSION)])
            response = await handler(request)
        except HttpError as refused:
            raise HttpError(refused.status, refused.message, [*refused.headers, *common]) from None
        except errors.RelayError as error:
            status = next((status for kind, status in STATUSES if isinstance(error, kind)), 500)
            status = 503 if error.temporary and status in (413, 500) else status
            scheme = [(b"WWW-Authenticate", b"Bearer")] if status == 401 else []
            raise HttpError(status, str(error), [*common, *scheme]) from None
        response.headers = [*response.headers, *common]
        return response

    async def _authenticate(self, request: Request) -> Identity:
        scheme, _, token = (request.get(b"authorization") or b"").partition(b" ")
        if scheme.lower() != b"bearer":
            raise errors.Unauthenticated("a client's token is needed: Authorization: Bearer TOKEN")
        identity = await self._identify(token.strip().decode("ascii", "replace"))
        check_login(identity)
        return identity

    async def _options(self, request: Request) -> Response:
        headers = [
            (b"Tus-Version", VERSION),
            (b"Tus-Extension", b"creation,creation-with-upload,expiration,termination"),
            (b"Tus-Max-Size", b"%d" % self._store.config.user_bytes_max),
            (b"Access-Control-Allow-Methods", b"GET, HEAD, POST, PATCH, DELETE"),
            (b"Access-Control-Allow-Headers", request.all(b"access-control-request-headers")),
        ]
        return Response(status=HTTPStatus.NO_CONTENT, headers=headers)

    async def _create(self, request: Request) -> Response:
        identity, repository, metadata = await self._authenticate(request), self._store, _metadata(request)
        size, keep_s = _number(request.get(b"upload-length"), "Upload-Length"), metadata.get("keep_s", "0").encode()
        name = safe_file_name(metadata.get("filename") or metadata.get("name", ""))
        to = metadata.get("to", identity.user)
        await self._approve(identity, to)
        header = request.all(b"upload-metadata").decode("latin-1")
        stored = await repository.begin(identity, to, name, size, "", _number(keep_s, "keep_s"), header)
        headers = []
        if request.media_type == DATA:
            headers.append(await self._receive(request, stored, 0))
        elif not size:
            await repository.finish(stored)
        # The location is relative, so that it works behind a proxy that adds a prefix.
        location = f"{'' if request.path.endswith('/') else 'files/'}{stored.record.id}".encode()
        return Response(status=HTTPStatus.CREATED, headers=[*headers, (b"Location", location), _expires(stored)])

    async def _overridden(self, request: Request) -> Response:
        methods = {b"PATCH": self._patch, b"DELETE": self._delete}
        handler = methods.get(request.all(b"x-http-method-override")) if request.rest else self._create
        if handler is None:
            raise HttpError(HTTPStatus.METHOD_NOT_ALLOWED, f"start an upload with POST {PATH}, then use PATCH")
        return await handler(request)

    async def _head(self, request: Request) -> Response:
        if request.get(b"tus-resumable") is None:
            return await self._get(request)
        repository, stored = self._store, await self._upload(request)
        record = stored.record
        offset = record.size if record.whole else await repository.sync_upload(stored)
        if offset == record.size:
            await repository.finish(stored)  # the request with the last bytes may have been interrupted
        headers = [(b"Upload-Offset", b"%d" % offset), (b"Upload-Length", b"%d" % record.size), NO_STORE]
        if record.tus_metadata:
            headers.append((b"Upload-Metadata", record.tus_metadata.encode("latin-1")))
        return Response(headers=[*headers, _expires(stored)])

    async def _patch(self, request: Request) -> Response:
        stored = await self._upload(request)
        if request.media_type != DATA:
            raise HttpError(415, "Content-Type: application/offset+octet-stream is expected")
        offset = _number(request.get(b"upload-offset"), "Upload-Offset")
        headers = [await self._receive(request, stored, offset), _expires(stored)]
        return Response(status=HTTPStatus.NO_CONTENT, headers=headers)

    async def _receive(self, request: Request, stored: StoredFile, offset: int) -> tuple[bytes, bytes]:
        """Append the request's body at ``offset``, and return the ``Upload-Offset`` header for the response."""
        repository = self._store
        await repository.write(stored, partial(_append, offset, b""))
        async for data in request:
            await repository.write(stored, partial(_append, offset, data))
            offset += len(data)
        await (repository.finish(stored) if offset == stored.record.size else repository.sync_upload(stored))
        return b"Upload-Offset", b"%d" % offset

    async def _upload(self, request: Request) -> StoredFile:
        stored = self._store.find(await self._authenticate(request), request.rest, sending=True)
        if stored.record.root and not stored.record.whole:
            raise errors.Conflict("this file is being sent by a client, not over HTTP")
        return stored

    async def _delete(self, request: Request) -> Response:
        identity, repository = await self._authenticate(request), self._store
        stored = repository.files.get(request.rest)
        await repository.remove(
            repository.find(identity, request.rest, sending=stored is not None and not stored.record.whole)
        )
        return Response(status=HTTPStatus.NO_CONTENT)

    async def _get(self, request: Request) -> Response:
        repository = self._store
        stored = repository.files.get(request.rest)
        key = next((each for each in request.query.split("&") if each.startswith("key=")), None)
        if key is None:
            stored = repository.find(await self._authenticate(request), request.rest)
        elif not (stored and stored.record.whole and hmac.compare_digest(key.encode(), _query(stored))):
            raise errors.NotFound("there is no stored file with this id and key; it may have expired")
        assert stored is not None
        record = stored.record
        tag, name = f'"{record.root}"'.encode(), quote(record.name, safe="").encode()
        headers = [*INERT, (b"ETag", tag), (b"Content-Disposition", b"attachment; filename*=UTF-8''" + name)]
        if tags.etag_matches(request, tag):
            return Response(status=HTTPStatus.NOT_MODIFIED, headers=headers)
        byte_range = _range(request.all(b"range"), record.size) if request.get(b"if-range") in (None, tag) else None
        if byte_range is None:
            return Response(_pieces(repository, stored, range(record.size)), headers=headers, length=record.size)
        headers.append((b"Content-Range", b"bytes %d-%d/%d" % (byte_range[0], byte_range[-1], record.size)))
        return Response(_pieces(repository, stored, byte_range), HTTPStatus.PARTIAL_CONTENT, headers, len(byte_range))


def _query(stored: StoredFile) -> bytes:
    return f"key={stored.record.key}".encode()


def _append(offset: int, data: bytes, part: PartialFile) -> None:
    if offset != part.offset:
        raise errors.Conflict(f"the upload has {part.offset} bytes, not {offset}; ask with HEAD")
    part.append(data)


async def _pieces(repository: FileRepository, stored: StoredFile, byte_range: range) -> AsyncGenerator[bytes, None]:
    for offset in byte_range[::PIECE_BYTES]:
        try:
            yield await repository.read(stored, offset, min(PIECE_BYTES, byte_range.stop - offset))
        except errors.NotFound:  # deleted during the download; the short body closes the connection
            return


def _range(header: bytes, size: int) -> range | None:
    """Parse a Range header. Raises ``HttpError`` if the range lies outside the file.

    Return None if the whole file should be sent. That is the case if the header is absent or malformed, or requests
    several ranges.
    """
    found = _RANGE.fullmatch(header)
    if found is None or not (found[1] or found[2]) or (found[1] and found[2] and int(found[2]) < int(found[1])):
        return None
    first, last = found.groups()
    if first:
        byte_range = range(int(first), min(size, int(last) + 1) if last else size)
    else:
        byte_range = range(max(0, size - int(last)), size)
    if not byte_range:
        raise HttpError(416, f"the file has {size} bytes", [(b"Content-Range", b"bytes */%d" % size)])
    return byte_range


def _number(value: bytes | None, header_name: str) -> int:
    if value is None or not _NUMBER.fullmatch(value):
        raise HttpError(HTTPStatus.BAD_REQUEST, f"{header_name} must be a whole number")
    return int(value)


def _metadata(request: Request) -> dict[str, str]:
    pairs = [each.strip().partition(b" ") for each in request.all(b"upload-metadata").split(b",")]
    try:
        return {
            key.decode(): base64.b64decode(value, validate=True).decode()
            for key, _, value in pairs
            if key in (b"filename", b"name", b"to", b"keep_s")
        }
    except ValueError:
        raise HttpError(HTTPStatus.BAD_REQUEST, "Upload-Metadata: each value must be UTF-8 in base64") from None


def _expires(stored: StoredFile) -> tuple[bytes, bytes]:
    return b"Upload-Expires", formatdate(stored.record.expires_at, usegmt=True).encode()
