"""The sending half of a ``PacedStream``: pacing, loss detection and retransmission.

A segment is lost once a later transmission has been acknowledged and its own ack is overdue (as in RACK, RFC 8985). If
no acks arrive at all, only one segment is sent again, and its ack reveals the other losses. Neither step searches the
window, so the cost of an ack does not grow with it. Times are in milliseconds.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import Final

from relay.wire.kcp._bbr import Bbr, DeliverySnapshot
from relay.wire.kcp.congestion import BURST_BYTES_MIN, BURST_MS, RTO_MS_MAX, RoundTrip
from relay.wire.kcp.machine import WINDOW_PEER_DEFAULT
from relay.wire.kcp.segment import MASK

TIMEOUTS_MAX: Final = 20
TIMEOUT_MARGIN_MS: Final = 20
BACKOFF_MS_MAX: Final = 1000
CATCH_UP_MS: Final = 50
"""A sender that runs late makes up for this much time. Otherwise its own delays would keep lowering the rate."""
REORDERING_FACTOR: Final = 1.25
"""An ack is overdue after this many round trips."""


class PacedSender:
    """Decides which segments to send when.

    Attributes:
        queued_bytes: The bytes passed to ``write`` that are not yet acknowledged.
        peer_window: The number of segments that the peer accepts beyond the first that it is missing.
    """

    def __init__(self, segment_bytes: int) -> None:
        self.queued_bytes = 0
        self.peer_window = WINDOW_PEER_DEFAULT
        self.next_number = 0
        self._segment_bytes = segment_bytes
        self._congestion = Bbr(segment_bytes)
        self._round_trip = RoundTrip(nodelay=False, interval_ms=TIMEOUT_MARGIN_MS)
        self._budget_bytes: float = BURST_BYTES_MIN
        self._refilled_at = 0

        self._unsent: deque[bytes] = deque()
        self._in_flight: OrderedDict[int, tuple[bytes, DeliverySnapshot]] = OrderedDict()
        """The segments by number, in the order of their latest transmission."""
        self._in_flight_bytes = 0
        self._lost: OrderedDict[int, bytes] = OrderedDict()
        self._first_unacked = 0

        self._newest_acked = (-1, -1)
        """The time and segment number of the latest transmission that is known to have arrived."""
        self._latest_rtt_ms = 0
        self._waiting_since = 0
        self._timeouts = 0

    @property
    def is_dead(self) -> bool:
        """Whether the peer has stopped acknowledging data."""
        return self._timeouts >= TIMEOUTS_MAX

    def write(self, data: bytes) -> None:
        """Queue bytes of the stream."""
        self.queued_bytes += len(data)
        size = self._segment_bytes
        if self._unsent and len(self._unsent[-1]) < size:
            data = self._unsent.pop() + data
        self._unsent.extend([data[start : start + size] for start in range(0, len(data), size)])

    def timestamp_echoed(self, number: int, timestamp: int, now: int) -> None:
        """Handle the timestamp in the ack of segment ``number``, which tells which of its transmissions arrived."""
        rtt_ms = (now - timestamp) & MASK
        if rtt_ms <= RTO_MS_MAX:
            self._latest_rtt_ms = rtt_ms
            self._newest_acked = max(self._newest_acked, (now - rtt_ms, number))
            self._round_trip.measured(rtt_ms)
            self._congestion.record_rtt(rtt_ms, now)

    def acknowledge(self, first_missing: int, numbers: list[int], now: int) -> None:
        """Release the segments before ``first_missing``, and those in ``numbers``."""
        if self._first_unacked < first_missing <= self.next_number:
            numbers = [*range(self._first_unacked, first_missing), *numbers]
            self._first_unacked = first_missing

        acked_bytes = 0
        newest = None
        for number in numbers:
            if number in self._in_flight:
                data, snapshot = self._in_flight.pop(number)
                acked_bytes += len(data)
                if newest is None or snapshot.sent_at >= newest.sent_at:
                    newest = snapshot
            elif number in self._lost:
                self.queued_bytes -= len(self._lost.pop(number))

        if newest is not None:
            self.queued_bytes -= acked_bytes
            self._in_flight_bytes -= acked_bytes
            self._waiting_since = now
            self._timeouts = 0
            self._congestion.record_delivery(acked_bytes, newest, self._in_flight_bytes, now)

    def take_due_segments(self, now: int) -> list[tuple[int, bytes]]:
        """Return the number and data of each segment that must be sent now."""
        if not self.queued_bytes:
            return []

        self._refill_budget(now)
        while (overdue_at := self._oldest_overdue_at()) is not None and overdue_at <= now:
            self._mark_oldest_lost()
        snapshot = self._congestion.take_snapshot(now, self._in_flight_bytes)

        segments = []
        if not self._in_flight:
            self._waiting_since = now
        elif now >= self._timeout_at():
            self._timeouts += 1
            self._waiting_since = now
            self._mark_oldest_lost()
            segments.append(self._take_segment(snapshot))

        while self._budget_bytes > 0 and self._is_window_open():
            if not self._has_sendable_segment():
                self._congestion.mark_app_limited(self._in_flight_bytes)
                break
            segments.append(self._take_segment(snapshot))
        return segments

    def next_timer(self) -> int | None:
        """Return when to call ``take_due_segments`` again, or None if no timer is needed."""
        times = []
        if self._in_flight:
            overdue_at = self._oldest_overdue_at()
            times.append(self._timeout_at() if overdue_at is None else overdue_at)
        if self._has_sendable_segment() and self._is_window_open():
            debt_ms = -self._budget_bytes / self._congestion.pacing_rate
            times.append(self._refilled_at + int(debt_ms) + 1)
        return min(times, default=None)

    def _is_window_open(self) -> bool:
        return self._in_flight_bytes < self._congestion.window_bytes

    def _has_sendable_segment(self) -> bool:
        if self._lost:
            return True
        # If the peer's window is closed, one segment serves as the probe that discovers when it opens.
        return bool(self._unsent) and self.next_number < self._first_unacked + max(1, self.peer_window)

    def _take_segment(self, snapshot: DeliverySnapshot) -> tuple[int, bytes]:
        if self._lost:
            number, data = self._lost.popitem(last=False)
        else:
            number = self.next_number
            data = self._unsent.popleft()
            self.next_number += 1
        self._in_flight[number] = data, snapshot
        self._in_flight_bytes += len(data)
        self._budget_bytes -= len(data)
        return number, data

    def _refill_budget(self, now: int) -> None:
        rate = self._congestion.pacing_rate
        was_waiting_for_budget = self._budget_bytes <= 0
        burst_ms = CATCH_UP_MS if was_waiting_for_budget else BURST_MS
        burst_bytes = max(BURST_BYTES_MIN, rate * burst_ms)
        self._budget_bytes = min(burst_bytes, self._budget_bytes + rate * (now - self._refilled_at))
        self._refilled_at = now

    def _oldest_overdue_at(self) -> int | None:
        """Return when the oldest segment in flight counts as lost, or None unless a later one has been acknowledged."""
        if not self._in_flight:
            return None
        number = next(iter(self._in_flight))
        _, snapshot = self._in_flight[number]
        if (snapshot.sent_at, number) >= self._newest_acked:
            return None
        return snapshot.sent_at + int(REORDERING_FACTOR * self._latest_rtt_ms) + 1

    def _mark_oldest_lost(self) -> None:
        number, (data, _) = self._in_flight.popitem(last=False)
        self._lost[number] = data
        self._in_flight_bytes -= len(data)
        self._congestion.record_loss(len(data))

    def _timeout_at(self) -> int:
        timeout_ms = self._round_trip.rto_ms
        backoff_ms = min(timeout_ms << self._timeouts, BACKOFF_MS_MAX)
        return self._waiting_since + max(timeout_ms, backoff_ms)
