"""Matches the client's requests with their responses, and sends messages that expect no response.

Each request has a sequence number, ``seq``, which the response repeats. A request is pending until it gets a response,
times out, is abandoned or loses its session. Its ``fate`` determines what happens to it if the session cannot be
resumed:

    fail    If it was already sent, it fails with ConnectionClosed, and whether it took effect is unknown,
            unless the server's goodbye has shown that it was not handled.
            If it was not sent yet, it is sent in the new session.
    lapse   Like fail, but if it was not sent yet, it fails with NotFound, because it refers to the old session.
    again   It is sent again, because it is idempotent.
    done    It succeeds, because the end of the session had the same effect as the request.
    drop    It is discarded, because it sets up session state that the requesting code will restore anyway.

A request without an answer fails at its timeout. In JavaScript it fails a second later, and in Go when its context
ends. An unanswered request to unsubscribe, unregister or stop succeeds if the session is lost. Unregistering what has
already ended does nothing, except in JavaScript, where it fails with ``not_found``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Literal

import msgspec

from relay.client.options import ClientOptions
from relay.client.protocol.deadlines import Deadline, Deadlines
from relay.client.protocol.effects import Effect, Notice, Progress, Reject, Resolve
from relay.client.protocol.resume_buffer import UnackedFrame
from relay.client.protocol.send_queue import SendQueue
from relay.client.protocol.stale_messages import worth_until
from relay.errors import (
    BadBody,
    ConnectionClosed,
    DeadlineExceeded,
    Full,
    NotFound,
    Outcome,
    RelayError,
    Unauthenticated,
    from_wire,
)
from relay.util.cycles import copy_error
from relay.wire import handshake, kinds
from relay.wire._handler_errors import encode_error, error_fields
from relay.wire.binary import HEADER_BYTES, encode_frame
from relay.wire.message import Message
from relay.wire.names import NAME_BYTES_MAX

Fate = Literal["fail", "lapse", "again", "done", "drop"]
Answer = Callable[[Message | RelayError, float], None]

SEQ_MAX: Final = 0xFFFF_FFFF
ANSWERS: Final = frozenset((kinds.REPLY, kinds.ERROR, kinds.CANCEL))
"""The kinds of frame that get no trace context of their own, because they are part of their request's trace."""
SESSION_ENDED: Final = "the session that received this message has ended"
_OVERHEAD_BYTES: Final = 4 + 3 + 8  # The length prefix on streams, and a deadline field.


class Request(msgspec.Struct, eq=False):
    """A pending request.

    Attributes:
        answer: An internal callback that receives the result instead of ``waiter``.
        stream: Whether to deliver every reply, rather than only the last.
        partial: The most recent intermediate reply.
        more: A callback that receives the intermediate replies.
    """

    outgoing: UnackedFrame
    waiter: Any
    fate: Fate
    deadline: Deadline
    answer: Answer | None = None
    stream: bool = False
    partial: Message | None = None
    more: Callable[[Message], object] | None = None
    was_sent_before: bool = False


def outcome_of(request: Request | None) -> Outcome:
    """Return the outcome of a request that ends without a response. None is one that has not been made yet."""
    if request is None:
        return "not_done"
    return "unknown" if request.outgoing.sent or request.was_sent_before else "not_done"


def error_of(message: Message) -> RelayError:
    """Convert an error frame to an exception."""
    detail = handshake.ErrorDetail()
    if message.codec in (kinds.JSON, kinds.MSGPACK):
        try:
            detail = handshake.read(message, handshake.ErrorDetail)
        except BadBody as error:
            detail = handshake.ErrorDetail(f"(unreadable: {error})")
    elif message.body:
        detail = handshake.ErrorDetail(message.body.decode(errors="replace"))
    return from_wire(
        message.get(kinds.ERROR_CODE, 1),
        detail.message,
        temporary=bool(message.get(kinds.TEMPORARY, False)),
        outcome=message.get(kinds.OUTCOME, "unknown"),
        data=detail.data,
    )


def error_message(seq: int, error: RelayError) -> Message:
    """Build the error frame that responds to the server's request ``seq``."""
    body, codec = encode_error(error)
    return Message(kinds.ERROR, body=body, codec=codec, seq=seq, fields=error_fields(error))


class Requests:
    """The pending requests of one client."""

    def __init__(
        self, outbound: SendQueue, deadlines: Deadlines, options: ClientOptions, effects: list[Effect]
    ) -> None:
        self.closed: RelayError | None = None
        self._has_finished_closing = False
        self.outbound = outbound
        self._deadlines = deadlines
        self._options = options
        self._effects = effects
        self._pending: dict[int, Request] = {}
        self._by_waiter: dict[Any, Request] = {}
        self._seq = 0

    def __len__(self) -> int:
        return len(self._pending)

    def ask(
        self,
        message: Message,
        waiter: Any,
        now: float,
        *,
        timeout_s: float | None = None,
        fate: Fate = "fail",
        stream: bool = False,
        answer: Answer | None = None,
        more: Callable[[Message], object] | None = None,
        forced: bool = False,
    ) -> Request:
        """Send ``message`` as a request with a new ``seq``. The result goes to ``answer`` if given, or to ``waiter``.

        Args:
            timeout_s: None for ``request_timeout_s``, or infinity for no timeout.
            forced: Bypass the limits, for the client's internal requests.

        Raises:
            RelayError: ``ConnectionClosed``, ``Full``, ``BadName`` or ``BadBody``, with the outcome ``not_done``.
        """
        if self._has_finished_closing and waiter is not None and fate in ("fail", "lapse"):
            forced = False  # Neither a response nor a timeout would ever end the wait.
        if not forced:
            if self.closed is not None:
                raise copy_error(self.closed)
            if len(self._pending) >= self._options.pending_max:
                raise Full(f"{len(self._pending)} requests are already waiting for responses (pending_max)")
        expires_at = now + (self._options.request_timeout_s if timeout_s is None else timeout_s)
        if expires_at != expires_at:  # NaN would never expire, and would block later deadlines in the heap.
            raise BadBody("timeout_s: expected a number of seconds, got nan")

        message.seq = self._next_seq()
        outgoing = self._build_frame(message, bound=fate != "fail" and fate != "again")
        outgoing.deadline = expires_at
        deadline = self._deadlines.add(expires_at, lambda now: self._expire(message.seq, now))
        request = Request(outgoing, waiter, fate, deadline, answer, stream, more=more)
        self._pending[message.seq] = request
        if waiter is not None:
            self._by_waiter[waiter] = request

        try:
            self.outbound.offer(outgoing, now, forced=forced)
        except Full:
            self._remove(request)
            raise
        return request

    def leave(self, message: Message, waiter: Any, now: float, on_done: Callable[[], None] | None = None) -> None:
        """Ask the server to end a subscription, registration or consumer, and call ``on_done`` at its response.

        A timeout or cancellation ends only the wait of ``waiter``, which may be None. The request is sent regardless,
        because the client has already forgotten what the server would otherwise keep.
        """

        def end_wait(error: RelayError | None) -> None:
            nonlocal waiter
            if waiter is not None:
                self._effects.append(Resolve(waiter, None) if error is None else Reject(waiter, error))
                waiter = None

        def expire(now: float) -> None:
            end_wait(DeadlineExceeded("no answer in time", outcome="unknown"))

        def on_response(result: Message | RelayError, now: float) -> None:
            deadline.cancel()
            end_wait(None if isinstance(result, Message | NotFound) else result)
            if on_done is not None:
                on_done()

        deadline = self._deadlines.add(now + self._options.request_timeout_s, expire)
        self.ask(message, None, now, timeout_s=float("inf"), fate="done", answer=on_response, forced=True)

    def tell(self, message: Message, now: float, *, bound: bool = False, forced: bool = False) -> UnackedFrame:
        """Send ``message`` without expecting a response. Raises the same errors as :meth:`ask`.

        If ``bound`` is true, the message is meaningful only in the current session, and is discarded if that session
        ends.
        """
        if self.closed is not None and not bound:
            raise copy_error(self.closed)
        outgoing = self._build_frame(message, bound)
        if message.fields is not None:
            outgoing.until = worth_until(message, now)
        self.outbound.offer(outgoing, now, forced=forced)
        return outgoing

    def abandon(self, waiter: Any, now: float) -> None:
        """Abandon the request of ``waiter``. An unsent frame is withdrawn, and a call that was sent is cancelled."""
        request = self._by_waiter.get(waiter)
        if request is not None:
            self._withdraw(request, now)

    def forget(self, request: Request) -> bool:
        """Withdraw an internal request, and return True if it had not been sent."""
        was_sent = request.outgoing.sent
        self.outbound.withdraw(request.outgoing)
        if self._pending.get(request.outgoing.message.seq) is request:  # Otherwise, it has ended with its session.
            self._remove(request)
        return not was_sent

    def asked(self, seq: int) -> Message | None:
        """Return the message of the pending request ``seq``, or None."""
        request = self._pending.get(seq)
        return None if request is None else request.outgoing.message

    def is_pending(self, kind: int) -> bool:
        """Return whether a request of this kind is waiting for its response."""
        return any(request.outgoing.message.kind == kind for request in self._pending.values())

    def list_pending(self, *frame_kinds: int) -> list[Request]:
        """Return the requests of these kinds that are waiting for their responses."""
        return [request for request in self._pending.values() if request.outgoing.message.kind in frame_kinds]

    def replied(self, message: Message, now: float) -> None:
        """Handle a reply or error frame that has a ``seq``."""
        request = self._pending.get(message.seq)
        if request is None:
            return  # The request was abandoned or timed out.

        if message.kind == kinds.REPLY and message.flags & kinds.MORE:
            if request.more is not None:
                request.more(message)
                return
            if request.stream:
                self._effects.append(Progress(request.waiter, message))
            request.partial = message
            return

        self._remove(request)
        if message.kind == kinds.ERROR:
            self._complete(request, error_of(message), now)
        else:
            is_end_marker = not message.body and not message.codec
            if is_end_marker and request.partial is not None and not request.stream:
                message = request.partial
            self._complete(request, message, now)

    def noticed(self, message: Message) -> None:
        """Report an error frame that has no ``seq``.

        The server sends such a frame to reject a message that expected no response.
        """
        self._effects.append(Notice(message.name, error_of(message)))

    def refuse(self, outgoing: UnackedFrame, error: RelayError, now: float) -> None:
        """Fail a frame that cannot be sent."""
        message = outgoing.message
        request = self._pending.get(message.seq)
        if request is not None and request.outgoing is outgoing:
            self._remove(request)
            self._complete(request, error, now)
        elif message.kind == kinds.REPLY or (message.kind == kinds.ERROR and len(message.body) > len(str(error))):
            error.outcome = "unknown"  # The handler has run.
            self.tell(error_message(message.seq, error), now, bound=True, forced=True)
        else:
            self._effects.append(Notice(message.name, error))

    def renewed(self, now: float) -> list[Request]:
        """Handle the pending requests when a new session starts, and return those that must be sent again.

        Each request's ``fate``, described in the module docstring, determines what happens to it. Call
        ``SendQueue.renew`` before this method.
        """
        to_resend = []
        for request in list(self._pending.values()):
            if request.fate == "drop":
                self._remove(request)
            elif request.fate == "done":
                self._remove(request)
                self._complete(request, Message(kinds.REPLY), now)
            elif request.outgoing.sent and request.fate == "again":
                request.outgoing.is_inherited = True
                to_resend.append(request)
            elif request.outgoing.sent:
                self._remove(request)
                is_unread = request.outgoing.is_unread and not request.was_sent_before
                outcome: Outcome = "not_done" if is_unread else "unknown"
                error = ConnectionClosed("the session ended before the answer came", outcome=outcome)
                self._complete(request, error, now)
            elif request.fate == "lapse":
                self._remove(request)
                self._complete(request, NotFound(SESSION_ENDED), now)
        return to_resend

    def again(self, requests: list[Request], now: float) -> None:
        """Resend ``requests`` in the new session."""
        for request in requests:
            if self._pending.get(request.outgoing.message.seq) is not request:
                continue  # It belonged to the previous session's user.
            request.was_sent_before = True
            request.outgoing = self._build_frame(request.outgoing.message, bound=False)
            request.outgoing.is_inherited = True
            self.outbound.offer(request.outgoing, now, forced=True)

    def discard_unsent(self, reason: str, now: float, only_inherited: bool) -> None:
        """Discard the application's queued messages, and fail its pending requests with ``Unauthenticated``."""
        self.outbound.discard_application_frames(only_inherited)
        for request in list(self._pending.values()):
            if not request.outgoing.bound and (request.outgoing.is_inherited or not only_inherited):
                self._remove(request)
                self._complete(request, Unauthenticated(reason, outcome=outcome_of(request)), now)

    def end(self) -> None:
        """Reject new requests because the client is closing. Pending ones can still complete."""
        self.closed = ConnectionClosed("the client is closing", temporary=False, outcome="not_done")

    def close(self, error: RelayError | None) -> None:
        """Settle all pending requests because the client has closed."""
        text = "the client is closed" + (f": {error}" if error is not None else "")
        self.closed = ConnectionClosed(text, temporary=False, outcome="not_done")
        self._has_finished_closing = True
        for request in list(self._pending.values()):
            self._remove(request)
            if request.fate == "done":
                self._complete(request, Message(kinds.REPLY), 0.0)
            elif request.waiter is not None:
                outcome = outcome_of(request)
                self._effects.append(Reject(request.waiter, ConnectionClosed(text, outcome=outcome)))

    def _next_seq(self) -> int:
        while True:
            self._seq = self._seq % SEQ_MAX + 1
            if self._seq not in self._pending:
                return self._seq

    def _build_frame(self, message: Message, bound: bool) -> UnackedFrame:
        if self._options.tracing is not None and message.kind not in ANSWERS:
            self._options.tracing.send(message)

        name = message.name
        # Fast path: a header that is certainly valid.
        if message.fields is None and name.isascii() and len(name) <= NAME_BYTES_MAX:
            return UnackedFrame(message, _OVERHEAD_BYTES + HEADER_BYTES + len(name) + len(message.body), bound=bound)

        # Encode the header now, so that an invalid name or field raises an error in the caller.
        header = Message(message.kind, message.name, b"", message.codec, message.flags, message.seq, message.fields)
        return UnackedFrame(message, _OVERHEAD_BYTES + len(encode_frame(header)) + len(message.body), bound=bound)

    def _remove(self, request: Request) -> None:
        request.deadline.cancel()
        del self._pending[request.outgoing.message.seq]
        if request.waiter is not None:
            self._by_waiter.pop(request.waiter, None)

    def _complete(self, request: Request, result: Message | RelayError, now: float) -> None:
        if request.answer is not None:
            request.answer(result, now)
        elif isinstance(result, Message):
            self._effects.append(Resolve(request.waiter, result))
        else:
            self._effects.append(Reject(request.waiter, result))

    def _withdraw(self, request: Request, now: float) -> None:
        message = request.outgoing.message
        self._remove(request)
        if request.outgoing.sent:
            if message.kind == kinds.PULL:
                self.tell(Message(kinds.CANCEL, seq=message.seq), now, bound=True, forced=True)
        else:
            self.outbound.withdraw(request.outgoing)

    def _expire(self, seq: int, now: float) -> None:
        request = self._pending[seq]
        was_sent = request.outgoing.sent
        self._withdraw(request, now)
        text = "no answer in time" if was_sent else "not connected in time"
        self._complete(request, DeadlineExceeded(text, outcome=outcome_of(request)), now)
