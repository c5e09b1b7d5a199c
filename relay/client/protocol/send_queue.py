"""Queues outgoing session frames until the connection and the send window are ready for them.

    offer ──▶ queue ──▶ transmit ──▶ transport
                           └──▶ resume buffer (until acknowledged; resent after a resume)

A frame is transmitted synchronously if nothing is queued ahead of it. It then stays in the resume buffer until the
server acknowledges it, in case it must be resent after a reconnect. The resume buffer acts as the send window: once it
holds ``unacked_bytes_max`` bytes, further frames wait in the queue. Expired and superseded messages
(``relay.client.protocol.stale_messages``) are dropped from both the queue and the buffer.

A publication whose permission is still being restored is *held* beside the queue, so that it delays only the later
publications to its channel. It counts towards the queue's limits.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from relay.client.options import ClientOptions
from relay.client.protocol.effects import Effect, Send
from relay.client.protocol.resume_buffer import ResumeBuffer, UnackedFrame
from relay.client.protocol.stale_messages import find_stale_frames
from relay.errors import FrameTooLarge, Full
from relay.wire import binary, kinds, text
from relay.wire.message import Message, for_ordered_stream, is_loose

_COMPACT_FROM = 64  # The number of withdrawn frames tolerated before compacting the queue.
_INF = float("inf")
_RESPONSES: Final = (kinds.REPLY, kinds.ERROR)
QUEUE_FULL: Final = "too many messages are waiting to be sent to the server (queue_frames_max, queue_bytes_max)"

TooLarge = Callable[[UnackedFrame, FrameTooLarge, float], None]


class SendQueue:
    """The send queue and window of one client. ``too_large`` is called for a frame that exceeds the server's limit."""

    def __init__(self, options: ClientOptions, effects: list[Effect], too_large: TooLarge) -> None:
        self.ledger: ResumeBuffer | None = None
        self.frame_bytes_max = 0
        self.limit_name = ""
        self.form = "binary"
        self.apart = 0
        """The flags that make the transport send a message out of band.

        Such a message may be lost. It is not included in the session's frame count, and is not kept in the resume
        buffer.
        """
        self.blocked = False
        self.queued_frames = 0
        self.queued_bytes = 0
        self._options = options
        self._effects = effects
        self._on_too_large = too_large
        self._queue: deque[UnackedFrame] = deque()
        self._suspended: deque[UnackedFrame] = deque()
        self.awaits_access: Callable[[str], bool | None] | None = None
        """Returns whether the permission to publish to a channel is being restored. Most clients never set it."""
        self.held: dict[str, deque[UnackedFrame]] = {}
        self._is_ready = False
        self._is_writable = True
        self._is_user_known = True
        """False while a new session's user is being restored. The application's frames wait for the result."""

    @property
    def idle(self) -> bool:
        """Whether every frame has been sent and acknowledged."""
        return not self.queued_frames and not (self.ledger and self.ledger.kept)

    @property
    def is_connected(self) -> bool:
        """Whether a transport is attached to the session."""
        return self._is_ready

    @property
    def has_room(self) -> bool:
        """Whether the queue is less than half full."""
        options = self._options
        return self.queued_frames * 2 < options.queue_frames_max and self.queued_bytes * 2 < options.queue_bytes_max

    def offer(self, outgoing: UnackedFrame, now: float, *, forced: bool = False) -> None:
        """Send ``outgoing`` now, or queue it.

        Raises ``Full`` if the queue is at its limit, unless ``forced`` is true. Forced frames are internal, and their
        number is bounded elsewhere.
        """
        can_send = self._is_ready and self._is_writable and (self._is_user_known or outgoing.bound)
        is_next = can_send and not self._queue
        is_held = self.awaits_access is not None and self._must_hold(outgoing.message)
        if is_next and not is_held and self._fits_window(outgoing):
            self._transmit(outgoing, now)
            return

        is_at_frame_limit = self.queued_frames >= self._options.queue_frames_max
        exceeds_byte_limit = self.queued_frames and self.queued_bytes + outgoing.size > self._options.queue_bytes_max
        if not forced and (is_at_frame_limit or exceeds_byte_limit):
            raise Full(QUEUE_FULL)
        self._append(outgoing)
        if is_next or (not self._is_user_known and outgoing.message.kind in _RESPONSES):
            self.flush(now)

    def _must_hold(self, message: Message) -> bool:
        return message.kind == kinds.PUBLISH and (message.name in self.held or self._must_wait(message.name))

    def _must_wait(self, channel: str) -> bool:
        return self.awaits_access is not None and bool(self.awaits_access(channel))

    def release_held(self, now: float) -> None:
        """Send the held publications whose channels no longer have to wait."""
        channels = [name for name in self.held if not self._must_wait(name)]
        if channels:
            self._requeue_held(channels)
            self.flush(now)

    def _requeue_held(self, channels: list[str]) -> None:
        for name in reversed(channels):
            self._queue.extendleft(reversed(self.held.pop(name)))

    def _append(self, outgoing: UnackedFrame) -> None:
        self._queue.append(outgoing)
        self.queued_frames += 1
        self.queued_bytes += outgoing.size

    def withdraw(self, outgoing: UnackedFrame) -> None:
        """Withdraw a frame unless it has already been sent."""
        if outgoing.sent or outgoing.dropped:
            return
        outgoing.dropped = True
        self.queued_frames -= 1
        self.queued_bytes -= outgoing.size
        if len(self._queue) > 2 * self.queued_frames + _COMPACT_FROM:
            self._queue = deque(frame for frame in self._queue if not frame.dropped)
        name = outgoing.message.name
        if name in self.held:
            held = self.held[name]
            if len(held) > 2 * self.queued_frames + _COMPACT_FROM:
                held = self.held[name] = deque(frame for frame in held if not frame.dropped)
            while held and held[0].dropped:
                held.popleft()
            if not held:
                del self.held[name]

    def flush(self, now: float) -> None:
        """Send as many queued frames as the transport and the window allow."""
        self.blocked = False
        while self._is_ready and self._is_writable and self._queue:
            outgoing = self._queue[0]
            if outgoing.dropped:
                self._queue.popleft()
                continue
            if outgoing.until <= now:
                self.withdraw(outgoing)
                continue
            if not self._is_user_known and not outgoing.bound:
                if self._move_response_to_front():
                    continue
                return
            if self._must_hold(outgoing.message):
                self.held.setdefault(outgoing.message.name, deque()).append(self._queue.popleft())
                continue
            if not self._fits_window(outgoing):
                self.blocked = True
                return

            self._queue.popleft()
            self.queued_frames -= 1
            self.queued_bytes -= outgoing.size
            self._transmit(outgoing, now)

    def _move_response_to_front(self) -> bool:
        """Let the first response overtake, if there is one. A plugin may call the client to learn who its user is."""
        response = next((frame for frame in self._queue if frame.message.kind in _RESPONSES), None)
        if response is None:
            return False
        self._queue.remove(response)
        self._queue.appendleft(response)
        return True

    def writable(self, yes: bool, now: float) -> None:
        """Pause or resume sending for the transport's flow control."""
        self._is_writable = yes
        if yes:
            self.flush(now)

    def detach(self) -> None:
        """Stop sending because the transport is gone."""
        self._is_ready = False
        self._is_writable = True
        self.blocked = False

    def resume(self, received: int, now: float) -> None:
        """Resume the session. The server has received the first ``received`` frames.

        The remaining frames in the resume buffer are resent, followed by the queued frames.

        Raises ``RemoteProtocolError`` if the count is impossible.
        """
        assert self.ledger is not None
        self.ledger.acknowledge(received)
        expired = find_stale_frames((*self.ledger.kept, *self._queue), now)

        skipped = 0
        for outgoing in self.ledger.kept:
            if outgoing in expired:
                skipped += 1
                continue
            self._report_skipped(skipped)
            skipped = 0
            outgoing.is_unread = False
            # These frames are already counted, so they must not go out of band on the new transport.
            self._effects.append(Send(for_ordered_stream(outgoing.message, self.apart)))
        self._report_skipped(skipped)

        self._start_sending(expired, now)

    def _report_skipped(self, frames: int) -> None:
        """Tell the server that a number of stale frames (``frames``) will not be resent.

        The server adds that number to its count of received frames, so that the counts of both sides still match.
        """
        if frames:
            self._effects.append(Send(Message(kinds.PONG, fields={kinds.SKIPPED: frames})))

    def _start_sending(self, expired: set[UnackedFrame], now: float) -> None:
        """Withdraw the frames in ``expired`` and start sending."""
        for outgoing in expired:
            self.withdraw(outgoing)
        self._is_ready = True
        self.flush(now)

    def renew(self, ledger: ResumeBuffer | None) -> int:
        """Switch to a new session.

        Frames that are meaningful only in the old session are dropped. The rest are set aside until :meth:`restore`.

        Returns:
            The number of unacknowledged fire-and-forget frames, which may have been lost.
        """
        lost = 0
        if self.ledger is not None:
            lost = sum(1 for outgoing in self.ledger.kept if not outgoing.bound and not outgoing.message.seq)
        self.ledger = ledger

        self._requeue_held(list(self.held))
        for outgoing in self._queue:
            outgoing.is_inherited = True
            if outgoing.bound:
                outgoing.dropped = True
        self._suspended = deque(frame for frame in self._queue if not frame.dropped)
        self._queue = deque()
        self.queued_frames = self.queued_bytes = 0
        return lost

    def restore(self, now: float) -> None:
        """Requeue the frames that :meth:`renew` set aside, and start sending.

        They are sent after any frames that have been offered since :meth:`renew`.
        """
        for outgoing in self._suspended:
            if not outgoing.dropped:
                self._append(outgoing)
        self._suspended = deque()
        self._start_sending(find_stale_frames(self._queue, now), now)

    @property
    def has_suspended_frames(self) -> bool:
        """Whether :meth:`renew` has set any frames aside."""
        return bool(self._suspended)

    def wait_for_user(self) -> None:
        """Keep the application's frames in the queue until ``confirm_user`` is called."""
        self._is_user_known = False

    def confirm_user(self, now: float) -> None:
        self._is_user_known = True
        self.flush(now)

    def discard_application_frames(self, only_inherited: bool) -> None:
        """Drop the unsent frames, except those that the client itself needs for the current session."""
        for outgoing in self._suspended:
            outgoing.dropped = True
        for outgoing in list(self._queue):
            if not outgoing.bound and (outgoing.is_inherited or not only_inherited):
                self.withdraw(outgoing)

    def _fits_window(self, outgoing: UnackedFrame) -> bool:
        resume_buffer = self.ledger
        if (
            resume_buffer is None
            or not resume_buffer.kept
            or resume_buffer.kept_bytes + outgoing.size <= self._options.unacked_bytes_max
        ):
            return True
        self.blocked = True
        return False

    def _transmit(self, outgoing: UnackedFrame, now: float) -> None:
        message = outgoing.message
        if message.kind == kinds.PULL and outgoing.deadline != _INF:
            message.fields = message.fields or {}
            message.fields[kinds.DEADLINE_MS] = max(1, int((outgoing.deadline - now) * 1000))

        if self.frame_bytes_max and 8 * outgoing.size > self.frame_bytes_max:  # JSON expands a body at most 8 times.
            size = self._exact_size(message)
            if size > self.frame_bytes_max:
                outgoing.dropped = True
                limit = self.frame_bytes_max
                error = f"the message has {size} bytes; the server's limit is {limit} ({self.limit_name})"
                self._on_too_large(outgoing, FrameTooLarge(error), now)
                return

        outgoing.sent = True
        if self.ledger is not None and not (self.apart and is_loose(message, self.apart)):
            self.ledger.keep(outgoing)
        self._effects.append(Send(message))

    def _exact_size(self, message: Message) -> int:
        if self.form == "json":
            return len(text.encode_json(message))
        return len(binary.encode_frame(message))
