"""Byte streams between two processes, which forward the connections of visitors and tunnel clients.

Each direction has a window of chunks in flight. The response to a chunk says whether the reader is paused, and how
large the window may be. A reader that resumes wakes the writer. An idle or paused writer sends empty chunks, so each
end learns when the other is gone.

Links keep the order of requests, but can lose some. Each chunk therefore carries its offset, and a gap ends the stream.
"""

from __future__ import annotations

import os
from typing import Final

from twisted.internet.defer import Deferred, DeferredSemaphore, succeed
from twisted.internet.task import deferLater

from relay.core.internode.interfaces import PeerRequests
from relay.errors import NotFound, RelayError, Unavailable
from relay.util.node_ids import NodeId
from relay.util.timer_wheel import TimerWheel
from relay.wire.tunnels.stream import NullSink, Sink

CHUNK: Final = "tunnels.chunk"
END: Final = "tunnels.end"
RESUME: Final = "tunnels.resume"
CLOSE: Final = "tunnels.close"
CHUNK_BYTES: Final = 65_536
WINDOW_CHUNKS: Final = 32
"""The number of chunks that one stream may have in flight."""
HELD_BYTES_MAX: Final = 67_108_864
"""While a process holds this much for paused readers, its streams get a window of one chunk."""
CHUNKS_IN_FLIGHT_MAX: Final = 48
"""The limit for all streams together, which keeps visitors from filling the links that clients' messages use."""
PROBE_S: Final = 5.0
TIMEOUT_S: Final = 30.0
"""The time limit for a response. A stream outlasts a busy process, but fails as soon as the link is lost."""
STREAM_ID_BYTES: Final = 12

StreamAddress = tuple[NodeId, bytes]
"""The process at the other end of a stream, and the stream's ID."""
ReaderState = tuple[bool, int]
"""Whether the writer must wait for a paused reader, and the window in chunks."""


class PeerStreams:
    """This node's ends of all streams, by ID."""

    def __init__(self, requests: PeerRequests, wheel: TimerWheel) -> None:
        self.requests = requests
        self.wheel = wheel
        self.by_id: dict[bytes, PeerStream] = {}
        self.send_slots = DeferredSemaphore(CHUNKS_IN_FLIGHT_MAX)
        self.held_bytes = 0
        requests.register(CHUNK, tuple[bytes, int, bytes], self._chunk_received)
        requests.register(END, bytes, lambda stream_id: self._find(stream_id).peer_ended())
        requests.register(RESUME, bytes, lambda stream_id: self._find(stream_id).peer_resumed())
        requests.register(CLOSE, tuple[bytes, str], lambda notice: self._find(notice[0]).finish(notice[1]))

    def open(self, node: NodeId, method: str, content: object, sink: Sink) -> PeerStream:
        """Open a stream to ``node``, whose handler of ``method`` gets a ``StreamAddress`` and ``content``.

        The stream can be written to at once. If the handler raises an error, ``sink`` is closed with its message.
        """
        stream_id = os.urandom(STREAM_ID_BYTES)
        stream = self.by_id[stream_id] = PeerStream(self, node, stream_id, sink)
        address = self.requests.node, stream_id
        # The delay lets the caller finish its set-up before the sink can be closed.
        delay = deferLater(self.wheel.clock, 0, lambda: None)
        stream.start(delay.addCallback(lambda _: self.requests.call(node, method, (address, content), None, TIMEOUT_S)))
        return stream

    def accept(self, address: StreamAddress, sink: Sink) -> PeerStream:
        """Create this end of a stream that another process has opened."""
        node, stream_id = address
        stream = self.by_id[stream_id] = PeerStream(self, node, stream_id, sink)
        stream.start(succeed(None))
        return stream

    def _chunk_received(self, chunk: tuple[bytes, int, bytes]) -> ReaderState:
        stream_id, offset, data = chunk
        is_paused = self._find(stream_id).chunk_received(offset, data)
        return is_paused, WINDOW_CHUNKS if self.held_bytes < HELD_BYTES_MAX else 1

    def _find(self, stream_id: bytes) -> PeerStream:
        stream = self.by_id.get(stream_id)
        if stream is None:
            raise NotFound("the other node has closed the stream")
        return stream


class PeerStream:
    """One end of a stream to ``node``. It implements ``HalfCloseableStream``, and reports to ``sink``."""

    def __init__(self, streams: PeerStreams, node: NodeId, stream_id: bytes, sink: Sink) -> None:
        self.node = node
        self.is_carrier = False
        """Whether the stream forwards a tunnel client's connection, as opposed to a visitor's."""
        self._streams = streams
        self._id = stream_id
        self._sink = sink
        self._unsent = bytearray()
        self._undelivered = bytearray()
        self._sent_bytes = 0
        self._received_bytes = 0
        self._chunks_in_flight = 0
        self._window_chunks = 1
        self._is_probe_due = False
        self._is_paused = False
        self._is_peer_paused = False
        self._is_closing = False
        self._is_end_due = False
        self._idle: Deferred[None] | None = None

    def start(self, opened: Deferred[None]) -> None:
        """Start sending once the other end exists."""
        Deferred.fromCoroutine(self._send_all(opened))

    def write(self, data: bytes) -> None:
        """Queue data, and ask the sink to stop writing if a whole chunk is waiting."""
        if self._is_closing:
            return
        self._unsent += data
        if len(self._unsent) >= CHUNK_BYTES:
            self._sink.writable(False)
        if not self._is_peer_paused:
            self._wake()

    def has_unsent_data(self) -> bool:
        """Return whether data is waiting for the other end's reader."""
        return bool(self._unsent or self._chunks_in_flight) or self._is_peer_paused

    def pause(self) -> None:
        """Stop delivering data."""
        self._is_paused = True

    def resume(self) -> None:
        """Resume delivering data."""
        self._is_paused = False
        data = self._take_undelivered()
        if data:
            self._notify_peer(RESUME, self._id)
            self._sink.data(data)

    def end(self) -> None:
        """Half-close the stream once all data has been delivered."""
        self._is_end_due = True
        self._wake()

    def close(self) -> None:
        """Close once all data has been delivered. The sink receives no further calls."""
        self._is_closing = True
        self._sink = NullSink()
        self.resume()
        self._wake()

    def reset(self, reason: str, /) -> None:
        """Close immediately. The sink receives no further calls."""
        self._sink = NullSink()
        self._finish_both_ends(reason)

    # --- requests from the other end --------------------------------------------------------------------------------

    def chunk_received(self, offset: int, data: bytes) -> bool:
        """Deliver or hold data, and return whether the other end must wait. Raises ``Unavailable`` after a gap."""
        if offset != self._received_bytes:
            raise Unavailable("data was lost on the link between two nodes; connect again")
        self._received_bytes += len(data)

        if self._is_paused and not self._is_closing:
            self._undelivered += data
            self._streams.held_bytes += len(data)
        elif data:
            self._sink.data(data)
        return bool(self._undelivered)

    def peer_ended(self) -> None:
        """Notify the sink that no more data will arrive."""
        self._sink.ended()

    def peer_resumed(self) -> None:
        """Continue sending."""
        self._is_peer_paused = False
        self._wake()

    def finish(self, reason: str) -> None:
        """Release this end, and notify the sink. ``reason`` is "" if all data was delivered."""
        if self._streams.by_id.pop(self._id, None) is not None:
            self._is_closing = True
            self._unsent.clear()
            self._take_undelivered()
            self._sink.closed(reason)
            self._wake()

    def _take_undelivered(self) -> bytes:
        data = bytes(self._undelivered)
        self._undelivered.clear()
        self._streams.held_bytes -= len(data)
        return data

    # --- sending ----------------------------------------------------------------------------------------------------

    async def _send_all(self, opened: Deferred[None]) -> None:
        try:
            await opened
            while self._is_open():
                if self._can_send():
                    await self._send_next()
                else:
                    await self._wait()
        except RelayError as error:
            self._finish_both_ends(str(error))

    def _is_open(self) -> bool:
        return self._id in self._streams.by_id

    def _can_send(self) -> bool:
        if self._chunks_in_flight:
            has_room = self._chunks_in_flight < self._window_chunks
            return bool(self._unsent) and has_room and not self._is_peer_paused
        has_work = bool(self._unsent) or self._is_closing or self._is_end_due
        return self._is_probe_due or (has_work and not self._is_peer_paused)

    async def _send_next(self) -> None:
        self._is_probe_due = False
        if self._is_closing and not self.has_unsent_data():
            self._finish_both_ends("")
        elif self._is_end_due and not self.has_unsent_data():
            self._is_end_due = False
            await self._streams.requests.call(self.node, END, self._id, None, TIMEOUT_S)
        else:
            await self._start_chunk()

    async def _start_chunk(self) -> None:
        """Wait for a free slot and send the next chunk, without waiting for the response."""
        await self._streams.send_slots.acquire()
        # Small writes then share a chunk, and streams that fail together do not release their slots recursively.
        await deferLater(self._streams.wheel.clock, 0)
        chunk = b"" if self._is_peer_paused else bytes(self._unsent[:CHUNK_BYTES])
        del self._unsent[: len(chunk)]
        Deferred.fromCoroutine(self._send_chunk(chunk))
        if self._is_open() and len(self._unsent) < CHUNK_BYTES:
            self._sink.writable(True)

    async def _send_chunk(self, chunk: bytes) -> None:
        self._chunks_in_flight += 1
        try:
            self._is_peer_paused, self._window_chunks = await self._request_delivery(chunk)
        except RelayError as error:
            if self._is_open():
                self._finish_both_ends(str(error))
        finally:
            self._chunks_in_flight -= 1
            self._streams.send_slots.release()
        self._wake()

    async def _request_delivery(self, chunk: bytes) -> ReaderState:
        requests = self._streams.requests
        offset = self._sent_bytes
        self._sent_bytes += len(chunk)
        state: ReaderState = await requests.call(self.node, CHUNK, (self._id, offset, chunk), ReaderState, TIMEOUT_S)
        return state

    async def _wait(self) -> None:
        self._idle = Deferred()
        timer = self._streams.wheel.call_later(PROBE_S, self._request_probe)
        await self._idle
        timer.cancel()

    def _request_probe(self) -> None:
        self._is_probe_due = True
        self._wake()

    def _wake(self) -> None:
        if self._idle is not None and not self._idle.called:
            self._idle.callback(None)

    def _finish_both_ends(self, reason: str) -> None:
        self._notify_peer(CLOSE, (self._id, reason))
        self.finish(reason)

    def _notify_peer(self, method: str, content: object) -> None:
        """Send a notice. If it is lost, the other end's next probe has the same effect."""
        self._streams.requests.call_each([self.node], method, content, None)
