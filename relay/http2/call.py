"""One call: a stream of an HTTP/2 connection, which is a transport to whatever answers it.

    receiver ──write──▶ waiting ──(as the client's windows allow)──▶ DATA frames          finish ─▶ trailers, behind it
                          │ more than ``bufferSize``: the producer pauses
    receiver ◀──dataReceived── DATA frames        pauseProducing: what comes is held, with its place in the window

A ``receiver`` is an ``IProtocol``: ``connectionLost`` tells that the call is over, whoever ended it, unless it was the
receiver itself by ``finish``. ``readConnectionLost`` tells that the client has sent everything.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

from h2.errors import ErrorCodes
from twisted.internet.error import ConnectionDone, ConnectionLost
from twisted.python.failure import Failure

from relay.http2 import status
from relay.http2.status import Trailers, trailers
from relay.util.timer_wheel import TimerEntry

if TYPE_CHECKING:
    from relay.http.message import Request
    from relay.http2.connection import Http2Connection

HEAD: Final = [(b":status", b"200"), (b"content-type", b"application/grpc")]
BUFFER_BYTES: Final = 65_536
WELL: Final = trailers(status.OK)
_TIMEOUT: Final = re.compile(rb"(\d{1,8})([HMSmun])")
_UNITS: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
LATE: Final = "no answer within the deadline of the call"


def timeout_s(text: bytes) -> float:
    """The header ``grpc-timeout`` in seconds. Raises ``status.Ended``."""
    match = _TIMEOUT.fullmatch(text)
    if match is None:
        raise status.GrpcError(
            status.INVALID_ARGUMENT, "grpc-timeout is up to eight digits and one of H, M, S, m, u, n"
        )
    return int(match[1]) * _UNITS[match[2]]


class GrpcCall(TimerEntry):
    """See the module. Its deadline is the client's, or that of a receiver that waits for the request."""

    __slots__ = (
        "_connection", "_held", "_paused", "_producer", "_producer_paused", "begun", "bufferSize", "ended", "ending",
        "lasting", "moved", "number", "over", "receiver", "request", "timeout_s", "unread", "waiting",
    )  # fmt: skip

    def __init__(self, connection: Http2Connection, number: int, request: Request) -> None:
        super().__init__()
        self._connection = connection
        self.number = number
        self.request = request
        self.receiver: Any = None
        self.waiting = bytearray()
        self.begun = False
        self.moved = True
        """Whether the client took something since the last look at it."""
        self.lasting = False
        """It goes on for as long as the client likes, whatever it takes: its receiver watches over that, and is told by
        ``heard`` that the client lives."""
        self.ending: Trailers | None = None
        self.over = False
        self.ended = False
        """The client has sent everything."""
        self.unread = 0
        """Bytes that came and whose place in the window was not given back."""
        self.bufferSize = BUFFER_BYTES
        self.timeout_s: float | None = None
        """How long the client waits for the answer."""
        self._held: list[bytes] = []
        self._paused = False
        self._producer: Any = None
        self._producer_paused = False

    # --- for who answers ------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Send ``data`` when the client takes it."""
        if not self.over and self.ending is None:
            self.waiting += data
            self._connection.pump(self)

    def last(self, data: bytes) -> None:
        """Send ``data`` and end the call well; the receiver hears no more of it."""
        if not self.over and self.ending is None:
            self.receiver = None
            self.waiting += data
            self.ending = WELL
            self._connection.pump(self)

    def finish(self, code: int = status.OK, sentence: str = "", more: Trailers | None = None) -> None:
        """End the call behind what waits; the receiver hears no more of it."""
        if self.over or self.ending is not None:
            return
        self.receiver = None
        self.ending = trailers(code, sentence, more)
        self._connection.pump(self)

    def loseConnection(self) -> None:
        """End it well; ``connectionLost`` follows when everything is sent."""
        if not self.over and self.ending is None:
            self.ending = WELL
            self._connection.pump(self)

    def abortConnection(self) -> None:
        """End it now."""
        if not self.over:
            self._connection.reset(self, ErrorCodes.CANCEL)

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        """``producer`` pauses while the client takes no more."""
        self._producer = producer

    def within(self, seconds: float | None) -> None:
        """End the call when ``seconds`` have passed, or what the client waits; None: that alone."""
        limits = [each for each in (seconds, self.timeout_s) if each is not None]
        if limits:
            self._connection.wheel.add(self, min(limits))
        else:
            self.cancel()

    def unregisterProducer(self) -> None:
        """Nobody pauses any more."""
        self._producer = None

    def pauseProducing(self) -> None:
        """Hold what comes."""
        self._paused = True

    def resumeProducing(self) -> None:
        """Hand it on."""
        self._paused = False
        held, self._held = self._held, []
        for number, data in enumerate(held):
            if self._paused:
                self._held = held[number:] + self._held
                return
            self._hand_on(data)
        if self.ended and held and self.receiver is not None:
            self.receiver.readConnectionLost()

    # --- for the connection ---------------------------------------------------------------------------------------

    def received(self, data: bytes, taken: int) -> None:
        """Some of the request; it took ``taken`` bytes of the window."""
        self.unread += taken
        if self._paused:
            self._held.append(data)
        else:
            self._hand_on(data)

    def _hand_on(self, data: bytes) -> None:
        if self.receiver is not None:
            self.receiver.dataReceived(data)
        if not self._paused and not self._held:
            self._connection.read(self)

    def complete(self) -> None:
        """The client has sent everything."""
        self.ended = True
        if not self._held and self.receiver is not None:
            self.receiver.readConnectionLost()

    def turned(self) -> None:
        """More, or less, waits: tell the producer."""
        producer = self._producer
        if producer is None:
            return
        much = len(self.waiting) > self.bufferSize
        if much and not self._producer_paused:
            self._producer_paused = True
            producer.pauseProducing()
        elif self._producer_paused and not self.waiting:
            self._producer_paused = False
            producer.resumeProducing()

    def lost(self, clean: bool = False) -> None:
        """It is over: tell the receiver. ``clean``: the client wanted it so."""
        self.over = True
        self.cancel()
        self.waiting.clear()
        self._held = []
        self._producer = None
        receiver, self.receiver = self.receiver, None
        if receiver is not None:
            receiver.connectionLost(Failure(ConnectionDone() if clean else ConnectionLost()))

    def expire(self) -> None:
        """The deadline has passed."""
        receiver = self.receiver
        self.finish(status.DEADLINE_EXCEEDED, LATE)
        if receiver is not None:
            receiver.connectionLost(Failure(ConnectionLost()))
