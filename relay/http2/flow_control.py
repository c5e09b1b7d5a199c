"""Sends the output of gRPC calls within HTTP/2's flow-control limits.

Each call sends as much data as both its stream window and the connection window allow. Its trailers are sent after all
of its data. A call that cannot send everything waits until a window grows or the transport becomes writable.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from h2.connection import H2Connection
from twisted.internet.interfaces import IPushProducer
from zope.interface import implementer

from relay.http2.call import HEAD, GrpcCall

USEFUL: Final = 10
"""How many overhead frames, such as pings and window updates, a client may send for each useful frame.

A useful frame is one with which the server sends response data or completes a response.
"""


@implementer(IPushProducer)
class SendScheduler:
    """Schedules the output of all calls on one connection.

    Args:
        on_complete: Called with each call whose response is complete.
        flush: Writes h2's pending output to the transport.

    Attributes:
        idle_frames: A count of the client's overhead frames, such as pings and window updates. It is reduced
            whenever response data is sent or a response completes.
    """

    __slots__ = ("_engine", "_flush", "_response_complete", "blocked", "idle_frames", "transport", "waiting")

    def __init__(
        self, engine: H2Connection, on_complete: Callable[[GrpcCall], None], flush: Callable[[], None]
    ) -> None:
        self._engine = engine
        self._response_complete = on_complete
        self._flush = flush
        self.transport: Any = None
        self.blocked = False
        self.waiting: dict[GrpcCall, None] = {}
        self.idle_frames = 0

    def send(self, call: GrpcCall) -> None:
        """Send as much of the call's output as flow control allows. Once all of it is sent, send the trailers."""
        engine, number, waiting, ending = self._engine, call.number, call.waiting, call.ending
        if self.blocked:
            self.waiting[call] = None
            call.update_producer()
            return
        if not call.headers_sent and (waiting or ending is not None):
            call.headers_sent = True
            if not waiting and ending is not None:
                engine.send_headers(number, HEAD + ending, end_stream=True)
                self._ended(call)
                return
            engine.send_headers(number, HEAD)
        while waiting:
            size = min(len(waiting), engine.local_flow_control_window(number), engine.max_outbound_frame_size)
            if size <= 0:
                self.waiting[call] = None
                call.update_producer()
                return
            engine.send_data(number, bytes(waiting[:size]))
            del waiting[:size]
            call.moved = True
            self.note_progress()
        if ending is not None:
            if ending:
                engine.send_headers(number, ending, end_stream=True)
            else:
                engine.end_stream(number)
            self._ended(call)
        else:
            self.waiting.pop(call, None)
            call.update_producer()

    def _ended(self, call: GrpcCall) -> None:
        self.note_progress()
        self._response_complete(call)

    def note_progress(self) -> None:
        """Reduce the count of overhead frames (``idle_frames``), after sending data or completing a response."""
        self.idle_frames = max(0, self.idle_frames - USEFUL)

    def send_waiting(self) -> None:
        """Retry all calls that are waiting to send."""
        for call in list(self.waiting):
            if call in self.waiting:
                self.send(call)

    # --- IPushProducer --------------------------------------------------------------------------------------------

    def pauseProducing(self) -> None:
        """Stop sending, and also stop reading, because the transport's buffer is full."""
        self.blocked = True
        if self.transport is not None:
            self.transport.pauseProducing()

    def resumeProducing(self) -> None:
        """Resume reading and sending."""
        self.blocked = False
        if self.transport is not None:
            self.transport.resumeProducing()
            self.send_waiting()
            self._flush()

    def stopProducing(self) -> None:
        """Do nothing. The connection's ``connectionLost`` follows."""
