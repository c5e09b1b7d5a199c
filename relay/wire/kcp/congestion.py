"""Congestion control for KCP (reliable streams over UDP): round-trip estimation, the congestion window and pacing.

Several losses within one window of data reduce the congestion window only once (NewReno, RFC 6582).

On a busy host, a pause of 100 ms can cause a timeout although nothing was lost, and a timeout collapses the window. The
window is therefore restored if the timestamp in an acknowledgement shows that the timeout was spurious (Eifel, RFC
3522).
"""

from __future__ import annotations

from typing import Final

from relay.wire.kcp.segment import WINDOW_MAX

RTO_MS_DEFAULT: Final = 200
RTO_MS_MIN: Final = 100
RTO_MS_MIN_NODELAY: Final = 30
RTO_MS_MAX: Final = 60_000
THRESHOLD_MIN: Final = 2
WINDOW_START: Final = 10
"""The initial congestion window, from RFC 6928.

This differs from the reference implementation, ``ikcp.c``, which starts as if a loss had just occurred: with a window
of 1 and a low slow-start threshold.
"""
BURST_BYTES_MIN: Final = 16_384
"""The minimum token bucket size, so that a medium-sized message is sent without delay."""
BURST_MS: Final = 10


class RoundTrip:
    """Estimates the retransmission timeout ``rto_ms`` with Jacobson's algorithm and the bounds of ``ikcp.c``.

    ``nodelay`` lowers the minimum timeout. ``interval_ms`` is the minimum margin above the round-trip time.
    """

    __slots__ = ("_interval_ms", "_rto_ms_min", "_rtt_ms", "_variation_ms", "rto_ms")

    def __init__(self, nodelay: bool, interval_ms: int) -> None:
        self.rto_ms = RTO_MS_DEFAULT
        self._interval_ms = interval_ms
        self._rto_ms_min = RTO_MS_MIN_NODELAY if nodelay else RTO_MS_MIN
        self._rtt_ms = 0
        self._variation_ms = 0

    def measured(self, rtt_ms: int) -> None:
        """Update the estimate with one sample."""
        if not self._rtt_ms:
            self._rtt_ms = max(1, rtt_ms)
            self._variation_ms = rtt_ms >> 1
        else:
            delta = rtt_ms - self._rtt_ms
            self._rtt_ms = max(1, self._rtt_ms + (delta >> 3))
            # Adapt more slowly to a sample below the usual range, which does not indicate more variance.
            shift = 5 if rtt_ms < self._rtt_ms - self._variation_ms else 2
            self._variation_ms += (abs(delta) - self._variation_ms) >> shift

        rto_ms = self._rtt_ms + max(self._interval_ms, 4 * self._variation_ms)
        self.rto_ms = min(max(self._rto_ms_min, rto_ms), RTO_MS_MAX)


class Congestion:
    """Slow start and congestion avoidance, based on the amount of acknowledged data (RFC 3465).

    It is used unless the ``nc`` (no congestion control) option is set.

    Attributes:
        window: The number of segments that may be in flight.
        recover: The sequence number of the first new segment after the window was last reduced. The loss of an earlier
            segment does not reduce the window again.
    """

    __slots__ = ("_before_timeout", "_mss", "_threshold", "_window_bytes", "recover", "window")

    def __init__(self, mss: int) -> None:
        self.window = WINDOW_START
        self.recover = 0
        self._mss = mss
        self._window_bytes = mss * WINDOW_START  # the window in bytes, for gradual growth in congestion avoidance
        self._threshold = WINDOW_MAX
        self._before_timeout: tuple[int, int, int] | None = None  # window, threshold and window in bytes

    def grow(self, count: int, peer_window: int) -> None:
        """Grow the window after ``count`` segments were acknowledged."""
        if self.window >= peer_window:
            return

        mss = self._mss
        if self.window < self._threshold:
            self.window += count
            self._window_bytes = self.window * mss
        else:
            self._window_bytes = max(self._window_bytes, mss)
            self._window_bytes += count * (mss * mss // self._window_bytes + mss // 16)
            self.window = max(self.window, self._window_bytes // mss)
        if self.window > peer_window:
            self._set_window(peer_window)

    def passed_over(self, in_flight: int, resend: int, next_sn: int) -> None:
        """Reduce the window after a fast retransmit."""
        self.recover = next_sn
        self._threshold = max(in_flight // 2, THRESHOLD_MIN)
        self._set_window(self._threshold + resend)

    def timed_out(self, window: int, next_sn: int) -> None:
        """Collapse the window after a retransmission timeout. ``window`` is the effective window at the time."""
        self.recover = next_sn
        if self._before_timeout is None or self.window > 1:
            self._before_timeout = self.window, self._threshold, self._window_bytes
        self._threshold = max(window // 2, THRESHOLD_MIN)
        self._set_window(1)

    def judge(self, needless: bool) -> None:
        """Handle the first ack of a retransmitted segment. Restore the window if the retransmission was needless."""
        if self._before_timeout is not None:
            if needless:
                self.window, self._threshold, self._window_bytes = self._before_timeout
            self._before_timeout = None

    def _set_window(self, window: int) -> None:
        self.window = window
        self._window_bytes = window * self._mss


class Pacer:
    """A token bucket of ``rate`` bytes per second. ``budget`` is the bytes available, and is negative after a burst."""

    __slots__ = ("_burst", "_rate", "_refilled_at", "budget")

    def __init__(self, rate: int) -> None:
        assert rate > 0
        self._rate = rate
        self._burst = max(BURST_BYTES_MIN, rate * BURST_MS // 1000)
        self._refilled_at = -1
        self.budget = self._burst

    def refilled(self, now: int) -> int:
        """Refill the bucket up to ``now`` and return the budget."""
        if self._refilled_at >= 0:
            self.budget = min(self._burst, self.budget + (now - self._refilled_at) * self._rate // 1000)
        self._refilled_at = now
        return self.budget

    def again_at(self, now: int, budget: int) -> int:
        """Return the time at which ``budget`` will be positive again."""
        return now + 1 + -budget * 1000 // self._rate
