"""Keeps the messages that a source or sink cannot deliver, and that no ``dead_topic`` has taken, in a queue."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred, gatherResults, succeed

from relay import errors
from relay.bridges.brokers.interfaces import BrokerRecord, RecordRejection
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.config.bridges import Route
    from relay.core.hub import Hub
    from relay.core.queues.queues import Queues
    from relay.interfaces.records import QueuePut

QUEUE_PREFIX: Final = "undeliverable."
DETAIL_CHARS_MAX: Final = 250

DeadLetter = tuple[BrokerRecord, str]
"""A record, and the reason why it cannot be delivered."""


class DeadLetterQueue:
    """The queue ``undeliverable.NAME`` of one source or sink."""

    def __init__(self, route: Route, hub: Hub, queues: Queues) -> None:
        self.name = QUEUE_PREFIX + route.name
        self._route = route
        self._hub = hub
        self._queues = queues

    def keep(self, letters: Sequence[DeadLetter]) -> Deferred[list[RecordRejection | None]]:
        """Store dead letters, and return what ``IWriter.write`` would. A permanent rejection is reported as a loss."""
        return gatherResults([self._keep(record, reason).addCallback(self._judge) for record, reason in letters])

    def _keep(self, record: BrokerRecord, reason: str) -> Deferred[errors.RelayError | None]:
        if not self._route.keep_undeliverable:
            return succeed(errors.Unsupported("keep_undeliverable is off"))
        if not self._queues.opened:
            return succeed(errors.Unavailable("the node is still reading its queues"))

        stored: Deferred[errors.RelayError | None] = Deferred()
        message = self._build_message(record, reason)

        def done(put: QueuePut) -> None:
            if put.error is None and len(message.body) < len(record.value):
                self._report_loss()
            stored.callback(put.error)

        try:
            self._queues.put(self._route.realm, self.name, message, done)
        except errors.RelayError as error:
            return succeed(error)
        return stored

    def _build_message(self, record: BrokerRecord, reason: str) -> Message:
        """Build a dead letter that is within the limits, although the record may have failed for exceeding them."""
        details = {"reason": reason, "topic": record.topic, "key": record.key, "id": record.id}
        metadata = {f"dead.{name}": text[:DETAIL_CHARS_MAX] for name, text in details.items() if text}
        body = record.value[: self._hub.config.limits.frame_bytes_max]
        if len(body) < len(record.value):
            metadata["dead.size"] = str(len(record.value))

        headers = {name: value for name, value in record.headers.items() if not name.startswith(("relay.", "dead."))}
        try:
            fields = self._hub.forwarded_fields({kinds.METADATA: headers | metadata})
        except errors.LimitExceeded:
            fields = {kinds.METADATA: metadata}
        return Message(kinds.PUSH, self._route.name, body, kinds.RAW, fields=fields)

    def _judge(self, error: errors.RelayError | None) -> RecordRejection | None:
        if error is None:
            return None
        # Nobody may be reading this queue, so waiting for room would let bad messages block the good ones for ever.
        is_final = isinstance(error, errors.Full) or not (error.temporary or error.outcome == "unknown")
        if is_final:
            self._report_loss()
        return RecordRejection(f"queue {self.name}: {error}", is_permanent=is_final)

    def _report_loss(self) -> None:
        self._hub.losses.report("undeliverable", self._route.realm, self._route.name)
