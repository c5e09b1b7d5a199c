"""The stream multiplexer of a tunnel connection (carrier).

Only one side opens streams. For a tunnel, that side is the node. For a port that is forwarded between two clients, it
is the client that started the connection.

While the connection is writable, data is sent immediately. Otherwise the streams wait in the queue ``turns``, and then
send one frame each in round-robin order. A small write, such as a keystroke, is therefore delayed by at most one frame
per busy stream.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

import msgspec

from relay.errors import Full, RemoteProtocolError
from relay.wire.tunnels import frames
from relay.wire.tunnels.frames import DATA, HEAD, NUMBER, PAYLOAD_BYTES_MAX, WINDOW_BYTES, StreamOpenInfo
from relay.wire.tunnels.messages import FlowWindows
from relay.wire.tunnels.resumable_pipe import ResumablePipe, Soon
from relay.wire.tunnels.stream import Sink, Stream

CONFIRM_BYTES: Final = 131_072
"""An acknowledgement is sent whenever this many bytes have arrived since the previous one."""
CONTROL_BYTES_MAX: Final = 4_194_304
"""How many bytes of control frames may be buffered in addition to the limit on data.

If more accumulate, the peer is not reading, and it is disconnected.
"""
ROUND_TRIPS: Final = 2
"""A stream's flow-control window grows if half of the window is used within this many round trips."""
ROUND_TRIP_S_MIN: Final = 0.004
"""A shorter round trip counts as this long when a window grows.

On a local network, credit is delayed by the work at both ends, which the round trip of an idle connection leaves out.
"""
ROUND_TRIP_KEPT_S: Final = 10.0
"""The period over which the minimum round-trip time is taken.

The round-trip time decides when a window grows. The minimum is used because longer samples include time spent in
queues, and a larger window would only make those queues longer.
"""
IDS: Final = 2**32 - 1
HEAD_BYTES: Final = HEAD.size

PING_S: Final = 5.0
SILENCE_S: Final = 15.0
"""The I/O layer drops a connection that has received no data for this long. It calls ``ping`` every ``PING_S``."""
UNSENT_BYTES_MAX: Final = 131_072
"""The limit on unsent data in the kernel (TCP_NOTSENT_LOWAT).

The limit is low because data in the kernel is sent in order, so it delays the frames of all other streams.
"""


class StreamAcceptor(Protocol):
    """Handles what the peer initiates: new streams, datagrams and shutdown."""

    def opened(self, stream: Stream, opening: StreamOpenInfo) -> None:
        """Handle a new stream. Either attach a ``Sink`` to receive its data, or reset the stream."""

    def datagram(self, number: int, flow: int, data: bytes) -> None:
        """Handle a datagram for tunnel ``number``."""

    def left(self, why: str) -> None:
        """Handle the peer closing the carrier and all its streams."""


class Mux:
    """Multiplexes streams and datagrams over a connection that can be replaced without losing data.

    ``now`` must return seconds with sub-millisecond resolution.

    Attributes:
        received: The total bytes received, which is reported to the peer on reconnect.
        heard_at: When data last arrived.
    """

    def __init__(self, listening: StreamAcceptor, windows: FlowWindows, now: Callable[[], float], soon: Soon) -> None:
        self._unacked_bytes_max = max(2 * windows.stream_bytes_max, 4 * CONFIRM_BYTES)
        self.pipe = ResumablePipe(soon, self._unacked_bytes_max)
        self.streams: dict[int, Stream] = {}
        self.turns: dict[Stream, None] = {}
        self.received = 0
        self.round_trip_s = 0.0
        self.heard_at = now()
        self.over = False
        self._acceptor = listening
        self._windows = windows
        self._now = now
        self._growth_budget = windows.carrier_bytes_max
        self._last_id = 0
        self._last_ack_sent = 0
        self._pinged_at: float | None = None
        self._round_trip_expires_at = -1.0
        self._is_pumping = False
        self._partial_frame = b""
        self._data_stream_id = self._data_bytes_left = 0
        """The stream ID of a partly received DATA frame. Such a frame's payload is delivered as it arrives."""
        self._pieces: list[memoryview] = []
        """The data for that stream that the current call of ``receive`` has not yet delivered."""

    def attach(self, write: Callable[[bytes], object], received: int) -> None:
        """Attach a new connection. ``received`` is the number of bytes that the peer has received so far.

        Raises ``RemoteProtocolError``.
        """
        self.pipe.attach(write, received)
        self.heard_at = self._now()
        self._round_trip_expires_at = -1.0
        if self._pinged_at is not None:
            self._pinged_at = self.heard_at  # exclude the outage from the round trip
        self.ping()
        self.pump()

    def writable(self, yes: bool) -> None:
        """Record whether the connection can accept more data."""
        self.pipe.writable(yes)
        self.pump()

    def open(self, opening: StreamOpenInfo, sink: Sink) -> Stream:
        """Open a stream. Raises ``Full`` at the stream limit, or if the carrier is closed or congested."""
        if len(self.streams) >= self._windows.streams_max:
            raise Full(f"the client has {len(self.streams)} connections, its limit (tunnels.streams_max)")
        if self.over or self.pipe.kept_bytes > self._unacked_bytes_max + CONTROL_BYTES_MAX // 2:
            raise Full("the tunnel's client is not accepting connections; try again later")

        self._last_id = self._last_id % IDS + 1
        while self._last_id in self.streams:
            self._last_id = self._last_id % IDS + 1

        stream = self.streams[self._last_id] = Stream(self, self._last_id, sink)
        payload = frames.write_opening(opening)
        self.pipe.put(HEAD.pack(frames.OPEN, stream.id, len(payload)), payload)
        return stream

    def datagram(self, number: int, flow: int, data: bytes) -> bool:
        """Send a datagram. Return False if it was dropped because it is too large or would have to wait."""
        if not self.pipe.ready or NUMBER.size + len(data) > PAYLOAD_BYTES_MAX:
            return False
        self.pipe.put(HEAD.pack(frames.DATAGRAM, flow, NUMBER.size + len(data)) + NUMBER.pack(number), data)
        return True

    def ping(self) -> None:
        """Send a keep-alive, and measure the round trip."""
        self._send_ack()
        self._measure_round_trip()

    def close(self, why: str, tell: bool = True) -> None:
        """Close all streams permanently, optionally notifying the peer if it is connected."""
        if self.over:
            return
        self.over = True
        if tell:
            text = why.encode()[: frames.WHY_BYTES_MAX]
            self.pipe.put(HEAD.pack(frames.BYE, 0, len(text)), text)
            self.pipe.flush()
        self.pipe.detach()
        for stream in list(self.streams.values()):
            stream.abandon(why)
        del self._acceptor  # It usually owns this object. No further frame is handled.

    def receive(self, *chunks: bytes) -> None:
        """Process received bytes. Raises ``RemoteProtocolError``, after which the carrier is unusable."""
        self.heard_at = self._now()
        for chunk in chunks:
            self._read_frames(chunk)
        if self._pieces:
            self._deliver_pieces()

        if self.received - self._last_ack_sent >= CONFIRM_BYTES:
            self._send_ack()
        if self.pipe.kept_bytes > self._unacked_bytes_max + CONTROL_BYTES_MAX:
            raise RemoteProtocolError("the peer keeps sending requests without acknowledging the replies")
        # Acknowledgements can be forged, so they do not show that the connection's buffer is draining.
        if self.pipe.surplus_bytes > CONTROL_BYTES_MAX:
            raise RemoteProtocolError("the peer keeps sending requests without reading the replies")

    # --- for streams ------------------------------------------------------------------------------------------------

    def pump(self) -> None:
        """Send the streams' queued data until the connection can accept no more."""
        if self._is_pumping:
            return
        self._is_pumping = True
        try:
            while self.turns and self.pipe.ready:
                stream = next(iter(self.turns))
                del self.turns[stream]
                stream.send_some()
        finally:
            self._is_pumping = False

    def growth(self, window: int, since: float) -> tuple[int, float]:
        """Return the number of bytes by which a stream's window should grow, and the current time.

        A stream calls this each time it has consumed half of its ``window``. ``since`` is the time that its previous
        call returned, so it shows how quickly that half was consumed.
        """
        now = self._now()
        increase = min(window, self._windows.stream_bytes_max - window, self._growth_budget)
        if increase <= 0:
            return 0, now
        self._measure_round_trip()
        if now - since >= ROUND_TRIPS * max(self.round_trip_s, ROUND_TRIP_S_MIN):
            return 0, now
        self._growth_budget -= increase
        return increase, now

    def forget(self, stream: Stream) -> None:
        """Remove a finished stream. If its window had grown, the extra bytes become available to other streams."""
        del self.streams[stream.id]
        self._growth_budget += stream.window - WINDOW_BYTES

    def _read_frames(self, data: bytes) -> None:
        self.received += len(data)
        if self._partial_frame:
            data = self._partial_frame + data
            self._partial_frame = b""

        offset = 0
        size = len(data)
        while offset < size and not self.over:
            if self._data_bytes_left:
                piece = memoryview(data)[offset : offset + self._data_bytes_left]
                offset += len(piece)
                self._data_bytes_left -= len(piece)
                self._pieces.append(piece)
                continue

            if size - offset < HEAD_BYTES:
                break
            kind, stream_id, value = HEAD.unpack_from(data, offset)
            if self._pieces and not (kind == DATA and self._may_join(stream_id)):
                self._deliver_pieces()
                if self.over:
                    break
            header_end = offset + HEAD_BYTES
            has_payload = kind <= frames.BYE
            if has_payload and value > PAYLOAD_BYTES_MAX:
                raise RemoteProtocolError(f"a frame of {value} bytes; at most {PAYLOAD_BYTES_MAX} are allowed")
            if kind == DATA:
                offset = header_end
                self._data_stream_id = stream_id
                self._data_bytes_left = value
            elif not has_payload:
                offset = header_end
                self._handle_control_frame(kind, stream_id, value)
            elif header_end + value <= size:
                offset = header_end + value
                self._handle_payload_frame(kind, stream_id, data[header_end:offset])
            else:
                break
        self._partial_frame = data[offset:]

    def _may_join(self, stream_id: int) -> bool:
        """Return whether a DATA frame may be delivered together with the data before it, which saves the sink a write.

        A sink can pause only between deliveries, so it gets one frame at a time until it has proved to be fast. From
        then on, the deliveries grow with its window, and never exceed a quarter of that.
        """
        stream = self.streams.get(stream_id)
        if stream is None or stream_id != self._data_stream_id:
            return False
        return len(self._pieces) < stream.window // WINDOW_BYTES

    def _deliver_pieces(self) -> None:
        data = b"".join(self._pieces)
        self._pieces.clear()
        stream = self.streams.get(self._data_stream_id)
        if stream is not None:
            stream.take(data)

    def _handle_control_frame(self, kind: int, stream_id: int, value: int) -> None:
        if kind in (frames.END, frames.CLOSE, frames.CREDIT):
            stream = self.streams.get(stream_id)
            if stream is not None and kind == frames.CREDIT:
                stream.take_credit(value)
            elif stream is not None:
                stream.take_last(kind)
        elif kind == frames.RECEIVED:
            self.pipe.confirm(stream_id << 32 | value)
            self.pump()
        elif kind == frames.PING:
            self.pipe.put(HEAD.pack(frames.PONG, 0, 0))
        elif kind != frames.PONG:
            raise RemoteProtocolError(f"a frame of the unknown kind {kind}")
        elif self._pinged_at is not None:
            sample_s = self.heard_at - self._pinged_at
            self._pinged_at = None
            if sample_s < self.round_trip_s or self.heard_at > self._round_trip_expires_at:
                self.round_trip_s = sample_s
                self._round_trip_expires_at = self.heard_at + ROUND_TRIP_KEPT_S

    def _handle_payload_frame(self, kind: int, stream_id: int, payload: bytes) -> None:
        if kind == frames.OPEN:
            self._accept_stream(stream_id, payload)
        elif kind == frames.RESET:
            if stream_id in self.streams:
                self.streams[stream_id].finish(_decode_reason(payload))
        elif kind == frames.DATAGRAM and len(payload) >= NUMBER.size:
            (tunnel_number,) = NUMBER.unpack_from(payload)
            self._acceptor.datagram(tunnel_number, stream_id, payload[NUMBER.size :])
        elif kind == frames.BYE:
            acceptor = self._acceptor
            self.close(_decode_reason(payload), tell=False)
            acceptor.left(_decode_reason(payload))
        else:
            raise RemoteProtocolError("a frame that cannot be read")

    def _accept_stream(self, stream_id: int, payload: bytes) -> None:
        try:
            opening = frames.read_opening(payload)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise RemoteProtocolError(f"the opening of a stream cannot be read: {error}") from None
        if stream_id in self.streams:
            raise RemoteProtocolError("a stream is opened twice")

        stream = self.streams[stream_id] = Stream(self, stream_id)
        # Allow twice the limit, because streams that the opener has closed may still be draining here.
        if len(self.streams) > 2 * self._windows.streams_max:
            stream.reset("too many connections at once")
        else:
            self._acceptor.opened(stream, opening)

    def _send_ack(self) -> None:
        self._last_ack_sent = self.received
        self.pipe.put(HEAD.pack(frames.RECEIVED, self.received >> 32, self.received & IDS))

    def _measure_round_trip(self) -> None:
        if self._pinged_at is None:
            self._pinged_at = self._now()
            self.pipe.put(HEAD.pack(frames.PING, 0, 0))


def _decode_reason(payload: bytes) -> str:
    """Decode the peer's close reason. The result is never empty."""
    return payload[: frames.WHY_BYTES_MAX].decode("utf-8", "replace") or "the other side gave no reason"
