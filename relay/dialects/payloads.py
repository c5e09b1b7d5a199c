"""What the payloads of other protocols are for relay's clients: JSON, text or bytes."""

from __future__ import annotations

from typing import Final

import msgspec

from relay.errors import BadBody
from relay.wire import kinds


class _Known:
    """The newest body that was read as a part of a JSON text: mostly it is written again at once."""

    __slots__ = ("body",)

    def __init__(self) -> None:
        self.body = b""


KNOWN: Final = _Known()


def checked(body: bytes) -> bytes:
    """``body``, which goes into a frame as it is. Raises ``BadBody`` when it is no JSON in UTF-8."""
    if body is KNOWN.body:
        return body
    try:
        msgspec.json.decode(body, type=msgspec.Raw)
        if not body.isascii():
            body.decode()
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadBody(f"json body: {error}") from None
    return body


def is_json(body: bytes) -> bool:
    """Whether ``checked`` takes it."""
    try:
        checked(body)
    except BadBody:
        return False
    return True


def text_or_raw(body: bytes) -> int:
    """The codec of ``body``: text where it is UTF-8, else raw."""
    if not body.isascii():
        try:
            body.decode()
        except UnicodeDecodeError:
            return kinds.RAW
    return kinds.TEXT
