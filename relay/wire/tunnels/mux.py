"""All streams of one carrier. Only one side opens streams: the node for tunnels, the caller for forwarded ports.

While the connection takes more, what a stream writes goes out at once. When it does not, streams wait in ``turns`` and
then send one frame each, so that a download holds up a keystroke by one frame for each stream that is busy.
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
"""What has arrived is confirmed at least every so many bytes."""
CONTROL_BYTES_MAX: Final = 4_194_304
"""Frames other than data that may wait beyond the limit for data; then the other side does not read, and is dropped."""
ROUND_TRIPS: Final = 2
"""Half a window that is used within so many round trips is too little."""
ROUND_TRIP_KEPT_S: Final = 10.0
"""The shortest round trip of so long counts: the others have waited in queues, which a larger window would fill."""
IDS: Final = 2**32 - 1
HEAD_BYTES: Final = HEAD.size

PING_S: Final = 5.0
SILENCE_S: Final = 15.0
"""How often the shells call ``ping``, and after how long without a byte they give a connection up."""
UNSENT_BYTES_MAX: Final = 131_072
"""What the kernel may hold unsent (TCP_NOTSENT_LOWAT): there, streams cannot take turns any more."""


class StreamAcceptor(Protocol):
    """What the other side may begin."""

    def opened(self, stream: Stream, opening: StreamOpenInfo) -> None:
        """A new stream: give it a sink, or reset it."""

    def datagram(self, number: int, flow: int, data: bytes) -> None:
        """A datagram of tunnel ``number``."""

    def left(self, why: str) -> None:
        """The other side has ended the carrier, and so all streams."""


class Mux:
    """``received``: bytes that have come, which a new connection tells the other side. ``heard_at``: when the last did.
    ``now``: seconds, finer than a millisecond."""

    def __init__(self, listening: StreamAcceptor, windows: FlowWindows, now: Callable[[], float], soon: Soon) -> None:
        self._kept_bytes_max = max(2 * windows.stream_bytes_max, 4 * CONFIRM_BYTES)
        self.pipe = ResumablePipe(soon, self._kept_bytes_max)
        self.streams: dict[int, Stream] = {}
        self.turns: dict[Stream, None] = {}
        self.received = 0
        self.round_trip_s = 0.0
        self.heard_at = now()
        self.over = False
        self._listening = listening
        self._windows = windows
        self._now = now
        self._spare = windows.carrier_bytes_max
        self._last_id = 0
        self._confirmed = 0
        self._pinged_at: float | None = None
        self._round_trip_until = -1.0
        self._pumping = False
        self._partial = b""
        self._data_id = self._data_left = 0
        """Of a DATA frame of which more is to come; it is delivered as it comes."""

    def attach(self, write: Callable[[bytes], object], received: int) -> None:
        """There is a connection, whose other side has ``received`` so much. Raises ``RemoteProtocolError``."""
        self.pipe.attach(write, received)
        self.heard_at, self._round_trip_until = self._now(), -1.0
        if self._pinged_at is not None:
            self._pinged_at = self.heard_at  # the time away is no round trip
        self.ping()
        self.pump()

    def writable(self, yes: bool) -> None:
        """The connection takes more, or not."""
        self.pipe.writable(yes)
        self.pump()

    def open(self, opening: StreamOpenInfo, sink: Sink) -> Stream:
        """A new stream. Raises ``Full``."""
        if len(self.streams) >= self._windows.streams_max:
            raise Full(f"the client has {len(self.streams)} connections, its limit (tunnels.streams_max)")
        if self.over or self.pipe.kept_bytes > self._kept_bytes_max + CONTROL_BYTES_MAX // 2:
            raise Full("the tunnel's client takes nothing at present")
        self._last_id = self._last_id % IDS + 1
        while self._last_id in self.streams:
            self._last_id = self._last_id % IDS + 1
        stream = self.streams[self._last_id] = Stream(self, self._last_id, sink)
        payload = frames.write_opening(opening)
        self.pipe.put(HEAD.pack(frames.OPEN, stream.id, len(payload)), payload)
        return stream

    def datagram(self, number: int, flow: int, data: bytes) -> bool:
        """Send a datagram; False: it would have to wait, and is dropped."""
        if not self.pipe.ready or NUMBER.size + len(data) > PAYLOAD_BYTES_MAX:
            return False
        self.pipe.put(HEAD.pack(frames.DATAGRAM, flow, NUMBER.size + len(data)) + NUMBER.pack(number), data)
        return True

    def ping(self) -> None:
        """Show a sign of life, and measure the round trip."""
        self._confirm()
        self._measure()

    def close(self, why: str, tell: bool = True) -> None:
        """End all streams for good; ``tell`` the other side, if there is a connection."""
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
        """Bytes came. Raises ``RemoteProtocolError``, after which the carrier is of no use."""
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
        if self.pipe.kept_bytes > self._kept_bytes_max + CONTROL_BYTES_MAX:
            raise RemoteProtocolError("the other side asks for answers and confirms none")
        # Confirmations can be made up, so they do not show that the connection's buffer empties.
        if self.pipe.surplus_bytes > CONTROL_BYTES_MAX:
            raise RemoteProtocolError("the other side asks for answers and reads none")

    # --- for streams ------------------------------------------------------------------------------------------------

    def pump(self) -> None:
        """Send what waits, as far as the pipe takes it."""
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
        """By how much a window may grow whose half was used ``since`` then; and the time."""
        now = self._now()
        more = min(window, self._windows.stream_bytes_max - window, self._spare)
        if more <= 0:
            return 0, now
        self._measure()
        if now - since >= ROUND_TRIPS * self.round_trip_s:
            return 0, now
        self._spare -= more
        return more, now

    def forget(self, stream: Stream) -> None:
        """It is over."""
        del self.streams[stream.id]
        self._spare += stream.window - WINDOW_BYTES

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
            self._listening.datagram(NUMBER.unpack_from(payload)[0], id_, payload[NUMBER.size :])
        elif kind == frames.BYE:
            self.close(_text(payload), tell=False)
            self._listening.left(_text(payload))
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
        # Twice as many: those that the opener has closed may still wait here for a slow reader.
        if len(self.streams) > 2 * self._windows.streams_max:
            stream.reset("too many connections at once")
        else:
            self._listening.opened(stream, opening)

    def _confirm(self) -> None:
        self._confirmed = self.received
        self.pipe.put(HEAD.pack(frames.RECEIVED, self.received >> 32, self.received & IDS))

    def _measure(self) -> None:
        if self._pinged_at is None:
            self._pinged_at = self._now()
            self.pipe.put(HEAD.pack(frames.PING, 0, 0))


def _text(payload: bytes) -> str:
    """A reason that the other side gave; never ''."""
    return payload[: frames.WHY_BYTES_MAX].decode("utf-8", "replace") or "the other side gave no reason"


# Former names, kept for compatibility.
Listening = StreamAcceptor
