"""Reliable byte streams for Majula's tunnels and file transfers, without I/O.

Majula calls each end of a stream a *stub*. Each of the two stubs has its own ID::

    StreamEndpoint ──write──▶ Stub ── FRPData seq ──▶
    StreamEndpoint ◀──data─── Stub ── FRPAck ──▶

Sent data is buffered until it is acknowledged. After each second without progress, the oldest and newest segments are
retransmitted. Received data is acknowledged only once the endpoint has consumed it. A Majula sender keeps thousands of
messages in flight, however slow the receiver is. relay therefore drops data that exceeds its window, and requests it
again later (FRPResendRequest).

The FRPClose message carries only one of the two stub IDs, and Majula is inconsistent about which. It puts the sender's
ID in the messages that it sends, but expects the receiver's ID in those that it receives. relay therefore sends the
receiver's ID, and accepts either ID. relay's stub IDs are random, so they cannot be confused with the other side's.

An FRPClose with the receiver's ID comes from another relay, which sends it only after all its data has been
acknowledged. It therefore takes effect at once. An FRPClose with the sender's ID comes from Majula. It can overtake the
data, or belong to an earlier connection with the same ID, so it takes effect only once the stream has been idle for
``CLOSE_IDLE_S``.

FRPClose is also often lost, so any stream ends after ``majula.stream_idle_s`` without traffic. Majula gives all
connections of a dynamic listener the same ID, so a second one closes the first, to keep their data from mixing. A file
that is closed with ``_close_file`` ends at once.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Annotated, Final, Protocol

import msgspec

from relay.compat.majula.protocol import frames
from relay.compat.majula.protocol.builtin_functions import decode_parameters
from relay.compat.majula.protocol.frames import Frame, Int64
from relay.compat.majula.protocol.names import INIT
from relay.compat.majula.protocol.remote_node import NULL, Request, Response
from relay.errors import Full

if TYPE_CHECKING:
    from relay.compat.majula.protocol.network import Network

CHUNK_BYTES: Final = 32_768
PEER_WINDOW_MESSAGES: Final = 7024
"""Majula's window, in messages."""
CLOSE_IDLE_S: Final = 5
"""How long a stream must be idle before Majula's close takes effect, as in Majula."""
RESEND_REQUESTS_MAX: Final = 100
"""The maximum number of missing messages to request at a time, as in Majula."""
OVERHEAD_BYTES: Final = 128
"""The memory overhead of a buffered message, in addition to its data."""

StubId = Annotated[str, msgspec.Meta(max_length=255)]


class StreamEndpoint(Protocol):
    """The local source and destination of a stream's bytes."""

    def data(self, data: bytes) -> None:
        """Consume the next bytes."""

    def writable(self, is_writable: bool) -> None:
        """Resume or pause writing, depending on whether the stub can accept more."""

    def closed(self, reason: str) -> None:
        """Handle the end of the stream. ``reason`` is "" if it is complete. Not called after ``Stub.close``."""


class StreamSegment(msgspec.Struct):
    """The ``Data`` of FRPData, FRPAck and FRPResendRequest. ``stub_id`` identifies the receiver's stub."""

    stub_id: StubId
    seq: Int64 = 0
    ack: Int64 = 0
    data: bytes | None = None


class _Opened(msgspec.Struct):
    """The result of a call that opens a stream."""

    peer_stub_id: StubId = ""
    error: str = ""


class Stub:
    """relay's end of one stream.

    Attributes:
        peer_stub_id: The ID of the remote stub, or "" until it is known.
        idle_s: Seconds since the remote node last responded. It is also reset when relay starts waiting for an
            acknowledgement.
    """

    def __init__(self, network: Network, id_: str, node: str, peer: str, end: StreamEndpoint) -> None:
        self.id = id_
        self.node = node
        self.peer_stub_id = peer
        self.idle_s = 0
        self._unreachable_s = 0
        self._network = network
        self._window_bytes = network.options.stream_window_bytes
        self._endpoint: StreamEndpoint | None = end
        self._closed = False

        self._send_queue: deque[bytes] = deque()
        self._unacked: dict[int, bytes] = {}
        self._unacked_bytes = 0
        self._last_sent_seq = 0
        self._is_backlogged = self._is_stalled = False

        self._out_of_order: dict[int, bytes] = {}
        self._out_of_order_bytes = 0
        self._delivered_seq = self._highest_seen_seq = 0
        self._resend_requested: set[int] = set()
        self._window_messages = 1
        """How many messages fit in the window, assuming that they have the size of the most recent one.

        At most this many missing messages are requested at a time.
        """
        self._paused = self._peer_closing = self._peer_closed = False

    # --- for the endpoint -------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Queue ``data`` for sending."""
        if not self._closed and not self._peer_closed:
            self._send_queue += (data[offset : offset + CHUNK_BYTES] for offset in range(0, len(data), CHUNK_BYTES))
            self.send_queued()

    def close(self) -> None:
        """Close the stream once all sent data is acknowledged. Further incoming data is discarded."""
        self._endpoint = None
        self._paused = False
        self._deliver()
        self.send_queued()

    def reset(self, reason: str, notify_peer: bool = True) -> None:
        """Close the stream immediately, and notify the remote node if ``notify_peer`` is set."""
        if self._closed:
            return

        self._closed = True
        self._network.streams.remove(self)
        if notify_peer and self.peer_stub_id:
            self._network.send(self.node, Frame(frames.CLOSE, self.peer_stub_id))
        endpoint = self._endpoint
        self._endpoint = None
        if endpoint is not None:
            endpoint.closed(reason)

    def pause(self) -> None:
        """Stop delivering data to the endpoint."""
        self._paused = True

    def resume(self) -> None:
        """Resume delivering data to the endpoint."""
        self._paused = False
        self._deliver()

    # --- for Streams ------------------------------------------------------------------------------------------------

    def handle_segment(self, type_: int, segment: StreamSegment) -> None:
        """Handle data, an acknowledgement or a retransmission request."""
        self.idle_s = 0
        if type_ == frames.DATA:
            self._buffer_segment(segment.seq, segment.data or b"")
            self._deliver(force_ack=True)
        elif type_ == frames.RESEND:
            self._retransmit(segment.seq)
        else:
            while self._unacked:
                seq = next(iter(self._unacked))
                if seq > segment.ack:
                    break
                self._unacked_bytes -= len(self._unacked.pop(seq)) + OVERHEAD_BYTES
                self._is_stalled = False

    def peer_closing(self) -> None:
        """Handle Majula's close message, which may arrive before the last data.

        The stream stays open until it is idle.
        """
        if not self._peer_closing:
            self._peer_closing = True
            self.idle_s = 0

    def peer_closed(self) -> None:
        """Handle a close from the remote stub, after delivering the data that it sent."""
        self._peer_closed = True
        self._send_queue.clear()
        self._deliver()

    def send_queued(self) -> None:
        """Send as much queued data as the window and the link allow."""
        if self._closed:
            return
        while (
            self._send_queue
            and self.peer_stub_id
            and self._unacked_bytes < self._window_bytes
            and self._network.has_capacity(self.node)
        ):
            if not self._unacked:
                self.idle_s = 0
            self._last_sent_seq += 1
            chunk = self._unacked[self._last_sent_seq] = self._send_queue.popleft()
            self._unacked_bytes += len(chunk) + OVERHEAD_BYTES
            self._send(frames.DATA, seq=self._last_sent_seq, data=chunk)

        if self._endpoint is None:
            if not self._send_queue and not self._unacked and self.peer_stub_id:
                self.reset("")
        elif self._is_backlogged != bool(self._send_queue):
            self._is_backlogged = not self._is_backlogged
            self._endpoint.writable(not self._is_backlogged)

    def tick(self) -> None:
        """Check timeouts and retransmit. Called every second."""
        options = self._network.options
        self.idle_s += 1
        self._resend_requested.clear()

        is_reachable = self.node in self._network.remote_nodes
        self._unreachable_s = 0 if is_reachable else self._unreachable_s + 1
        # Silence from before the link was lost counts only against a stream that was already closing.
        is_lost = not is_reachable and (self._peer_closing or self._unreachable_s > options.idle_timeout_s)
        if not self.peer_stub_id and self.idle_s > options.call_timeout_s:
            self.reset(f"{self.node} has not answered in time (majula.call_timeout_s)")
        elif self.idle_s > options.idle_timeout_s and (self._is_awaiting_peer() or is_lost):
            self.reset(f"{self.node} has stopped answering (majula.idle_timeout_s)")
        elif self.idle_s > options.stream_idle_s:
            self.reset("the stream was idle for too long (majula.stream_idle_s)")
        else:
            # If the node is unreachable, the silence does not show that it has sent everything.
            if self._peer_closing and self.idle_s > CLOSE_IDLE_S and is_reachable:
                self.peer_closed()
            if self._is_stalled and self._unacked:
                oldest_seq = next(iter(self._unacked))
                for seq in sorted({oldest_seq, self._last_sent_seq}):
                    self._retransmit(seq)
            self._is_stalled = bool(self._unacked)
            self._deliver()
            self.send_queued()

    # --- inside -----------------------------------------------------------------------------------------------------

    def _is_awaiting_peer(self) -> bool:
        """Return whether the remote node owes us data or an acknowledgement."""
        awaits_ack = bool(self._unacked) and not self._peer_closed
        awaits_data = self._highest_seen_seq > self._delivered_seq and not self._paused
        return awaits_ack or awaits_data

    def _buffer_segment(self, seq: int, data: bytes) -> None:
        if not self._delivered_seq < seq <= self._delivered_seq + PEER_WINDOW_MESSAGES or seq in self._out_of_order:
            return

        self._highest_seen_seq = max(self._highest_seen_seq, seq)
        self._resend_requested.discard(seq)
        self._window_messages = min(max(self._window_bytes // (len(data) + OVERHEAD_BYTES), 1), RESEND_REQUESTS_MAX)
        self._out_of_order[seq] = data
        self._out_of_order_bytes += len(data) + OVERHEAD_BYTES

        while self._out_of_order_bytes > self._window_bytes and len(self._out_of_order) > 1:
            dropped = self._out_of_order.pop(max(self._out_of_order))
            self._out_of_order_bytes -= len(dropped) + OVERHEAD_BYTES

    def _deliver(self, force_ack: bool = False) -> None:
        """Deliver in-order data to the endpoint. With ``force_ack``, acknowledge even without progress."""
        previous_seq = self._delivered_seq
        while not self._paused and not self._closed and self._delivered_seq + 1 in self._out_of_order:
            self._delivered_seq += 1
            data = self._out_of_order.pop(self._delivered_seq)
            self._out_of_order_bytes -= len(data) + OVERHEAD_BYTES
            if self._endpoint is not None and data:
                self._endpoint.data(data)
        if self._closed:
            return

        if self._delivered_seq > previous_seq:
            self.idle_s = 0
        if force_ack or self._delivered_seq > previous_seq:
            self._send(frames.ACK, ack=self._delivered_seq)

        if self._peer_closed and self._delivered_seq >= self._highest_seen_seq:
            self.reset("", notify_peer=False)
        elif not self._paused:
            last_wanted_seq = min(self._delivered_seq + self._window_messages, self._highest_seen_seq)
            for seq in range(self._delivered_seq + 1, last_wanted_seq + 1):
                if seq not in self._out_of_order and seq not in self._resend_requested:
                    self._resend_requested.add(seq)
                    self._send(frames.RESEND, seq=seq)

    def _retransmit(self, seq: int) -> None:
        if seq in self._unacked and self._network.has_capacity(self.node):
            self._send(frames.DATA, seq=seq, data=self._unacked[seq])

    def _send(self, type_: int, **fields: object) -> None:
        if self.peer_stub_id:
            self._network.send(self.node, frames.json_frame(type_, {"stub_id": self.peer_stub_id, **fields}))


class Streams:
    """All streams of the local node.

    Attributes:
        lingering: The number of connections still flushing after their stream closed. They count against the limit.
    """

    def __init__(self, network: Network, random_bytes: Callable[[int], bytes]) -> None:
        self.stubs: dict[str, Stub] = {}
        self.lingering = 0
        self._network = network
        self._random_bytes = random_bytes
        self._opening: dict[tuple[str, int], tuple[Stub, Callable[[Stub], None] | None]] = {}
        """Stubs that are waiting for the remote stub's ID, with their callbacks, by node and InvokeId."""

    def accept(self, node: str, peer: str, end: StreamEndpoint) -> Stub:
        """Create the local stub for a stream that ``node`` opened. Raises ``Full`` at the stream limit.

        Any older stream with the same ID is closed. Majula gives all connections of a listener the same ID, and
        delivers their data to the newest connection.
        """
        older = self.find(node, peer)
        if older is not None:
            older.reset(f"{node} has given its stub to another connection", notify_peer=False)

        limit = self._network.options.streams_max
        if len(self.stubs) + self.lingering >= limit:
            raise Full(f"the limit of {limit} tunnel connections and files is reached (majula.streams_max)")
        id_ = f"relay-{self._random_bytes(12).hex()}"
        stub = self.stubs[id_] = Stub(self._network, id_, node, peer, end)
        return stub

    def connect(
        self,
        node: str,
        function: str,
        params: Mapping[str, str],
        end: StreamEndpoint,
        on_open: Callable[[Stub], None] | None = None,
    ) -> Stub:
        """Open a stream by calling ``function`` on ``node``. Raises ``Full``.

        The stub is writable at once. ``on_open`` is called when the node has accepted the stream.
        """
        stub = self.accept(node, "", end)
        invoke_id = next(self._network.invoke_ids)
        self._opening[node, invoke_id] = stub, on_open
        request = Request(function, msgspec.Raw(msgspec.json.encode({**params, "stub_id": stub.id})))
        if not self._network.send(node, frames.json_frame(frames.REQUEST, request, INIT, invoke_id)):
            stub.reset(f"there is no route to {node}")
        return stub

    def find(self, node: str, id_: str) -> Stub | None:
        """Find the stream with ``node`` whose local or remote stub has this ID."""
        if id_:
            for stub in self.stubs.values():
                if stub.node == node and id_ in (stub.id, stub.peer_stub_id):
                    return stub
        return None

    def receive(self, frame: Frame) -> bool:
        """Handle a message, or return False if it does not concern a stream. Raises ``BadBody``."""
        if frame.type in (frames.DATA, frames.ACK, frames.RESEND):
            segment = frames.decode_data(frame, StreamSegment)
            stub = self.stubs.get(segment.stub_id)
            if stub is not None and stub.node == frame.source:
                stub.handle_segment(frame.type, segment)
            if frame.type == frames.ACK:
                self._send_all_queued()
        elif frame.type == frames.CLOSE:
            stub = self.find(frame.source, frame.data)
            if stub is not None and frame.data == stub.id:
                stub.peer_closed()
            elif stub is not None:
                stub.peer_closing()
        elif frame.type == frames.RESPONSE and (frame.source, frame.invoke_id) in self._opening:
            self._handle_open_response(frame)
        else:
            return False
        return True

    def tick(self) -> None:
        """Run the timers of all stubs. Called every second."""
        for stub in list(self.stubs.values()):
            stub.tick()

    def remove(self, stub: Stub) -> None:
        """Remove a closed stub."""
        del self.stubs[stub.id]
        self._opening = {key: (other, on_open) for key, (other, on_open) in self._opening.items() if other is not stub}

    def _handle_open_response(self, frame: Frame) -> None:
        response = frames.decode_data(frame, Response)
        if response.result == NULL:
            opened = _Opened()
        else:
            opened = decode_parameters(bytes(response.result), _Opened)
        stub, on_open = self._opening.pop((frame.source, frame.invoke_id))
        stub.peer_stub_id = opened.peer_stub_id
        if stub.peer_stub_id:
            if on_open is not None:
                on_open(stub)
            stub.send_queued()
        else:
            stub.reset(f"{stub.node} refuses: {response.error or opened.error!r}")

    def _send_all_queued(self) -> None:
        """Let all stubs send, because a link may have capacity again."""
        for stub in list(self.stubs.values()):
            stub.send_queued()
