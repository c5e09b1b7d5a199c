"""Errors over HTTP as problem details (RFC 9457): for persons a sentence, for programs what the protocol has, too.

``type`` names the error, ``code`` is its number in the protocol, ``temporary`` and ``outcome`` say whether the same
request may be sent again; ``at`` is the place of the mistake in the request, as a JSON path.
"""

from __future__ import annotations

import difflib
import re
from http import HTTPStatus
from typing import Final

import msgspec
import msgspec.inspect as inspect

from relay import errors
from relay.admin.schema.base import NAME_PATTERN, PATTERN_PATTERN
from relay.http.message import NO_STORE, HttpError, Response

ERROR: Final = "urn:relay:error:"
"""What the type of an error of the protocol begins with; its name follows."""
CONTENT_TYPE: Final = (b"Content-Type", b"application/problem+json")

STATUSES: Final[dict[type[errors.RelayError], int]] = {
    errors.RemoteProtocolError: 400, errors.FrameTooLarge: 413, errors.Unsupported: 409, errors.BadName: 422,
    errors.BadBody: 422, errors.FilterError: 422, errors.Unauthenticated: 401, errors.Denied: 403, errors.Expired: 401,
    errors.AuthUnavailable: 503, errors.Refused: 403, errors.NoReceiver: 404, errors.NoProvider: 404,
    errors.ProviderLost: 502, errors.DeadlineExceeded: 504, errors.Cancelled: 409, errors.NotFound: 404,
    errors.Conflict: 409, errors.Gone: 410, errors.RateExceeded: 429, errors.LimitExceeded: 409, errors.Full: 503,
    errors.Unavailable: 503, errors.ConnectionClosed: 502, errors.ApplicationError: 422,
}  # fmt: skip
"""Other errors are 500: something of the node's own went wrong."""

WORDS: Final = {
    NAME_PATTERN: "a name is expected, without control characters, and not a pattern",
    PATTERN_PATTERN: "a name or pattern is expected, without control characters, and with ** only at its end",
}
_AT: Final = re.compile(r"(?P<what>.*) - at (?P<key>`key` in )?`(?P<at>\$[^`]*)`", re.DOTALL)
_STEP: Final = re.compile(r"\.(\w+)|\[[^]]*\]")
_ENUM: Final = re.compile(r"Invalid enum value (.*)", re.DOTALL)
_UNKNOWN: Final = re.compile(r"Object contains unknown field `(.*)`", re.DOTALL)


class Problem(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What is wrong."""

    type: str = "about:blank"
    title: str
    status: int
    detail: str
    code: int | None = None
    temporary: bool = False
    outcome: str = ""
    at: str = ""


def answer(refused: HttpError) -> Response:
    """The server's own refusal of a request."""
    problem = Problem(title=_title(refused.status), status=int(refused.status), detail=refused.sentence)
    return _response(problem, refused.headers)


def of_error(error: errors.RelayError) -> Response:
    """An error of the protocol."""
    return _response(problem_of(error))


def problem_of(error: errors.RelayError) -> Problem:
    """What is wrong, whatever the way to say it."""
    status = next((STATUSES[each] for each in type(error).__mro__ if each in STATUSES), 500)
    detail, at = _split(str(error))
    return Problem(
        type=f"{ERROR}{error.label}", title=error.label.replace("_", " "), status=status, detail=detail,
        code=errors.number_of(error), temporary=error.temporary, outcome=error.outcome, at=at,
    )  # fmt: skip


def of_mistake(error: msgspec.ValidationError, wanted: type[msgspec.Struct]) -> Response:
    """A request that is not what the operation takes."""
    return _response(mistake(error, wanted))


def mistake(error: msgspec.ValidationError, wanted: type[msgspec.Struct]) -> Problem:
    """The same, whatever the way to say it."""
    detail, at = _split(str(error))
    if detail.startswith("Expected `str` matching regex"):
        detail = next((words for regex, words in WORDS.items() if repr(regex)[1:-1] in detail), detail)
    if word := _ENUM.fullmatch(detail):
        detail = f"{_expected(str(error), wanted)} is expected, not {word[1]}"
    unknown = _UNKNOWN.match(detail)
    if unknown is not None and not at:
        fields = wanted.__struct_fields__
        close = difflib.get_close_matches(unknown[1], fields, 1)
        hint = f"did you mean {close[0]}?" if close else f"there are {', '.join(fields)}"
        detail, at = f"{unknown[1]} is not known here; {hint}", f"$.{unknown[1]}"
    return Problem(
        type=f"{ERROR}{errors.BadBody.label}", title="the request is not understood", status=422, detail=detail,
        code=errors.BadBody.code, outcome="not_done", at=at or "$",
    )  # fmt: skip


def _expected(sentence: str, wanted: type[msgspec.Struct]) -> str:
    """What has to stand where msgspec found another word."""
    match = _AT.fullmatch(sentence)
    kinds = _kinds(inspect.type_info(wanted))
    for name in [] if match is None else _STEP.findall(match["at"]):
        kinds = _inside(kinds, name)
    if match is not None and match["key"]:
        kinds = [inner for each in kinds if isinstance(each, inspect.DictType) for inner in _kinds(each.key_type)]
    words = [str(word) for each in kinds if isinstance(each, inspect.LiteralType) for word in each.values if word]
    return f"one of {', '.join(words)}" if words else "another word"


def _inside(kinds: list[inspect.Type], name: str) -> list[inspect.Type]:
    """What a value may be one step further in: the field ``name``, or '' in lists and tables."""
    found: list[inspect.Type] = []
    for each in kinds:
        if isinstance(each, inspect.StructType):
            found += [inner for field in each.fields if field.encode_name == name for inner in _kinds(field.type)]
        elif isinstance(each, inspect.VarTupleType):
            found += _kinds(each.item_type)
        elif isinstance(each, inspect.DictType):
            found += _kinds(each.value_type)
    return found


def _kinds(shape: inspect.Type) -> list[inspect.Type]:
    """``shape`` without its description; of a union, the members."""
    while isinstance(shape, inspect.Metadata):
        shape = shape.type
    if isinstance(shape, inspect.UnionType):
        return [inner for each in shape.types for inner in _kinds(each)]
    return [shape]


def _split(sentence: str) -> tuple[str, str]:
    """msgspec's sentences, and the place that they name."""
    match = _AT.fullmatch(sentence)
    return (sentence, "") if match is None else (match["what"], match["at"])


def _title(status: int) -> str:
    return HTTPStatus(status).phrase


def _response(problem: Problem, headers: list[tuple[bytes, bytes]] | None = None) -> Response:
    body = msgspec.json.encode(problem) + b"\n"
    return Response(body, problem.status, [CONTENT_TYPE, NO_STORE, *(headers or ())])
