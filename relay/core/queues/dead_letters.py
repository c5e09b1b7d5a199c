"""Logs messages that could not be processed, and publishes them to their queue's dead-letter channel."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay import errors
from relay.util.log_throttle import LogThrottle, suppressed_suffix
from relay.wire import kinds
from relay.wire.binary import decode_frame
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.queues.queue import Queue
    from relay.core.queues.window import WindowEntry

log = Logger()

Publish = Callable[[str, Message], object]

LOG_PERIOD_S: Final = 60.0
LOGGED_QUEUES_MAX: Final = 10
"""The log has at most one line about a queue's dead letters in each period, for at most this many queues."""


class DeadLetters:
    """Counts and logs dead letters, and publishes them with ``publish(realm, message)``."""

    def __init__(self, hub: Hub, publish: Publish) -> None:
        self._hub = hub
        self._throttle = LogThrottle(hub.clock)
        self._queue_throttle = LogThrottle(hub.clock, LOG_PERIOD_S, LOGGED_QUEUES_MAX)
        self.publish = publish

    def report(self, queue: Queue, entry: WindowEntry, reason: str) -> None:
        """Count and log a dead letter, and publish it if the queue's rule names a dead-letter channel."""
        self._hub.metrics.queue_dead += 1
        queue.counts.dead += 1
        self._log_dead_letter(queue, entry)
        channel = queue.rule.dead_letter
        if not channel:
            return

        letter = dead_letter(channel, queue.name, entry, reason)
        try:
            try:
                published = self.publish(queue.realm, self._hub.check_size(letter))
            except errors.LimitExceeded:
                # The message's own metadata plus ours exceeds the limit, so send only ours.
                letter = dead_letter(channel, queue.name, entry, reason, own=False)
                published = self.publish(queue.realm, self._hub.check_size(letter))
        except errors.RelayError as error:
            self._log_publish_failure(error, queue)
        else:
            if isinstance(published, Deferred):
                published.addErrback(self._log_publish_failure, queue)

    def _log_dead_letter(self, queue: Queue, entry: WindowEntry) -> None:
        # The reason is left out, because a consumer's error can quote the job's data.
        suppressed = self._queue_throttle.check((queue.realm, queue.name))
        if suppressed is not None:
            log.warn(
                "job {number} of queue {queue} in realm {realm} has become a dead letter{others}; "
                "`relay queue dead` shows why, and `relay queue requeue` runs it again",
                number=entry.number,
                queue=queue.name,
                realm=queue.realm,
                others=suppressed_suffix(suppressed),
            )

    def _log_publish_failure(self, failure: BaseException | Failure, queue: Queue) -> None:
        error = failure.value if isinstance(failure, Failure) else failure
        suppressed = self._throttle.check("dead letter")
        if suppressed is not None:
            log.warn(
                "dead letter of queue {queue}: {error} ({others} more suppressed)",
                queue=queue.name,
                error=str(error),
                others=suppressed,
            )


def dead_letter(channel: str, queue: str, entry: WindowEntry, reason: str, own: bool = True) -> Message:
    """Build the publication for a dead letter.

    The publication has the same body as the message. Its ``dead.*`` metadata records where the message came from, and
    the ``reason``. If ``own`` is true, the message's original metadata is included too.
    """
    try:
        stored = decode_frame(entry.frame)
    except errors.RemoteProtocolError:
        stored = Message(kinds.PUSH, "", b"", kinds.RAW)

    metadata: dict[str, str] = dict(stored.get(kinds.METADATA, {})) if own else {}
    metadata.update(
        {
            "dead.reason": reason,
            "dead.queue": queue,
            "dead.offset": str(entry.number),
            "dead.name": stored.name,
            "dead.deliveries": str(entry.all_deliveries),
            "dead.user": stored.get(kinds.FROM_USER, ""),
        }
    )

    fields: dict[int, Any] = {kinds.METADATA: metadata}
    filters = stored.get(kinds.FILTERS)
    if filters:
        fields[kinds.FILTERS] = filters
    return Message(kinds.PUBLISH, channel, stored.body, stored.codec, 0, 0, fields)
