"""Byte streams between two processes, which forward the connections of visitors and tunnel clients.

Each direction has one chunk in flight. The response says whether the reader is paused, and a reader that resumes wakes
the writer. An idle or paused writer sends empty chunks, so each end learns when the other is gone.
"""

from __future__ import annotations

import os
from typing import Final

from twisted.internet.defer import Deferred, DeferredSemaphore, succeed
from twisted.internet.task import deferLater

from relay.core.internode.interfaces import PeerRequests
from relay.errors import NotFound, RelayError
from relay.util.node_ids import NodeId
from relay.util.timer_wheel import TimerWheel
from relay.wire.tunnels.stream import NullSink, Sink

DATA: Final = "tunnels.data"
END: Final = "tunnels.end"
RESUME: Final = "tunnels.resume"
CLOSE: Final = "tunnels.close"
CHUNK_BYTES: Final = 65_536
CHUNKS_IN_FLIGHT_MAX: Final = 16
"""The limit for all streams together, which keeps visitors from filling the links that clients' messages use."""
PROBE_S: Final = 5.0
TIMEOUT_S: Final = 30.0
"""The time limit for a response. A stream outlasts a busy process, but fails as soon as the link is lost."""
STREAM_ID_BYTES: Final = 12

StreamAddress = tuple[NodeId, bytes]
"""The process at the other end of a stream, and the stream's ID."""


class PeerStreams:
    """This node's ends of all streams, by ID."""

    def __init__(self, requests: PeerRequests, wheel: TimerWheel) -> None:
        self.requests = requests
        self.wheel = wheel
        self.by_id: dict[bytes, PeerStream] = {}
        self.send_slots = DeferredSemaphore(CHUNKS_IN_FLIGHT_MAX)
        requests.register(DATA, tuple[bytes, bytes], lambda chunk: self._find(chunk[0]).chunk_received(chunk[1]))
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
        self._undelivered = b""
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
        return bool(self._unsent) or self._is_peer_paused

    def pause(self) -> None:
        """Stop delivering data."""
        self._is_paused = True

    def resume(self) -> None:
        """Resume delivering data."""
        self._is_paused = False
        data = self._undelivered
        self._undelivered = b""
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

    def chunk_received(self, data: bytes) -> bool:
        """Deliver or hold a chunk, and return whether the other end must wait."""
        if self._is_paused and not self._is_closing:
            self._undelivered += data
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
            self._sink.closed(reason)
            self._wake()

    # --- sending ----------------------------------------------------------------------------------------------------

    async def _send_all(self, opened: Deferred[None]) -> None:
        try:
            await opened
            while self._is_open():
                if self._is_peer_paused or not (self._unsent or self._is_closing or self._is_end_due):
                    await self._wait()
                if self._is_open():
                    await self._send_next()
        except RelayError as error:
            self._finish_both_ends(str(error))

    def _is_open(self) -> bool:
        return self._id in self._streams.by_id

    async def _send_next(self) -> None:
        if self._is_closing and not self.has_unsent_data():
            self._finish_both_ends("")
        elif self._is_end_due and not self.has_unsent_data():
            self._is_end_due = False
            await self._streams.requests.call(self.node, END, self._id, None, TIMEOUT_S)
        else:
            await self._send_chunk()

    async def _send_chunk(self) -> None:
        async with self._streams.send_slots:
            # Small writes then share a chunk, and streams that fail together do not release their slots recursively.
            await deferLater(self._streams.wheel.clock, 0)
            chunk = b"" if self._is_peer_paused else bytes(self._unsent[:CHUNK_BYTES])
            del self._unsent[: len(chunk)]
            self._is_peer_paused = await self._streams.requests.call(
                self.node, DATA, (self._id, chunk), bool, TIMEOUT_S
            )
        if len(self._unsent) < CHUNK_BYTES:
            self._sink.writable(True)

    async def _wait(self) -> None:
        self._idle = Deferred()
        timer = self._streams.wheel.call_later(PROBE_S, self._wake)
        await self._idle
        timer.cancel()

    def _wake(self) -> None:
        if self._idle is not None and not self._idle.called:
            self._idle.callback(None)

    def _finish_both_ends(self, reason: str) -> None:
        self._notify_peer(CLOSE, (self._id, reason))
        self.finish(reason)

    def _notify_peer(self, method: str, content: object) -> None:
        """Send a notice. If it is lost, the other end's next probe has the same effect."""
        self._streams.requests.call_each([self.node], method, content, None)
