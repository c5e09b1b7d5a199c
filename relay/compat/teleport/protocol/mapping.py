"""Maps Teleport's routes, codecs and statuses to relay's names, codecs and errors, and back."""

from __future__ import annotations

from typing import Final

from relay import errors
from relay.compat.teleport.protocol.frames import Frame, Status
from relay.config.teleport import Naming
from relay.dialects.length_prefixed import error_text
from relay.wire import kinds, names
from relay.wire.bodies import decode_body, encode_body
from relay.wire.message import Fields, Message

JSON: Final = ord("j")
PLAIN: Final = ord("s")
CODECS: Final = {JSON: kinds.JSON, PLAIN: kinds.TEXT, ord("p"): kinds.PROTOBUF, ord("f"): kinds.FORM}
"""Maps Teleport's codec IDs to relay's. All others, including XML and Thrift, are treated as raw."""
CODEC_IDS: Final = {codec: codec_id for codec_id, codec in CODECS.items()} | {kinds.WAMP: JSON}

NOT_FOUND: Final = Status(404, "Not Found")
UNAUTHORIZED: Final = Status(401, "Unauthorized")
BAD_MESSAGE: Final = Status(400, "Bad Message")
TIMEOUT: Final = Status(408, "Handle Timeout")
BAD_GATEWAY: Final = Status(502, "Bad Gateway")
INTERNAL: Final = Status(500, "Internal Server Error")
STATUS_BY_ERROR: Final = {
    error.code: status
    for status, error_classes in (
        (NOT_FOUND, (errors.NotFound, errors.NoProvider, errors.NoReceiver)),
        (BAD_MESSAGE, (errors.BadBody, errors.BadName, errors.Unsupported)),
        (UNAUTHORIZED, (errors.Denied, errors.Unauthenticated, errors.Expired, errors.Refused)),
        (TIMEOUT, (errors.DeadlineExceeded,)),
        (BAD_GATEWAY, (errors.ProviderLost, errors.Unavailable)),
    )
    for error in error_classes
}
ERROR_BY_STATUS: Final = {status.code: code for code, status in reversed(STATUS_BY_ERROR.items())}
"""Maps each status code to a relay error. If several errors in ``STATUS_BY_ERROR`` share a code, the first is used."""
CAUSE_CHARACTERS_MAX: Final = 1000
APPLICATION_CODE_MAX: Final = 2**31 - 1
ROUTE_CHARACTERS_MAX: Final = 256


def name_of(route: str) -> str:
    """Convert a route such as ``/group/home/test`` or ``group.home.test`` to the name ``group.home.test``.

    An overlong route is truncated. The result is still too long to be a valid name, so it is rejected later.
    """
    return _cached_name_of(route[: ROUTE_CHARACTERS_MAX + 1])


def route_of(name: str, naming: Naming) -> str:
    """Convert a relay name to a route in the given naming style."""
    return f"/{names.to_text(name, '/')}" if naming == "http" else names.to_text(name)


def body_of(message: Message, codec_id: int = PLAIN) -> tuple[int, bytes]:
    """Return the codec ID and body to send. ``codec_id`` is the codec ID for raw bodies. Raises ``BadBody``."""
    if message.codec == kinds.MSGPACK:
        return JSON, encode_body(decode_body(message.body, kinds.MSGPACK), kinds.JSON)
    return CODEC_IDS.get(message.codec, codec_id), message.body


def status_of(error: Message) -> Status:
    """Convert a relay error to a status. Application errors keep their codes."""
    code = error.get(kinds.ERROR_CODE, 1)
    error_message = error_text(error)[:CAUSE_CHARACTERS_MAX]
    if errors.APPLICATION_CODE_MIN <= code <= APPLICATION_CODE_MAX:
        return Status(code, error_message)
    status = STATUS_BY_ERROR.get(code, INTERNAL)
    return Status(status.code, status.message, error_message)


def response_of(frame: Frame, seq: int) -> Message:
    """Convert a peer's REPLY to a reply or error for the core."""
    fields: Fields = {kinds.METADATA: frame.meta} if frame.meta else {}
    status = frame.status
    if status is None:
        return Message(kinds.REPLY, "", frame.body, CODECS.get(frame.codec, kinds.RAW), 0, seq, fields or None)

    is_application_code = errors.APPLICATION_CODE_MIN <= status.code <= APPLICATION_CODE_MAX
    if is_application_code:
        fields[kinds.ERROR_CODE] = status.code
    else:
        fields[kinds.ERROR_CODE] = ERROR_BY_STATUS.get(status.code, errors.APPLICATION_CODE_MIN)
    fields[kinds.OUTCOME] = "unknown"
    error_message = ": ".join(filter(None, (status.message, status.cause)))
    return Message(kinds.ERROR, "", error_message.encode(), kinds.TEXT, 0, seq, fields)


@names.cached_by_name
def _cached_name_of(route: str) -> str:
    if route.startswith("/"):
        return names.to_name(route[1:], "/")
    return names.to_name(route)
