"""The file store's HTTP API: tus 1.0.0 uploads (https://tus.io) and range downloads (RFC 9110 section 14).

POST /files         Start an upload. Takes ``Upload-Length`` or ``Upload-Defer-Length: 1``, and ``Upload-Metadata`` with
                    ``filename`` and optionally ``to`` and ``keep_s``. The body may contain the start of the file.
HEAD /files/ID      With ``Tus-Resumable``, return the upload offset.
PATCH /files/ID     Append data. ``Upload-Length`` declares a length that was deferred.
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
from relay.core.auth.verification import IdentifyToken, Purpose, verify_bearer_token
from relay.core.identity import Identity
from relay.http.message import NO_STORE, Handler, Headers, HttpError, Response, RouteLimits
from relay.http.request import Request
from relay.http.site import Route
from relay.http.static_memory import etag_matches
from relay.nat.files.store import PATH, FileRepository, StoredFile
from relay.wire.files import PIECE_BYTES, SIZE_MAX, safe_file_name

VERSION: Final = b"1.0.0"
UPLOAD_MEDIA_TYPE: Final = b"application/offset+octet-stream"
TUS_HEADERS: Final[Headers] = [(b"Tus-Resumable", VERSION)]
DEFERRED_LENGTH: Final = (b"Upload-Defer-Length", b"1")
EXPOSED_HEADERS: Final = (
    b"Location, Upload-Offset, Upload-Length, Upload-Expires, Upload-Metadata, Tus-Resumable, Tus-Version, "
    b"Tus-Max-Size, Tus-Extension, Content-Range, Content-Disposition, ETag, Upload-Defer-Length"
)
DOWNLOAD_HEADERS: Final[Headers] = [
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
        cors_headers: Returns the CORS headers for a request, or raises ``HttpError`` if its origin is not allowed.
        approve: Asks the external authorizer whether an identity may upload a file for a user.
    """

    def __init__(
        self,
        repository: FileRepository,
        identify: IdentifyToken,
        cors_headers: Callable[[Request], Headers],
        approve: Callable[[Identity, str], Awaitable[None]],
    ) -> None:
        self._store = repository
        self._identify = identify
        self._cors_headers = cors_headers
        self._approve = approve

    def routes(self) -> list[Route]:
        """Return the routes to add to a ``Site``."""
        limits = RouteLimits(SIZE_MAX, body_s=None, answer_s=None)
        file_path = f"{PATH}/*"
        table = (
            ("OPTIONS", PATH, self._options),
            ("OPTIONS", file_path, self._options),
            ("POST", PATH, self._create),
            ("POST", file_path, self._post_with_override),
            ("HEAD", file_path, self._head),
            ("PATCH", file_path, self._patch),
            ("DELETE", file_path, self._delete),
            ("GET", file_path, self._get),
        )
        return [Route(method, path, partial(self._handle, handler), limits) for method, path, handler in table]

    async def _handle(self, handler: Handler, request: Request) -> Response:
        common_headers = [
            *TUS_HEADERS,
            *self._cors_headers(request),
            (b"Access-Control-Expose-Headers", EXPOSED_HEADERS),
        ]
        try:
            if request.method not in ("GET", "HEAD", "OPTIONS") and request.get(b"tus-resumable") != VERSION:
                raise HttpError(412, "uploads use tus; send Tus-Resumable: 1.0.0", [(b"Tus-Version", VERSION)])
            response = await handler(request)
        except HttpError as refused:
            raise HttpError(refused.status, refused.message, [*refused.headers, *common_headers]) from None
        except errors.RelayError as error:
            status = next((status for kind, status in STATUSES if isinstance(error, kind)), 500)
            if error.temporary and status in (413, 500):
                status = 503
            challenge = [(b"WWW-Authenticate", b"Bearer")] if status == 401 else []
            raise HttpError(status, str(error), [*common_headers, *challenge]) from None

        response.headers = [*response.headers, *common_headers]
        return response

    async def _authenticate(self, request: Request) -> Identity:
        scheme, _, token = (request.get(b"authorization") or b"").partition(b" ")
        if scheme.lower() != b"bearer":
            raise errors.Unauthenticated("a client's token is needed: Authorization: Bearer TOKEN")
        text = token.strip().decode("ascii", "replace")
        verified = await verify_bearer_token(self._identify, text, request.client.realm)
        return verified.identity_for(Purpose.HTTP_API)

    async def _options(self, request: Request) -> Response:
        headers = [
            (b"Tus-Version", VERSION),
            (b"Tus-Extension", b"creation,creation-defer-length,creation-with-upload,expiration,termination"),
            (b"Tus-Max-Size", b"%d" % self._store.config.user_bytes_max),
            (b"Access-Control-Allow-Methods", b"GET, HEAD, POST, PATCH, DELETE"),
            (b"Access-Control-Allow-Headers", request.all(b"access-control-request-headers")),
        ]
        return Response(status=HTTPStatus.NO_CONTENT, headers=headers)

    async def _create(self, request: Request) -> Response:
        identity = await self._authenticate(request)
        repository = self._store
        metadata = _parse_metadata(request)
        size = _parse_initial_length(request)
        keep_s = metadata.get("keep_s", "0").encode()
        name = safe_file_name(metadata.get("filename") or metadata.get("name", ""))
        recipient = metadata.get("to", identity.user)
        await self._approve(identity, recipient)

        header = request.all(b"upload-metadata").decode("latin-1")
        stored = await repository.start_upload(
            identity, recipient, name, size, "", _parse_number(keep_s, "keep_s"), header
        )

        headers = []
        if request.media_type == UPLOAD_MEDIA_TYPE:
            headers.append(await self._receive(request, stored, 0))
        elif size == 0:
            await repository.finish_upload(stored)

        # The location is relative, so that it works behind a proxy that adds a prefix.
        location = f"{'' if request.path.endswith('/') else 'files/'}{stored.record.id}".encode()
        return Response(status=HTTPStatus.CREATED, headers=[*headers, (b"Location", location), _expires_header(stored)])

    async def _post_with_override(self, request: Request) -> Response:
        methods = {b"PATCH": self._patch, b"DELETE": self._delete}
        handler = methods.get(request.all(b"x-http-method-override")) if request.rest else self._create
        if handler is None:
            raise HttpError(HTTPStatus.METHOD_NOT_ALLOWED, f"start an upload with POST {PATH}, then use PATCH")
        return await handler(request)

    async def _head(self, request: Request) -> Response:
        if request.get(b"tus-resumable") is None:
            return await self._get(request)

        repository = self._store
        stored = await self._find_upload(request)
        record = stored.record
        offset = record.size if record.whole else await repository.sync_upload(stored)
        if _has_all_bytes(stored, offset):
            await repository.finish_upload(stored)  # the request with the last bytes may have been interrupted

        length = DEFERRED_LENGTH if record.is_length_deferred else (b"Upload-Length", b"%d" % record.size)
        headers = [(b"Upload-Offset", b"%d" % offset), length, NO_STORE]
        if record.tus_metadata:
            headers.append((b"Upload-Metadata", record.tus_metadata.encode("latin-1")))
        return Response(headers=[*headers, _expires_header(stored)])

    async def _patch(self, request: Request) -> Response:
        stored = await self._find_upload(request)
        if request.media_type != UPLOAD_MEDIA_TYPE:
            raise HttpError(415, "Content-Type: application/offset+octet-stream is expected")
        offset = _parse_number(request.get(b"upload-offset"), "Upload-Offset")
        headers = [await self._receive(request, stored, offset), _expires_header(stored)]
        return Response(status=HTTPStatus.NO_CONTENT, headers=headers)

    async def _receive(self, request: Request, stored: StoredFile, offset: int) -> tuple[bytes, bytes]:
        """Append the request's body at ``offset``, and return the ``Upload-Offset`` header for the response."""
        repository = self._store
        await repository.append(stored, offset, b"")  # A request with a wrong offset must change nothing.
        length = request.get(b"upload-length")
        if length is not None and stored.record.length_state != "declared":
            await repository.declare_length(stored, _parse_number(length, "Upload-Length"))
        await repository.reserve(stored, offset + int(request.get(b"content-length") or 0))

        async for data in request:
            await repository.append(stored, offset, data)
            offset += len(data)

        if _has_all_bytes(stored, offset):
            await repository.finish_upload(stored)
        else:
            await repository.sync_upload(stored)
        return b"Upload-Offset", b"%d" % offset

    async def _find_upload(self, request: Request) -> StoredFile:
        stored = self._store.find(await self._authenticate(request), request.rest, sending=True)
        if stored.record.root and not stored.record.whole:
            raise errors.Conflict("this file is being sent by a client, not over HTTP")
        return stored

    async def _delete(self, request: Request) -> Response:
        identity = await self._authenticate(request)
        stored = self._store.files.get(request.rest)
        is_unfinished = stored is not None and not stored.record.whole
        await self._store.remove(self._store.find(identity, request.rest, sending=is_unfinished))
        return Response(status=HTTPStatus.NO_CONTENT)

    async def _get(self, request: Request) -> Response:
        repository = self._store
        stored = repository.files.get(request.rest)
        key = next((parameter for parameter in request.query.split("&") if parameter.startswith("key=")), None)
        if key is None:
            stored = repository.find(await self._authenticate(request), request.rest)
        elif not (stored and stored.record.whole and hmac.compare_digest(key.encode(), _key_parameter(stored))):
            raise errors.NotFound("there is no stored file with this id and key; it may have expired")
        assert stored is not None

        record = stored.record
        etag = f'"{record.root}"'.encode()
        name = quote(record.name, safe="").encode()
        headers = [
            *DOWNLOAD_HEADERS,
            (b"ETag", etag),
            (b"Content-Disposition", b"attachment; filename*=UTF-8''" + name),
        ]
        if etag_matches(request, etag):
            return Response(status=HTTPStatus.NOT_MODIFIED, headers=headers)

        byte_range = None
        if request.get(b"if-range") in (None, etag):
            byte_range = _parse_range(request.all(b"range"), record.size)
        if byte_range is None:
            return Response(_read_pieces(repository, stored, range(record.size)), headers=headers, length=record.size)
        headers.append((b"Content-Range", b"bytes %d-%d/%d" % (byte_range[0], byte_range[-1], record.size)))
        return Response(
            _read_pieces(repository, stored, byte_range), HTTPStatus.PARTIAL_CONTENT, headers, len(byte_range)
        )


def _key_parameter(stored: StoredFile) -> bytes:
    return f"key={stored.record.key}".encode()


def _has_all_bytes(stored: StoredFile, offset: int) -> bool:
    return not stored.record.is_length_deferred and offset == stored.record.size


async def _read_pieces(repository: FileRepository, stored: StoredFile, byte_range: range) -> AsyncGenerator[bytes]:
    for offset in byte_range[::PIECE_BYTES]:
        try:
            yield await repository.read(stored, offset, min(PIECE_BYTES, byte_range.stop - offset))
        except errors.NotFound:  # deleted during the download; the short body closes the connection
            return


def _parse_range(header: bytes, size: int) -> range | None:
    """Parse a Range header. Raises ``HttpError`` if the range lies outside the file.

    Return None if the whole file should be sent. That is the case if the header is absent or malformed, or requests
    several ranges.
    """
    match = _RANGE.fullmatch(header)
    if match is None:
        return None
    first, last = match.groups()
    if not first and not last:
        return None
    if first and last and int(last) < int(first):
        return None

    if first:
        end = min(size, int(last) + 1) if last else size
        byte_range = range(int(first), end)
    else:
        byte_range = range(max(0, size - int(last)), size)
    if not byte_range:
        raise HttpError(416, f"the file has {size} bytes", [(b"Content-Range", b"bytes */%d" % size)])
    return byte_range


def _parse_number(value: bytes | None, header_name: str) -> int:
    if value is None or not _NUMBER.fullmatch(value):
        raise HttpError(HTTPStatus.BAD_REQUEST, f"{header_name} must be a whole number")
    return int(value)


def _parse_initial_length(request: Request) -> int | None:
    """Return the length with which an upload is created, or None if it is deferred."""
    length = request.get(b"upload-length")
    if length is not None:
        return _parse_number(length, "Upload-Length")
    if request.get(b"upload-concat") is not None:
        raise HttpError(HTTPStatus.BAD_REQUEST, "uploads cannot be concatenated; turn parallel uploads off")
    if request.get(b"upload-defer-length") != b"1":
        raise HttpError(HTTPStatus.BAD_REQUEST, "send Upload-Length, or Upload-Defer-Length: 1 if it is not known yet")
    return None


def _parse_metadata(request: Request) -> dict[str, str]:
    pairs = [pair.strip().partition(b" ") for pair in request.all(b"upload-metadata").split(b",")]
    try:
        return {
            key.decode(): base64.b64decode(value, validate=True).decode()
            for key, _, value in pairs
            if key in (b"filename", b"name", b"to", b"keep_s")
        }
    except ValueError:
        raise HttpError(HTTPStatus.BAD_REQUEST, "Upload-Metadata: each value must be UTF-8 in base64") from None


def _expires_header(stored: StoredFile) -> tuple[bytes, bytes]:
    return b"Upload-Expires", formatdate(stored.record.expires_at, usegmt=True).encode()
