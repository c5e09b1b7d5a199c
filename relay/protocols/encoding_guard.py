"""Keeps a failure in one protocol's encoder from affecting the receivers that use other protocols."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache

from twisted.logger import Logger

from relay.errors import BadBody, RelayError
from relay.wire.contracts import Frame
from relay.wire.message import Message

log = Logger(namespace="relay.protocols.lines")


def contained(encode: Callable[[Message], Frame]) -> Callable[[Message], Frame]:
    """Return an encoder that raises only ``RelayError``, which is what every delivery in the core expects.

    Only the ``SharedEncoding`` classes of third-party protocols are wrapped, because they convert bodies. relay's own
    encoders copy them.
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
