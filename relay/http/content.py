"""Reads a request's whole body, undoes its content coding, and decodes its JSON."""

from __future__ import annotations

import zlib
from http import HTTPStatus

import msgspec

from relay.http.body import RequestBody
from relay.http.message import HttpError


async def read_decoded(body: RequestBody | None, coding: bytes) -> bytes:
    """Implement ``Request.read``."""
    if body is None:
        return b""
    if not coding:
        return await body.read()
    if coding not in (b"gzip", b"x-gzip", b"deflate"):
        raise unsupported_coding(b"gzip, deflate")
    return _decompressed(await body.read(), body.bytes_max)


async def read_json[T](body: RequestBody | None, coding: bytes, kind: type[T]) -> T:
    """Implement ``Request.value``."""
    data = await read_decoded(body, coding)
    try:
        return msgspec.json.decode(data, type=kind)
    except msgspec.ValidationError as error:
        raise HttpError(HTTPStatus.UNPROCESSABLE_ENTITY, str(error)) from None
    except msgspec.DecodeError as error:
        raise HttpError(HTTPStatus.BAD_REQUEST, f"the body is not JSON: {error}") from None


def unsupported_coding(accepted: bytes) -> HttpError:
    """Return the error for a content coding other than the ``accepted`` ones."""
    message = f"this Content-Encoding is not supported here; use {accepted.decode()}"
    return HttpError(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, message, [(b"Accept-Encoding", accepted)])


def _decompressed(data: bytes, bytes_max: int) -> bytes:
    """Decompress a gzip or zlib stream. Raise ``HttpError`` if it is invalid or expands beyond ``bytes_max``."""
    stream = zlib.decompressobj(32 + zlib.MAX_WBITS)  # 32 accepts both headers
    try:
        data = stream.decompress(data, bytes_max + 1)
    except zlib.error as error:
        raise HttpError(HTTPStatus.BAD_REQUEST, f"the body does not match its Content-Encoding: {error}") from None

    if len(data) > bytes_max:
        message = f"the decompressed body is larger than {bytes_max} bytes, the limit here"
        raise HttpError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, message)
    if not stream.eof or stream.unused_data:
        raise HttpError(HTTPStatus.BAD_REQUEST, "the body must be exactly one complete compressed stream")
    return data
