"""The server's silence: when a client asks for a sign of life, and when it gives the connection up.

    heard ── heartbeat ──▶ ping ── 1.5 heartbeats ──▶ lost

A stream ends when the other side's process does. Over datagrams nothing does, so there it is asked sooner, first after
``QUIET_S``, then after twice as long each time until something happens, and an answer is waited for no longer than
``ANSWER_S``. Where the network says that nobody listens any more, ``DOUBT_S`` decide: anybody can say so.

A stream that was busy, as a game's, and falls silent is asked after ``QUIET_S``, too: over a path that was dead for a
while TCP itself says nothing for as long again, while a new connection is there within seconds.
"""

from __future__ import annotations

from typing import Final

QUIET_S: Final = 2.0
ANSWER_S: Final = 10.0
DOUBT_S: Final = 1.0
BUSY_S: Final = 10.0
"""When something has come at least every ``EVERY_S`` for so long, its silence means something …"""
EVERY_S: Final = 1.0
BUSY_ANSWER_S: Final = 5.0
"""… and the answer is waited for no longer than this."""
_INF: Final = float("inf")


class HeartbeatMonitor:
    """Of one connection. ``heard_at``: when anything came; ``factor``: so many heartbeats of it are the end."""

    __slots__ = ("_answer_s", "_began", "_first_s", "_heartbeat_s", "_quiet_s", "_until", "heard_at")

    def __init__(
        self, now: float = 0.0, heartbeat_s: float = 0.0, factor: float = 1.0, datagrams: bool = False
    ) -> None:
        self.heard_at = now
        self._began = now  # of the time in which something came every EVERY_S
        self._heartbeat_s = heartbeat_s
        self._quiet_s = self._first_s = min(heartbeat_s, QUIET_S if datagrams else _INF)
        self._answer_s = min(heartbeat_s * (factor - 1.0), ANSWER_S if datagrams else _INF)
        self._until: float | None = None  # an answer is waited for

    def heard(self, now: float) -> None:
        """Anything came."""
        if now - self.heard_at > EVERY_S:
            self._began = now
        self.heard_at = now
        self._until = None

    def happened(self) -> None:
        """It was more than a sign of life."""
        self._quiet_s = self._first_s

    def next(self) -> float:
        """When ``ask`` is due."""
        if self._until is not None:
            return self._until
        return self.heard_at + (min(self._quiet_s, QUIET_S) if self._busy() else self._quiet_s)

    def _busy(self) -> bool:
        return self.heard_at - self._began >= BUSY_S

    def ask(self, now: float) -> bool:
        """Whether to send a ping; if not, the server is lost."""
        if self._until is not None:
            return False
        answer_s = min(self._answer_s, BUSY_ANSWER_S) if self._busy() else self._answer_s
        self._until = now + answer_s  # not from when it was due: after a suspended night it gets its time, too
        self._quiet_s = min(2 * self._quiet_s, self._heartbeat_s)
        return True

    def doubt(self, now: float) -> bool:
        """The network says that nobody listens there any more: whether to send a ping."""
        if self._until is not None and self._until <= now + DOUBT_S:
            return False
        self._until = now + DOUBT_S
        return True
