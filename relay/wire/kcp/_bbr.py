"""Congestion control that measures the path instead of treating each loss as congestion, after BBR.

The sender paces its data at the highest recent delivery rate, and keeps at most twice the bandwidth-delay product (BDP)
in flight. Random loss, as on Wi-Fi, therefore does not slow it down, and it does not fill deep queues.

    STARTUP           doubles the rate with each round trip, until the delivery rate stops growing
    DRAIN             empties the queue that this has built
    PROBE_BANDWIDTH   sends faster in one round trip of eight, and slower in the next
    PROBE_RTT         briefly halves the data in flight, if the shortest round trip was measured too long ago

Unlike the first version of BBR, it also backs off after heavy loss. Times are in milliseconds, and rates in bytes per
millisecond.
"""

from __future__ import annotations

import enum
import math
from collections import deque
from typing import Final, NamedTuple

INITIAL_WINDOW_SEGMENTS: Final = 64
WINDOW_SEGMENTS_MIN: Final = 4
STARTUP_GAIN: Final = 2.77
STARTUP_GROWTH_MIN: Final = 1.25
STARTUP_FLAT_ROUNDS: Final = 3
DRAIN_GAIN: Final = 0.5
PROBE_GAINS: Final = (1.0, 1.25, 0.75, 1.0, 1.0, 1.0, 1.0, 1.0)
WINDOW_GAIN: Final = 2.0
PROBE_RTT_WINDOW_GAIN: Final = 0.5
BANDWIDTH_ROUNDS: Final = 10
MIN_RTT_LIFETIME_MS: Final = 10_000
PROBE_RTT_MS: Final = 200
SCHEDULING_DELAY_MS: Final = 10
"""The window has this much extra time, because both ends handle packets in batches on an event loop."""
HEAVY_LOSS_RATIO: Final = 0.15
HEAVY_LOSS_SEGMENTS_MIN: Final = 4
HEAVY_LOSS_BACKOFF: Final = 0.7


class Phase(enum.Enum):
    """The phases that the module's docstring describes."""

    STARTUP = enum.auto()
    DRAIN = enum.auto()
    PROBE_BANDWIDTH = enum.auto()
    PROBE_RTT = enum.auto()


class DeliverySnapshot(NamedTuple):
    """The state of delivery when a segment was sent. Comparing it with the state at the segment's ack gives a rate.

    Attributes:
        delivered_at: When the latest ack had arrived.
        delivered_sent_at: When the segment of that ack had been sent.
        is_app_limited: Whether the sender had recently run out of data, so that the rate may understate the path.
    """

    sent_at: int
    delivered_bytes: int
    delivered_at: int
    delivered_sent_at: int
    is_app_limited: bool


class Bbr:
    """Computes ``window_bytes`` and ``pacing_rate`` from acknowledgements and losses."""

    def __init__(self, segment_bytes: int) -> None:
        self.window_bytes: float = INITIAL_WINDOW_SEGMENTS * segment_bytes
        self.pacing_rate: float = self.window_bytes
        self._segment_bytes = segment_bytes
        self._phase = Phase.STARTUP
        self._phase_started_at = 0
        self._min_rtt_ms = math.inf
        self._min_rtt_at = 0

        self._delivered_bytes = 0
        self._delivered_at = 0
        self._delivered_sent_at = 0
        self._app_limited_until_bytes = 0

        self._rates_by_round = deque([0.0], maxlen=BANDWIDTH_ROUNDS)
        self._round_start_bytes = 0
        self._round_lost_bytes = 0
        self._startup_bandwidth = 0.0
        self._flat_rounds = 0

    def take_snapshot(self, now: int, in_flight_bytes: int) -> DeliverySnapshot:
        """Return the snapshot for the segments that are about to be sent."""
        if not in_flight_bytes:  # Idle time must not count towards a rate.
            self._delivered_at = now
            self._delivered_sent_at = now
        is_app_limited = self._delivered_bytes <= self._app_limited_until_bytes or self._phase is Phase.PROBE_RTT
        return DeliverySnapshot(now, self._delivered_bytes, self._delivered_at, self._delivered_sent_at, is_app_limited)

    def mark_app_limited(self, in_flight_bytes: int) -> None:
        """Record that the sender may send more, but has nothing to send."""
        self._app_limited_until_bytes = self._delivered_bytes + in_flight_bytes

    def record_loss(self, lost_bytes: int) -> None:
        """Count a lost segment."""
        self._round_lost_bytes += lost_bytes

    def record_rtt(self, rtt_ms: int, now: int) -> None:
        """Update the shortest round-trip time."""
        has_expired = now - self._min_rtt_at > MIN_RTT_LIFETIME_MS
        if has_expired and self._phase is Phase.PROBE_BANDWIDTH:
            self.window_bytes = PROBE_RTT_WINDOW_GAIN * self._bandwidth() * (self._min_rtt_ms + SCHEDULING_DELAY_MS)
            self._enter(Phase.PROBE_RTT, now)
        if has_expired or rtt_ms <= self._min_rtt_ms:
            self._min_rtt_ms = max(1, rtt_ms)
            self._min_rtt_at = now

    def record_delivery(self, acked_bytes: int, newest: DeliverySnapshot, in_flight_bytes: int, now: int) -> None:
        """Update the model. ``newest`` belongs to the most recently sent of the acknowledged segments."""
        self._delivered_bytes += acked_bytes
        self._delivered_at = now
        self._delivered_sent_at = newest.sent_at
        if self._min_rtt_ms == math.inf:
            return  # So far, there have only been cumulative acks, which have no timestamp.

        # Acks can arrive in bunches, so the data cannot count as delivered faster than it was sent.
        interval_ms = max(now - newest.delivered_at, newest.sent_at - newest.delivered_sent_at, self._min_rtt_ms)
        rate = (self._delivered_bytes - newest.delivered_bytes) / interval_ms
        self._rates_by_round[-1] = max(self._rates_by_round[-1], rate)
        if newest.delivered_bytes >= self._round_start_bytes:
            self._end_round(newest.is_app_limited, now)

        self._advance_phase(newest, in_flight_bytes, now)
        self._update_limits(acked_bytes, now)

    def _bandwidth(self) -> float:
        return max(self._rates_by_round)

    def _end_round(self, is_app_limited: bool, now: int) -> None:
        lost_bytes = self._round_lost_bytes
        sent_bytes = self._delivered_bytes - self._round_start_bytes + lost_bytes
        self._round_start_bytes = self._delivered_bytes
        self._round_lost_bytes = 0

        had_heavy_loss = lost_bytes >= max(HEAVY_LOSS_RATIO * sent_bytes, HEAVY_LOSS_SEGMENTS_MIN * self._segment_bytes)
        if had_heavy_loss:
            bandwidth = max(self._rates_by_round[-1], HEAVY_LOSS_BACKOFF * self._bandwidth())
            self._rates_by_round.clear()
            self._rates_by_round.append(bandwidth)
        elif is_app_limited:
            return  # The round says nothing about the path's limit, so it does not displace the earlier ones.
        self._rates_by_round.append(0.0)

        if self._phase is Phase.STARTUP:
            self._flat_rounds += 1
            if self._bandwidth() >= STARTUP_GROWTH_MIN * self._startup_bandwidth:
                self._startup_bandwidth = self._bandwidth()
                self._flat_rounds = 0
            # Heavy loss ends the phase sooner, but not while the rate still grows: a competing flow may have caused it.
            if self._flat_rounds >= (1 if had_heavy_loss else STARTUP_FLAT_ROUNDS):
                self._enter(Phase.DRAIN, now)

    def _advance_phase(self, newest: DeliverySnapshot, in_flight_bytes: int, now: int) -> None:
        if self._phase is Phase.DRAIN:
            bdp_bytes = self._bandwidth() * (self._min_rtt_ms + SCHEDULING_DELAY_MS)
            if in_flight_bytes <= max(bdp_bytes, WINDOW_SEGMENTS_MIN * self._segment_bytes):
                self._enter(Phase.PROBE_BANDWIDTH, now)
        elif self._phase is Phase.PROBE_RTT:
            has_new_sample = newest.sent_at > self._phase_started_at
            if has_new_sample and now - self._phase_started_at >= PROBE_RTT_MS:
                self._enter(Phase.PROBE_BANDWIDTH, now)

    def _enter(self, phase: Phase, now: int) -> None:
        self._phase = phase
        self._phase_started_at = now

    def _update_limits(self, acked_bytes: int, now: int) -> None:
        bandwidth = self._bandwidth()
        round_ms = self._min_rtt_ms + SCHEDULING_DELAY_MS
        if self._phase is Phase.STARTUP:
            # The measured rate lags a round trip behind. Adding the initial window keeps the first rounds doubling.
            target_bytes = STARTUP_GAIN * (bandwidth * round_ms + INITIAL_WINDOW_SEGMENTS * self._segment_bytes)
            self.window_bytes = min(self.window_bytes + acked_bytes, target_bytes)
            self.pacing_rate = target_bytes / round_ms
            return

        if self._phase is not Phase.PROBE_RTT:
            self.window_bytes = WINDOW_GAIN * bandwidth * round_ms
        self.window_bytes = max(self.window_bytes, WINDOW_SEGMENTS_MIN * self._segment_bytes)

        rounds_in_phase = int((now - self._phase_started_at) / round_ms)
        gain = DRAIN_GAIN if self._phase is Phase.DRAIN else PROBE_GAINS[rounds_in_phase % len(PROBE_GAINS)]
        self.pacing_rate = max(gain * bandwidth, self._segment_bytes / round_ms)
