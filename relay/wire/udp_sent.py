"""Reliable frames of ``relay.wire.udp_link`` that are under way, and the packets that carried them before."""

from __future__ import annotations

from typing import Final

EARLIER_MAX: Final = 8
"""Packets of one frame that are remembered beside the last, as they may only be late."""


class InflightFrame:
    """A reliable frame under way. ``number``: of the packet that carried it last; ``at``, ``first_at``: when it was
    sent last and first, 0 before that. ``earlier``: when its packets before that were sent, by number."""

    __slots__ = ("at", "earlier", "first_at", "frame", "number", "place", "tries")

    def __init__(self, place: int, frame: bytes) -> None:
        self.place = place
        self.frame = frame
        self.number = 0
        self.at = 0.0
        self.first_at = 0.0
        self.tries = 0
        self.earlier: dict[int, float] | None = None


class RetransmitHistory:
    """Frames that were sent again, by the numbers of their packets before: those may only be late. ``window``: what the
    link's was before; 0 once a packet was lost for certain."""

    __slots__ = ("by_number", "window")

    def __init__(self) -> None:
        self.by_number: dict[int, InflightFrame] = {}
        self.window = 0.0

    def add(self, sent: InflightFrame) -> None:
        """It is sent once more."""
        numbers = sent.earlier = sent.earlier or {}
        if len(numbers) >= EARLIER_MAX:
            oldest = next(iter(numbers))
            del numbers[oldest], self.by_number[oldest]
        numbers[sent.number] = sent.at
        self.by_number[sent.number] = sent

    def forget(self, sent: InflightFrame) -> None:
        """It is acknowledged."""
        for number in sent.earlier or ():
            del self.by_number[number]
        sent.earlier = None

    def was_lost(self, sent: InflightFrame) -> None:
        """It is acknowledged, by its last packet alone: the window is rightly smaller."""
        self.forget(sent)
        self.window = 0.0

    def arrived(self, ack: int, acks: int) -> list[tuple[InflightFrame, float]]:
        """Those of which an earlier packet is acknowledged, with the time when that one was sent.

        Bit n of ``acks`` is ``ack - n``.
        """
        found = []
        while acks:
            behind = acks.bit_length() - 1
            acks ^= 1 << behind
            sent = self.by_number.get(ack - behind)
            if sent is not None and sent.earlier is not None:
                found.append((sent, sent.earlier[ack - behind]))
                self.forget(sent)
        return found


# Former names, kept for compatibility.
Earlier = RetransmitHistory
Sent = InflightFrame
