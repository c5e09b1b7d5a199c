"""The way out of one connection: calls that have something to send, as far as the client takes it.

    send(call) ─▶ DATA frames, within the windows of the call and of the connection, then trailers
                     │ the client takes no more: the call waits until a window opens, or the transport goes on
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from h2.connection import H2Connection
from twisted.internet.interfaces import IPushProducer
from zope.interface import implementer

from relay.http2.call import HEAD, GrpcCall

USEFUL: Final = 10
"""So many frames that only make work go with one that does not."""


@implementer(IPushProducer)
class SendScheduler:
    """``over(call)`` hears that everything is said, ``flush()`` writes what h2 has made. ``idle_frames``: those of the
    client that only made work, since something useful was done."""

    __slots__ = ("_engine", "_flush", "_over", "blocked", "idle_frames", "transport", "waiting")

    def __init__(self, engine: H2Connection, over: Callable[[GrpcCall], None], flush: Callable[[], None]) -> None:
        self._engine = engine
        self._over = over
        self._flush = flush
        self.transport: Any = None
        self.blocked = False
        self.waiting: dict[GrpcCall, None] = {}
        self.idle_frames = 0

    def send(self, call: GrpcCall) -> None:
        """Send what the client takes of ``call``, and its end when that was all."""
        engine, number, waiting, ending = self._engine, call.number, call.waiting, call.ending
        if self.blocked:
            self.waiting[call] = None
            call.turned()
            return
        if not call.begun and (waiting or ending is not None):
            call.begun = True
            if not waiting and ending is not None:
                engine.send_headers(number, HEAD + ending, end_stream=True)
                self._ended(call)
                return
            engine.send_headers(number, HEAD)
        while waiting:
            size = min(len(waiting), engine.local_flow_control_window(number), engine.max_outbound_frame_size)
            if size <= 0:
                self.waiting[call] = None
                call.turned()
                return
            engine.send_data(number, bytes(waiting[:size]))
            del waiting[:size]
            call.moved = True
            self.useful()
        if ending is not None:
            engine.send_headers(number, ending, end_stream=True)
            self._ended(call)
        else:
            self.waiting.pop(call, None)
            call.turned()

    def _ended(self, call: GrpcCall) -> None:
        self.useful()
        self._over(call)

    def useful(self) -> None:
        """Something was done that a client wants."""
        self.idle_frames = max(0, self.idle_frames - USEFUL)

    def go_on(self) -> None:
        """The client may take more."""
        for call in list(self.waiting):
            if call in self.waiting:
                self.send(call)

    # --- IPushProducer --------------------------------------------------------------------------------------------

    def pauseProducing(self) -> None:
        """The client takes nothing: nor is anything taken from it."""
        self.blocked = True
        if self.transport is not None:
            self.transport.pauseProducing()

    def resumeProducing(self) -> None:
        """It takes more."""
        self.blocked = False
        if self.transport is not None:
            self.transport.resumeProducing()
            self.go_on()
            self._flush()

    def stopProducing(self) -> None:
        """``connectionLost`` of the connection follows."""
