"""Chooses how long the client waits for the response to a probe.

The timeout has to be short, so that a change of network is noticed in seconds. But a ping waits behind the data that
was sent before it, and an overloaded node responds late. Reconnecting would help in neither case.
"""

from __future__ import annotations

from typing import Final

_TIMEOUT_S_MIN: Final = 3.0
_UPLINK_BYTES_PER_S_MIN: Final = 24_000
"""The assumed speed of the uplink, unless a higher one has been measured."""
_SAMPLE_S: Final = 1.0
_SAMPLE_LIFETIME_S: Final = 5.0
_FAILURE_MEMORY_S: Final = 60.0
_DOUBLINGS_MAX: Final = 4


class _ProbeTimeout:
    """Estimates the timeout from the unacknowledged data, and doubles it if connections keep timing out."""

    def __init__(self) -> None:
        self._sample_started_at = float("-inf")
        self._sample_bytes = 0
        self._bytes_per_s = 0.0
        self._failures = 0
        self._failed_at = float("-inf")

    def record_acknowledgement(self, size: int, now: float) -> None:
        """Record that the server has acknowledged ``size`` more bytes."""
        self._sample_bytes += size
        elapsed_s = now - self._sample_started_at
        if elapsed_s >= _SAMPLE_S:
            self._bytes_per_s = self._sample_bytes / elapsed_s
            self._sample_started_at = now
            self._sample_bytes = 0

    def record_failure(self, now: float) -> None:
        """Record that a connection has timed out."""
        self._failures = self._recent_failures(now) + 1
        self._failed_at = now

    def seconds(self, unacknowledged_bytes: int, now: float) -> float:
        """Return the timeout for a probe that is sent now."""
        bytes_per_s: float = _UPLINK_BYTES_PER_S_MIN
        if now - self._sample_started_at < _SAMPLE_LIFETIME_S:
            bytes_per_s = max(bytes_per_s, self._bytes_per_s / 2)  # Half, because the speed varies.
        timeout_s = max(_TIMEOUT_S_MIN, unacknowledged_bytes / bytes_per_s)

        # A single failure was probably a change of network, and says nothing about the next connection.
        repeated_failures = max(0, self._recent_failures(now) - 1)
        return timeout_s * 2.0 ** min(repeated_failures, _DOUBLINGS_MAX)

    def _recent_failures(self, now: float) -> int:
        return self._failures if now - self._failed_at < _FAILURE_MEMORY_S else 0
