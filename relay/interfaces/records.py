"""The records that the core exchanges with the stores. They are plain values, shared by all store backends.

    HistoryAppend   ─▶ IHistory.append      ─▶ the same record with offset and epoch, or an error
    HistoryQuery    ─▶ IHistory.read        ─▶ HistoryResult with Publications
    QueuePut        ─▶ IQueueStore.put      ─▶ the same record with its number, or an error
    QueueSettlement ─▶ IQueueStore.settle   ─▶ the same record, possibly with an error
                       IQueueStore.load     ─▶ QueueItems
    LastValue       ─▶ ILastValues.keep     ─▶ success or an error
    SessionChange   ─▶ ISessionStore.change ─▶ success or an error ─(after a restart)─▶ StoredSession

Timestamps (``…_ms``) are Unix time in milliseconds, with 0 for "none". A ``frame`` is a message encoded in relay's
binary protocol, but without its length prefix, ``seq``, offset and epoch. It can be delivered without parsing its body.
To avoid allocating an object per message, a store writes its results into the same records that it was given.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from relay.errors import Conflict, RelayError, Unavailable
from relay.wire import kinds

PRIORITIES: Final = kinds.PRIORITY_LEVELS
PRIORITY_DEFAULT: Final = 1
END_LOG_PREFIX: Final = "$results."
"""The name prefix of the queues in which relay records how tracked jobs have ended."""
LOAD_BYTES_MIN: Final = 1_048_576
"""The size at which ``IQueueStore.load`` may end a page early.

A page has fewer messages than requested only if it reaches the end of the queue, or if its frames total at least this
many bytes.
"""


class Retention(msgspec.Struct, frozen=True, gc=False):
    """Retention limits for a channel's history; 0 means no limit. The oldest publications are deleted first."""

    messages_max: int = 0
    bytes_max: int = 0
    age_ms_max: int = 0


class HistoryAppend(msgspec.Struct):
    """A request to store one publication. On success, ``offset`` is set and ``error`` is None."""

    realm: str
    channel: str
    frame: bytes
    at_ms: int
    retention: Retention
    expires_ms: int = 0
    key: str = ""
    """The idempotency key, or '' for none. Until ``key_until_ms``, the same key on this channel marks a duplicate."""
    key_until_ms: int = 0
    retained: bool = False
    """Whether this becomes the channel's last value (retained message), which is kept when the history is trimmed."""
    context: Any = None
    offset: int = 0
    epoch: str = ""
    repeated: bool = False
    """Set if the key is a duplicate. Nothing was stored, and ``offset`` is that of the original message."""
    error: RelayError | None = None
    digest: int = 0
    """A hash of the content (at most 63 bits; 0 if unknown).

    If ``key`` is reused with a different hash, the append fails with ``Conflict``.
    """
    more: Sequence[bytes] = ()
    """Further frames, to be stored after ``frame`` at consecutive offsets.

    A record with several frames is called a run. See ``IRunHistory``.
    """
    partly_stored: int = 0
    """For a record with several frames, the number of frames that were stored before ``error`` occurred."""
    _follows: bool = False
    """Whether to reject this record if the previous one in its batch has any error but ``Conflict``.

    The previous one will be sent again, and must not be overtaken. Only stores with ``keeps_order`` get such records.
    """
    stored_groups: tuple[str, ...] = ()
    """The shared subscriptions that the store's process serves, instead of the publisher's. The redo log sets them."""

    def _reject_after(self, previous: HistoryAppend) -> bool:
        """Reject this record, which has ``_follows``, if it would overtake ``previous``. Return whether it would."""
        if previous.error is None or isinstance(previous.error, Conflict):
            return False
        self.error = Unavailable("an earlier publication has to be stored first", outcome="not_done")
        return True

    def _pop_error(self) -> RelayError:
        """Remove the error and return it, so that it can be raised.

        A raised error refers to this record through its traceback. Leaving it here would form a reference cycle.
        """
        error = self.error
        assert error is not None
        self.error = None
        return error

    def split(self) -> list[HistoryAppend]:
        """Split a record that has several frames into one record per frame, each with its own result."""
        if not self.more:
            return [self]
        singles = [
            HistoryAppend(self.realm, self.channel, frame, self.at_ms, self.retention, self.expires_ms)
            for frame in (self.frame, *self.more)
        ]
        for index, single in enumerate(singles):
            single.stored_groups = self.stored_groups
            if self.error is not None and index >= self.partly_stored:
                single.error = self.error
            elif self.offset:
                single.offset, single.epoch = self.offset + index, self.epoch
        return singles


class Publication(msgspec.Struct, frozen=True, gc=False):
    """A stored publication."""

    offset: int
    at_ms: int
    expires_ms: int
    frame: bytes
    retained: bool = False
    """Whether it is the channel's new last value. Only set when nodes notify each other of stored publications."""

    @property
    def size(self) -> int:
        """The frame's size in bytes."""
        return len(self.frame)


class HistoryQuery(msgspec.Struct, frozen=True, gc=False):
    """A request for one page of a channel's history. To paginate, continue from the last offset returned.

    Attributes:
        after: Exclusive lower bound on offsets.
        before: Exclusive upper bound on offsets, or 0 for none.
        since_ms: Only return publications accepted at or after this time.
        limit: Maximum number of publications. With 0, only the first and last offsets are returned.
        bytes_max: Approximate size limit, or 0 for the store's own. It never reduces a page below one publication.
        backwards: Start from the newest publication instead of the oldest.
    """

    realm: str
    channel: str
    after: int = 0
    before: int = 0
    since_ms: int = 0
    limit: int = 0
    bytes_max: int = 0
    backwards: bool = False


class HistoryResult(msgspec.Struct, frozen=True):
    """The response to a ``HistoryQuery``. Expired publications are treated as deleted.

    Attributes:
        first: The oldest retained offset, or ``last`` + 1 if the history is empty.
        last: The highest offset ever assigned.
        forgotten: A counter that changes whenever the channel is evicted from the store, so that an eviction can be
            detected by comparing two results.
        stale: Whether the page is from a replica that could not confirm that it is up to date.
        trimmed_ms: The time of the latest publication since the query's ``since_ms`` that the channel's limits have
            removed. It is 0 if there is none, or if the store does not record it.
    """

    epoch: str
    first: int
    last: int
    publications: tuple[Publication, ...] = ()
    retained: Publication | None = None
    error: RelayError | None = None
    forgotten: int = 0
    stale: bool = False
    trimmed_ms: int = 0


class LastValue(msgspec.Struct, frozen=True, gc=False):
    """A channel's last value (retained message). An empty ``frame`` deletes it.

    ``offset`` and ``epoch`` are set if the value is also part of a history.
    """

    realm: str
    channel: str
    frame: bytes
    at_ms: int
    expires_ms: int = 0
    offset: int = 0
    epoch: str = ""


_GENERATION_PART: Final = "generation"
"""The part of a stored session that holds a decimal number, which grows whenever the session changes hands.

A shared store refuses a session if the same device has one of a later generation. A new session has no such part, and
is never refused.
"""
_JOURNAL_PART: Final = "journal"
"""The name prefix of the parts of a stored session that hold its position in the session journal."""
POSITIONS_PART: Final = "positions"
"""A stored session consists of named parts. Those with this prefix say what durable histories still owe it."""


class SessionChange(msgspec.Struct, gc=False):
    """An update to one stored session.

    ``number`` identifies the session. The caller assigns it, and must never reuse it.
    """

    number: int
    owner: tuple[str, str, str, str] | None = None
    """The session's client protocol, realm, user and device.

    If this is set, the update contains the complete session and replaces everything that was stored for it before.
    """
    parts: dict[str, bytes] = {}
    """The parts of the session state that changed. An empty value deletes the part."""
    messages: list[tuple[int, bytes]] = []
    """New frames with their positions in the session's stream.

    If several sessions in one batch have the same frame, it is stored only once.
    """
    done: int = 0
    """Messages up to this position are deleted."""
    ends_ms: int = 0
    """When the session expires unless the client reconnects, or 0 while the client is connected."""
    ended: bool = False


_REDO_RECORD: Final = "$redo"
"""The protocol name that marks a stored record of ``relay.core.sessions.stored.redo_log``, which is not a session."""


class _RedoWrite(msgspec.Struct, frozen=True):
    """Changes to the stored sessions that belong in the same transaction as a batch of ``HistoryAppend``.

    Attributes:
        build: Returns the changes. It is called in the writer thread, once the appends have their results.
        on_reported: Called in the reactor thread, after the callback of the appends.
    """

    build: Callable[[], Sequence[SessionChange]]
    on_reported: Callable[[], object]


class StoredSession(msgspec.Struct, frozen=True, gc=False):
    """A session loaded from the store."""

    number: int
    dialect: str
    realm: str
    user: str
    device: str
    ends_ms: int
    parts: dict[str, bytes]
    messages: list[tuple[int, bytes]]


class OwnedSession(msgspec.Struct, frozen=True, gc=False):
    """A stored session in a cluster.

    ``holder`` identifies the node process that owns it, and changes on every restart.
    """

    number: int
    holder: str
    dialect: str


OVERTAKING: Final = "an earlier job has to be stored first"


class QueuePut(msgspec.Struct):
    """A request to enqueue one message. On success, ``number`` is set and ``error`` is None."""

    realm: str
    queue: str
    frame: bytes
    at_ms: int
    due_ms: int = 0
    """The earliest delivery time."""
    expires_ms: int = 0
    priority: int = PRIORITY_DEFAULT
    ordering_key: str = ""
    key: str = ""
    key_until_ms: int = 0
    queue_bytes_max: int = 0
    """The queue's size limit, or 0 for no limit. If it would be exceeded, the request fails with ``Full``.

    Users' inboxes are limited by ``store.user_bytes_max``.
    """
    context: Any = None
    number: int = 0
    """The message's sequence number in the queue. Numbers start at 1, and are never reused.

    When the number of queues nears its limit, an empty queue may be evicted. If that queue is used again, its numbering
    continues from a higher number, leaving a gap.
    """
    repeated: bool = False
    error: RelayError | None = None
    digest: int = 0
    """A hash of the content; see ``HistoryAppend.digest``."""
    freed_bytes: int = 0
    """The size of a message that the caller deletes in exchange, as a job is deleted for its result.

    The store and the realm need room only for the difference. If this message is no larger, it is accepted even if they
    are over their limits. ``queue_bytes_max`` still applies to the whole message.
    """
    follows: str = ""
    """The ``job_reference`` of a message that this one must not overtake, or "".

    The request fails with ``Conflict`` unless it comes directly behind that message, in one atomic write, and that
    message is accepted. The store therefore has nothing to remember, and a crash cannot keep only the later one.
    """

    def reject_unless_behind(self, previous: QueuePut | None) -> bool:
        """Reject this record, which has ``follows``, unless ``previous`` is that message. Return whether it did."""
        if previous is not None and previous.error is None:
            reference = job_reference(previous.queue, previous.key)
            if (previous.realm, reference) == (self.realm, self.follows):
                return False
        self.error = Conflict(OVERTAKING)
        return True


def job_reference(queue: str, key: str) -> str:
    """Identify a message of a realm by its queue and its idempotency key."""
    return f"{key}\n{queue}"  # The key comes first, because its stored form has a prefix.


def without_overtaking(puts: Sequence[QueuePut]) -> list[QueuePut]:
    """Reject the records of one atomic write that are not behind the message that they follow. Return the others."""
    for index, put in enumerate(puts):
        if put.follows:
            put.reject_unless_behind(puts[index - 1] if index else None)
    return [put for put in puts if put.error is None]


ACKED: Final = 0
"""Delete an acknowledged message."""
RETRY: Final = 1
"""Redeliver the message at ``due_ms`` or later, and store its ``deliveries`` count."""
DEAD: Final = 2
"""Move the message to the dead letters, with ``reason``."""
REVIVED: Final = 3
"""Requeue a dead letter, resetting ``deliveries`` to 0."""
REMOVED: Final = 4
"""Delete a dead letter."""


class QueueSettlement(msgspec.Struct):
    """A request to acknowledge, retry, dead-letter, requeue or delete one queue message."""

    realm: str
    queue: str
    number: int
    action: int
    deliveries: int = 0
    due_ms: int = 0
    reason: str = ""
    """Why the delivery failed. A retry without a reason leaves the message's last error as it is."""
    context: Any = None
    error: RelayError | None = None
    """``NotFound`` if the message does not exist."""


class QueueItem(msgspec.Struct, frozen=True, gc=False):
    """A stored queue message.

    Attributes:
        reason: Why it became a dead letter, or "" if it is not one.
        last_error: Why its latest delivery failed, or "" if none has failed or it is a dead letter.
    """

    number: int
    at_ms: int
    due_ms: int
    expires_ms: int
    priority: int
    deliveries: int
    ordering_key: str
    frame: bytes
    reason: str = ""
    last_error: str = ""


class QueueState(msgspec.Struct, frozen=True, gc=False):
    """A summary of one stored queue.

    Attributes:
        first: The number of the oldest waiting message.
        last: The highest number ever assigned.
    """

    realm: str
    queue: str
    waiting: int
    dead: int
    bytes: int
    first: int
    last: int
    paused: bool = False


def is_end(items: Sequence[QueueItem], limit: int) -> bool:
    """Return whether ``items`` is the last page of the queue. ``limit`` is the value that was passed to ``load``."""
    return not items or (len(items) < limit and sum(len(item.frame) for item in items) < LOAD_BYTES_MIN)
