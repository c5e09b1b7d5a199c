"""What the stores are asked to keep, and what they give back: plain values, the same for every kind of store.

    Append  ─▶ IHistory.append     ─▶ the same Append with offset and epoch, or an error
    Range   ─▶ IHistory.read       ─▶ Page of Publications
    Put     ─▶ IQueueStore.put     ─▶ the same Put with its number, or an error
    Settle  ─▶ IQueueStore.settle  ─▶ the same Settle, or with an error
               IQueueStore.load    ─▶ Items
    LastValue ─▶ ILastValues.keep  ─▶ done, or an error
    Change    ─▶ ISessionStore.change ─▶ done, or an error ─(after a restart)─▶ StoredSession

``…_ms`` in the name of a point in time is Unix time in ms; 0 stands for "none". A ``frame`` is the message in the
binary form of the protocol without length, ``seq``, offset and epoch: what a receiver gets is made from it without a
look at the body. The objects a batch consists of come back filled: a store makes no object per message.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgspec

from relay.errors import RelayError
from relay.wire import kinds

PRIORITIES: Final = kinds.PRIORITY_LEVELS
PRIORITY_DEFAULT: Final = 1
LOAD_BYTES_MIN: Final = 1_048_576
"""``IQueueStore.load`` gives fewer messages than were asked for only at the end, or when their frames have so many
bytes."""


class Retention(msgspec.Struct, frozen=True, gc=False):
    """How much of a channel is kept; 0: no such limit. What is over any of them goes, the oldest first."""

    messages_max: int = 0
    bytes_max: int = 0
    age_ms_max: int = 0


class HistoryAppend(msgspec.Struct, gc=False):
    """One publication to be stored. ``error`` is None and ``offset`` set when it was."""

    realm: str
    channel: str
    frame: bytes
    at_ms: int
    retention: Retention
    expires_ms: int = 0
    key: str = ""
    """Idempotency key, unique in its channel until ``key_until_ms``; '' for none."""
    key_until_ms: int = 0
    retained: bool = False
    """It is the channel's last value from now on, also when it is trimmed from the history."""
    context: Any = None
    offset: int = 0
    epoch: str = ""
    repeated: bool = False
    """A message with this key is stored already: ``offset`` is that one's, and nothing was stored now."""
    error: RelayError | None = None
    digest: int = 0
    """Of the content that ``key`` stands for, at most 63 bits; 0: not known. Another one under the same key is refused
    as ``Conflict``."""


class Publication(msgspec.Struct, frozen=True, gc=False):
    """One publication as it was stored."""

    offset: int
    at_ms: int
    expires_ms: int
    frame: bytes
    retained: bool = False
    """Whether it is to be its channel's last value; known where nodes tell each other what was stored."""

    @property
    def size(self) -> int:
        """Bytes of the frame."""
        return len(self.frame)


class HistoryQuery(msgspec.Struct, frozen=True, gc=False):
    """A part of a channel's history: offsets over ``after`` and under ``before`` (0: no bound), accepted at or after
    ``since_ms``, from the oldest on, or with ``backwards`` from the newest; at most ``limit`` and about ``bytes_max``,
    at least one (0: as much as the store gives at once). Whoever has not met the end goes on from the last one.
    ``limit`` 0 asks for the ends only."""

    realm: str
    channel: str
    after: int = 0
    before: int = 0
    since_ms: int = 0
    limit: int = 0
    bytes_max: int = 0
    backwards: bool = False


class HistoryResult(msgspec.Struct, frozen=True, gc=False):
    """The answer to a ``HistoryQuery``. ``first``: the oldest offset still kept, ``last``: the newest that was ever
    given (``first`` is ``last`` + 1 when nothing is kept). Expired publications are left out, as if they were not kept.
    ``forgotten``: a number that is another one after the channel was forgotten; known where ``after`` is 0."""

    epoch: str
    first: int
    last: int
    publications: tuple[Publication, ...] = ()
    retained: Publication | None = None
    error: RelayError | None = None
    forgotten: int = 0


class LastValue(msgspec.Struct, frozen=True, gc=False):
    """What a channel has as its last value; an empty ``frame``: it has none any more. ``offset`` and ``epoch`` where it
    is a publication of a history."""

    realm: str
    channel: str
    frame: bytes
    at_ms: int
    expires_ms: int = 0
    offset: int = 0
    epoch: str = ""


class SessionChange(msgspec.Struct, gc=False):
    """What is new about one stored session. ``number``: the session's, given by who keeps it, never twice."""

    number: int
    owner: tuple[str, str, str, str] | None = None
    """Dialect, realm, user and device, where all of it is told: what there was is forgotten."""
    parts: dict[str, bytes] = {}
    """Of its state, those that are different; an empty one is removed."""
    messages: list[tuple[int, bytes]] = []
    """Frames by their place among all that were for it. Equal objects in one batch are stored once."""
    done: int = 0
    """Messages up to this place are forgotten."""
    ends_ms: int = 0
    """When it ends, if its client does not come back; 0: the client is here."""
    ended: bool = False


class StoredSession(msgspec.Struct, frozen=True, gc=False):
    """One session as it was stored."""

    number: int
    dialect: str
    realm: str
    user: str
    device: str
    ends_ms: int
    parts: dict[str, bytes]
    messages: list[tuple[int, bytes]]


class OwnedSession(msgspec.Struct, frozen=True, gc=False):
    """A stored session of a cluster, and the life of a node that has it."""

    number: int
    holder: str
    dialect: str


class QueuePut(msgspec.Struct, gc=False):
    """One message for a queue. ``error`` is None and ``number`` set when it was stored."""

    realm: str
    queue: str
    frame: bytes
    at_ms: int
    due_ms: int = 0
    """Not to be delivered before."""
    expires_ms: int = 0
    priority: int = PRIORITY_DEFAULT
    ordering_key: str = ""
    key: str = ""
    key_until_ms: int = 0
    queue_bytes_max: int = 0
    """What the queue may hold with this one, else ``Full``; for an inbox ``store.user_bytes_max``. 0: no such limit."""
    context: Any = None
    number: int = 0
    """1, 2, 3 … in its queue, in the order of storing; never given twice. An empty queue may be forgotten when there
    are nearly too many; it then goes on with a higher number."""
    repeated: bool = False
    error: RelayError | None = None
    digest: int = 0
    """As in Append."""


ACKED: Final = 0
"""Done with: it is removed."""
RETRY: Final = 1
"""To be delivered again, not before ``due_ms``; ``deliveries`` is kept."""
DEAD: Final = 2
"""Given up: it stays, apart from the others, with ``reason``."""
REVIVED: Final = 3
"""A dead one is to be delivered again, with ``deliveries`` 0."""
REMOVED: Final = 4
"""A dead one is removed."""


class QueueSettlement(msgspec.Struct, gc=False):
    """What became of one message of a queue."""

    realm: str
    queue: str
    number: int
    action: int
    deliveries: int = 0
    due_ms: int = 0
    reason: str = ""
    context: Any = None
    error: RelayError | None = None
    """``NotFound``: there is no such message (any more)."""


class QueueItem(msgspec.Struct, frozen=True, gc=False):
    """One message of a queue as it was stored. ``reason`` is '' unless it is dead."""

    number: int
    at_ms: int
    due_ms: int
    expires_ms: int
    priority: int
    deliveries: int
    ordering_key: str
    frame: bytes
    reason: str = ""


class QueueState(msgspec.Struct, frozen=True, gc=False):
    """What a store holds of one queue. ``first``, ``last``: numbers of the oldest waiting and of the newest ever."""

    realm: str
    queue: str
    waiting: int
    dead: int
    bytes: int
    first: int
    last: int
    paused: bool = False


def is_end(items: Sequence[QueueItem], limit: int) -> bool:
    """Whether the queue has no more behind ``items``, of which ``limit`` were asked for."""
    return not items or (len(items) < limit and sum(len(each.frame) for each in items) < LOAD_BYTES_MIN)
