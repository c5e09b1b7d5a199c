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
        self._confirmed = 0
        self._pinged_at: float | None = None
        self._round_trip_until = -1.0
        self._pumping = False
        self._partial = b""
        self._data_id = self._data_left = 0
        """The stream ID of a partly received DATA frame. Such a frame's payload is delivered as it arrives."""

    def attach(self, write: Callable[[bytes], object], received: int) -> None:
        """Attach a new connection. ``received`` is the number of bytes that the peer has received so far.

        Raises ``RemoteProtocolError``.
        """
        self.pipe.attach(write, received)
        self.heard_at, self._round_trip_until = self._now(), -1.0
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
        self._confirm()
        self._measure()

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

    def receive(self, data: bytes) -> None:
        """Process received bytes. Raises ``RemoteProtocolError``, after which the carrier is unusable."""
        self.received += len(data)
        self.heard_at = self._now()
        if self._partial:
            data, self._partial = self._partial + data, b""
        at, size = 0, len(data)
        while at < size and not self.over:
            if self._data_left:
                piece = data[at : at + self._data_left]
                at += len(piece)
                self._data_left -= len(piece)
                stream = self.streams.get(self._data_id)
                if stream is not None:
                    stream.take(piece)
                continue
            if size - at < HEAD_BYTES:
                break
            kind, id_, value = HEAD.unpack_from(data, at)
            end = at + HEAD_BYTES
            if kind <= frames.BYE and value > PAYLOAD_BYTES_MAX:
                raise RemoteProtocolError(f"a frame of {value} bytes; at most {PAYLOAD_BYTES_MAX} are allowed")
            if kind == DATA:
                at, self._data_id, self._data_left = end, id_, value
            elif kind > frames.BYE:
                at = end
                self._control(kind, id_, value)
            elif end + value <= size:
                at = end + value
                self._payload(kind, id_, data[end:at])
            else:
                break
        self._partial = data[at:]
        if self.received - self._confirmed >= CONFIRM_BYTES:
            self._confirm()
        if self.pipe.kept_bytes > self._unacked_bytes_max + CONTROL_BYTES_MAX:
            raise RemoteProtocolError("the peer keeps sending requests without acknowledging the replies")
        # Acknowledgements can be forged, so they do not show that the connection's buffer is draining.
        if self.pipe.surplus_bytes > CONTROL_BYTES_MAX:
            raise RemoteProtocolError("the peer keeps sending requests without reading the replies")

    # --- for streams ------------------------------------------------------------------------------------------------

    def pump(self) -> None:
        """Send the streams' queued data until the connection can accept no more."""
        if self._pumping:
            return
        self._pumping = True
        try:
            while self.turns and self.pipe.ready:
                stream = next(iter(self.turns))
                del self.turns[stream]
                stream.send_some()
        finally:
            self._pumping = False

    def growth(self, window: int, since: float) -> tuple[int, float]:
        """Return the number of bytes by which a stream's window should grow, and the current time.

        A stream calls this each time it has consumed half of its ``window``. ``since`` is the time that its previous
        call returned, so it shows how quickly that half was consumed.
        """
        now = self._now()
        more = min(window, self._windows.stream_bytes_max - window, self._growth_budget)
        if more <= 0:
            return 0, now
        self._measure()
        if now - since >= ROUND_TRIPS * self.round_trip_s:
            return 0, now
        self._growth_budget -= more
        return more, now

    def forget(self, stream: Stream) -> None:
        """Remove a finished stream. If its window had grown, the extra bytes become available to other streams."""
        del self.streams[stream.id]
        self._growth_budget += stream.window - WINDOW_BYTES

    def _control(self, kind: int, id_: int, value: int) -> None:
        if kind in (frames.END, frames.CLOSE, frames.CREDIT):
            stream = self.streams.get(id_)
            if stream is not None and kind == frames.CREDIT:
                stream.take_credit(value)
            elif stream is not None:
                stream.take_last(kind)
        elif kind == frames.RECEIVED:
            self.pipe.confirm(id_ << 32 | value)
            self.pump()
        elif kind == frames.PING:
            self.pipe.put(HEAD.pack(frames.PONG, 0, 0))
        elif kind != frames.PONG:
            raise RemoteProtocolError(f"a frame of the unknown kind {kind}")
        elif self._pinged_at is not None:
            took_s, self._pinged_at = self.heard_at - self._pinged_at, None
            if took_s < self.round_trip_s or self.heard_at > self._round_trip_until:
                self.round_trip_s, self._round_trip_until = took_s, self.heard_at + ROUND_TRIP_KEPT_S

    def _payload(self, kind: int, id_: int, payload: bytes) -> None:
        if kind == frames.OPEN:
            self._opened(id_, payload)
        elif kind == frames.RESET:
            if id_ in self.streams:
                self.streams[id_].finish(_text(payload))
        elif kind == frames.DATAGRAM and len(payload) >= NUMBER.size:
            self._acceptor.datagram(NUMBER.unpack_from(payload)[0], id_, payload[NUMBER.size :])
        elif kind == frames.BYE:
            self.close(_text(payload), tell=False)
            self._acceptor.left(_text(payload))
        else:
            raise RemoteProtocolError("a frame that cannot be read")

    def _opened(self, id_: int, payload: bytes) -> None:
        try:
            opening = frames.read_opening(payload)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise RemoteProtocolError(f"the opening of a stream cannot be read: {error}") from None
        if id_ in self.streams:
            raise RemoteProtocolError("a stream is opened twice")
        stream = self.streams[id_] = Stream(self, id_)
        # Allow twice the limit, because streams that the opener has closed may still be draining here.
        if len(self.streams) > 2 * self._windows.streams_max:
            stream.reset("too many connections at once")
        else:
            self._acceptor.opened(stream, opening)

    def _confirm(self) -> None:
        self._confirmed = self.received
        self.pipe.put(HEAD.pack(frames.RECEIVED, self.received >> 32, self.received & IDS))

    def _measure(self) -> None:
        if self._pinged_at is None:
            self._pinged_at = self._now()
            self.pipe.put(HEAD.pack(frames.PING, 0, 0))


def _text(payload: bytes) -> str:
    """Decode the peer's close reason. The result is never empty."""
    return payload[: frames.WHY_BYTES_MAX].decode("utf-8", "replace") or "the other side gave no reason"


# Former names, kept for compatibility.
Listening = StreamAcceptor
