"""Keeps sent frames until the server acknowledges them, so that they can be resent when a session is resumed.

Frames carry no sequence numbers; both sides count them (``docs/reference/protocol.md`` section 6). The invariants are:

- ``sent`` is the number of session frames written to the transport in this session. The server has acknowledged
  ``sent - len(kept)`` of them, and ``kept`` holds the rest in order.
- ``received`` is the number of session frames received from the server, including those that the server reported as
  skipped.
"""

from __future__ import annotations

from collections import deque
from typing import Any

import msgspec

from relay.errors import RemoteProtocolError
from relay.wire import kinds
from relay.wire.message import Message

_FRAME_BYTES = 16  # length, kind, codec, flags, seq, sizes
_FIELD_BYTES = 3


class UnackedFrame(msgspec.Struct, eq=False):
    """An outgoing session frame.

    Attributes:
        bound: Whether it is meaningful only in the current session, as a reply or a subscribe request is.
        sent: Whether it has been written to a transport at least once.
        is_unread: Whether the server has said in its goodbye that it did not handle this frame.
        is_inherited: Whether the application issued it before the current session began.
        dropped: Whether it has been withdrawn and must not be sent.
        until: The time after which it is no longer worth sending. This applies only if it expects no response.
    """

    message: Message
    size: int
    deadline: float = float("inf")
    bound: bool = False
    sent: bool = False
    dropped: bool = False
    until: float = float("inf")
    is_unread: bool = False
    is_inherited: bool = False


def _value_bytes(value: Any) -> int:
    if isinstance(value, (str, bytes, tuple)):
        return len(value)
    if isinstance(value, dict):
        return sum(len(key) + len(text) + _FIELD_BYTES for key, text in value.items())
    return 8


def size_of(message: Message) -> int:
    """Estimate the size of a frame.

    The result need not be exact. It is used only to limit memory use and to decide when to send acknowledgements.
    """
    size = _FRAME_BYTES + len(message.name) + len(message.body)
    if message.fields:
        for value in message.fields.values():
            size += _FIELD_BYTES + (len(value) if type(value) is str else _value_bytes(value))
    return size


class ResumeBuffer:
    """The resume state of one session. An acknowledgement is due each time ``report_bytes`` bytes have arrived."""

    def __init__(self, report_bytes: int) -> None:
        self.sent = 0
        self.received = 0
        self.kept: deque[UnackedFrame] = deque()
        self.kept_bytes = 0
        self._report_bytes = report_bytes
        self._unreported_bytes = 0

    def keep(self, outgoing: UnackedFrame) -> None:
        """Buffer a frame that has been sent."""
        self.sent += 1
        self.kept.append(outgoing)
        self.kept_bytes += outgoing.size

    def acknowledge(self, received: int) -> bool:
        """Discard the frames covered by the server's ``received`` count, and return whether there were any.

        Raises ``RemoteProtocolError`` if the count decreases or exceeds the number of frames sent.
        """
        acknowledged = self.sent - len(self.kept)
        if not acknowledged <= received <= self.sent:
            raise RemoteProtocolError(
                f"the server counts {received} session frames, between {acknowledged} and {self.sent} are possible"
            )
        for _ in range(received - acknowledged):
            self.kept_bytes -= self.kept.popleft().size
        return received > acknowledged

    def acknowledge_last(self, received: int) -> None:
        """Like ``acknowledge``, for a connection's final count. The server has not handled the remaining frames."""
        self.acknowledge(received)
        for outgoing in self.kept:
            outgoing.is_unread = True

    def heard(self, message: Message) -> bool:
        """Count a received frame, and return whether an acknowledgement is due."""
        self.received += 1
        if not self._report_bytes:
            return False
        self._unreported_bytes += size_of(message)
        return self._unreported_bytes >= self._report_bytes

    def skip(self, frames: int) -> None:
        """Add the frames that the server skipped to the count of received frames."""
        self.received += frames

    def report(self) -> dict[int, Any]:
        """Return the acknowledgement fields for a ping or pong."""
        self._unreported_bytes = 0
        return {kinds.RECEIVED: self.received}
