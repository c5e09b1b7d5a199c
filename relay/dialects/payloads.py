"""Classifies the payloads of third-party protocols as JSON, text or binary."""

from __future__ import annotations

from typing import Final

import msgspec

from relay.errors import BadBody
from relay.wire import kinds
from relay.wire.size_limits import describe_fault


class _LastValidJson:
    """Remembers the most recent body that was found to be valid JSON.

    That body is usually sent right away, and then does not have to be validated again.
    """

    __slots__ = ("body",)

    def __init__(self) -> None:
        self.body = b""


LAST_VALID_JSON: Final = _LastValidJson()

_check_syntax: Final = msgspec.json.Decoder(msgspec.Raw).decode


def require_json(body: bytes) -> bytes:
    """Return ``body`` for embedding in a JSON frame. Raises ``BadBody`` unless it is valid UTF-8 JSON."""
    if body is LAST_VALID_JSON.body:
        return body
    try:
        _check_syntax(body)
        if not body.isascii():
            body.decode()
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadBody(f"json body: {describe_fault(error)}") from None
    return body


def is_json(body: bytes) -> bool:
    """Return whether ``body`` is valid UTF-8 JSON."""
    try:
        require_json(body)
    except BadBody:
        return False
    return True


def text_or_raw(body: bytes) -> int:
    """Return the text codec if ``body`` is valid UTF-8 without a zero byte, and the raw codec otherwise.

    Small binary integers are valid UTF-8 too, but real text has no zero bytes.
    """
    if 0 in body:
        return kinds.RAW
    if not body.isascii():
        try:
            body.decode()
        except UnicodeDecodeError:
            return kinds.RAW
    return kinds.TEXT
