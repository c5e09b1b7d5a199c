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

OVERHEAD_FRAMES_PER_USEFUL_FRAME: Final = 10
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

    __slots__ = ("_flush", "_h2", "_response_complete", "blocked", "idle_frames", "transport", "waiting")

    def __init__(
        self, engine: H2Connection, on_complete: Callable[[GrpcCall], None], flush: Callable[[], None]
    ) -> None:
        self._h2 = engine
        self._response_complete = on_complete
        self._flush = flush
        self.transport: Any = None
        self.blocked = False
        self.waiting: dict[GrpcCall, None] = {}
        self.idle_frames = 0

    def send(self, call: GrpcCall) -> None:
        """Send as much of the call's output as flow control allows. Once all of it is sent, send the trailers."""
        h2 = self._h2
        stream_id = call.stream_id
        output = call.pending_output
        trailers = call.final_trailers
        if self.blocked:
            self.waiting[call] = None
            call.update_producer()
            return

        if not call.headers_sent and (output or trailers is not None):
            call.headers_sent = True
            if not output and trailers is not None:
                h2.send_headers(stream_id, HEAD + trailers, end_stream=True)
                self._complete_call(call)
                return
            h2.send_headers(stream_id, HEAD)

        while output:
            size = min(len(output), h2.local_flow_control_window(stream_id), h2.max_outbound_frame_size)
            if size <= 0:
                self.waiting[call] = None
                call.update_producer()
                return
            h2.send_data(stream_id, bytes(output[:size]))
            del output[:size]
            call.has_progressed = True
            self.note_progress()

        if trailers is not None:
            if trailers:
                h2.send_headers(stream_id, trailers, end_stream=True)
            else:
                h2.end_stream(stream_id)
            self._complete_call(call)
        else:
            self.waiting.pop(call, None)
            call.update_producer()

    def _complete_call(self, call: GrpcCall) -> None:
        self.note_progress()
        self._response_complete(call)

    def note_progress(self) -> None:
        """Reduce the count of overhead frames (``idle_frames``), after sending data or completing a response."""
        self.idle_frames = max(0, self.idle_frames - OVERHEAD_FRAMES_PER_USEFUL_FRAME)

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
