"""gRPC status codes, and the trailers that report them.

Source: https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md, "Responses".
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Final
from urllib.parse import quote

OK: Final = 0
CANCELLED: Final = 1
UNKNOWN: Final = 2
INVALID_ARGUMENT: Final = 3
DEADLINE_EXCEEDED: Final = 4
NOT_FOUND: Final = 5
ALREADY_EXISTS: Final = 6
PERMISSION_DENIED: Final = 7
RESOURCE_EXHAUSTED: Final = 8
FAILED_PRECONDITION: Final = 9
ABORTED: Final = 10
UNIMPLEMENTED: Final = 12
INTERNAL: Final = 13
UNAVAILABLE: Final = 14
UNAUTHENTICATED: Final = 16

Trailers = list[tuple[bytes, bytes]]

STATUS_MESSAGE_BYTES_MAX: Final = 2048
"""The maximum size of a status message. Clients accept only 8 KiB of headers."""

OF_HTTP: Final[dict[int, int]] = {
    HTTPStatus.BAD_REQUEST: INVALID_ARGUMENT,
    HTTPStatus.UNPROCESSABLE_ENTITY: INVALID_ARGUMENT,
    HTTPStatus.UNAUTHORIZED: UNAUTHENTICATED,
    HTTPStatus.FORBIDDEN: PERMISSION_DENIED,
    HTTPStatus.NOT_FOUND: NOT_FOUND,
    HTTPStatus.GONE: NOT_FOUND,
    HTTPStatus.CONFLICT: FAILED_PRECONDITION,
    HTTPStatus.REQUEST_ENTITY_TOO_LARGE: RESOURCE_EXHAUSTED,
    HTTPStatus.TOO_MANY_REQUESTS: RESOURCE_EXHAUSTED,
    HTTPStatus.BAD_GATEWAY: ABORTED,
    HTTPStatus.SERVICE_UNAVAILABLE: UNAVAILABLE,
    HTTPStatus.GATEWAY_TIMEOUT: DEADLINE_EXCEEDED,
}
"""Maps each HTTP API status to the equivalent gRPC status.

Clients may retry automatically after UNAVAILABLE, so it must be used only if the operation was not performed.
"""


class GrpcError(Exception):
    """Raised to end a call with an error status and message."""

    def __init__(self, code: int, message: str, trailers: Trailers | None = None) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.trailers: Trailers = trailers or []


def trailers(code: int, message: str = "", more: Trailers | None = None) -> Trailers:
    """Build the trailers that end a call."""
    fields = [(b"grpc-status", b"%d" % code)]
    if message:
        fields.append((b"grpc-message", escaped(message)))
    return [*fields, *more] if more else fields


def escaped(message: str) -> bytes:
    """Percent-encode a status message, and truncate it to ``STATUS_MESSAGE_BYTES_MAX``."""
    data = quote(message, safe=" !\"#$&'()*+,-./:;<=>?@[\\]^_`{|}~", errors="replace").encode()
    if len(data) <= STATUS_MESSAGE_BYTES_MAX:
        return data
    # Do not cut inside an escape sequence.
    truncated = data[:STATUS_MESSAGE_BYTES_MAX]
    escape_start = truncated.rfind(b"%", STATUS_MESSAGE_BYTES_MAX - 2)
    return truncated if escape_start < 0 else truncated[:escape_start]
