"""Delays the acknowledgement of a stored message until the outboxes with ``store_before_ack`` have its records.

    history or inbox ─▶ stored ─▶ delivered ─▶ outboxes ─▶ stored ─▶ acknowledged

The two writes are not atomic. After a failure between them, the sender has no acknowledgement, and repeats the message.
Its idempotency key keeps it from being stored twice, but nobody knows whether the outboxes have it. A repetition
therefore gets its records again, with the same IDs.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final, Protocol

from twisted.internet.defer import Deferred, gatherResults
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.errors import Full, RelayError, Unavailable
from relay.util.coroutines import unwrap_first_error
from relay.util.timer_wheel import TimerWheel
from relay.wire.message import Message

log = Logger()

WAIT_S_MAX: Final = 10.0
ID_BYTES: Final = 12
NOT_RECORDED: Final = (
    "the message is stored, but the outbox of a webhook or bridge {}; send it again with the same idempotency key"
)

Confirmation = Deferred[RelayError | None]
"""Fires with None once a message's records are stored, and otherwise with the error for its sender."""


class PublicationRecorder(Protocol):
    """A sink with ``store_before_ack``. Each publication of this node is passed to ``add`` or ``store``."""

    def forwards(self, realm: str, channel: str) -> bool:
        """Return whether the sink's settings cover a channel."""

    def add(self, realm: str, event: Message) -> None:
        """Record a publication in the background, if the sink forwards it."""

    def store(self, realm: str, event: Message, message_id: str) -> Deferred[None] | None:
        """Record a durable publication. Return a Deferred for the write, or None if the sink does not forward it."""


def derive_id(*parts: object) -> str:
    """Return an ID that is the same for each repetition of the message that ``parts`` identify."""
    return blake2b(repr(parts).encode(), digest_size=ID_BYTES).hexdigest()


def gather_writes(writes: list[Deferred[None]]) -> Deferred[None]:
    """Return a Deferred that fires after all ``writes``, or fails as the first of them does."""
    return gatherResults(writes, consumeErrors=True).addCallbacks(lambda _: None, unwrap_first_error)


def first_error(results: list[RelayError | None]) -> RelayError | None:
    """Combine the results of several confirmations."""
    return next((error for error in results if error is not None), None)


def confirm(write: Deferred[None], wheel: TimerWheel) -> Confirmation:
    """Wait up to ``WAIT_S_MAX`` for the write of a message's records."""
    confirmation: Confirmation = Deferred()
    timeout = wheel.call_later(WAIT_S_MAX, lambda: confirmation.callback(_unavailable()))

    def finish(result: Failure | None) -> None:
        error = None if result is None else _error_for_sender(result)
        if not confirmation.called:
            timeout.cancel()
            confirmation.callback(error)

    write.addBoth(finish)
    return confirmation


def _error_for_sender(failure: Failure) -> RelayError:
    if failure.check(Full):
        return Full(NOT_RECORDED.format("is full"), outcome="unknown")
    if not failure.check(RelayError):
        log.failure("storing a record in an outbox has failed", failure)
    return _unavailable()


def _unavailable() -> RelayError:
    return Unavailable(NOT_RECORDED.format("cannot be written"), outcome="unknown")
