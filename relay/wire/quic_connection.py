"""A subclass of aioquic's ``QuicConnection`` with bounded windows, prompt acknowledgements and coarse pacing.

aioquic does no I/O: it consumes datagrams and the time, and produces datagrams and a deadline. The changes are:

    Receive windows      aioquic doubles a window whenever half of it is used. A peer that has sent a gigabyte could
                         then skip ahead by another gigabyte, and force the allocation of a buffer of that size. Here, a
                         window stays a fixed distance ahead of the delivered data, and does not advance while the
                         connection is paused. A unidirectional stream carries only one frame, so its window never
                         advances.
    Streams              One bidirectional stream (the session) and ``streams_max`` concurrent unidirectional ones.
    Acknowledgements     Sent at once when two or more packets arrive together (RFC 9000, 13.2.2) or a reply goes out in
                         the same reactor iteration. aioquic would wait a millisecond.
    Logging              Disabled.
    Pacing               The pacer waits at least ``PACER_GRAIN_S``. Event loop timers cannot measure shorter times, so
                         a shorter wait would become a busy loop.

This is the only module that uses aioquic's private API. pyproject.toml restricts the version of aioquic, and
``test_library_internals`` fails if a private name that it uses disappears.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import (
    CONNECTION_LIMIT_FRAME_CAPACITY,
    END_STATES,
    MAX_STREAM_DATA_FRAME_CAPACITY,
    Limit,
    QuicConnection,
    QuicConnectionId,
    QuicConnectionState,
)
from aioquic.quic.packet import QuicFrameType
from aioquic.quic.packet_builder import QuicPacketBuilder
from aioquic.quic.recovery import QuicPacketPacer, QuicPacketSpace
from aioquic.quic.stream import QuicStream
from aioquic.tls import Epoch

ALPN: Final = "relay/1"
ALPN_MQTT: Final = "mqtt"
CONNECTION_ID_BYTES: Final = 8
SESSION_STREAM: Final = 0
"""The client's first bidirectional stream."""
WINDOW_BYTES: Final = 1_048_576
"""The session stream's window, enough for 20 MB/s at a 50 ms round trip. The connection's window is twice this."""
PACER_GRAIN_S: Final = 0.001
DATAGRAM_OVERHEAD_BYTES: Final = 64
"""The maximum packet overhead around a DATAGRAM payload: header, tag, frame type and length, and an ACK."""

_SILENT: Final = logging.Logger("quic")
"""A logger that discards aioquic's messages.

aioquic logs a warning for every protocol violation, which would let any peer flood the log.
``BoundedConnection.outcome`` reports the reason instead.
"""
_SILENT.disabled = True


class _Pacer(QuicPacketPacer):
    """A pacer that avoids very short waits.

    It lets the token bucket run up a debt of ``PACER_GRAIN_S`` seconds, and then waits until the debt is repaid.
    """

    def next_send_time(self, now: float) -> float:
        if self.packet_time is not None:
            self.update_bucket(now=now)
            if self.bucket_time <= -PACER_GRAIN_S:
                return now - self.bucket_time
        return None  # type: ignore[return-value]  # aioquic's own does the same

    def update_after_send(self, now: float) -> None:
        if self.packet_time is not None:
            self.update_bucket(now=now)
            self.bucket_time -= self.packet_time


class _ConnectionIds(list[QuicConnectionId]):
    """A list of connection IDs. Each ID that aioquic appends is first converted by the function ``rewrite``."""

    def __init__(self, rewrite: Callable[[bytes], bytes], first: QuicConnectionId) -> None:
        super().__init__((first,))
        self._rewrite = rewrite

    def append(self, connection_id: QuicConnectionId) -> None:
        """Rewrite and append a connection ID."""
        connection_id.cid = self._rewrite(connection_id.cid)
        super().append(connection_id)


class BoundedConnection(QuicConnection):
    """A QUIC connection that limits how much a peer can make it buffer.

    Args:
        streams_max: The maximum number of concurrent unidirectional streams from the peer.
        stream_bytes_max: The maximum size of each such stream.
        named: A function that takes a random connection ID from aioquic and returns the ID to use instead.
    """

    def __init__(
        self,
        configuration: QuicConfiguration,
        streams_max: int,
        stream_bytes_max: int,
        named: Callable[[bytes], bytes] | None = None,
        **options: Any,
    ) -> None:
        super().__init__(configuration=configuration, **options)
        if named is not None:
            first = self._host_cids[0]
            first.cid = self.host_cid = self._local_initial_source_connection_id = named(first.cid)
            self._host_cids = _ConnectionIds(named, first)

        self.paused = False
        """While True, receive windows do not advance, so the peer soon stops sending."""
        self.withholds_streams = False
        """While True, the peer is granted no new streams, so it can finish at most ``streams_max`` more."""
        self.streams_max = streams_max

        self._streams_update_threshold = max(1, streams_max // 2)
        bidi = self._local_max_streams_bidi
        uni = self._local_max_streams_uni
        bidi.value = bidi.sent = 0 if configuration.is_client else 1
        uni.value = uni.sent = streams_max
        self._local_max_stream_data_uni = stream_bytes_max
        self._local_max_data.value = self._local_max_data.sent = 2 * WINDOW_BYTES

        self._logger.logger = _SILENT
        self._loss._pacer = _Pacer(max_datagram_size=self._max_datagram_size)

    # --- state ------------------------------------------------------------------------------------------------------

    @property
    def over(self) -> bool:
        """Whether the connection is closing or closed."""
        return self.closing_event is not None or self._state in END_STATES

    @property
    def outcome(self) -> tuple[str, bool]:
        """The close reason, and whether the close was clean."""
        event = self.closing_event
        if event is None:
            return "closed", True
        reason = event.reason_phrase or f"closed with code {event.error_code}"
        return reason, event.error_code == 0

    @property
    def started(self) -> bool:
        """Whether the peer's address is known."""
        return bool(self._network_paths)

    @property
    def begun(self) -> bool:
        """Whether a packet from the peer has been decrypted."""
        return self._state is not QuicConnectionState.FIRSTFLIGHT

    @property
    def in_session(self) -> bool:
        """Whether the session stream is open."""
        return SESSION_STREAM in self._streams

    @property
    def confirmed(self) -> bool:
        """Whether the handshake is complete, after which incoming data cannot be a replay."""
        return self._handshake_complete

    @property
    def proven(self) -> bool:
        """Whether the peer's address has been validated."""
        return bool(self._network_paths) and self._network_paths[0].is_validated

    @property
    def datagram_bytes_max(self) -> int:
        """The largest DATAGRAM payload that the peer accepts and that fits in a packet, or 0 if unsupported."""
        remote_max = self._remote_max_datagram_frame_size or 0
        return max(0, min(remote_max, self._max_datagram_size) - DATAGRAM_OVERHEAD_BYTES)

    @property
    def waiting_datagrams(self) -> deque[bytes]:
        """Payloads of DATAGRAM frames that are not sent yet."""
        return self._datagrams_pending

    @property
    def stream_bytes_max(self) -> int:
        """The number of bytes that the peer accepts on one unidirectional stream."""
        return self._remote_max_stream_data_uni

    def may_open(self) -> bool:
        """Return whether the peer's limit allows another unidirectional stream."""
        return self._local_next_stream_id_uni // 4 < self._remote_max_streams_uni

    def queued_bytes(self) -> int:
        """Return the number of stream bytes that are unsent or unacknowledged."""
        return sum([len(stream.sender._buffer) for stream in self._streams.values()])

    def acknowledge_now(self) -> None:
        """Send pending acknowledgements with the next datagrams."""
        space = self._spaces.get(Epoch.ONE_RTT)
        if space is not None and space.ack_at is not None:
            space.ack_at = 0.0

    # --- aioquic overrides ------------------------------------------------------------------------------------------

    def _write_stream_limits(self, builder: QuicPacketBuilder, space: QuicPacketSpace, stream: QuicStream) -> None:
        if stream.stream_id != SESSION_STREAM or self.paused or stream.receiver.is_finished:
            return
        new_limit = stream.receiver.starting_offset() + WINDOW_BYTES
        if new_limit - stream.max_stream_data_local >= WINDOW_BYTES // 2:
            stream.max_stream_data_local = new_limit

        if stream.max_stream_data_local_sent != stream.max_stream_data_local:
            frame = builder.start_frame(
                QuicFrameType.MAX_STREAM_DATA,
                MAX_STREAM_DATA_FRAME_CAPACITY,
                self._on_max_stream_data_delivery,
                (stream,),
            )
            frame.push_uint_var(SESSION_STREAM)
            frame.push_uint_var(stream.max_stream_data_local)
            stream.max_stream_data_local_sent = stream.max_stream_data_local

    def _write_connection_limits(self, builder: QuicPacketBuilder, space: QuicPacketSpace) -> None:
        # The connection window need never be the limit: streams have their own, and their number is bounded.
        data_limit = self._local_max_data
        new_limit = data_limit.used + 2 * WINDOW_BYTES
        if new_limit - data_limit.value >= WINDOW_BYTES:
            data_limit.value = new_limit
        if data_limit.value != data_limit.sent:
            self._write_limit(builder, data_limit)

        streams_limit = self._local_max_streams_uni
        if streams_limit.value - streams_limit.sent >= self._streams_update_threshold and not self.withholds_streams:
            self._write_limit(builder, streams_limit)

        # aioquic skips idle streams, whose window would then stay closed after a pause.
        if self.in_session:
            self._write_stream_limits(builder, space, self._streams[SESSION_STREAM])

    def _write_limit(self, builder: QuicPacketBuilder, limit: Limit) -> None:
        frame = builder.start_frame(
            limit.frame_type, CONNECTION_LIMIT_FRAME_CAPACITY, self._on_connection_limit_delivery, (limit,)
        )
        frame.push_uint_var(limit.value)
        limit.sent = limit.value


def release(connection: BoundedConnection) -> None:
    """Break the reference cycles of a closed connection, which must not be used afterwards.

    A node rarely runs the garbage collector. Without this function, closed connections would accumulate, at 150 KB
    each.
    """
    vars(connection).clear()
