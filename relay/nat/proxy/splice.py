"""Two connections that carry each other's bytes, after an upgrade. Each is read as fast as the other takes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from twisted.internet import protocol
from twisted.python.failure import Failure

from relay.nat.proxy.backend import BackendConnection
from relay.util.timer_wheel import TimerEntry, TimerWheel

CLOSE_S: Final = 30.0
"""For one side to take the last bytes of the other."""


class Splice(TimerEntry, protocol.Protocol):
    """The protocol of the client's connection, and the user of ``link``. ``ended()`` is called once, when the client's
    connection is gone."""

    transport: Any

    def __init__(self, link: BackendConnection, wheel: TimerWheel, silence_s: float, ended: Callable[[], None]) -> None:
        TimerEntry.__init__(self)
        self._link = link
        self._wheel = wheel
        self._silence_s = silence_s
        self._ended = ended
        self._open = True

    def received(self, data: bytes) -> None:
        """As ``User``."""
        if self._open:
            self._wheel.add(self, self._silence_s)
            self.transport.write(data)

    def closed(self, clean: bool) -> None:
        """As ``User``."""
        if self._open:
            self._close(self.transport)

    def expire(self) -> None:
        """Both are silent, or one does not take the other's last bytes."""
        self._open = False
        self._link.drop()
        if self.transport is not None:
            self.transport.abortConnection()

    def _close(self, transport: Any) -> None:
        self._open = False
        self._wheel.add(self, CLOSE_S)
        transport.unregisterProducer()
        transport.resumeProducing()  # the peer's end is noticed only while reading
        transport.loseConnection()

    # --- IProtocol --------------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Join the two."""
        self._link.user = self
        self.transport.registerProducer(_Valve(self._link.transport), True)
        self._link.transport.registerProducer(_Valve(self.transport), True)
        self._wheel.add(self, self._silence_s)

    def dataReceived(self, data: bytes) -> None:
        """For the backend."""
        if self._open:
            self._wheel.add(self, self._silence_s)
            self._link.transport.write(data)

    def connectionLost(self, reason: Failure = protocol.connectionDone) -> None:
        """The link ends when all is written."""
        self.transport = None
        if self._open:
            self._close(self._link.transport)
        else:
            self.cancel()
        self._ended()


class _Valve:
    """Pauses a transport for another. A transport as the producer itself would be closed with its consumer, unasked."""

    def __init__(self, transport: Any) -> None:
        self.pauseProducing = transport.pauseProducing
        self.resumeProducing = transport.resumeProducing

    def stopProducing(self) -> None:
        """The splice is told, too."""
