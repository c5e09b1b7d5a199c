"""Tracks the frames that ``relay.wire.udp_link`` has sent reliably and that are not acknowledged yet.

A frame gets a new packet number each time it is retransmitted. The frame's earlier packet numbers are remembered. If an
earlier packet is acknowledged after all, it was not lost, and the retransmission was unnecessary.
"""

from __future__ import annotations

from typing import Final

EARLIER_MAX: Final = 8
"""The number of earlier transmissions to remember per frame.

They may still be acknowledged, if they were delayed rather than lost.
"""


class InflightFrame:
    """A reliable frame that has not been acknowledged.

    Attributes:
        number: The packet that carried it most recently.
        at: When it was last sent, or 0.
        first_at: When it was first sent, or 0.
        earlier: The send times of its earlier packets, by packet number.
    """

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
    """Indexes retransmitted frames by their earlier packet numbers, to detect spurious retransmissions.

    ``window`` is the congestion window to restore if a retransmission turns out to be spurious. It is set to 0 once a
    real loss has been confirmed.
    """

    __slots__ = ("by_number", "window")

    def __init__(self) -> None:
        self.by_number: dict[int, InflightFrame] = {}
        self.window = 0.0

    def add(self, sent: InflightFrame) -> None:
        """Record the last transmission of a frame that is about to be resent."""
        send_times = sent.earlier = sent.earlier or {}
        if len(send_times) >= EARLIER_MAX:
            oldest = next(iter(send_times))
            del send_times[oldest], self.by_number[oldest]
        send_times[sent.number] = sent.at
        self.by_number[sent.number] = sent

    def forget(self, sent: InflightFrame) -> None:
        """Remove an acknowledged frame."""
        for number in sent.earlier or ():
            del self.by_number[number]
        sent.earlier = None

    def was_lost(self, sent: InflightFrame) -> None:
        """Remove a frame whose retransmission was acknowledged but whose earlier packets were not.

        The loss was real, so the congestion window is not restored.
        """
        self.forget(sent)
        self.window = 0.0

    def arrived(self, ack: int, acks: int) -> list[tuple[InflightFrame, float]]:
        """Find the retransmitted frames for which an earlier packet has now been acknowledged.

        Remove those frames, and return each together with the time at which its acknowledged packet was sent. Bit n of
        ``acks`` represents packet ``ack - n``.
        """
        acknowledged = []
        while acks:
            distance = acks.bit_length() - 1
            acks ^= 1 << distance
            sent = self.by_number.get(ack - distance)
            if sent is not None and sent.earlier is not None:
                acknowledged.append((sent, sent.earlier[ack - distance]))
                self.forget(sent)
        return acknowledged
