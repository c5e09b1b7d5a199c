"""Defines Centrifuge's error codes and close codes, and converts relay's errors and close reasons to them.

SDKs reconnect after close codes 3000-3499, 4000-4499 and any code below 3000 except 1009. They do not reconnect after
3500-3999 or 4500-4999. An error marked ``temporary`` makes them subscribe again.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from relay import errors
from relay.dialects.payloads import require_json
from relay.errors import RemoteProtocolError
from relay.wire import kinds
from relay.wire._http_hooks import DeniedByHook
from relay.wire.message import Message

INTERNAL: Final = 100
UNKNOWN_CHANNEL: Final = 102
DENIED: Final = 103
METHOD_NOT_FOUND: Final = 104
ALREADY_SUBSCRIBED: Final = 105
LIMIT_EXCEEDED: Final = 106
BAD_REQUEST: Final = 107
NOT_AVAILABLE: Final = 108
TOKEN_EXPIRED: Final = 109
TOO_MANY_REQUESTS: Final = 111
UNRECOVERABLE: Final = 112
PROXY_CODE: Final = "centrifuge_code"

TEXTS: Final = {
    INTERNAL: "internal server error",
    UNKNOWN_CHANNEL: "unknown channel",
    DENIED: "permission denied",
    METHOD_NOT_FOUND: "method not found",
    ALREADY_SUBSCRIBED: "already subscribed",
    LIMIT_EXCEEDED: "limit exceeded",
    BAD_REQUEST: "bad request",
    NOT_AVAILABLE: "not available",
    TOKEN_EXPIRED: "token expired",
    TOO_MANY_REQUESTS: "too many requests",
    UNRECOVERABLE: "unrecoverable position",
}
"""Error messages by code, as listed in Centrifugo's documentation."""
CODE_BY_RELAY_ERROR: Final[dict[int, int]] = {
    errors.Unsupported.code: NOT_AVAILABLE,
    errors.BadName.code: BAD_REQUEST,
    errors.BadBody.code: BAD_REQUEST,
    errors.FilterError.code: BAD_REQUEST,
    errors.Unauthenticated.code: DENIED,
    errors.Denied.code: DENIED,
    errors.Refused.code: DENIED,
    errors.Expired.code: TOKEN_EXPIRED,
    errors.NoProvider.code: METHOD_NOT_FOUND,
    errors.NotFound.code: UNKNOWN_CHANNEL,
    errors.RateExceeded.code: TOO_MANY_REQUESTS,
    errors.LimitExceeded.code: LIMIT_EXCEEDED,
}
PERMANENT: Final = (
    UNKNOWN_CHANNEL,
    DENIED,
    METHOD_NOT_FOUND,
    LIMIT_EXCEEDED,
    BAD_REQUEST,
    NOT_AVAILABLE,
    TOKEN_EXPIRED,
)
"""Errors that are never marked temporary, because the SDK would retry forever."""

INVALID_TOKEN: Final = 3500
BAD_COMMAND: Final = 3501
EXPIRED: Final = 3005
INSUFFICIENT_STATE: Final = 3010
CLOSE_CODE_BY_REASON: Final[dict[int, int]] = {
    kinds.NORMAL: 1000,
    kinds.DRAIN: 3001,
    kinds.SLOW_CONSUMER: 3008,
    kinds.EXPIRED: EXPIRED,
    kinds.KICKED: 3503,
    kinds.REPLACED: 3503,
    kinds.PROTOCOL: BAD_COMMAND,
    kinds.IDLE: 3012,
    kinds.TOO_LARGE: 1009,
    kinds.RATE: 3013,
    kinds.UNAUTHORIZED: INVALID_TOKEN,
    kinds.HANDSHAKE_TIMEOUT: 3502,
    kinds.REVOKED: INVALID_TOKEN,
    kinds.LIMIT: 3013,
    kinds.INTERNAL: 3004,
    kinds.VERSION_MISMATCH: BAD_COMMAND,
    kinds.UNAVAILABLE: 3004,
}
"""Maps relay's close reasons to Centrifuge close codes."""

UNSUBSCRIBED_BY_SERVER: Final = 2000
SUBSCRIPTION_EXPIRED: Final = 2501
"""Codes for an unsubscribe push. For 2500 and above, the SDK subscribes again."""


class CentrifugeProtocolError(RemoteProtocolError):
    """A protocol violation that closes the connection with the code ``close``."""

    def __init__(self, close: int, text: str) -> None:
        super().__init__(text)
        self.close_code = close


def error(code: int, text: str = "", temporary: bool = False) -> dict[str, Any]:
    """Build the error object of a reply."""
    document: dict[str, Any] = {"code": code, "message": text or TEXTS[code]}
    if temporary:
        document["temporary"] = True
    return document


def proxy_error(code: int, text: str, temporary: bool) -> errors.RelayError:
    """Convert a proxy's error. Its code can collide with relay's own, so it travels in the error's data."""
    if code == DENIED:
        return DeniedByHook(text)
    app_code = max(code, errors.APPLICATION_CODE_MIN)
    return errors.ApplicationError(text, app_code=app_code, data={PROXY_CODE: code}, temporary=temporary)


def proxy_code(data: object) -> int:
    """Return the code that ``proxy_error`` has put in an error's data, or 0."""
    code = data.get(PROXY_CODE) if isinstance(data, dict) else None
    return code if isinstance(code, int) and 0 < code < 2**31 else 0


def error_of(message: Message) -> dict[str, Any]:
    """Convert an error from the core or a provider. Application errors keep their code and message."""
    number = message.get(kinds.ERROR_CODE, errors.InternalError.code)
    detail = _detail_of(message)
    text = detail.message
    if proxy_code(detail.data):
        return error(proxy_code(detail.data), text or "error", bool(message.get(kinds.TEMPORARY)))
    if number >= errors.APPLICATION_CODE_MIN:
        return error(number, text or "error")
    code = CODE_BY_RELAY_ERROR.get(number, INTERNAL)
    is_temporary = code not in PERMANENT and bool(message.get(kinds.TEMPORARY))
    return error(code, text, is_temporary)


def text_of(message: Message) -> str:
    """Return the human-readable text of an error message."""
    return _detail_of(message).message


def _detail_of(message: Message) -> _Detail:
    if message.codec == kinds.JSON:
        try:
            return _decode_detail(require_json(message.body))
        except msgspec.DecodeError, errors.BadBody:
            pass  # Fall back to the body as plain text.
    return _Detail(message.body.decode("utf-8", "replace"))


class _Detail(msgspec.Struct):
    message: str = ""
    data: Any = None


_decode_detail: Final = msgspec.json.Decoder(_Detail).decode
