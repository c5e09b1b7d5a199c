"""The KCP state machine: sequence numbers, acknowledgements, retransmission and windows.

``send`` queues outgoing data as segments. ``flush`` returns them in payloads, and they are then in flight until they
are acknowledged. A segment is sent again after a timeout, or sooner if the peer acknowledges later segments (fast or
early retransmission).

``input`` processes an incoming payload. Its segments wait in ``early`` until they are in order, and then in ``ready``
until ``receive`` returns them. The next ``flush`` sends their acknowledgements (acks). With
``ack_interval_ms``, they wait for that long, unless there is data to send or a segment is missing.

``now`` is monotonic time in milliseconds. A payload is the content of one datagram, before error correction and
encryption. Call ``flush`` after ``input`` or ``send``, and when ``next_timer`` is due. An idle session needs no timer,
and therefore uses no CPU time.

This module differs from the reference implementation, ``ikcp.c``, in three ways:

- There is no periodic ``update`` call. ``interval_ms`` only contributes to the retransmission timeout.
- As in kcp-go, individual acks are omitted if the cumulative ack (``una``) covers them. The last one is always sent.
- Congestion control follows ``relay.wire.kcp.congestion``.

``in_flight`` holds the unacknowledged segments in order. Their numbers range from ``una``, the oldest, up to
``next_sn``, the next unused number. ``early`` holds the segments that arrived out of order. Their numbers are always
within one window of ``expected``, the number of the next segment in sequence. At most two receive windows of data are
buffered.
"""

from __future__ import annotations

from typing import Final

from relay.errors import RemoteProtocolError
from relay.wire.kcp.congestion import RTO_MS_MAX, Congestion, Pacer, RoundTrip
from relay.wire.kcp.options import KcpOptions
from relay.wire.kcp.segment import (
    ACK,
    ASK,
    DATAGRAM_BYTES_MAX,
    FRAGMENTS_MAX,
    HALF,
    HEADER,
    HEADER_BYTES,
    MASK,
    PUSH,
    TELL,
    Segment,
    expand_sequence_number,
)

WINDOW_PEER_DEFAULT: Final = 32
EARLY_MAX: Final = 4
"""With fewer segments than this in flight, there may never be enough acks for a fast retransmit."""
PROBE_MS_MIN: Final = 500
PROBE_MS_MAX: Final = 120_000
NEVER: Final = 1 << 62

_pack = HEADER.pack
_unpack = HEADER.unpack_from


class Kcp:
    """One end of a KCP conversation.

    Attributes:
        dead: Whether a segment has timed out ``dead_after`` times.
        proven: Whether the peer has echoed a timestamp, which proves that its source address is not spoofed.
        queued_bytes: The bytes passed to ``send`` that are not yet acknowledged.
    """

    __slots__ = (
        "_acks",
        "_acks_due_at",
        "_congestion",
        "_early",
        "_has_ack_gap",
        "_mss",
        "_mtu",
        "_options",
        "_pace_at",
        "_pacer",
        "_peer_window",
        "_probe_at",
        "_probe_wait_ms",
        "_queue",
        "_ready",
        "_resend_at",
        "_round_trip",
        "_window_probe_due",
        "_window_update_due",
        "conv",
        "dead",
        "expected",
        "in_flight",
        "next_sn",
        "proven",
        "queued_bytes",
        "resent",
        "una",
    )

    def __init__(self, conv: int, options: KcpOptions, mtu: int) -> None:
        self.conv = conv
        self.dead = False
        self.proven = False
        self.queued_bytes = 0
        self.resent = 0
        self._options = options
        self._mtu = mtu
        self._mss = mtu - HEADER_BYTES

        # Sending.
        self._queue: list[tuple[int, bytes]] = []
        self.in_flight: dict[int, Segment] = {}
        self.una = 0
        self.next_sn = 0
        self._peer_window = WINDOW_PEER_DEFAULT
        self._round_trip = RoundTrip(options.nodelay, options.interval_ms)
        self._congestion = None if options.nc else Congestion(self._mss)
        self._pacer = Pacer(options.rate_bytes_max) if options.rate_bytes_max else None
        self._pace_at = NEVER
        self._resend_at = NEVER  # no later than the earliest timeout of a segment in flight
        self._has_ack_gap = False  # whether a segment was acknowledged ahead of an earlier one
        self._probe_at = NEVER
        self._probe_wait_ms = 0
        self._window_probe_due = False
        self._window_update_due = False

        # Receiving.
        self.expected = 0
        self._early: dict[int, tuple[int, bytes]] = {}
        self._ready: list[tuple[int, bytes]] = []
        self._acks: list[tuple[int, int]] = []
        self._acks_due_at = 0

    # --- out ------------------------------------------------------------------------------------------------------

    def send(self, data: bytes) -> None:
        """Queue a message or, in stream mode, bytes of the stream.

        Raises ``ValueError`` if a message needs more fragments than the protocol or the send window allows.
        """
        size = len(data)
        mss = self._mss
        if not size:
            return

        queue = self._queue
        if self._options.stream:
            offset = 0
            if queue:
                _, last = queue[-1]
                free_bytes = mss - len(last)
                if free_bytes > 0:
                    queue[-1] = (0, last + data[:free_bytes])
                    offset = free_bytes
            for start in range(offset, size, mss):
                queue.append((0, data[start : start + mss]))
        else:
            count = (size + mss - 1) // mss
            if count > min(FRAGMENTS_MAX, self._options.send_window):
                raise ValueError(f"a message of {size} bytes needs {count} fragments")
            for index in range(count):
                queue.append((count - index - 1, data[index * mss : (index + 1) * mss]))
        self.queued_bytes += size

    def flush(self, now: int, bytes_max: int | None = None) -> list[bytes]:
        """Return the payloads to send now, each of which fits in one datagram.

        Until the peer's address is validated (``proven``), at most ``bytes_max`` bytes may be sent, including headers.
        This method applies the limit only to new segments, so the caller must drop any excess.
        """
        payloads: list[bytes] = []
        options = self._options
        mtu = self._mtu
        receive_window = max(0, options.receive_window - len(self._ready))
        parts = self._control_segments(now, receive_window)
        if len(parts) * HEADER_BYTES > mtu:
            segments_per_payload = mtu // HEADER_BYTES
            while len(parts) > segments_per_payload:
                payloads.append(b"".join(parts[:segments_per_payload]))
                del parts[:segments_per_payload]
        size = HEADER_BYTES * len(parts)

        window = min(options.send_window, self._peer_window)
        if self._congestion is not None:
            window = min(window, self._congestion.window)
        free_slots = self.una + window - self.next_sn
        if bytes_max is not None and size + HEADER_BYTES + self.queued_bytes + options.mtu - mtu > bytes_max:
            free_slots = min(free_slots, self._allow_validation_segment())

        budget = self._pacer.refilled(now) if self._pacer is not None else NEVER
        self._pace_at = NEVER
        due: list[Segment] = []
        if self.in_flight and (self._has_ack_gap or now >= self._resend_at):
            has_new_data = bool(self._queue) and free_slots > 0
            due, budget = self._select_retransmissions(now, has_new_data, window, budget)
        if self._queue and free_slots > 0:
            budget = self._dequeue_segments(due, free_slots, now, budget)
        if self._pacer is not None:
            self._pacer.budget = budget

        conv = self.conv
        una = self.expected & MASK
        ts = now & MASK
        for segment in due:
            segment.ts = ts
            segment.resend_at = now + segment.rto
            data = segment.data
            length = len(data) + HEADER_BYTES
            if size + length > mtu and parts:
                payloads.append(b"".join(parts))
                parts = []
                size = 0
            parts.append(
                _pack(conv, PUSH, segment.frg, receive_window, ts, segment.sn & MASK, una, length - HEADER_BYTES)
            )
            parts.append(data)
            size += length
        if parts:
            payloads.append(b"".join(parts))
        return payloads

    def make_acks_due(self) -> None:
        """Make the next ``flush`` send the acks that are waiting for the end of ``ack_interval_ms``."""
        self._acks_due_at = 0

    def next_timer(self) -> int | None:
        """Return when ``flush`` is next due, in milliseconds, or None if no timer is needed."""
        if self._window_probe_due or self._window_update_due:
            return 0
        wake_at = self._pace_at
        if self._acks:
            wake_at = min(wake_at, self._acks_due_at)
        if self.in_flight:
            wake_at = min(wake_at, self._resend_at)
        elif self._queue and self._peer_window == 0:
            wake_at = min(wake_at, self._probe_at)
        return wake_at if wake_at < NEVER else None

    # --- in -------------------------------------------------------------------------------------------------------

    def input(self, payload: bytes, now: int, regular: bool = True) -> None:
        """Process a payload from the peer.

        Pass ``regular=False`` for a payload that error correction recovered, because its window size and timestamps are
        out of date. Raises ``RemoteProtocolError`` at the first invalid segment; the segments before it remain
        processed.
        """
        if self._options.ack_interval_ms and not self._acks:
            self._acks_due_at = now + self._options.ack_interval_ms

        size = len(payload)
        offset = 0
        una_before = self.una
        highest_acked = -1
        highest_acked_ts = 0
        while offset < size:
            if offset + HEADER_BYTES > size:
                raise RemoteProtocolError("the rest of a datagram is shorter than a segment")
            conv, cmd, frg, window, ts, sn, una, length = _unpack(payload, offset)
            offset += HEADER_BYTES
            end = offset + length
            if conv != self.conv:
                raise RemoteProtocolError("a segment of another conversation")
            if end > size or length > DATAGRAM_BYTES_MAX:
                raise RemoteProtocolError("a segment longer than its datagram")

            if regular:
                self._peer_window = window
            if cmd == ACK:
                sn = expand_sequence_number(sn, self.next_sn)
                segment = self.in_flight.get(sn)
                if segment is not None:
                    if segment.ts == ts:
                        self.proven = True
                    if segment.again and self._congestion is not None:
                        is_for_earlier_transmission = (ts - segment.ts) & MASK >= HALF
                        self._congestion.judge(is_for_earlier_transmission)
                    del self.in_flight[sn]
                    self.queued_bytes -= len(segment.data)
                if highest_acked < sn < self.next_sn:
                    highest_acked = sn
                    highest_acked_ts = ts
            elif cmd == PUSH:
                sn = expand_sequence_number(sn, self.expected)
                if frg >= self._options.receive_window:
                    raise RemoteProtocolError("a message of more fragments than the receive window")
                self._receive_segment(sn, ts, frg, payload, offset, end)
            elif cmd == ASK:
                self._window_update_due = True
            elif cmd != TELL:
                raise RemoteProtocolError(f"the unknown command {cmd}")

            una = expand_sequence_number(una, self.next_sn)
            if self.una < una <= self.next_sn:
                self._process_cumulative_ack(una)
            offset = end

        if highest_acked >= 0:
            self._process_ack(highest_acked, highest_acked_ts, now, regular)
        if self.una > una_before and self._congestion is not None:
            self._congestion.grow(self.una - una_before, self._peer_window)

    def receive(self) -> bytes | None:
        """Return the next complete message or, in stream mode, all available bytes. Return None if there is none."""
        ready = self._ready
        if not ready:
            return None

        was_full = len(ready) >= self._options.receive_window
        if self._options.stream:
            data = ready[0][1] if len(ready) == 1 else b"".join([fragment for _, fragment in ready])
            self._ready = []
        else:
            fragments_following, _ = ready[0]
            count = fragments_following + 1
            if len(ready) < count:
                return None
            data = b"".join([fragment for _, fragment in ready[:count]])
            del ready[:count]

        if was_full or self._early:
            self._move_to_ready()
            self._window_update_due = self._window_update_due or was_full
        return data

    def readable(self) -> bool:
        """Return whether ``receive`` has data to return."""
        ready = self._ready
        return bool(ready) and (self._options.stream or len(ready) > ready[0][0])

    def fresh(self, cmd: int, sn: int, una: int) -> bool:
        """Return whether a segment with these header values would carry new data or a new acknowledgement."""
        sn = expand_sequence_number(sn, self.expected)
        is_in_window = self.expected <= sn < self.expected + self._options.receive_window
        has_new_data = cmd == PUSH and is_in_window and sn not in self._early
        has_new_ack = self.una < expand_sequence_number(una, self.next_sn) <= self.next_sn
        return has_new_data or has_new_ack

    # --- inside: in -----------------------------------------------------------------------------------------------

    def _receive_segment(self, sn: int, ts: int, frg: int, payload: bytes, start: int, end: int) -> None:
        window = self._options.receive_window
        expected = self.expected
        if sn >= expected + window:
            return
        acks = self._acks
        if len(acks) < window * 2:
            acks.append((sn, ts))

        # Fast path: this is the next segment in order, and the receive window has space for it.
        if sn == expected and len(self._ready) < window:
            self._ready.append((frg, payload[start:end]))
            self.expected = expected + 1
            if self._early:
                self._move_to_ready()
        elif sn >= expected and sn not in self._early:
            self._early[sn] = (frg, payload[start:end])

    def _move_to_ready(self) -> None:
        """Move segments that are now in order from ``early`` to ``ready``, as far as the receive window allows."""
        early = self._early
        ready = self._ready
        sn = self.expected
        while sn in early and len(ready) < self._options.receive_window:
            ready.append(early.pop(sn))
            sn += 1
        self.expected = sn

    def _process_cumulative_ack(self, una: int) -> None:
        in_flight = self.in_flight
        for sn in range(self.una, una):
            segment = in_flight.pop(sn, None)
            if segment is not None:
                self.queued_bytes -= len(segment.data)
        self.una = una

    def _process_ack(self, acked: int, ts: int, now: int, regular: bool) -> None:
        """Process ``acked``, the highest sequence number that a payload acknowledges.

        Each earlier segment that is still in flight comes one step closer to a fast retransmit. The timestamp ``ts``
        provides a sample of the round-trip time.
        """
        in_flight = self.in_flight
        una = self.una
        while una < self.next_sn and una not in in_flight:
            una += 1
        self.una = una

        if una < acked:
            for sn, segment in in_flight.items():
                if sn >= acked:
                    break
                # Acks of segments sent before a retransmission do not show that the retransmission was lost.
                sent_later_ms = (ts - segment.ts) & MASK
                if sent_later_ms < HALF and (sent_later_ms or not segment.again):
                    segment.fast += 1
            self._has_ack_gap = True

        rtt = (now - ts) & MASK
        if regular and rtt <= RTO_MS_MAX:
            self._round_trip.measured(rtt)

    # --- inside: out ----------------------------------------------------------------------------------------------

    def _control_segments(self, now: int, receive_window: int) -> list[bytes]:
        """Return the pending control segments: acks, window probes and window updates."""
        parts: list[bytes] = []
        conv = self.conv
        una = self.expected & MASK
        acks = self._acks
        # After a gap, the peer needs the acks at once for its fast retransmit.
        if acks and (now >= self._acks_due_at or self._queue or self._early):
            expected = self.expected
            for sn, ts in acks:
                if sn >= expected:
                    parts.append(_pack(conv, ACK, 0, receive_window, ts, sn & MASK, una, 0))
            last_sn, last_ts = acks[-1]
            if last_sn < expected:
                parts.append(_pack(conv, ACK, 0, receive_window, last_ts, last_sn & MASK, una, 0))
            self._acks = []

        if self._peer_window == 0 and self._queue:
            if not self._probe_wait_ms:
                self._probe_wait_ms = PROBE_MS_MIN
                self._probe_at = now + PROBE_MS_MIN
            elif now >= self._probe_at:
                self._probe_wait_ms = min(PROBE_MS_MAX, self._probe_wait_ms * 3 // 2)
                self._probe_at = now + self._probe_wait_ms
                self._window_probe_due = True
        elif self._probe_wait_ms:
            self._probe_wait_ms = 0
            self._probe_at = NEVER

        if self._window_probe_due:
            parts.append(_pack(conv, ASK, 0, receive_window, 0, 0, una, 0))
            self._window_probe_due = False
        if self._window_update_due:
            parts.append(_pack(conv, TELL, 0, receive_window, 0, 0, una, 0))
            self._window_update_due = False
        return parts

    def _allow_validation_segment(self) -> int:
        """If nothing is in flight, allow a one-byte segment to be sent. Its ack validates the peer's address.

        Until its address is validated, the amount of data sent to a peer is limited by the amount received from it. A
        peer that is waiting for a reply sends nothing more. Without the one-byte segment, a reply that exceeds the
        limit would therefore never be sent.
        """
        if self.in_flight or not self._queue:
            return 0
        _, data = self._queue[0]
        if self._options.stream and len(data) > 1:
            self._queue[:1] = (0, data[:1]), (0, data[1:])
        return 1

    def _select_retransmissions(
        self, now: int, has_new_data: bool, window: int, budget: int
    ) -> tuple[list[Segment], int]:
        """Return the segments to retransmit within ``budget`` bytes, and the remaining budget.

        With few segments in flight and nothing new to send, too few acks will arrive for a fast retransmit. In that
        case, a segment is resent as soon as one later segment is acknowledged. This is called early retransmission (RFC
        5827). kcp-go implements a less precise form of it.
        """
        options = self._options
        due: list[Segment] = []
        fast_threshold = options.resend
        allows_early = not has_new_data and len(self.in_flight) < EARLY_MAX
        congestion = self._congestion
        rto_ms = self._round_trip.rto_ms
        recover = congestion.recover if congestion is not None else NEVER
        had_fast_retransmit = had_timeout = is_out_of_budget = False
        next_resend_at = NEVER

        for segment in self.in_flight.values():
            is_fast = fast_threshold and segment.fast and (segment.fast >= fast_threshold or allows_early)
            if not is_fast and now < segment.resend_at:
                next_resend_at = min(next_resend_at, segment.resend_at)
                continue
            if budget <= 0:
                is_out_of_budget = True
                assert self._pacer is not None
                next_resend_at = min(next_resend_at, self._pacer.again_at(now, budget))
                break

            if is_fast:
                segment.rto = rto_ms
                had_fast_retransmit = had_fast_retransmit or segment.sn >= recover
            else:
                segment.rto = min(RTO_MS_MAX, segment.rto + (rto_ms // 2 if options.nodelay else rto_ms))
                had_timeout = had_timeout or segment.sn >= recover
                segment.late += 1
                if segment.late >= options.dead_after:
                    self.dead = True
            segment.fast = 0
            segment.again = True
            due.append(segment)
            budget -= len(segment.data) + HEADER_BYTES
            next_resend_at = min(next_resend_at, now + segment.rto)

        self._has_ack_gap = is_out_of_budget
        self._resend_at = next_resend_at
        self.resent += len(due)
        if congestion is not None:
            if had_fast_retransmit:
                congestion.passed_over(self.next_sn - self.una, fast_threshold, self.next_sn)
            if had_timeout:
                congestion.timed_out(window, self.next_sn)
        return due, budget

    def _dequeue_segments(self, due: list[Segment], slots: int, now: int, budget: int) -> int:
        """Move up to ``slots`` queued segments and ``budget`` bytes into flight. Return the remaining budget."""
        queue = self._queue
        in_flight = self.in_flight
        sn = self.next_sn
        rto = self._round_trip.rto_ms
        count = 0
        for frg, data in queue[:slots]:
            if budget <= 0:
                assert self._pacer is not None
                self._pace_at = self._pacer.again_at(now, budget)
                break
            segment = in_flight[sn] = Segment(sn, frg, data)
            segment.rto = rto
            due.append(segment)
            budget -= len(data) + HEADER_BYTES
            sn += 1
            count += 1

        if count:
            del queue[:count]
            self.next_sn = sn
            self._resend_at = min(self._resend_at, now + rto)
        return budget
