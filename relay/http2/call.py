"""A gRPC call: one HTTP/2 stream, presented to its handler as a Twisted transport.

    receiver ──write──▶ waiting ──(as the client's windows allow)──▶ DATA frames, then trailers
    receiver ◀──dataReceived── DATA frames

The ``receiver`` is the ``IProtocol`` that handles the call. Its ``readConnectionLost`` method is called when the client
has sent everything. Its ``connectionLost`` method is called when the call ends, unless the receiver ended the call
itself with ``finish``.

Output is buffered in ``pending_output`` until the client's flow-control windows allow it to be sent. The registered
producer is paused while more than ``bufferSize`` bytes are buffered. After ``pauseProducing``, incoming data is
buffered too, and the client is not granted any more flow-control window for this call.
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
    from relay.http.request import Request
    from relay.http2.connection import Http2Connection

HEAD: Final = [(b":status", b"200"), (b"content-type", b"application/grpc")]
BUFFER_BYTES: Final = 65_536
OK_TRAILERS: Final = trailers(status.OK)
_TIMEOUT: Final = re.compile(rb"(\d{1,8})([HMSmun])")
_UNITS: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
LATE: Final = "no answer within the deadline of the call"


def timeout_s(text: bytes) -> float:
    """Parse a ``grpc-timeout`` header into seconds. Raises ``status.GrpcError`` if it is invalid."""
    match = _TIMEOUT.fullmatch(text)
    if match is None:
        raise status.GrpcError(
            status.INVALID_ARGUMENT, "grpc-timeout must be up to eight digits and one of H, M, S, m, u, n"
        )
    return int(match[1]) * _UNITS[match[2]]


class GrpcCall(TimerEntry):
    """The transport of one gRPC call. Its timer enforces the client's deadline and the receiver's read timeout."""

    __slots__ = (
        "_buffered_input",
        "_connection",
        "_paused",
        "_producer",
        "_producer_paused",
        "_started_at",
        "bufferSize",
        "closed",
        "final_trailers",
        "has_progressed",
        "has_request_ended",
        "headers_sent",
        "long_lived",
        "pending_output",
        "receiver",
        "request",
        "stream_id",
        "timeout_s",
        "unread",
    )

    def __init__(self, connection: Http2Connection, number: int, request: Request) -> None:
        super().__init__()
        self._connection = connection
        self.stream_id = number
        self.request = request
        self.receiver: Any = None
        self.pending_output = bytearray()
        self.headers_sent = False
        self.has_progressed = True
        """Whether the client has accepted any data since the last periodic check."""
        self.long_lived = False
        """Whether the call is a long-lived client session.

        Such a call is not cancelled when it stalls, and its request data does not count against the connection's limit.
        Instead, its receiver enforces its own limits. The receiver's ``note_activity`` method is called when the client
        answers a ping.
        """
        self.final_trailers: Trailers | None = None
        """The trailers to send, or None until they are known. An empty list ends the response without trailers."""
        self.closed = False
        self.has_request_ended = False
        """Whether the client has finished sending."""
        self.unread = 0
        """The number of received bytes that have not yet been added back to the client's flow-control window."""
        self.bufferSize = BUFFER_BYTES
        self.timeout_s: float | None = None
        """The client's deadline, from ``grpc-timeout``."""
        self._started_at = connection.wheel.clock.seconds()
        self._buffered_input: list[bytes] = []
        self._paused = False
        self._producer: Any = None
        self._producer_paused = False

    # --- for the receiver -----------------------------------------------------------------------------------------

    @property
    def unsent(self) -> int:
        """The number of bytes that are waiting for the flow-control window."""
        return len(self.pending_output)

    def write(self, data: bytes) -> None:
        """Send ``data`` as flow control allows."""
        if not self.closed and self.final_trailers is None:
            self.pending_output += data
            self._connection.send_output(self)

    def write_last(self, data: bytes) -> None:
        """Send ``data`` and end the call with OK. The receiver is not notified again."""
        if not self.closed and self.final_trailers is None:
            self.receiver = None
            self.pending_output += data
            self.final_trailers = OK_TRAILERS
            self._connection.send_output(self)

    def finish(self, code: int = status.OK, reason: str = "", more: Trailers | None = None) -> None:
        """End the call with a status, after any buffered data. The receiver is not notified again."""
        if self.closed or self.final_trailers is not None:
            return
        self.receiver = None
        self.final_trailers = trailers(code, reason, more)
        self._connection.send_output(self)

    def loseConnection(self) -> None:
        """End the call with OK. ``connectionLost`` follows once everything has been sent."""
        if not self.closed and self.final_trailers is None:
            self.final_trailers = OK_TRAILERS
            self._connection.send_output(self)

    def abortConnection(self) -> None:
        """Cancel the call immediately."""
        if not self.closed:
            self._connection.reset(self, ErrorCodes.CANCEL)

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        """Register a producer, which will be paused whenever the client does not keep up."""
        self._producer = producer

    def set_timeout(self, seconds: float | None) -> None:
        """Set the call's timer to ``seconds`` or to the client's deadline, whichever is sooner.

        If ``seconds`` is None, only the client's deadline applies.
        """
        elapsed_s = self._connection.wheel.clock.seconds() - self._started_at
        remaining_s = None if self.timeout_s is None else max(0.0, self.timeout_s - elapsed_s)
        limits = [limit for limit in (seconds, remaining_s) if limit is not None]
        if limits:
            self._connection.wheel.add(self, min(limits))
        else:
            self.cancel()

    def unregisterProducer(self) -> None:
        """Remove the registered producer."""
        self._producer = None

    def pauseProducing(self) -> None:
        """Buffer incoming data instead of delivering it."""
        self._paused = True

    def resumeProducing(self) -> None:
        """Deliver the buffered data, and resume normal delivery."""
        self._paused = False
        buffered = self._buffered_input
        self._buffered_input = []
        for index, data in enumerate(buffered):
            if self._paused:
                self._buffered_input = buffered[index:] + self._buffered_input
                return
            self._deliver(data)
        if self.has_request_ended and buffered and self.receiver is not None:
            self.receiver.readConnectionLost()

    # --- for the connection ---------------------------------------------------------------------------------------

    def received(self, data: bytes, size: int) -> None:
        """Handle request data that used ``size`` bytes of the flow-control window."""
        self.unread += size
        if self._paused:
            self._buffered_input.append(data)
        else:
            self._deliver(data)

    def _deliver(self, data: bytes) -> None:
        if self.receiver is not None:
            self.receiver.dataReceived(data)
        if not self._paused and not self._buffered_input:
            self._connection.reopen_window(self)

    def complete(self) -> None:
        """Handle the end of the request."""
        self.has_request_ended = True
        if not self._buffered_input and self.receiver is not None:
            self.receiver.readConnectionLost()

    def update_producer(self) -> None:
        """Pause or resume the producer after the amount of buffered output has changed."""
        producer = self._producer
        if producer is None:
            return
        over_limit = len(self.pending_output) > self.bufferSize
        if over_limit and not self._producer_paused:
            self._producer_paused = True
            producer.pauseProducing()
        elif self._producer_paused and not self.pending_output:
            self._producer_paused = False
            producer.resumeProducing()

    def lost(self, clean: bool = False) -> None:
        """Release the call and notify the receiver. ``clean`` distinguishes a deliberate close from a failure."""
        self.closed = True
        self.cancel()
        self.pending_output.clear()
        self._buffered_input = []
        self._producer = None
        receiver = self.receiver
        self.receiver = None
        if receiver is not None:
            receiver.connectionLost(Failure(ConnectionDone() if clean else ConnectionLost()))

    def expire(self) -> None:
        """End the call with DEADLINE_EXCEEDED."""
        receiver = self.receiver
        self.finish(status.DEADLINE_EXCEEDED, LATE)
        if receiver is not None:
            receiver.connectionLost(Failure(ConnectionLost()))
