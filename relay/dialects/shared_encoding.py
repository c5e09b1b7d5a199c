"""Defines ``SharedEncoding``, which plugins import from ``relay.dialects.base``. That module is not compiled."""

from __future__ import annotations

from mypy_extensions import mypyc_attr

from relay.wire.message import Message


@mypyc_attr(allow_interpreted_subclasses=True)
class SharedEncoding:
    """An outgoing message, encoded once for all recipients that use the same encoding.

    Subclasses add the bytes that are common to all recipients. ``__init__`` raises ``BadName`` or ``BadBody`` if the
    message cannot be represented in the protocol; it then counts as delivered to none of them.

    Attributes:
        name: The event's channel, if many clients can receive exactly the same bytes for this event, and otherwise "".
            The core looks this name up in each client's ``DialectProtocol.ready``.
        frames: A cache of the results of ``frame``.
        discard_count: The number of calls to ``discard``.
    """

    name = ""
    discard_count = 0
    _is_droppable = True
    """Whether a slow client may miss the shared frame. If not, ``DialectProtocol.send`` serves such a client."""

    def __init__(self, message: Message) -> None:
        self.message = message
        self.frames: dict[int, bytes] = {}

    def frame(self, number: int) -> bytes:
        """Return the event as a complete frame that can be sent unchanged to several clients.

        A protocol may have several variants of the frame, such as one for each MQTT version, and ``number`` selects
        one. Each client's ``DialectProtocol.ready`` maps the event's channel to the number of the variant that it
        needs. An empty result means that those clients cannot share this event, and ``DialectProtocol.send`` gets it.
        """
        raise NotImplementedError

    def discard(self) -> None:
        """Report that ``DialectProtocol.send`` drops the message for one client, so that its sender is told so."""
        self.discard_count += 1

    def __len__(self) -> int:
        """Return the approximate size on the wire, for metrics."""
        return len(self.message.body)
