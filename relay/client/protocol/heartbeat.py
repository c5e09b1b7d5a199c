"""Decides when to ping a silent server and when to consider the connection lost.

    data received ── one heartbeat interval ──▶ ping ── 1.5 intervals ──▶ lost

A stream closes when the server process exits, but a datagram transport gives no such signal. The client therefore pings
over a datagram transport after ``QUIET_S`` of silence, and expects a response within ``ANSWER_S``. The period of
silence before the next ping doubles each time, up to the heartbeat interval, and is reset when real traffic arrives. An
ICMP "port unreachable" error can be forged, so it does not close the connection. Instead, it triggers a ping with the
short timeout ``DOUBT_S``.

After a network outage, TCP may delay its next retransmission for as long as the outage lasted. Opening a new connection
takes only seconds, so it is faster than waiting for that retransmission. To notice an outage early, the client
therefore also pings a *busy* stream connection after ``QUIET_S`` of silence. A connection is busy if it has been
receiving data continuously, as in a game.

Conversations, file transfers and rooms report that they *expect traffic*. The next ping is then a *probe*, which is
sent after ``_PROBE_QUIET_S`` of silence and has a short timeout. An idle client is never probing.
"""

from __future__ import annotations

from typing import Final

QUIET_S: Final = 2.0
ANSWER_S: Final = 10.0
DOUBT_S: Final = 1.0
BUSY_S: Final = 10.0
"""A connection is busy if data has arrived at least every ``EVERY_S`` for this long."""
EVERY_S: Final = 1.0
BUSY_ANSWER_S: Final = 5.0
"""The ping timeout on a busy connection."""
_PROBE_QUIET_S: Final = 1.2
_STALL_S: Final = 0.5
"""If a probe's timer is this late, the process has stalled. It gets this much time to read the response."""
_INF: Final = float("inf")


class HeartbeatMonitor:
    """Tracks the liveness of one connection.

    Args:
        factor: The number of silent heartbeat intervals after which the connection is lost.

    Attributes:
        heard_at: When data last arrived.
    """

    __slots__ = (
        "_busy_since",
        "_heartbeat_s",
        "_initial_interval_s",
        "_is_probe_pending",
        "_ping_deadline",
        "_ping_interval_s",
        "_ping_timeout_s",
        "heard_at",
        "is_probe_wanted",
    )

    def __init__(
        self, now: float = 0.0, heartbeat_s: float = 0.0, factor: float = 1.0, datagrams: bool = False
    ) -> None:
        self.heard_at = now
        self._busy_since = now  # The start of the current busy period.
        self._heartbeat_s = heartbeat_s
        self._ping_interval_s = self._initial_interval_s = min(heartbeat_s, QUIET_S if datagrams else _INF)
        self._ping_timeout_s = min(heartbeat_s * (factor - 1.0), ANSWER_S if datagrams else _INF)
        self._ping_deadline: float | None = None  # The deadline for a pending ping.
        self.is_probe_wanted = False
        self._is_probe_pending = False

    def heard(self, now: float) -> None:
        """Record that data arrived."""
        if now - self.heard_at > EVERY_S:
            self._busy_since = now
        self.heard_at = now
        self._ping_deadline = None
        self._is_probe_pending = False

    def reset_ping_interval(self) -> None:
        """Reset the ping interval, because a session frame arrived rather than just a heartbeat."""
        self._ping_interval_s = self._initial_interval_s

    def next(self) -> float:
        """Return when ``ask`` should next be called."""
        if self.is_probe_wanted:
            return min(self.heard_at + _PROBE_QUIET_S, self._next_heartbeat())
        return self._next_heartbeat()

    def expect_traffic(self) -> bool:
        """Request a probe at the next silence. Return False if one is already wanted or pending."""
        if self.is_probe_wanted or self._is_probe_pending:
            return False
        self.is_probe_wanted = True
        return True

    def start_probe(self, now: float, timeout_s: float) -> None:
        """Record that a probe is being sent. It never postpones the deadline of a pending ping."""
        deadline = now + min(timeout_s, self._ping_timeout_s)
        if self._ping_deadline is None or deadline < self._ping_deadline:
            self._ping_deadline = deadline
        self.is_probe_wanted = False
        self._is_probe_pending = True

    def extend_after_stall(self, now: float) -> bool:
        """Postpone a probe's deadline if it passed while this process was stalled, and return whether it did."""
        if not self._is_probe_pending or now - self._next_heartbeat() < _STALL_S:
            return False
        self._is_probe_pending = False  # It is extended only once.
        self._ping_deadline = now + _STALL_S
        return True

    def _next_heartbeat(self) -> float:
        if self._ping_deadline is not None:
            return self._ping_deadline
        if self._is_busy():
            return self.heard_at + min(self._ping_interval_s, QUIET_S)
        return self.heard_at + self._ping_interval_s

    def _is_busy(self) -> bool:
        return self.heard_at - self._busy_since >= BUSY_S

    def ask(self, now: float) -> bool:
        """Decide what to do at the time that ``next`` returned.

        Return True if a ping should be sent. Return False if the previous ping has timed out.
        """
        if self._ping_deadline is not None:
            return False
        timeout_s = min(self._ping_timeout_s, BUSY_ANSWER_S) if self._is_busy() else self._ping_timeout_s
        self._ping_deadline = now + timeout_s  # Measured from now, so that it also works after a system suspend.
        self._ping_interval_s = min(2 * self._ping_interval_s, self._heartbeat_s)
        return True

    def doubt(self, now: float) -> bool:
        """Shorten the timeout after a "port unreachable" error, and return whether to send a ping."""
        if self._ping_deadline is not None and self._ping_deadline <= now + DOUBT_S:
            return False
        self._ping_deadline = now + DOUBT_S
        return True
