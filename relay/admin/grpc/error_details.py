"""Encodes errors as gRPC statuses with machine-readable details.

The details are sent both as plain trailers and as ``google.rpc.ErrorInfo``, which most gRPC libraries decode
automatically from the ``grpc-status-details-bin`` trailer.

Source: https://github.com/googleapis/googleapis, ``google/rpc/status.proto`` and ``error_details.proto``.
"""

from __future__ import annotations

from base64 import b64encode
from typing import Final

from relay import errors
from relay.admin.rest import problems
from relay.admin.rest.problems import Problem
from relay.http2 import status
from relay.wire.protobuf import Field, File, GeneratedClasses, MessageDefinition

DOMAIN: Final = "relay"
INFO: Final = "type.googleapis.com/google.rpc.ErrorInfo"

CODES: Final[dict[str, int]] = {
    errors.Unsupported.label: status.FAILED_PRECONDITION,
    errors.Cancelled.label: status.CANCELLED,
    errors.Conflict.label: status.ALREADY_EXISTS,
    errors.LimitExceeded.label: status.RESOURCE_EXHAUSTED,
    errors.ApplicationError.label: status.UNKNOWN,
}
"""Errors for which gRPC has a more precise code than the one derived from the HTTP status."""

_INFO: Final = MessageDefinition(
    "ErrorInfo",
    (
        Field(1, "reason", "string"),
        Field(2, "domain", "string"),
        Field(3, "metadata", "string", "map"),
    ),
)
FILE: Final = File("google/rpc/error_details.proto", "google.rpc", (_INFO,), None)
"""The definition of the error details. Reflection serves it, so that tools can display them."""
_STATUS: Final = (
    MessageDefinition(
        "Status",
        (
            Field(1, "code", "int32"),
            Field(2, "message", "string"),
            Field(3, "details", "Any", "repeated"),
        ),
    ),
    MessageDefinition("Any", (Field(1, "type_url", "string"), Field(2, "value", "bytes"))),
)
_classes: Final = GeneratedClasses(FILE, File("google/rpc/status.proto", "google.rpc", _STATUS, None))


def to_grpc_error(problem: Problem) -> status.GrpcError:
    """Convert a problem to a gRPC error with details."""
    name = problem.type.removeprefix(problems.ERROR_TYPE_PREFIX)
    code = CODES.get(name) or status.OF_HTTP.get(problem.status, status.INTERNAL)
    metadata = {
        "code": str(problem.code or ""),
        "temporary": "true" if problem.temporary else "",
        "outcome": problem.outcome,
        "at": problem.at,
    }
    metadata = {key: value for key, value in metadata.items() if value}

    info = _classes["ErrorInfo"](reason=name.upper(), domain=DOMAIN, metadata=metadata).SerializeToString()
    status_message = _classes["Status"](code=code, message=problem.detail, details=[{"type_url": INFO, "value": info}])
    return status.GrpcError(
        code,
        problem.detail,
        [
            (b"relay-error", name.encode()),
            *((f"relay-{key}".encode(), status.escaped(value)) for key, value in metadata.items()),
            (b"grpc-status-details-bin", b64encode(status_message.SerializeToString())),
        ],
    )
