"""Applies traffic accounting, rate limits and quotas to a tunnel stream."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING, Final

from relay.wire.tunnels.frames import StreamOpenInfo
from relay.wire.tunnels.stream import NOBODY, Sink

if TYPE_CHECKING:
    from relay.nat.tunnels.endpoints import Tunnel
    from relay.util.timer_wheel import TimerCall

INBOUND: Final = 0
"""The direction of traffic from external clients to the tunnel client."""
OUTBOUND: Final = 1
"""The direction of traffic from the tunnel client to external clients."""


class MeteredStream:
    """Opens a tunnel ``Stream`` and wraps it to count and throttle its data. The constructor raises ``Full``."""

    __slots__ = ("_full", "_opened_at_s", "_paused", "_sink", "_stream", "_throttle_timers", "_tunnel")

    def __init__(self, tunnel: Tunnel, opening: StreamOpenInfo, sink: Sink) -> None:
        self._stream = tunnel.mux_session.mux.open(opening, self)
        self._tunnel: Tunnel | None = tunnel
        self._sink = sink
        self._opened_at_s = tunnel.wheel.clock.seconds()
        self._full = self._paused = False
        self._throttle_timers: list[TimerCall | None] = [None, None]
        """For each direction, the timer that ends a rate limit pause."""
        tunnel.opened += 1
        tunnel.streams += 1
        tunnel.account.streams += 1

    def write(self, data: bytes) -> None:
        """Send data to the tunnel client."""
        if self._tunnel is not None:
            wait_s = self._tunnel.charge_bytes(INBOUND, len(data))
            if not wait_s or self._throttle(INBOUND, wait_s):
                self._stream.write(data)

    def end(self) -> None:
        """Half-close the stream because the external client has finished sending."""
        self._stream.end()

    def close(self) -> None:
        """Close the stream after sending queued data."""
        self._release_quota()
        self._stream.close()
        self._sink = NOBODY

    def reset(self, reason: str) -> None:
        """Abort the stream."""
        self._release_quota()
        self._stream.reset(reason)
        self._sink = NOBODY

    def end_if_replaced(self, has_connected_client: Callable[[str], bool]) -> None:
        """Close both sides if another client serves the tunnel's name. Call this while its own is disconnected.

        If the two clients share that name, a stream that may have reached its own keeps waiting for it.
        """
        tunnel = self._tunnel
        if tunnel is None:
            return
        carrier = tunnel.mux_session
        is_tunnel_closed = carrier.tunnels.get(tunnel.number) is not tunnel
        has_only_waited = self._opened_at_s > carrier.lost_at
        if (is_tunnel_closed or has_only_waited) and has_connected_client(tunnel.request.name):
            self._abort("the tunnel's client is disconnected, and another has replaced it")

    def _abort(self, reason: str) -> None:
        sink = self._sink
        self.reset(reason)
        sink.closed(reason)

    def pause(self) -> None:
        """Pause delivery to the external client."""
        self._paused = True
        self._stream.pause()

    def resume(self) -> None:
        """Resume delivery, unless it is also paused because the rate limit was exceeded."""
        self._paused = False
        if self._throttle_timers[OUTBOUND] is None:
            self._stream.resume()

    # --- Sink -------------------------------------------------------------------------------------------------------

    def data(self, data: bytes) -> None:
        """Deliver data to the external client."""
        if self._tunnel is not None:
            wait_s = self._tunnel.charge_bytes(OUTBOUND, len(data))
            if not wait_s or self._throttle(OUTBOUND, wait_s):
                self._sink.data(data)

    def ended(self) -> None:
        """Notify the sink that the tunneled service has finished sending (half-close)."""
        self._sink.ended()

    def closed(self, reason: str) -> None:
        """Stop counting the stream against the user's quota, and notify the sink that it has closed."""
        self._release_quota()
        self._sink.closed(reason)
        self._sink = NOBODY

    def writable(self, is_writable: bool) -> None:
        """Report whether the external client may send more, considering both flow control and the rate limit."""
        self._full = not is_writable
        self._sink.writable(is_writable and self._throttle_timers[INBOUND] is None)

    def _throttle(self, direction: int, wait_s: float) -> bool:
        """Pause one direction of the stream for ``wait_s`` seconds, once the current bytes have been delivered.

        If the quota is exhausted, reset the stream and return False.
        """
        tunnel = self._tunnel
        assert tunnel is not None
        if wait_s == inf:
            self._abort(tunnel.account.daily_quota_error)
            return False

        previous_timer = self._throttle_timers[direction]
        if previous_timer is not None:
            previous_timer.cancel()
        self._throttle_timers[direction] = tunnel.wheel.call_later(wait_s, lambda: self._throttle_ended(direction))
        if direction == OUTBOUND:
            self._stream.pause()
        else:
            self._sink.writable(False)
        return True

    def _throttle_ended(self, direction: int) -> None:
        self._throttle_timers[direction] = None
        if direction == INBOUND:
            self._sink.writable(not self._full)
        elif not self._paused:
            self._stream.resume()

    def _release_quota(self) -> None:
        tunnel, self._tunnel = self._tunnel, None
        if tunnel is not None:
            tunnel.streams -= 1
            tunnel.account.streams -= 1
            for timer in self._throttle_timers:
                if timer is not None:
                    timer.cancel()
