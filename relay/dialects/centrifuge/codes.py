"""Errors of replies, and the codes with which a connection ends.

SDKs come back after 3000-3499 and 4000-4499, and any code under 3000 but 1009; not after 3500-3999 and 4500-4999. Of
errors those that are ``temporary`` make them subscribe again.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from relay import errors
from relay.dialects.payloads import checked
from relay.errors import RemoteProtocolError
from relay.wire import kinds
from relay.wire.message import Message

INTERNAL: Final = 100
DENIED: Final = 103
ALREADY_SUBSCRIBED: Final = 105
BAD_REQUEST: Final = 107
TOKEN_EXPIRED: Final = 109
UNRECOVERABLE: Final = 112

TEXTS: Final = {
    INTERNAL: "internal server error", 102: "unknown channel", DENIED: "permission denied", 104: "method not found",
    ALREADY_SUBSCRIBED: "already subscribed", 106: "limit exceeded", BAD_REQUEST: "bad request",
    108: "not available", TOKEN_EXPIRED: "token expired", 111: "too many requests",
    UNRECOVERABLE: "unrecoverable position",
}  # fmt: skip
"""By the numbers of Centrifugo, as its documentation lists them."""
OF_ERRORS: Final[dict[int, int]] = {
    errors.Unsupported.code: 108,
    errors.BadName.code: BAD_REQUEST,
    errors.BadBody.code: BAD_REQUEST,
    errors.FilterError.code: BAD_REQUEST,
    errors.Unauthenticated.code: DENIED,
    errors.Denied.code: DENIED,
    errors.Refused.code: DENIED,
    errors.Expired.code: TOKEN_EXPIRED,
    errors.NoProvider.code: 104,
    errors.NotFound.code: 102,
    errors.RateExceeded.code: 111,
    errors.LimitExceeded.code: 106,
}
LASTING: Final = (102, DENIED, 104, 106, BAD_REQUEST, 108, TOKEN_EXPIRED)
"""Never temporary, whatever relay says: the SDK would ask for ever."""

INVALID_TOKEN: Final = 3500
BAD_COMMAND: Final = 3501
EXPIRED: Final = 3005
INSUFFICIENT: Final = 3010
CLOSES: Final[dict[int, int]] = {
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
"""Of relay's reasons."""

BY_THE_SERVER: Final = 2000
SUBSCRIPTION_EXPIRED: Final = 2501
"""Of an unsubscribe push: from 2500 on the SDK subscribes again."""


class CentrifugeProtocolError(RemoteProtocolError):
    """The connection ends with ``close``."""

    def __init__(self, close: int, text: str) -> None:
        super().__init__(text)
        self.close = close


def error(code: int, text: str = "", temporary: bool = False) -> dict[str, Any]:
    """The error of a reply."""
    said: dict[str, Any] = {"code": code, "message": text or TEXTS[code]}
    if temporary:
        said["temporary"] = True
    return said


def error_of(message: Message) -> dict[str, Any]:
    """An error of the core, or of who provides a procedure: an application's own go through with their text."""
    number = message.get(kinds.ERROR_CODE, errors.InternalError.code)
    text = text_of(message)
    if number >= errors.APPLICATION_CODE_MIN:
        return error(number, text or "error")
    code = OF_ERRORS.get(number, INTERNAL)
    return error(code, text, code not in LASTING and bool(message.get(kinds.TEMPORARY)))


def text_of(message: Message) -> str:
    """What an error says to people."""
    if message.codec == kinds.JSON:
        try:
            return _detail(checked(message.body)).message
        except (msgspec.DecodeError, errors.BadBody):
            pass  # shown as the text that it is
    return message.body.decode("utf-8", "replace")


class _Detail(msgspec.Struct):
    message: str = ""


_detail: Final = msgspec.json.Decoder(_Detail).decode
