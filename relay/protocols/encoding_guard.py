"""Keeps a failure in one protocol's encoder from affecting the receivers that use other protocols."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Final

from twisted.logger import Logger

from relay.errors import BadBody, RelayError
from relay.wire.contracts import Frame
from relay.wire.message import Message

log: Final = Logger(__name__)


def guard_encoder(encode: Callable[[Message], Frame]) -> Callable[[Message], Frame]:
    """Wrap ``encode`` so that it raises only ``RelayError``, the only exception that the core handles in a delivery.

    Only the encoders of third-party protocols (``SharedEncoding`` classes) are wrapped, because they convert the
    message body, which can fail. relay's own encoders just copy the body, and are returned unchanged.
    """
    return _guarded(encode) if isinstance(encode, type) else encode


@cache
def _guarded(encode: Callable[[Message], Frame]) -> Callable[[Message], Frame]:
    def guarded(message: Message) -> Frame:
        try:
            return encode(message)
        except RelayError:
            raise
        except Exception as error:
            log.failure("{encoder} cannot encode {message}", encoder=encode.__name__, message=message.describe())
            raise BadBody("the message cannot be encoded in the receiver's protocol") from error

    return guarded
