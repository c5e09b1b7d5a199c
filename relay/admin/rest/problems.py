"""Formats HTTP API errors as problem details (RFC 9457).

``detail`` is a message for people. For programs, ``type`` names the error and ``code`` is its number in the client
protocol. ``temporary`` indicates whether a retry may succeed, and ``outcome`` indicates whether the request may already
have taken effect. ``at`` is the JSON path of the invalid field.
"""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import Final, get_args, get_type_hints

import msgspec
import msgspec.inspect as inspect

from relay import errors
from relay.admin.schema.base import NAME_PATTERN, PATTERN_PATTERN
from relay.http.message import NO_STORE, HttpError, Response
from relay.wire.spelling import closest_name

ERROR_TYPE_PREFIX: Final = "urn:relay:error:"
"""The start of the ``type`` field for a ``RelayError``. The error's name is appended to it."""
CONTENT_TYPE: Final = (b"Content-Type", b"application/problem+json")

STATUSES: Final[dict[type[errors.RelayError], int]] = {
    errors.RemoteProtocolError: 400,
    errors.FrameTooLarge: 413,
    errors.Unsupported: 409,
    errors.BadName: 422,
    errors.BadBody: 422,
    errors.FilterError: 422,
    errors.Unauthenticated: 401,
    errors.Denied: 403,
    errors.Expired: 401,
    errors.AuthUnavailable: 503,
    errors.Refused: 403,
    errors.NoReceiver: 404,
    errors.NoProvider: 404,
    errors.ProviderLost: 502,
    errors.DeadlineExceeded: 504,
    errors.Cancelled: 409,
    errors.NotFound: 404,
    errors.Conflict: 409,
    errors.Gone: 410,
    errors.RateExceeded: 429,
    errors.LimitExceeded: 409,
    errors.Full: 503,
    errors.Unavailable: 503,
    errors.ConnectionClosed: 502,
    errors.ApplicationError: 422,
}
"""HTTP status by error class. Any other error is an internal failure and maps to 500."""

PATTERN_EXPLANATIONS: Final = {
    NAME_PATTERN: "a name is expected, without control characters, and not a pattern",
    PATTERN_PATTERN: "a name or pattern is expected, without control characters, and with ** only at its end",
}
_ERROR_LOCATION: Final = re.compile(r"(?P<what>.*) - at (?P<key>`key` in )?`(?P<at>\$[^`]*)`", re.DOTALL)
_PATH_SEGMENT: Final = re.compile(r"\.(\w+)|\[[^]]*\]")
_INVALID_ENUM: Final = re.compile(r"Invalid enum value (.*)", re.DOTALL)
_UNKNOWN_FIELD: Final = re.compile(r"Object contains unknown field `(.*)`", re.DOTALL)


class Problem(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An error, as problem details (RFC 9457)."""

    type: str = "about:blank"
    title: str
    status: int
    detail: str
    code: int | None = None
    temporary: bool = False
    outcome: str = ""
    at: str = ""


def from_http_error(error: HttpError) -> Response:
    """Return the response for an HTTP-level error."""
    problem = Problem(title=_title(error.status), status=int(error.status), detail=error.message)
    return to_response(problem, error.headers)


def from_error(error: errors.RelayError) -> Response:
    """Return the response for a protocol error."""
    return to_response(problem_of(error))


def problem_of(error: errors.RelayError) -> Problem:
    """Convert a protocol error to a ``Problem``, for either HTTP or gRPC."""
    status = next((STATUSES[cls] for cls in type(error).__mro__ if cls in STATUSES), 500)
    detail, path = _split_location(str(error))
    return Problem(
        type=f"{ERROR_TYPE_PREFIX}{error.label}",
        title=error.label.replace("_", " "),
        status=status,
        detail=detail,
        code=errors.number_of(error),
        temporary=error.temporary,
        outcome=error.outcome,
        at=path,
    )


def validation_problem(error: msgspec.ValidationError, request_type: type[msgspec.Struct]) -> Problem:
    """Convert a validation error to a ``Problem`` with a readable message, for either HTTP or gRPC."""
    detail, path = _split_location(str(error))
    if detail.startswith("Expected `str` matching regex"):
        for regex, explanation in PATTERN_EXPLANATIONS.items():
            if repr(regex)[1:-1] in detail:
                detail = explanation
                break
        else:
            detail = _describe_field(path, request_type) or detail

    invalid_choice = _INVALID_ENUM.fullmatch(detail)
    if invalid_choice is not None:
        detail = f"{_allowed_values(str(error), request_type)} is expected, not {invalid_choice[1]}"

    unknown = _UNKNOWN_FIELD.match(detail)
    if unknown is not None and not path:
        fields = request_type.__struct_fields__
        closest = closest_name(unknown[1], fields)
        hint = f"did you mean {closest}?" if closest else f"valid fields: {', '.join(fields)}"
        detail = f"unknown field {unknown[1]}; {hint}"
        path = f"$.{unknown[1]}"

    return Problem(
        type=f"{ERROR_TYPE_PREFIX}{errors.BadBody.label}",
        title="invalid request",
        status=422,
        detail=detail,
        code=errors.BadBody.code,
        outcome="not_done",
        at=path or "$",
    )


def _describe_field(path: str, request_type: type[msgspec.Struct]) -> str:
    """Say what a field of the request is for, which helps more than its regular expression, or return ""."""
    for name, annotation in get_type_hints(request_type, include_extras=True).items():
        if path == f"$.{name}":
            descriptions = [meta.description for meta in get_args(annotation)[1:] if meta.description]
            return f"{name} is not valid; expected: {descriptions[0]}" if descriptions else ""
    return ""


def _allowed_values(message: str, request_type: type[msgspec.Struct]) -> str:
    """Describe the values allowed at the location of an "Invalid enum value" error."""
    match = _ERROR_LOCATION.fullmatch(message)
    types = _expand_type(inspect.type_info(request_type))
    if match is not None:
        for name in _PATH_SEGMENT.findall(match["at"]):
            types = _child_types(types, name)
        if match["key"]:
            key_types = [type_info.key_type for type_info in types if isinstance(type_info, inspect.DictType)]
            types = [member for key_type in key_types for member in _expand_type(key_type)]

    allowed = []
    for type_info in types:
        if isinstance(type_info, inspect.LiteralType):
            allowed += [str(value) for value in type_info.values if value]
    return f"one of {', '.join(allowed)}" if allowed else "a different value"


def _child_types(types: list[inspect.Type], name: str) -> list[inspect.Type]:
    """Return the possible types of the struct field ``name``, or of the items of a list or dict."""
    result: list[inspect.Type] = []
    for parent in types:
        if isinstance(parent, inspect.StructType):
            for field in parent.fields:
                if field.encode_name == name:
                    result += _expand_type(field.type)
        elif isinstance(parent, inspect.VarTupleType):
            result += _expand_type(parent.item_type)
        elif isinstance(parent, inspect.DictType):
            result += _expand_type(parent.value_type)
    return result


def _expand_type(type_info: inspect.Type) -> list[inspect.Type]:
    """Strip the metadata from a type, and expand a union into its members."""
    while isinstance(type_info, inspect.Metadata):
        type_info = type_info.type
    if isinstance(type_info, inspect.UnionType):
        return [inner for member in type_info.types for inner in _expand_type(member)]
    return [type_info]


def _split_location(message: str) -> tuple[str, str]:
    """Split a msgspec error message into its text and the JSON path it names."""
    match = _ERROR_LOCATION.fullmatch(message)
    return (message, "") if match is None else (match["what"], match["at"])


def _title(status: int) -> str:
    return HTTPStatus(status).phrase


def to_response(problem: Problem, headers: list[tuple[bytes, bytes]] | None = None) -> Response:
    """Encode a problem for HTTP."""
    body = msgspec.json.encode(problem) + b"\n"
    return Response(body, problem.status, [CONTENT_TYPE, NO_STORE, *(headers or ())])
