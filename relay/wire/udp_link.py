"""The reliability layer of relay over UDP: acknowledgements, retransmission, ordering and congestion control.

Client and server both use it, and it does no I/O. See ``docs/reference/transport-protocols.md``. A packet contains::

    number u32 | ack u32 | acks u64 | kind u8 | place u32 | frame

    send ──▶ waiting ──(window)──▶ transmit ──▶ in flight ── acknowledged ──▶ done
                                      ▲             │ lost: three later packets acknowledged, or timeout
                                      └─────────────┘
    receive ─┬─▶ reliable frames: delivered in order, once each
             ├─▶ unreliable frames: delivered on arrival
             └─▶ ``latest`` frames: delivered unless a newer frame of the same stream has arrived

``number`` is the packet number, and ``ack`` and ``acks`` acknowledge the peer's packets. For a reliable frame,
``place`` is its sequence number. A ``latest`` frame, such as an update of a player's position, is unreliable and
supersedes earlier frames with the same stream ID. Its ``place`` holds the stream ID and a counter, 16 bits each.

The caller supplies datagrams and the time (``now``, in seconds on a monotonic clock). It sends the output of
``transmit``, and calls ``timer`` when ``next_timer`` is due. ``WINDOW_MAX`` bounds the receive buffer. The caller must
bound the send queue by checking ``waiting_bytes``.
"""

from __future__ import annotations

from collections import deque
from struct import Struct
from typing import Final

from relay.errors import FrameTooLarge, RemoteProtocolError
from relay.wire.latest_filter import LatestFilter
from relay.wire.udp_sent import InflightFrame, RetransmitHistory

NOTHING: Final = 0
RELIABLE: Final = 1
UNRELIABLE: Final = 2
LATEST: Final = 3
CHALLENGE: Final = 4
RESPONSE: Final = 5
END: Final = 6

CONTENT: Final = Struct(">IIQBI")
CONTENT_BYTES: Final = CONTENT.size
NUMBER_MAX: Final = 2**32 - 1
ACKS_BITS: Final = 64

WINDOW_FIRST: Final = 32
WINDOW_MIN: Final = 4
WINDOW_MAX: Final = 1024
"""The maximum number of packets in flight, and also of frames that are buffered out of order.

The receiver ignores a frame that is at least this far ahead of the next frame that it expects.
"""
REORDER: Final = 3
"""The packet reordering threshold for loss detection (RFC 9002 section 6.1.1)."""
LATE: Final = 9 / 8
"""The time threshold for loss detection, in round trips (RFC 9002 section 6.1.2). It matters at low packet rates."""
LATE_S_MIN: Final = 0.001
RTO_S_MIN: Final = 0.05
RTO_S_FIRST: Final = 0.25
RTO_S_MAX: Final = 4.0
ACK_DELAY_S: Final = 0.02
ACK_EVERY: Final = 2
ACK_BITS_USED: Final = 32
"""An acknowledgement is sent after at most this many packets.

That many packets fill half of the acknowledgement bitmap. The other half is for packets that arrive out of order.
"""
EARLY_BYTES_MAX: Final = 262_144
"""The limit on bytes buffered out of order. Further packets are not acknowledged, so the peer resends them."""
STREAMS_MAX: Final = 1024
"""How many stream IDs of ``latest`` frames the receiver remembers. The oldest ID is evicted first."""
TOKEN_BYTES: Final = 8
TRIES_MIN: Final = 3
"""The minimum number of times a frame is sent before the peer is considered gone.

Elapsed time alone is not enough, because a busy process may not have read the replies yet.
"""
FRAME_PATIENCE: Final = 6
"""Limits how long a frame may stay unacknowledged while other packets still arrive from the peer.

The limit is the silence timeout multiplied by this number.
"""
TIMER_SLACK_S: Final = 0.0005
"""Timers within this margin count as due, to allow for clock rounding."""

_ACKS_MASK: Final = (1 << ACKS_BITS + 1) - 1


class RoundTrip:
    """Estimates the smoothed round-trip time and the retransmission timeout (RFC 6298)."""

    __slots__ = ("latest_s", "rto_s", "smoothed_s", "variation_s")

    def __init__(self) -> None:
        self.latest_s = 0.0
        self.smoothed_s = 0.0
        self.variation_s = 0.0
        self.rto_s = RTO_S_FIRST

    def sample(self, measured_s: float) -> None:
        """Update the estimate with one measured round trip."""
        self.latest_s = measured_s
        if not self.smoothed_s:
            self.smoothed_s = measured_s
            self.variation_s = measured_s / 2
        else:
            self.variation_s += (abs(self.smoothed_s - measured_s) - self.variation_s) / 4
            self.smoothed_s += (measured_s - self.smoothed_s) / 8
        # The peer may delay an acknowledgement by ACK_DELAY_S.
        self.rto_s = min(max(self.smoothed_s + 4 * self.variation_s + ACK_DELAY_S, RTO_S_MIN), RTO_S_MAX)

    @property
    def late_s(self) -> float:
        """The age at which an unacknowledged packet is considered lost, if a later packet has been acknowledged."""
        return max(LATE * max(self.latest_s, self.smoothed_s), LATE_S_MIN)

    def backed_off(self) -> None:
        """Double the retransmission timeout after it has expired."""
        self.rto_s = min(self.rto_s * 2, RTO_S_MAX)


class ReceiveState:
    """The receiving half of a link: tracks acknowledgements, reorders reliable frames and filters ``latest`` frames.

    Attributes:
        acks: A bitmap of received packets, in which bit n represents packet ``newest - n``.
        early: Frames that arrived out of order.
    """

    __slots__ = ("acks", "early", "early_bytes", "newest", "next_place", "streams")

    def __init__(self) -> None:
        self.newest = 0
        self.acks = 0
        self.next_place = 1
        self.early: dict[int, bytes] = {}
        self.early_bytes = 0
        self.streams = LatestFilter(STREAMS_MAX)

    def fresh(self, number: int) -> bool:
        """Return whether packet ``number`` is neither a duplicate nor older than the bitmap."""
        ahead = number - self.newest
        return ahead > 0 or (-ahead <= ACKS_BITS and not self.acks >> -ahead & 1)

    def mark(self, number: int) -> None:
        """Record packet ``number`` as received, so that it will be acknowledged."""
        ahead = number - self.newest
        if ahead <= 0:
            self.acks |= 1 << -ahead
            return

        if ahead <= ACKS_BITS:
            self.acks = (self.acks << ahead | 1) & _ACKS_MASK
        else:
            self.acks = 1  # A jump past the whole bitmap resets it, which keeps the shift bounded.
        self.newest = number

    def in_order(self, place: int, frame: bytes) -> list[bytes] | None:
        """Add a reliable frame with the sequence number ``place``, and return the frames that can now be delivered.

        Return None if the frame arrived out of order and there is no space to buffer it.
        """
        expected = self.next_place
        # Fast path: the next frame in order, with nothing buffered.
        if place == expected and not self.early:
            self.next_place = place + 1
            return [frame]

        if place >= expected + WINDOW_MAX:
            return None
        if place >= expected and place not in self.early:
            if place > expected and self.early_bytes + len(frame) > EARLY_BYTES_MAX:
                return None
            self.early[place] = frame
            self.early_bytes += len(frame)

        ready = []
        while expected in self.early:
            ready.append(self.early.pop(expected))
            self.early_bytes -= len(ready[-1])
            expected += 1
        self.next_place = expected
        return ready

    def is_latest(self, place: int) -> bool:
        """Record a ``latest`` frame, and return whether it is the newest of its stream."""
        return self.streams.accept(place >> 16, place & 0xFFFF)


class UdpLink:
    """One end of a connection that carries reliable and unreliable frames over UDP.

    Args:
        content_bytes_max: The maximum payload size of a packet.
        window_max: The maximum number of packets in flight.
    """

    __slots__ = (
        "_ack_due_at",
        "_acks_owed",
        "_highest_acked",
        "_is_ack_urgent",
        "_last_position",
        "_latest_sent",
        "_loss_deadline",
        "_packet_number",
        "_pending_ack_packets",
        "_recovery_number",
        "_retransmit_history",
        "_unreliable_queue",
        "content_bytes_max",
        "ended",
        "heard_at",
        "in_flight",
        "lost_packets",
        "proved",
        "received",
        "round_trip",
        "sent_again",
        "waiting",
        "waiting_bytes",
        "window",
        "window_max",
    )

    def __init__(self, content_bytes_max: int, window_max: int = WINDOW_MAX) -> None:
        self.content_bytes_max = content_bytes_max
        self.window_max = window_max
        self.window = float(min(WINDOW_FIRST, window_max))
        self.round_trip = RoundTrip()
        self.ended = False
        """Whether the peer has ended the connection or the packet numbers are exhausted."""
        self.proved = b""
        """The most recent challenge token that the peer echoed."""
        self.heard_at = 0.0
        """When the last packet arrived, or 0 if none has."""
        self.lost_packets = 0
        self.sent_again = 0

        # Send state. ``in_flight`` holds the frames in flight, in ascending order of packet number.
        self.waiting: deque[InflightFrame] = deque()
        self.waiting_bytes = 0
        self.in_flight: dict[int, InflightFrame] = {}
        self._packet_number = 0
        self._last_position = 0
        self._unreliable_queue: deque[tuple[int, int, bytes]] = deque()  # (kind, place, frame), never retransmitted
        self._latest_sent = 0
        self._retransmit_history = RetransmitHistory()
        self._recovery_number = 0  # losses up to this packet number count as one congestion event
        self._highest_acked = 0  # the highest number acknowledged
        self._loss_deadline: float | None = None  # when the oldest earlier packet will count as lost

        # Receiving.
        self.received = ReceiveState()
        self._acks_owed = 0
        self._ack_due_at = 0.0
        self._is_ack_urgent = False
        self._pending_ack_packets: list[bytes] = []  # acknowledgements that could not wait for ``transmit``

    @property
    def frame_bytes_max(self) -> int:
        """The size of the largest frame that fits in a packet."""
        return self.content_bytes_max - CONTENT_BYTES

    # --- sending ------------------------------------------------------------------------------------------------------

    def send(self, frame: bytes) -> None:
        """Queue a frame for reliable delivery. Raises ``FrameTooLarge``."""
        self._check_size(frame)
        self._last_position += 1
        self.waiting.append(InflightFrame(self._last_position, frame))
        self.waiting_bytes += len(frame)

    def send_once(self, frame: bytes) -> None:
        """Queue a frame for unreliable delivery. Raises ``FrameTooLarge``."""
        self._check_size(frame)
        self._unreliable_queue.append((UNRELIABLE, 0, frame))

    def send_latest(self, frame: bytes, stream: int) -> None:
        """Queue an unreliable frame that supersedes earlier ones of ``stream`` (16 bits). Raises ``FrameTooLarge``."""
        self._check_size(frame)
        self._latest_sent = (self._latest_sent + 1) & 0xFFFF
        self._unreliable_queue.append((LATEST, stream << 16 | self._latest_sent, frame))

    def acknowledge_now(self, now: float) -> None:
        """Make the next ``transmit`` send an acknowledgement even if none is due."""
        self._schedule_ack(now, urgent=True)

    def challenge(self, token: bytes, answer: bool = False) -> None:
        """Queue a challenge that validates the peer's address by asking it to echo the 8-byte ``token``.

        If ``answer`` is True, queue the response to the peer's challenge instead.
        """
        self._unreliable_queue.append((RESPONSE if answer else CHALLENGE, 0, token))

    def end(self) -> bytes:
        """Return the payload that ends the connection. Send it immediately; it is not retransmitted."""
        return self._build_packet(END, 0, b"")

    def _check_size(self, frame: bytes) -> None:
        if len(frame) > self.content_bytes_max - CONTENT_BYTES:
            raise FrameTooLarge(f"a frame of {len(frame)} bytes; over UDP {self.frame_bytes_max} fit")

    def transmit(self, now: float) -> list[bytes]:
        """Return the datagram payloads to send now: frames that the window allows, and due acknowledgements."""
        packets = self._pending_ack_packets
        self._pending_ack_packets = []
        unreliable = self._unreliable_queue
        while unreliable:
            packets.append(self._build_packet(*unreliable.popleft()))

        waiting = self.waiting
        in_flight = self.in_flight
        while waiting and len(in_flight) < self.window:
            sent = waiting.popleft()
            self.waiting_bytes -= len(sent.frame)
            packets.append(self._build_packet(RELIABLE, sent.place, sent.frame))
            sent.number = self._packet_number
            sent.at = now
            sent.first_at = sent.first_at or now
            sent.tries += 1
            in_flight[sent.number] = sent

        if self._acks_owed and (
            self._is_ack_urgent or self._acks_owed >= ACK_EVERY or now >= self._ack_due_at - TIMER_SLACK_S
        ):
            packets.append(self._build_packet(NOTHING, 0, b""))
        return packets

    def _build_packet(self, kind: int, position: int, frame: bytes) -> bytes:
        if self._packet_number >= NUMBER_MAX:
            self.ended = True
        self._packet_number += 1
        self._acks_owed = 0
        self._is_ack_urgent = False
        received = self.received
        header = CONTENT.pack(self._packet_number & NUMBER_MAX, received.newest, received.acks >> 1, kind, position)
        return header + frame

    # --- receiving ----------------------------------------------------------------------------------------------------

    def receive(self, content: bytes, now: float) -> list[tuple[bytes, bool]]:
        """Process a packet's payload and return the deliverable frames as (frame, reliable) pairs.

        Raises ``RemoteProtocolError``, without changing any state, if the payload is invalid.
        """
        number, kind, position = self.acknowledged(content, now)
        received = self.received
        if not received.fresh(number):
            # Acknowledge again, in case the first acknowledgement was lost.
            self._schedule_ack(now, urgent=True)
            return []

        frame = content[CONTENT_BYTES:]
        if kind == RELIABLE:
            in_order = received.in_order(position, frame)
            if in_order is None:
                return []  # not acknowledged, so the peer will resend it
            received.mark(number)
            is_out_of_order = len(in_order) != 1
            self._schedule_ack(now, is_out_of_order)
            return [(ready_frame, True) for ready_frame in in_order]

        received.mark(number)
        if kind == UNRELIABLE or (kind == LATEST and received.is_latest(position)):
            return [(frame, False)]
        if kind == CHALLENGE:
            self.challenge(frame[:TOKEN_BYTES], answer=True)
        elif kind == RESPONSE:
            self.proved = frame
        elif kind == END:
            self.ended = True
        return []

    def acknowledged(self, content: bytes, now: float) -> tuple[int, int, int]:
        """Process only the acknowledgements in a packet's payload, ``content``.

        Return the ``number``, ``kind`` and ``place`` fields of its header. Raises ``RemoteProtocolError`` if the
        payload is invalid.
        """
        if len(content) < CONTENT_BYTES:
            raise RemoteProtocolError("a packet that is cut off")
        number, ack, acks, kind, position = CONTENT.unpack_from(content)
        if kind > END or not number or ack > self._packet_number:
            raise RemoteProtocolError("a packet has an unknown kind or acknowledges a packet that was never sent")

        self.heard_at = now
        if self.in_flight or self._retransmit_history.by_number:
            self._process_acks(ack, acks, now)
        return number, kind, position

    def _schedule_ack(self, now: float, urgent: bool) -> None:
        if not self._acks_owed:
            self._ack_due_at = now + ACK_DELAY_S
        self._acks_owed += 1
        self._is_ack_urgent = self._is_ack_urgent or urgent
        if self._acks_owed >= ACK_BITS_USED:
            self._pending_ack_packets.append(self._build_packet(NOTHING, 0, b""))

    def _process_acks(self, ack: int, acks: int, now: float) -> None:
        in_flight = self.in_flight
        newest: InflightFrame | None = in_flight.pop(ack, None)
        acked_count = 0 if newest is None else 1
        if newest is not None and newest.earlier:
            self._retransmit_history.was_lost(newest)
        if acks:
            # The low bits are the newest packets. Stop at the oldest packet in flight.
            oldest_number = next(iter(in_flight), ack)
            for distance in range(min(acks.bit_length(), ack - oldest_number)):
                if acks >> distance & 1:
                    sent = in_flight.pop(ack - 1 - distance, None)
                    if sent is not None:
                        acked_count += 1
                        newest = newest or sent
                        if sent.earlier:
                            self._retransmit_history.was_lost(sent)

        if newest is not None:
            # Retransmissions get new packet numbers, so every sample is valid (no Karn ambiguity).
            self.round_trip.sample(max(now - newest.at, 0.0))
            is_slow_start = not self._recovery_number
            increase = acked_count if is_slow_start else acked_count / self.window
            self.window = min(self.window + increase, float(self.window_max))

        if self._retransmit_history.by_number:
            # If the round trip exceeds the timeout, a frame is always resent before its ack arrives.
            for delayed, sent_at in self._retransmit_history.arrived(ack, acks << 1 | 1):
                self.round_trip.sample(max(now - sent_at, 0.0))
                if in_flight.pop(delayed.number, None) is None:
                    self.waiting.remove(delayed)
                    self.waiting_bytes -= len(delayed.frame)
                # The retransmission was spurious, so restore the window.
                self.window = max(self.window, self._retransmit_history.window)

        if ack > self._highest_acked:
            self._highest_acked = ack
        if in_flight:
            self._find_lost(now)

    def _find_lost(self, now: float) -> None:
        highest_acked = self._highest_acked
        late_s = self.round_trip.late_s
        self._loss_deadline = None
        lost = []
        # Packet number order is also send time order.
        for number, sent in self.in_flight.items():
            is_lost_by_count = number <= highest_acked - REORDER
            is_lost_by_time = number <= highest_acked and sent.at + late_s <= now + TIMER_SLACK_S
            if not is_lost_by_count and not is_lost_by_time:
                if number < highest_acked:
                    self._loss_deadline = sent.at + late_s
                break
            lost.append(number)
        if lost:
            self._retransmit(lost)

    def _retransmit(self, numbers: list[int]) -> None:
        """Mark packets as lost, and put their frames at the front of the send queue in order."""
        if numbers[-1] > self._recovery_number:
            self._retransmit_history.window = max(self.window, self._retransmit_history.window)
            self.window = max(self.window / 2, float(WINDOW_MIN))
            self._recovery_number = self._packet_number

        self.lost_packets += len(numbers)
        self.sent_again += len(numbers)
        for number in reversed(numbers):
            sent = self.in_flight.pop(number)
            self._retransmit_history.add(sent)
            self.waiting.appendleft(sent)
            self.waiting_bytes += len(sent.frame)

    # --- time ---------------------------------------------------------------------------------------------------------

    def next_timer(self) -> float | None:
        """Return when ``timer`` is next due, or None if no timer is needed."""
        wake_at: float | None = None
        if self.in_flight:
            wake_at = next(iter(self.in_flight.values())).at + self.round_trip.rto_s
            if self._loss_deadline is not None and self._loss_deadline < wake_at:
                wake_at = self._loss_deadline
        if self._acks_owed and (wake_at is None or self._ack_due_at < wake_at):
            wake_at = self._ack_due_at
        return wake_at

    def timer(self, now: float) -> None:
        """Detect lost packets and handle timeouts. Call ``transmit`` afterwards."""
        in_flight = self.in_flight
        if in_flight and self._loss_deadline is not None and now >= self._loss_deadline - TIMER_SLACK_S:
            self._find_lost(now)
        if in_flight and now >= next(iter(in_flight.values())).at + self.round_trip.rto_s - TIMER_SLACK_S:
            # Resend only the packets that have timed out; newer ones may still be acknowledged.
            limit = now - self.round_trip.rto_s + TIMER_SLACK_S
            self._retransmit([number for number, sent in in_flight.items() if sent.at <= limit])
            self.window = float(WINDOW_MIN)
            self.round_trip.backed_off()

    def oldest_s(self, now: float) -> float:
        """Return the time since the oldest unacknowledged frame was first sent, or 0 if there is none."""
        oldest = _oldest_unacked(self)
        return 0.0 if oldest is None else now - oldest.first_at


def is_lost(link: UdpLink, now: float, silence_s: float) -> bool:
    """Return whether the peer should be considered gone.

    The peer is gone if it has been silent for ``silence_s`` while frames are unacknowledged. A peer that keeps sending
    is gone if it leaves a frame unacknowledged for ``FRAME_PATIENCE`` times ``silence_s``.
    """
    oldest = _oldest_unacked(link)
    if oldest is None or oldest.tries < TRIES_MIN:
        return False
    silent_s = now - max(oldest.first_at, link.heard_at)
    return silent_s > silence_s or now - oldest.first_at > silence_s * FRAME_PATIENCE


def _oldest_unacked(link: UdpLink) -> InflightFrame | None:
    """Return the unacknowledged frame that was sent first."""
    # Frames awaiting retransmission are at the front of the queue.
    retransmit = link.waiting[0] if link.waiting and link.waiting[0].tries else None
    sent = min(link.in_flight.values(), key=_first_sent_at, default=None)
    if retransmit is None or sent is None:
        return retransmit or sent
    return min(retransmit, sent, key=_first_sent_at)


def _first_sent_at(sent: InflightFrame) -> float:
    return sent.first_at
