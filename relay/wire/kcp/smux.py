"""The smux stream multiplexer (versions 1 and 2), with flow control, keep-alive and half-close. Does no I/O.

::

    offset 0   version  u8    1 or 2; both sides use the same
           1   command  u8    0 SYN, 1 FIN, 2 PSH, 3 NOP, 4 UPD (version 2)
           2   length   u16   bytes that follow
           4   stream   u32   3, 5, 7 … opened by the client, 2, 4, 6 … by the server; 0 in NOP
           8   data           of UPD: consumed u32, window u32

Integers are little-endian. Source: xtaci/smux ``frame.go``, ``session.go``, ``stream.go``.

In version 2, each stream may carry up to ``window`` bytes that the receiver has not consumed yet. The window starts at
262,144 bytes, and a UPD frame changes it. Version 1 has no per-stream flow control, so the caller must stop reading
from the connection when ``held_bytes`` grows too large. FIN ends one direction, and a stream is removed once both have
ended.

``Smux.input`` returns events as ``(type, stream, data)`` tuples. After processing the data, call ``Smux.consumed``.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

from relay.errors import RemoteProtocolError
from relay.wire.kcp.segment import MASK

SYN: Final = 0
FIN: Final = 1
PSH: Final = 2
NOP: Final = 3
UPD: Final = 4

OPENED: Final = "opened"
DATA: Final = "data"
ENDED: Final = "ended"
WRITABLE: Final = "writable"

HEADER_BYTES: Final = 8
FRAME_BYTES_MAX: Final = 32_768
"""The maximum payload of outgoing frames. This is smux's default, so all receivers accept it."""
PEER_WINDOW_START: Final = 262_144
WINDOW_BYTES: Final = 1_048_576
"""The window advertised in version 2. smux's default of 64 KiB would allow only 1.3 MB/s with a 50 ms round trip."""
STREAMS_MAX: Final = 4096
"""The default limit on concurrent streams, beyond which the peer cannot open more."""
KEEPALIVE_S: Final = 10
SILENCE_S: Final = 30

_HEADER: Final = Struct("<BBHI")
_UPDATE: Final = Struct("<BBHIII")

Event = tuple[str, int, bytes]


class _Stream:
    """The state of one stream.

    ``sent`` and ``peer_consumed`` count outgoing bytes. ``received`` and ``consumed`` count incoming bytes.
    """

    __slots__ = (
        "consumed",
        "is_fin_pending",
        "local_ended",
        "peer_consumed",
        "peer_window",
        "received",
        "remote_ended",
        "reported",
        "sent",
        "waiting",
        "waiting_bytes",
    )

    def __init__(self) -> None:
        self.sent = 0
        self.peer_consumed = 0
        self.peer_window = PEER_WINDOW_START
        self.received = 0
        self.consumed = 0
        self.reported = -1
        self.waiting: list[bytes] = []
        self.waiting_bytes = 0
        self.local_ended = False
        self.remote_ended = False
        self.is_fin_pending = False


class Smux:
    """One end of an smux session. Call ``keep_alive`` every ``KEEPALIVE_S`` so that the peer does not time out.

    Attributes:
        output: Bytes to send. The caller writes them and clears the list.
        held_bytes: Bytes delivered but not yet consumed, across all streams.
        heard: Set on any input. The caller clears it to detect idle sessions.
    """

    __slots__ = (
        "_is_client",
        "_last_stream_id",
        "_partial_frame",
        "_version",
        "heard",
        "held_bytes",
        "output",
        "streams",
        "streams_max",
    )

    def __init__(self, client: bool, version: int, streams_max: int = STREAMS_MAX) -> None:
        assert version in (1, 2)
        self.streams: dict[int, _Stream] = {}
        self.streams_max = streams_max
        self.output: list[bytes] = []
        self.held_bytes = 0
        self.heard = False
        self._is_client = client
        self._version = version
        self._last_stream_id = 1 if client else 0
        self._partial_frame = b""

    # --- in -------------------------------------------------------------------------------------------------------

    def input(self, data: bytes) -> list[Event]:
        """Return the events that ``data`` completes. Raises ``RemoteProtocolError``, which ends the session."""
        events: list[Event] = []
        self.heard = True
        if self._partial_frame:
            data = self._partial_frame + data

        offset = 0
        size = len(data)
        while offset + HEADER_BYTES <= size:
            version, command, length, sid = _HEADER.unpack_from(data, offset)
            if version != self._version:
                raise RemoteProtocolError(f"smux version {version}, expected {self._version}")
            if command > UPD or (command == UPD and (version != 2 or length != 8)):
                raise RemoteProtocolError(f"the smux command {command} of {length} bytes in version {version}")
            if command not in (PSH, UPD) and length:
                raise RemoteProtocolError(f"the smux command {command} with data")

            end = offset + HEADER_BYTES + length
            if end > size:
                break
            self._handle_frame(command, sid, data, offset + HEADER_BYTES, end, events)
            offset = end
        self._partial_frame = data[offset:]
        return events

    def _handle_frame(self, command: int, sid: int, data: bytes, start: int, end: int, events: list[Event]) -> None:
        stream = self.streams.get(sid)
        if command == SYN:
            if stream is None:
                self._accept(sid, events)
        elif stream is None:
            return  # The stream is closed or was never opened. smux also ignores such frames.
        elif command == PSH:
            self._handle_data(stream, sid, data[start:end], events)
        elif command == FIN:
            if not stream.remote_ended:
                stream.remote_ended = True
                events.append((ENDED, sid, b""))
                self._remove_if_ended(sid, stream)
        elif command == UPD:
            stream.peer_consumed = int.from_bytes(data[start : start + 4], "little")
            stream.peer_window = int.from_bytes(data[start + 4 : end], "little")
            if stream.waiting or stream.is_fin_pending:
                self._flush_stream(sid, stream)
                if not stream.waiting and sid in self.streams:
                    events.append((WRITABLE, sid, b""))

    def _accept(self, sid: int, events: list[Event]) -> None:
        if sid & 1 == self._is_client or not sid:
            raise RemoteProtocolError(f"a stream with the number {sid} is not the peer's to open")
        if len(self.streams) >= self.streams_max:
            # Reject the stream by ending it immediately.
            self.output.append(_HEADER.pack(self._version, FIN, 0, sid))
            return
        self.streams[sid] = _Stream()
        events.append((OPENED, sid, b""))

    def _handle_data(self, stream: _Stream, sid: int, data: bytes, events: list[Event]) -> None:
        if stream.remote_ended or not data:
            return
        stream.received += len(data)
        if self._version == 2:
            unconsumed = stream.received - stream.consumed
            # Until it receives our window, the peer may use the initial one.
            if unconsumed > max(WINDOW_BYTES, PEER_WINDOW_START) + FRAME_BYTES_MAX:
                raise RemoteProtocolError("a stream sent more than its window")
        self.held_bytes += len(data)
        events.append((DATA, sid, data))

    def consumed(self, sid: int, count: int) -> None:
        """Report that ``count`` bytes of a stream were consumed, so that the peer may send more."""
        self.held_bytes -= count
        stream = self.streams.get(sid)
        if stream is None:
            return
        stream.consumed += count
        if self._version == 2 and not stream.remote_ended:
            if stream.reported < 0 or stream.consumed - stream.reported >= WINDOW_BYTES // 2:
                stream.reported = stream.consumed
                self.output.append(_UPDATE.pack(2, UPD, 8, sid, stream.consumed & MASK, WINDOW_BYTES))

    # --- out ------------------------------------------------------------------------------------------------------

    def open(self) -> int:
        """Open a stream and return its ID."""
        self._last_stream_id += 2
        sid = self._last_stream_id
        self.streams[sid] = _Stream()
        self.output.append(_HEADER.pack(self._version, SYN, 0, sid))
        return sid

    def send(self, sid: int, data: bytes) -> int:
        """Send as much of ``data`` as the window allows and queue the rest. Return the number of queued bytes."""
        stream = self.streams.get(sid)
        if stream is None or stream.local_ended or stream.is_fin_pending or not data:
            return 0
        stream.waiting.append(data)
        stream.waiting_bytes += len(data)
        self._flush_stream(sid, stream)
        return stream.waiting_bytes

    def finish(self, sid: int) -> None:
        """Half-close a stream after its queued data has been sent."""
        stream = self.streams.get(sid)
        if stream is not None and not stream.local_ended:
            stream.is_fin_pending = True
            self._flush_stream(sid, stream)

    def reset(self, sid: int) -> None:
        """Abort a stream, discarding queued data and ignoring further input."""
        stream = self.streams.pop(sid, None)
        if stream is not None and not stream.local_ended:
            self.output.append(_HEADER.pack(self._version, FIN, 0, sid))

    def keep_alive(self) -> None:
        """Send a keep-alive (NOP) frame."""
        self.output.append(_HEADER.pack(self._version, NOP, 0, 0))

    def _flush_stream(self, sid: int, stream: _Stream) -> None:
        """Send as much queued data as the window allows."""
        version = self._version
        output = self.output
        waiting = stream.waiting
        sendable = stream.waiting_bytes
        if version == 2:
            # Wire counters wrap at 32 bits, but the amount in flight is always smaller.
            in_flight = (stream.sent - stream.peer_consumed) & MASK
            sendable = min(sendable, stream.peer_window - in_flight)

        if sendable > 0:
            data = waiting[0] if len(waiting) == 1 else b"".join(waiting)
            for start in range(0, sendable, FRAME_BYTES_MAX):
                piece = data[start : min(start + FRAME_BYTES_MAX, sendable)]
                output.append(_HEADER.pack(version, PSH, len(piece), sid))
                output.append(piece)
            stream.sent += sendable
            stream.waiting_bytes -= sendable
            stream.waiting = [data[sendable:]] if stream.waiting_bytes else []

        if stream.is_fin_pending and not stream.waiting_bytes:
            stream.is_fin_pending = False
            stream.local_ended = True
            output.append(_HEADER.pack(version, FIN, 0, sid))
            self._remove_if_ended(sid, stream)

    def _remove_if_ended(self, sid: int, stream: _Stream) -> None:
        if stream.local_ended and stream.remote_ended:
            self.streams.pop(sid, None)
