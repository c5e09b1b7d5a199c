"""A link: one TCP connection that carries frames from the node that opened it to the node that accepted it.

Each frame starts with its length, as a little-endian u32. The link is ended if a length is 0 or exceeds
``frame_bytes_max``. A link goes through these states:

1. Connected. Each end sends a hello that identifies it, and then a proof that it knows the cluster's secret.
2. Up. The ``OutgoingLink`` sends frames, and the ``IncomingLink`` passes them to its receiver.
3. Ended. The handshake was refused or the connection was lost. An ``IncomingLink`` is also ended if its peer is silent.

A link's ``ended`` attribute is set once it no longer sends or receives frames, and ``disconnected`` is set once the
connection has closed. To end an established link, this module aborts the connection. A graceful close could wait
forever, either for the registered Twisted producer or for the peer.

If the cluster has a secret, frames are encrypted as they are written, using the stream records of
``relay.wire.secure_records``.

Frames are written immediately until Twisted reports that the transport's buffer is full. After that, they wait in
queues, one for each priority class ("lane"). The queue with the highest priority is emptied first. A heartbeat
therefore waits only for the data that is already in the transport, which is at most 64 KiB plus one frame.

Snapshot chunks have the lowest priority, entries and proposals the middle one, and all other Raft frames the highest.
The queue of entries holds ``cluster.link_queue_bytes_max``, and the others 4 MiB each, which is also the largest frame.
A full queue rejects frames, and Raft falls back to probing. At most 256 appends or 4 MiB are unacknowledged per node,
and a link that makes no progress for 10 seconds is closed.

Records use AES-256-GCM and hold up to 16,380 bytes, and the dialler rekeys after at most 65,536 of them. An altered,
dropped, replayed or reflected record fails authentication, which discards the whole read and ends the link. Any data
from the acceptor ends it too. There is no closing record, because Raft tolerates a truncated stream.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from struct import Struct
from typing import Any, Final

from twisted.internet.interfaces import IPushProducer
from twisted.internet.protocol import Protocol
from twisted.protocols.policies import ProtocolWrapper
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.cluster.links.frames import LANES
from relay.cluster.links.handshake import HELLO_BYTES_MAX, RAFT, Handshake, Hello, LinkRefused, refusal_frame
from relay.errors import FrameTooLarge, RemoteProtocolError
from relay.wire.secure_records import RECORD_BYTES_MAX, StreamOpener, StreamSealer

LENGTH: Final = Struct("<I")
RECORDS_MAX: Final = 2**16
"""The number of records that are encrypted with one key before it is replaced.

This many records amount to an hour of heartbeats at 50 ms intervals, or 1 GiB of snapshots. The cipher would allow far
more, but replacing a key costs only 50 µs. Counting records instead of measuring time means that no clock is needed.
"""
DATA_AFTER_HANDSHAKE: Final = "received unexpected data immediately after the handshake"


class Deframer:
    """Splits a byte stream into length-prefixed frames."""

    __slots__ = ("_buffered_bytes", "_chunks", "frame_bytes_max")

    def __init__(self, frame_bytes_max: int) -> None:
        self.frame_bytes_max = frame_bytes_max
        self._chunks: list[bytes] = []  # an incomplete frame, joined once all of it has arrived
        self._buffered_bytes = 0

    @property
    def is_empty(self) -> bool:
        """Whether the buffer is empty, which means that the data so far ended at a frame boundary."""
        return not self._chunks

    def add(self, data: bytes) -> list[bytes]:
        """Return the frames that ``data`` completes. Raises ``FrameTooLarge``."""
        if self._chunks:
            self._chunks.append(data)
            self._buffered_bytes += len(data)
            header = self._chunks[0] if len(self._chunks[0]) >= LENGTH.size else b"".join(self._chunks)
            if len(header) < LENGTH.size or self._buffered_bytes < LENGTH.size + self._read_length(header, 0):
                return []
            data = b"".join(self._chunks)
            self._chunks = []

        frames = []
        offset = 0
        end = len(data)
        while end - offset >= LENGTH.size:
            length = self._read_length(data, offset)
            if end - offset - LENGTH.size < length:
                break
            offset += LENGTH.size
            frames.append(data[offset : offset + length])
            offset += length

        if offset < end:
            rest = data[offset:]
            self._chunks = [rest]
            self._buffered_bytes = len(rest)
        return frames

    def _read_length(self, data: bytes, offset: int) -> int:
        (length,) = LENGTH.unpack_from(data, offset)
        if not 0 < length <= self.frame_bytes_max:
            raise FrameTooLarge(f"a frame of {length} bytes; the allowed size is 1 to {self.frame_bytes_max}")
        return int(length)


class _Link(Protocol):
    """The base class for both ends of a link. It runs the handshake."""

    def __init__(self, handshake: Handshake) -> None:
        self.handshake = handshake
        self.deframer = Deframer(HELLO_BYTES_MAX)
        self.ended = False
        self.disconnected = False
        self.stalled_polls = 0  # consecutive polls without progress, counted by TcpTransport

    def write_clear(self, frame: bytes) -> None:
        """Write an unencrypted handshake frame."""
        assert self.transport is not None
        self.transport.write(LENGTH.pack(len(frame)) + frame)

    def end(self) -> None:
        """Abort the connection, even if it is already closing after a refusal. Buffered data may be lost."""
        self.ended = True
        if self.transport is not None and not self.disconnected:
            self.transport.abortConnection()  # type: ignore[attr-defined]  # all stream transports have it

    def refuse(self, error: RemoteProtocolError) -> None:
        """Send the reason for a failed handshake, and close the connection."""
        if self.ended:
            return
        if isinstance(error, LinkRefused) and not error.by_peer:
            self.write_clear(refusal_frame(error))
        self.close()

    def close(self) -> None:
        """Stop receiving, and close the connection once the handshake's frames have been sent."""
        self.ended = True
        assert self.transport is not None
        self.transport.loseConnection()

    def feed_handshake(self, data: bytes) -> Hello | None:
        """Process bytes that arrived during the handshake.

        Return the peer's hello if the handshake is now complete, and None otherwise. Raises ``RemoteProtocolError``.
        """
        handshake = self.handshake
        for frame in self.deframer.add(data):
            if handshake.done:
                raise RemoteProtocolError(DATA_AFTER_HANDSHAKE)
            answer = handshake.receive(frame)
            if answer is not None:
                self.write_clear(answer)

        if not handshake.done:
            return None
        if not self.deframer.is_empty:
            raise RemoteProtocolError(DATA_AFTER_HANDSHAKE)
        return handshake.peer


class IncomingLink(_Link):
    """The accepting end of a link, which receives frames.

    Args:
        on_up: Called when the handshake completes.
        received: Called with the sending node and each frame.
        on_lost: Called when the connection closes, with the protocol error if there was one.
        source: The remote address. ``TcpTransport`` limits the number of unfinished handshakes from each address.
    """

    def __init__(
        self,
        handshake: Handshake,
        frame_bytes_max: int,
        on_up: Callable[[IncomingLink, Hello], object],
        received: Callable[[int, bytes], object],
        on_lost: Callable[[IncomingLink, RemoteProtocolError | None], object],
        source: str = "",
    ) -> None:
        super().__init__(handshake)
        self.node = 0
        self.purpose = RAFT
        self.source = source
        self.data_arrived = True  # data has arrived since the last poll
        self._frame_bytes_max = frame_bytes_max
        self._on_up = on_up
        self.received = received
        self._on_lost = on_lost
        self._error: RemoteProtocolError | None = None
        self._opener: StreamOpener | None = None  # set after the handshake, if there is a secret

    # --- Protocol ---------------------------------------------------------------------------------------------------

    def dataReceived(self, data: bytes) -> None:
        if self.ended:
            return
        self.data_arrived = True
        try:
            if not self.node:
                self._receive_handshake(data)
            elif self._opener is None:
                self._receive_frames(data)
            else:
                plaintext = b"".join(self._opener.receive(data))
                if plaintext:
                    self._receive_frames(plaintext)
        except RemoteProtocolError as error:
            self._error = error
            if self.node:
                self.end()
            else:
                self.refuse(error)

    def connectionLost(self, reason: Failure | None = None) -> None:
        self.ended = self.disconnected = True
        self._on_lost(self, self._error)

    def _receive_frames(self, data: bytes) -> None:
        for frame in self.deframer.add(data):
            self.received(self.node, frame)
            if self.ended:
                return

    def _receive_handshake(self, data: bytes) -> None:
        peer = self.feed_handshake(data)
        if peer is not None:
            self.node = peer.node
            self.purpose = peer.purpose
            self.deframer.frame_bytes_max = self._frame_bytes_max
            keys = self.handshake.take_keys()
            if keys is not None:
                self._opener = StreamOpener(keys.suite, keys.receiving)
            self._read_before_clients()
            self._on_up(self, peer)

    def _read_before_clients(self) -> None:
        """Exempt the link from the reactor's read queue, so that busy clients cannot delay heartbeats."""
        stream: Any = self.transport
        while isinstance(stream, ProtocolWrapper):
            stream = stream.transport
        if hasattr(stream, "takes_turns"):
            stream.takes_turns = False


@implementer(IPushProducer)
class OutgoingLink(_Link):
    """The dialling end of a link, which sends frames.

    Args:
        on_up: Called when the handshake completes.
        on_lost: Called once when the connection closes, with the protocol error if there was one.
    """

    def __init__(
        self,
        handshake: Handshake,
        lane_bytes_max: tuple[int, ...],
        on_up: Callable[[OutgoingLink, Hello], object],
        on_lost: Callable[[OutgoingLink, RemoteProtocolError | None], object],
    ) -> None:
        super().__init__(handshake)
        self.is_up = False
        self.was_up = False
        self.paused = False
        self.resumed = True  # the transport has resumed since the last call to ``is_stalled``
        self.lane_bytes = [0] * LANES
        self._lane_bytes_max = lane_bytes_max
        self._lanes: tuple[deque[bytes], ...] = tuple(deque() for _ in range(LANES))
        self._on_up = on_up
        self._on_lost = on_lost
        self._error: RemoteProtocolError | None = None
        self._sealer: StreamSealer | None = None  # set after the handshake, if there is a secret

    @property
    def is_established(self) -> bool:
        """Whether the link is established and accepts frames."""
        return self.is_up and not self.ended

    def send(self, lane: int, frame: bytes) -> bool:
        """Write or queue a frame. Return False if the link is down or the queue for ``lane`` is full."""
        if not self.is_up or self.ended:
            return False
        if not self.paused:
            self._write(frame)
            return True
        if self.lane_bytes[lane] + len(frame) > self._lane_bytes_max[lane]:
            return False
        self._lanes[lane].append(frame)
        self.lane_bytes[lane] += len(frame)
        return True

    def is_stalled(self) -> bool:
        """Return whether the transport has stayed paused since the previous call."""
        stuck = self.is_up and self.paused and not self.resumed
        self.resumed = False
        return stuck

    # --- Protocol and IPushProducer ---------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        self.write_clear(self.handshake.begin())

    def dataReceived(self, data: bytes) -> None:
        """Process the acceptor's handshake. Any data after it is a protocol error."""
        if self.ended:
            return
        try:
            if self.is_up:
                raise RemoteProtocolError("the acceptor sent data after the handshake")
            peer = self.feed_handshake(data)
            if peer is not None:
                self._handshake_finished(peer)
        except RemoteProtocolError as error:
            self._error = error
            if self.is_up:
                self.end()
            else:
                self.refuse(error)

    def connectionLost(self, reason: Failure | None = None) -> None:
        self.ended = self.disconnected = True
        self.is_up = False
        self._on_lost(self, self._error)

    def pauseProducing(self) -> None:
        self.paused = True

    def resumeProducing(self) -> None:
        """Drain the queues in priority order, until the transport pauses again."""
        self.paused = False
        self.resumed = True
        for lane, queue in enumerate(self._lanes):
            while queue:
                if self.paused or self.ended:
                    return
                frame = queue.popleft()
                self.lane_bytes[lane] -= len(frame)
                self._write(frame)

    def stopProducing(self) -> None:
        """Stop writing. ``connectionLost`` follows."""
        self.paused = True

    def _write(self, frame: bytes) -> None:
        assert self.transport is not None
        write = self.transport.write
        sealer = self._sealer
        header = LENGTH.pack(len(frame))
        if sealer is None:
            write(header + frame)
        elif len(frame) <= RECORD_BYTES_MAX - LENGTH.size:  # fast path: the frame fits in one record
            write(sealer.seal(header + frame))
        else:
            # The header gets its own record, to avoid copying a large frame.
            write(sealer.seal(header))
            write(sealer.seal(frame))

    def _handshake_finished(self, peer: Hello) -> None:
        keys = self.handshake.take_keys()
        if keys is not None:
            self._sealer = StreamSealer(keys.suite, keys.sending, RECORDS_MAX)
        self.is_up = self.was_up = True
        assert self.transport is not None
        transport: Any = self.transport
        transport.registerProducer(self, True)
        self._on_up(self, peer)
