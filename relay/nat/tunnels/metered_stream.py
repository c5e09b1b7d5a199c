"""One visitor's stream as the node lets it pass: counted, and slowed down to the rates of its tunnel and user."""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING

from relay.wire.tunnels.frames import StreamOpenInfo
from relay.wire.tunnels.stream import Sink

if TYPE_CHECKING:
    from relay.nat.tunnels.endpoints import Tunnel
    from relay.util.timer_wheel import TimerCall


class MeteredStream:
    """To ``sink`` it is what a ``Stream`` is, to the stream it is the sink. Raises ``Full``."""

    __slots__ = ("_full", "_paused", "_sink", "_stream", "_tunnel", "_waits")

    def __init__(self, tunnel: Tunnel, opening: StreamOpenInfo, sink: Sink) -> None:
        self._stream = tunnel.carrier.mux.open(opening, self)
        self._tunnel: Tunnel | None = tunnel
        self._sink = sink
        self._full = self._paused = False
        self._waits: list[TimerCall | None] = [None, None]
        """By direction: until its debt is paid."""
        tunnel.opened += 1
        tunnel.streams += 1
        tunnel.account.streams += 1

    def write(self, data: bytes) -> None:
        """For the client."""
        if self._tunnel is not None:
            wait_s = self._tunnel.count(0, len(data))
            if not wait_s or self._wait(0, wait_s):
                self._stream.write(data)

    def end(self) -> None:
        """The visitor writes no more."""
        self._stream.end()

    def close(self) -> None:
        """As ``Stream``."""
        self._leave()
        self._stream.close()

    def reset(self, why: str) -> None:
        """As ``Stream``."""
        self._leave()
        self._stream.reset(why)

    def pause(self) -> None:
        """The visitor takes no more."""
        self._paused = True
        self._stream.pause()

    def resume(self) -> None:
        """It does again."""
        self._paused = False
        if self._waits[1] is None:
            self._stream.resume()

    # --- Sink -------------------------------------------------------------------------------------------------------

    def data(self, data: bytes) -> None:
        """For the visitor."""
        if self._tunnel is not None:
            wait_s = self._tunnel.count(1, len(data))
            if not wait_s or self._wait(1, wait_s):
                self._sink.data(data)

    def ended(self) -> None:
        """The service writes no more."""
        self._sink.ended()

    def closed(self, why: str) -> None:
        """The stream is over."""
        self._leave()
        self._sink.closed(why)

    def writable(self, yes: bool) -> None:
        """The stream takes more, or not."""
        self._full = not yes
        self._sink.writable(yes and self._waits[0] is None)

    def _wait(self, direction: int, wait_s: float) -> bool:
        """Stop that direction behind these bytes. False: the quota is used up, and they do not pass either."""
        tunnel = self._tunnel
        assert tunnel is not None
        if wait_s == inf:
            self.reset(tunnel.account.spent)
            self._sink.closed(tunnel.account.spent)
            return False
        before = self._waits[direction]
        if before is not None:
            before.cancel()
        self._waits[direction] = tunnel.wheel.after(wait_s, lambda: self._paid(direction))
        if direction:
            self._stream.pause()
        else:
            self._sink.writable(False)
        return True

    def _paid(self, direction: int) -> None:
        self._waits[direction] = None
        if not direction:
            self._sink.writable(not self._full)
        elif not self._paused:
            self._stream.resume()

    def _leave(self) -> None:
        tunnel, self._tunnel = self._tunnel, None
        if tunnel is not None:
            tunnel.streams -= 1
            tunnel.account.streams -= 1
            for each in self._waits:
                if each is not None:
                    each.cancel()
