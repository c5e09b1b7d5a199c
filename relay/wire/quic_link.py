"""Maps relay's protocol onto one QUIC connection, for both client and server. Does no I/O.

    stream 0          The session stream. It carries relay's protocol in binary or JSON form, as TCP would.
    unidirectional    Each stream carries one binary frame with the ``independent`` flag and no length prefix.
    DATAGRAM          A sequence number (2 bytes), a key (2 bytes) and one frame with the ``unreliable`` flag. The key
                      is non-zero if the frame also has the ``latest`` flag. The receiver drops such a frame if it has
                      already received a newer one with the same key.

Independent and unreliable frames are called *out of band*, because they normally bypass the session stream. An
unreliable frame that does not fit in a packet is sent on a unidirectional stream. If no such stream can be opened, or a
frame exceeds the peer's limit for one, the frame is sent on the session stream. Whichever route it takes, an
out-of-band frame is not included in the frame count that is used to resume the session.

See ``docs/reference/transport-protocols.md``.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from struct import Struct
from typing import Any, Final, Protocol

from aioquic.quic import events

from relay.errors import RemoteProtocolError
from relay.wire import kinds
from relay.wire.binary import LENGTH_BYTES, decode_frame
from relay.wire.latest_filter import LatestFilter
from relay.wire.message import Message, is_loose
from relay.wire.quic_connection import SESSION_STREAM, BoundedConnection

APART: Final = kinds.UNRELIABLE | kinds.INDEPENDENT
"""Flags of messages that travel out of band, outside the session stream."""
DATAGRAM_HEAD: Final = Struct(">HH")
DATAGRAMS_WAITING_MAX: Final = 256
"""How many unreliable frames may wait for space in the congestion window. Beyond that, the oldest is dropped."""
KEYS_MAX: Final = 1024
"""How many keys of frames with the ``latest`` flag the receiver remembers. The oldest key is evicted first."""
FLAGS_AT: Final = 2
"""The offset of a frame's two flag bytes."""
NO_ERROR: Final = 0
PROTOCOL_ERROR: Final = 1
"""The application error code for closing a connection whose peer violated the protocol."""


class Sink(Protocol):
    """Receives the data and events of a ``QuicLink``."""

    def received(self, data: bytes) -> None:
        """Handle bytes from the session stream."""

    def apart(self, message: Message) -> None:
        """Handle an out-of-band message."""

    def confirmed(self, resumed: bool, early: bool) -> None:
        """Handle completion of the handshake. ``early`` is True if 0-RTT data was accepted."""

    def ended(self, reason: str, clean: bool) -> None:
        """Handle the end of the connection or of the session stream."""

    def named(self, connection_id: bytes, yes: bool) -> None:
        """Handle a local connection ID that was issued (``yes`` is True) or retired (``yes`` is False)."""


class QuicLink:
    """Sends and receives a session's stream and out-of-band messages over a QUIC connection.

    ``dropped`` counts the unreliable and independent frames that were not sent.
    """

    __slots__ = ("_datagram_number", "_latest", "_partial_frames", "_sink", "connection", "dropped")

    def __init__(self, connection: BoundedConnection, sink: Sink) -> None:
        self.connection = connection
        self.dropped = 0
        self._sink = sink
        self._latest = LatestFilter(KEYS_MAX)
        self._datagram_number = 0
        self._partial_frames: dict[int, bytes] = {}

    # --- in ---------------------------------------------------------------------------------------------------------

    def take(self) -> None:
        """Dispatch the connection's pending events to the sink."""
        connection = self.connection
        sink = self._sink
        while (event := connection.next_event()) is not None:
            kind = type(event)
            # Fast path: almost all events are of these two types.
            if kind is events.StreamDataReceived:
                self._handle_stream_data(event)
            elif kind is events.DatagramFrameReceived:
                self._handle_datagram(event.data)  # type: ignore[attr-defined]  # by its type
            elif isinstance(event, events.StreamReset) and event.stream_id != SESSION_STREAM:
                # The peer may now open another stream, so nothing else would bound these.
                self._partial_frames.pop(event.stream_id, None)
            else:
                _EVENT_HANDLERS.get(kind, _ignore_event)(sink, event)

        if connection.over:
            # aioquic reports the close only after the closing period.
            sink.ended(*connection.outcome)

    def _handle_stream_data(self, event: Any) -> None:
        stream = event.stream_id
        if stream == SESSION_STREAM:
            if event.data:
                self._sink.received(event.data)
            if event.end_stream:
                self._sink.ended("the peer ended the session's stream", True)
            return

        frame = self._partial_frames.pop(stream, b"") + event.data
        if not event.end_stream:
            self._partial_frames[stream] = frame  # bounded by the stream's window
        elif frame:
            self._receive_out_of_band(frame)

    def _handle_datagram(self, data: bytes) -> None:
        if len(data) < DATAGRAM_HEAD.size:
            self.fail("a DATAGRAM frame is too short for its header")
            return
        number, key = DATAGRAM_HEAD.unpack_from(data)
        if not self._latest.accept(key or None, number):
            return
        self._receive_out_of_band(data[DATAGRAM_HEAD.size :])

    def _receive_out_of_band(self, frame: bytes) -> None:
        try:
            message = decode_frame(frame)
        except RemoteProtocolError as error:
            self.fail(str(error))
            return
        if not is_loose(message, APART):
            self.fail("a session frame arrived outside the session's stream")
            return
        self._sink.apart(message)

    # --- out --------------------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Send on the session's stream."""
        if data and not self.connection.over:
            self.connection.send_stream_data(SESSION_STREAM, data)

    def send_apart(self, frame: bytes, key: str | None) -> None:
        """Send a length-prefixed frame out of band.

        An unreliable frame supersedes earlier frames with the same ``key``.
        """
        connection = self.connection
        if connection.over:
            self.dropped += 1
            return

        size = len(frame) - LENGTH_BYTES
        flags = int.from_bytes(frame[LENGTH_BYTES + FLAGS_AT : LENGTH_BYTES + FLAGS_AT + 2])
        if flags & kinds.UNRELIABLE and size + DATAGRAM_HEAD.size <= connection.datagram_bytes_max:
            waiting = connection.waiting_datagrams
            if len(waiting) >= DATAGRAMS_WAITING_MAX:
                waiting.popleft()
                self.dropped += 1
            self._datagram_number = (self._datagram_number + 1) & 0xFFFF
            key_hash = 0 if key is None else zlib.crc32(key.encode()) % 0xFFFF + 1
            header = DATAGRAM_HEAD.pack(self._datagram_number, key_hash)
            connection.send_datagram_frame(header + frame[LENGTH_BYTES:])
        elif size <= connection.stream_bytes_max and connection.may_open():
            stream = connection.get_next_available_stream_id(is_unidirectional=True)
            connection.send_stream_data(stream, frame[LENGTH_BYTES:], end_stream=True)
        else:
            connection.send_stream_data(SESSION_STREAM, frame)

    def finish(self) -> None:
        """End the session stream, if the peer has opened it."""
        if not self.connection.over and self.connection.in_session:
            self.connection.send_stream_data(SESSION_STREAM, b"", end_stream=True)

    def close(self, code: int = NO_ERROR, reason: str = "") -> None:
        """Close the connection. The peer is notified in the next datagrams that are sent."""
        self.connection.close(error_code=code, reason_phrase=reason)

    def fail(self, reason: str) -> None:
        """Close the connection because the peer violated the protocol."""
        self.close(PROTOCOL_ERROR, reason)
        self._sink.ended(reason, False)


def first_frame_bytes(data: bytes) -> int:
    """Return the size of the first frame or line of a session stream, including the preface.

    Return 0 if the size is not known yet. Also return 0 if the stream is not relay's own protocol, because other
    protocols are not allowed to send early (0-RTT) data.
    """
    if data[:1] == kinds.PREFACE[:1]:
        start = len(kinds.PREFACE)
        if len(data) < start + LENGTH_BYTES:
            return 0
        return start + LENGTH_BYTES + int.from_bytes(data[start : start + LENGTH_BYTES])
    if data[:1] == b"{":
        return data.find(b"\n") + 1
    return 0


def _ignore_event(sink: Sink, event: Any) -> None:
    """Ignore an event, such as PingAcknowledged."""


def _handle_reset(sink: Sink, event: Any) -> None:
    if event.stream_id == SESSION_STREAM:
        sink.ended("the peer reset the session's stream", False)


_EVENT_HANDLERS: Final[dict[type, Callable[[Sink, Any], None]]] = {
    events.HandshakeCompleted: lambda sink, event: sink.confirmed(event.session_resumed, event.early_data_accepted),
    events.StreamReset: _handle_reset,
    events.StopSendingReceived: _handle_reset,
    events.ConnectionIdIssued: lambda sink, event: sink.named(event.connection_id, True),
    events.ConnectionIdRetired: lambda sink, event: sink.named(event.connection_id, False),
}
