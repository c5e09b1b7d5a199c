"""Relays bytes between client and backend after an HTTP upgrade, with backpressure in both directions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from twisted.internet import protocol
from twisted.python.failure import Failure

from relay.nat.proxy.backend import BackendConnection
from relay.util.timer_wheel import TimerEntry, TimerWheel

CLOSE_S: Final = 30.0
"""After one connection closes, how long the peer on the other connection may take to read the remaining data."""


class Splice(TimerEntry, protocol.Protocol):
    """Joins a client's connection to the backend connection ``upstream``.

    ``ended()`` is called when the client's connection closes.
    """

    transport: Any

    def __init__(
        self, upstream: BackendConnection, wheel: TimerWheel, silence_s: float, ended: Callable[[], None]
    ) -> None:
        TimerEntry.__init__(self)
        self._upstream = upstream
        self._wheel = wheel
        self._silence_s = silence_s
        self._ended = ended
        self._is_open = True

    def received(self, data: bytes) -> None:
        """Forward backend data to the client."""
        if self._is_open:
            self._wheel.add(self, self._silence_s)
            self.transport.write(data)

    def closed(self, clean: bool) -> None:
        """Close the client's connection after flushing it."""
        if self._is_open:
            self._close(self.transport)

    def expire(self) -> None:
        """Abort both connections after the idle or close timeout."""
        self._is_open = False
        self._upstream.abort()
        if self.transport is not None:
            self.transport.abortConnection()

    def _close(self, transport: Any) -> None:
        self._is_open = False
        self._wheel.add(self, CLOSE_S)
        transport.unregisterProducer()
        transport.resumeProducing()  # the peer's end is noticed only while reading
        transport.loseConnection()

    # --- IProtocol --------------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Register each connection as the other's producer."""
        self._upstream.user = self
        self.transport.registerProducer(_PauseOnlyProducer(self._upstream.transport), True)
        self._upstream.transport.registerProducer(_PauseOnlyProducer(self.transport), True)
        self._wheel.add(self, self._silence_s)

    def dataReceived(self, data: bytes) -> None:
        """Forward client data to the backend."""
        if self._is_open:
            self._wheel.add(self, self._silence_s)
            self._upstream.transport.write(data)

    def connectionLost(self, reason: Failure = protocol.connectionDone) -> None:
        """Close the backend connection after flushing it."""
        self.transport = None
        if self._is_open:
            self._close(self._upstream.transport)
        else:
            self.cancel()
        self._ended()


class _PauseOnlyProducer:
    """A producer that pauses and resumes a transport, but never closes it.

    If the transport itself were registered as the producer, Twisted would close it together with its consumer.
    """

    def __init__(self, transport: Any) -> None:
        self.pauseProducing = transport.pauseProducing
        self.resumeProducing = transport.resumeProducing

    def stopProducing(self) -> None:
        """Do nothing, since the splice handles the close itself."""
