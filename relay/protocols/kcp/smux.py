"""Carries several streams over one KCP session, using the smux multiplexing protocol.

Each stream has its own transport, so the rest of relay treats it as a separate connection.

    KcpTransport ─▶ SmuxSession (``relay.wire.kcp.smux``) ─▶ SmuxTransport ─▶ protocol detection ─▶ StreamProtocol

A stream ends with FIN. relay's protocols do not support half-open connections. When the peer sends FIN, the data that
preceded it is delivered, and the stream is then closed in both directions.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final

from twisted.internet.interfaces import IAddress, IProtocol
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.errors import RemoteProtocolError
from relay.protocols.datagram.transport import ABORTED, DONE
from relay.wire.kcp import smux

log = Logger()

SMUX_BUFFERED_BYTES_MAX: Final = 4_194_304
"""Reading from a session is paused when its streams together have buffered this many bytes.

This is the only flow control in smux version 1.
"""
STREAM_WAITING_BYTES_MAX: Final = 262_144
"""Pause a stream's producer when this much output is waiting for the stream's window or for KCP."""


@implementer(IProtocol)
class SmuxSession:
    """Splits a KCP session into streams. ``build(address)`` returns a stream's protocol, or None to reject it."""

    __slots__ = ("_address", "_build_protocol", "_on_end", "mux", "silent_sweeps", "streams", "transport")

    def __init__(self, version: int, address: IAddress, build: Callable[[IAddress], IProtocol | None]) -> None:
        self.mux = smux.Smux(client=False, version=version)
        self.streams: dict[int, SmuxTransport] = {}
        self.transport: Any = None
        self.silent_sweeps = 0
        self._address = address
        self._build_protocol = build
        self._on_end: Callable[[], object] | None = None

    def on_end(self, function: Callable[[], object]) -> None:
        """Register a function to call when the session ends."""
        self._on_end = function

    def keepalive(self, alive_every: int, silent_max: int) -> None:
        """Send a keepalive if one is due, or abort the session if it has been silent for too long.

        The port calls this on every sweep, which is its periodic check of all sessions.

        Args:
            alive_every: The number of sweeps between keepalives.
            silent_max: The session is aborted after this many sweeps without input.
        """
        # A paused session cannot read the peer's keepalives. KCP's idle timeout still detects a peer that is gone.
        self.silent_sweeps = 0 if self.mux.heard or self._is_full() else self.silent_sweeps + 1
        self.mux.heard = False
        if self.silent_sweeps >= silent_max:
            self.transport.abortConnection()
        elif self.silent_sweeps % alive_every == 0:
            self.mux.keep_alive()
            self.flush()

    def flush(self) -> None:
        """Write smux's pending output to the KCP session."""
        mux = self.mux
        if mux.output and self.transport is not None:
            output = mux.output
            mux.output = []
            self.transport.write(b"".join(output))

    def update_backpressure(self) -> None:
        """Pause or resume reading the session according to how much its streams have buffered."""
        if self.transport is not None:
            if self._is_full():
                self.transport.pauseProducing()
            else:
                self.transport.resumeProducing()

    def _is_full(self) -> bool:
        return self.mux.held_bytes > SMUX_BUFFERED_BYTES_MAX

    # --- IProtocol ------------------------------------------------------------------------------------------------

    def makeConnection(self, transport: Any) -> None:
        self.transport = transport
        self.connectionMade()

    def connectionMade(self) -> None:
        """Register as the KCP session's producer, in order to be paused when its send buffer is full."""
        self.transport.registerProducer(self, True)

    def dataReceived(self, data: bytes) -> None:
        """Dispatch frames to their streams. Invalid input aborts the session."""
        mux = self.mux
        try:
            events = mux.input(data)
        except RemoteProtocolError:
            self.transport.abortConnection()
            return

        for kind, stream_id, piece in events:
            stream = self.streams.get(stream_id)
            if kind == smux.OPENED:
                self._open_stream(stream_id)
            elif stream is None:
                if kind == smux.DATA:
                    mux.consumed(stream_id, len(piece))
            elif kind == smux.DATA:
                stream.received(piece)
            elif kind == smux.ENDED:
                stream.ended()
            else:
                stream.writable()

        self.update_backpressure()
        self.flush()

    def connectionLost(self, reason: Failure) -> None:
        """Close all streams."""
        self.transport = None
        for stream in list(self.streams.values()):
            stream.lost(reason)
        if self._on_end is not None:
            self._on_end()

    def _open_stream(self, stream_id: int) -> None:
        protocol = self._build_protocol(self._address)
        if protocol is None:
            self.mux.reset(stream_id)
            return
        stream = self.streams[stream_id] = SmuxTransport(self, stream_id, protocol)
        protocol.makeConnection(stream)  # type: ignore[arg-type]  # implements enough of ITransport

    # --- IPushProducer: the session calls these -------------------------------------------------------------------

    def pauseProducing(self) -> None:
        """Pause all streams, because the KCP session's buffer is full."""
        for stream in list(self.streams.values()):
            stream.pause(True)

    def resumeProducing(self) -> None:
        """Resume all streams."""
        for stream in list(self.streams.values()):
            stream.pause(False)

    def stopProducing(self) -> None:
        """Do nothing, because ``connectionLost`` follows."""


class SmuxTransport:
    """The transport for one smux stream."""

    __slots__ = (
        "_buffered",
        "_closing",
        "_ended",
        "_pause_reasons",
        "_paused",
        "_producer",
        "_session",
        "_stream_id",
        "nodelay",
        "protocol",
    )

    def __init__(self, session: SmuxSession, stream_id: int, protocol: IProtocol) -> None:
        self.protocol: IProtocol | None = protocol
        self.nodelay = session.transport.nodelay
        self._session = session
        self._stream_id = stream_id
        self._producer: Any = None
        self._pause_reasons: frozenset[str] = frozenset()  # why the producer is paused
        self._paused = False  # whether reading is paused
        self._buffered: deque[bytes] = deque()
        self._ended = False  # the peer's FIN follows the buffered data
        self._closing = False

    # --- the session ----------------------------------------------------------------------------------------------

    def received(self, data: bytes) -> None:
        """Deliver data from the peer, or buffer it while reading is paused or earlier data is waiting."""
        if self._paused or self._buffered:
            self._buffered.append(data)
        else:
            self._deliver(data)

    def _deliver(self, data: bytes) -> None:
        self._session.mux.consumed(self._stream_id, len(data))
        if self.protocol is not None:
            self.protocol.dataReceived(data)

    def ended(self) -> None:
        """Handle the peer's FIN by closing both directions."""
        if self._buffered:
            self._ended = True  # deliver the buffered data first
            return
        self._session.mux.finish(self._stream_id)
        self.lost(DONE)

    def writable(self) -> None:
        """Resume writing now that the stream's window has opened."""
        self._set_pause_reason("window", paused=False)
        if self._closing:
            self._session.mux.finish(self._stream_id)

    def pause(self, paused: bool) -> None:
        """Pause the stream's producer if ``paused`` is true, and otherwise resume it.

        The session calls this when its send buffer fills up or drains.
        """
        self._set_pause_reason("session", paused)

    def lost(self, reason: Failure) -> None:
        """Remove the stream and notify its protocol. Later calls do nothing."""
        protocol = self.protocol
        self.protocol = None
        if protocol is None:
            return

        session = self._session
        session.streams.pop(self._stream_id, None)
        buffered = self._buffered
        self._buffered = deque()
        session.mux.consumed(self._stream_id, sum(map(len, buffered)))

        producer = self._producer
        self._producer = None
        try:
            if producer is not None:
                producer.stopProducing()
            protocol.connectionLost(reason)
        except Exception:  # noqa: BLE001 - a bug in one stream must not affect the others
            log.failure("unexpected error while closing a smux stream")
        session.update_backpressure()  # this stream's buffer may have paused the session

    def _set_pause_reason(self, reason: str, paused: bool) -> None:
        was_paused = bool(self._pause_reasons)
        if paused:
            self._pause_reasons |= {reason}
        else:
            self._pause_reasons -= {reason}

        if self._producer is not None and bool(self._pause_reasons) != was_paused:
            if paused:
                self._producer.pauseProducing()
            else:
                self._producer.resumeProducing()

    # --- ITransport, IConsumer, IPushProducer ---------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Send as much as the window allows, and queue the rest."""
        if self.protocol is None or self._closing:
            return
        waiting = self._session.mux.send(self._stream_id, data)
        self._session.flush()
        if waiting > STREAM_WAITING_BYTES_MAX:
            self._set_pause_reason("window", paused=True)

    def loseWriteConnection(self) -> None:
        """Send FIN after the queued data."""
        self._closing = True
        self._session.mux.finish(self._stream_id)
        self._session.flush()

    def loseConnection(self) -> None:
        """Send FIN. The stream ends when the peer closes it too, or on ``abortConnection``."""
        self.loseWriteConnection()

    def abortConnection(self) -> None:
        """Reset the stream after the current call returns."""
        self._closing = True
        session = self._session.transport
        if session is not None:
            session.call_soon(self._abort)

    def _abort(self) -> None:
        self._session.mux.reset(self._stream_id)
        self.lost(ABORTED)
        self._session.flush()

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        """Register a producer, to be paused while the send buffer of the stream or the session is full."""
        self._producer = producer

    def unregisterProducer(self) -> None:
        self._producer = None

    def pauseProducing(self) -> None:
        """Buffer incoming data, up to the stream's window."""
        self._paused = True

    def resumeProducing(self) -> None:
        """Resume delivery, starting with the buffered data."""
        if self._paused:
            self._paused = False
            session = self._session.transport
            if session is not None:
                session.call_soon(self._resume)

    def _resume(self) -> None:
        while self._buffered and not self._paused:
            self._deliver(self._buffered.popleft())
        if self._ended and not self._buffered:
            self.ended()
        self._session.update_backpressure()
        self._session.flush()

    def getPeer(self) -> IAddress:
        """Return the address from which the KCP session was opened."""
        peer: IAddress = self._session.transport.getPeer()
        return peer
