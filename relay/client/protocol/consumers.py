"""The protocol state of a client's queue consumers.

1. ``join`` sends a ``consume`` request. If the server refuses it, the result is a ``Reject`` effect.
2. The server sends each queue message as a push with a ``queue`` field. Each one results in a ``Deliver`` effect.
3. The client answers each message with an ack or a nack.
4. If a new session starts, the client sends the ``consume`` request again.

A consumer's ``generation`` increases with each new session. A message can be acknowledged or rejected (*settled*) only
in the generation in which it was delivered. If a message arrives for a queue that this client has stopped consuming, it
is immediately returned to the queue.
"""

from __future__ import annotations

from typing import Any, Final
from weakref import WeakSet

import msgspec

from relay.client.options import ClientOptions
from relay.client.protocol.deadlines import Deadline, Deadlines
from relay.client.protocol.effects import Deliver, Effect, Ended, Notice, Reject, Resolve
from relay.client.protocol.requests import SESSION_ENDED, Request, Requests, outcome_of
from relay.errors import BadBody, ConfigError, ConnectionClosed, DeadlineExceeded, NotFound, RelayError, Unavailable
from relay.util.cycles import copy_error
from relay.wire import handshake, kinds
from relay.wire.message import Fields, Message

CONSUME_AGAIN_S: Final = 1.0
"""The delay before trying again to restore a consumer in a new session, after a temporary error."""

RENEWED_MAX: Final = 1000
"""The maximum number of offsets in one renew frame. The server has a limit too."""


class ConsumerState(msgspec.Struct, eq=False, weakref=True):
    """The state of one consumer.

    ``listener`` is the object that receives the messages; this module only passes it on. ``pending`` is the deadline by
    which the server must answer the first ``consume`` request.
    """

    queue: str
    listener: Any
    fields: Fields
    pending: Deadline | None = None
    request: Request | None = None
    generation: int = 0
    retry: Deadline | None = None
    is_paused: bool = False
    requested_credits: int | None = None


class Consumers:
    """All consumers of one client. ``busy`` counts the running handlers, which a graceful close waits for."""

    def __init__(self, requests: Requests, deadlines: Deadlines, options: ClientOptions, effects: list[Effect]) -> None:
        self._requests = requests
        self._deadlines = deadlines
        self._timeout_s = options.request_timeout_s
        self._effects = effects
        self._entries: dict[str, ConsumerState] = {}
        self._settling: WeakSet[ConsumerState] = WeakSet()
        """All consumers whose messages the application may still settle, including those that have stopped."""
        self.is_suspended = False
        self.outlasts_outages = False
        """Whether a new consumer counts as started while its queue is unavailable, and keeps trying."""
        self.busy = 0

    def welcomed(self) -> None:
        """Begin a new generation at the start of a new session."""
        for entry in self._settling:
            entry.generation += 1

    def join(self, queue: str, listener: Any, fields: Fields, now: float) -> ConsumerState:
        """Start consuming. Raises ``ConfigError`` if ``queue`` already has a consumer here, or ``ConnectionClosed``."""
        if self._requests.closed is not None:
            raise copy_error(self._requests.closed)
        previous = self._entries.get(queue)
        if previous is not None and previous.is_paused:
            self._remove(previous)
            self._effects.append(Ended(previous.listener, None))
        elif previous is not None:
            raise ConfigError(f"this client is already consuming queue {queue}")

        entry = self._entries[queue] = ConsumerState(queue, listener, fields)
        self._settling.add(entry)
        entry.pending = self._deadlines.add(now + self._timeout_s, lambda now: self._expire(entry, now))
        self._send_consume(entry, now)
        return entry

    def leave(self, entry: ConsumerState, waiter: Any, now: float) -> None:
        """Stop consuming, and resolve ``waiter`` when the server confirms. Delivered messages can still be settled."""
        is_unconfirmed = entry.pending is not None
        server_knows = self._remove(entry) and not entry.is_paused
        if is_unconfirmed and entry.request is not None and not entry.request.outgoing.sent:
            self._requests.forget(entry.request)
            entry.request = None
            server_knows = False
        elif not is_unconfirmed:
            entry.request = None  # If a lost session drops the request, the two would remain as a reference cycle.

        if server_knows:
            self._requests.leave(Message(kinds.UNCONSUME, entry.queue), waiter, now)
        elif waiter is not None:
            self._effects.append(Resolve(waiter, None))

    def set_credits(self, entry: ConsumerState, credits: int, now: float) -> None:
        """Change a consumer's credits. If its request is unanswered, the change is sent after the response."""
        entry.fields[kinds.CREDITS] = credits
        if self._entries.get(entry.queue) is entry and entry.request is None:
            self._send_changed_credits(entry, now)

    def over(self, queue: str, error: RelayError) -> None:
        """End a consumer because the server has ended it.

        This does nothing while a request for the consumer is pending. The response to that request determines the
        outcome.
        """
        entry = self._entries.get(queue)
        if entry is not None and entry.request is None and self._remove(entry):
            self._effects.append(Ended(entry.listener, error))

    def push(self, message: Message, now: float) -> None:
        """Deliver a queue message to its consumer. If there is no consumer, return the message to the queue."""
        entry = self._entries.get(message.get(kinds.QUEUE))
        if entry is not None and not entry.is_paused and self._requests.closed is None:
            self._effects.append(Deliver((entry.listener,), message))
        else:
            nack = build_nack(message.get(kinds.QUEUE), message.get(kinds.OFFSET, 0), {"released": True})
            self._requests.tell(nack, now, bound=True, forced=True)

    def settle(self, entry: ConsumerState, generation: int, message: Message, waiter: Any, now: float) -> None:
        """Send an ack or nack. If ``generation`` belongs to an earlier session, reject ``waiter`` with ``NotFound``."""
        if generation != entry.generation:
            if waiter is not None:
                self._effects.append(Reject(waiter, NotFound(SESSION_ENDED)))
        elif waiter is None:
            self._requests.tell(message, now, bound=True, forced=True)
        else:
            # Forced, so that it works while the client is closing.
            self._requests.ask(message, waiter, now, fate="lapse", forced=True)

    def retry_later(self, nack: Message, fallback: Message, now: float) -> None:
        """Send a nack with a delay. If the queue refuses that, send ``fallback``, or the job would keep its credit."""

        def on_response(result: Message | RelayError, now: float) -> None:
            if isinstance(result, BadBody):
                text = f"the delay of RetryJob exceeds the queue's delay_s_max, so its backoff applies: {result}"
                self._effects.append(Notice(nack.name, BadBody(text)))
                self._requests.tell(fallback, now, bound=True, forced=True)

        self._requests.ask(nack, None, now, timeout_s=float("inf"), fate="drop", forced=True, answer=on_response)

    def acknowledge_again(self, queue: str, offset: int, now: float, body: bytes = b"") -> None:
        """Acknowledge a redelivered message that the application has already finished.

        Errors are ignored, because the original acknowledgement may have reached the server in the meantime.
        """
        message = build_ack(queue, offset, body)
        self._requests.ask(message, None, now, fate="drop", forced=True, answer=_ignore)

    def release_expired(self, queue: str, offset: int, now: float) -> None:
        """Free the credit of an expired message. The server does so even if it answers with ``not_found``."""
        if self._requests.closed is None:
            nack = build_nack(queue, offset, {"released": True})
            self._requests.ask(nack, None, now, timeout_s=float("inf"), fate="drop", forced=True, answer=_ignore)

    def abandon(self, queue: str, offset: int, now: float) -> None:
        """Free the credit of an expired message whose handler has failed. The message can still be settled."""
        if self._requests.closed is None:
            nack = build_nack(queue, offset, {"abandoned": True})
            self._requests.ask(nack, None, now, timeout_s=float("inf"), fate="drop", forced=True, answer=_ignore)

    def renew(self, queue: str, offsets: list[int], now: float) -> None:
        """Renew the leases of ``offsets``. The server does not respond."""
        for start in range(0, len(offsets), RENEWED_MAX):
            message = handshake.write(kinds.RENEW, {"offsets": offsets[start : start + RENEWED_MAX]}, name=queue)
            self._requests.tell(message, now, bound=True, forced=True)

    def renewed(self, now: float) -> None:
        """Restore all consumers in a new session."""
        for entry in self._entries.values():
            entry.request = None
            self._send_consume(entry, now)

    def release_all(self, now: float) -> None:
        """Stop deliveries because the client is closing. Running handlers continue."""
        if self.is_suspended:
            return  # They have been stopped already, so the server would log a rejected request.
        for entry in self._entries.values():
            self._send_unconsume(entry, now)

    def close(self, error: RelayError | None) -> None:
        """End all consumers because the client has closed."""
        for entry in list(self._entries.values()):
            is_unconfirmed = entry.pending is not None
            self._remove(entry)
            if is_unconfirmed:
                text = "the client is closed" + (f": {error}" if error is not None else "")
                self._effects.append(Reject(entry.listener, ConnectionClosed(text, outcome=outcome_of(entry.request))))
            else:
                self._effects.append(Ended(entry.listener, error))

    # --- internals --------------------------------------------------------------------------------------------------

    def is_about_lost_job(self, notice: Notice) -> bool:
        """Return whether a notice refuses an ack or nack that came too late. Its error frame names only the queue."""
        return isinstance(notice.error, NotFound) and notice.name in self._entries

    def listeners(self) -> list[Any]:
        return [entry.listener for entry in self._entries.values()]

    def pause(self, entry: ConsumerState, now: float) -> None:
        """Stop the deliveries to a consumer that is not being read."""
        if self._entries.get(entry.queue) is entry and not entry.is_paused:
            entry.is_paused = True
            self._send_unconsume(entry, now)

    def set_suspended(self, is_suspended: bool, now: float) -> None:
        """Stop or resume the deliveries to all consumers, including those that are added meanwhile."""
        if is_suspended == self.is_suspended or self._requests.closed is not None:
            return
        self.is_suspended = is_suspended
        for entry in list(self._entries.values()):
            if is_suspended:
                self._send_unconsume(entry, now)
            else:
                self._send_consume(entry, now)

    def _send_unconsume(self, entry: ConsumerState, now: float) -> None:
        self._requests.leave(Message(kinds.UNCONSUME, entry.queue), None, now)

    def resume(self, entry: ConsumerState, now: float) -> None:
        if self._entries.get(entry.queue) is entry and self._requests.closed is None:
            entry.is_paused = False
            self._send_consume(entry, now)

    def _send_changed_credits(self, entry: ConsumerState, now: float) -> None:
        if entry.fields.get(kinds.CREDITS) != entry.requested_credits and self._requests.closed is None:
            self._send_consume(entry, now)

    def _send_consume(self, entry: ConsumerState, now: float) -> None:
        if entry.is_paused:
            return
        entry.requested_credits = entry.fields.get(kinds.CREDITS)
        message = Message(kinds.CONSUME, entry.queue, fields=dict(entry.fields))
        entry.request = self._requests.ask(
            message,
            None,
            now,
            timeout_s=float("inf"),
            fate="drop",
            forced=True,
            answer=lambda result, now: self._handle_response(entry, result, now),
        )
        if self.is_suspended:
            self._send_unconsume(entry, now)  # The request above still confirms or rejects a new consumer.

    def _handle_response(self, entry: ConsumerState, result: Message | RelayError, now: float) -> None:
        entry.request = None
        if self._entries.get(entry.queue) is not entry:
            return

        if self.outlasts_outages and isinstance(result, Unavailable) and result.temporary:
            self._confirm(entry, None)

        is_unconfirmed = entry.pending is not None
        if isinstance(result, Message):
            self._confirm(entry, result)
            self._send_changed_credits(entry, now)
        elif result.temporary and not is_unconfirmed:
            entry.retry = self._deadlines.add(now + CONSUME_AGAIN_S, lambda now: self._retry(entry, now))
        else:
            self._remove(entry)
            self._effects.append(Reject(entry.listener, result) if is_unconfirmed else Ended(entry.listener, result))

    def _confirm(self, entry: ConsumerState, response: Message | None) -> None:
        if entry.pending is not None:
            entry.pending.cancel()
            entry.pending = None
            self._effects.append(Resolve(entry.listener, response))

    def _retry(self, entry: ConsumerState, now: float) -> None:
        entry.retry = None
        if entry.request is None and self._requests.closed is None:
            self._send_consume(entry, now)

    def _remove(self, entry: ConsumerState) -> bool:
        if self._entries.get(entry.queue) is not entry:
            return False
        del self._entries[entry.queue]
        for deadline in (entry.pending, entry.retry):
            if deadline is not None:
                deadline.cancel()
        entry.pending = entry.retry = None
        return True

    def _expire(self, entry: ConsumerState, now: float) -> None:
        if self.outlasts_outages:
            self._confirm(entry, None)  # The request itself has no timeout.
            return
        error = DeadlineExceeded("no answer in time", outcome=outcome_of(entry.request))
        self.leave(entry, None, now)
        self._effects.append(Reject(entry.listener, error))


def build_ack(queue: str, offset: int, body: bytes) -> Message:
    """Return the frame that acknowledges one message. ``body`` is JSON, or empty."""
    return Message(kinds.ACK, queue, body, kinds.JSON if body else kinds.RAW, fields={kinds.OFFSET: offset})


def build_nack(queue: str, offset: int, body: dict[str, Any]) -> Message:
    """Return the frame that gives one message back to its queue."""
    message = handshake.write(kinds.NACK, body, name=queue)
    message.fields = {kinds.OFFSET: offset}
    return message


def _ignore(result: Message | RelayError, now: float) -> None:
    """Discard a response."""
