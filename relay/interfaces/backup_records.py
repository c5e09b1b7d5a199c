"""The record format for importing stored data into a cluster, from a backup or from a formerly standalone node.

Records refer to channels and queues by name, so they do not depend on the size of a cluster or on its shards (slots).
The same MessagePack encoding is used in backup files and in the Raft log. To stay compatible with existing data, add
new fields only at the end of a record, and give them a default.

A large history, queue or session spans several consecutive records, oldest data first.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from relay.interfaces.records import PRIORITIES

Whole = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
"""A non-negative integer that fits in an SQLite column."""

ROW_BYTES: Final = 64
"""An upper bound for the encoded size of a row or record, excluding its frames and strings."""


class PublicationRow(msgspec.Struct, array_like=True, gc=False):
    """A stored publication."""

    offset: Whole
    at_ms: Whole
    expires_ms: Whole
    frame: bytes


class MessageRow(msgspec.Struct, array_like=True, gc=False):
    """A queued message, or a dead letter if ``reason`` is not None."""

    number: Whole
    at_ms: Whole
    due_ms: Whole
    expires_ms: Whole
    priority: Annotated[int, Meta(ge=0, lt=PRIORITIES)]
    deliveries: Whole
    ordering_key: str
    frame: bytes
    reason: str | None
    last_error: str = ""


class HistoryRecord(msgspec.Struct, array_like=True, tag="history"):
    """A part of a channel's history.

    Attributes:
        retention: The limits on messages, bytes and age in milliseconds.
        used_ms: The time of the channel's latest publication.
        last: The highest offset ever assigned. It is set only in the channel's final record, and is 0 in the others.
        retained: The channel's last value (retained message). It is set only in the channel's final record.
    """

    realm: str
    name: str
    epoch: str
    retention: tuple[Whole, Whole, Whole]
    used_ms: Whole
    rows: list[PublicationRow]
    last: Whole = 0
    retained: PublicationRow | None = None


class QueueRecord(msgspec.Struct, array_like=True, tag="queue"):
    """A part of a queue or inbox.

    In the queue's final record, ``last`` is the highest message number ever assigned. In its other records, it is 0.
    """

    realm: str
    name: str
    paused: bool
    rows: list[MessageRow]
    last: Whole = 0


class IdempotencyRecord(msgspec.Struct, array_like=True, tag="idempotency"):
    """The idempotency keys of the channel or queue in the preceding records.

    Each row consists of the key, the offset or number of its message, and a digest of that message.

    A queue's keys include the last runs of its schedules (see ``last_runs``).
    """

    realm: str
    name: str
    of_queue: bool
    rows: list[tuple[str, Whole, Whole]]


class LastValueRecord(msgspec.Struct, array_like=True, tag="last"):
    """The last value (retained message) of a channel without history."""

    realm: str
    name: str
    at_ms: Whole
    expires_ms: Whole
    frame: bytes


class SessionRecord(msgspec.Struct, array_like=True, tag="session"):
    """A part of a persistent session.

    Attributes:
        owner: The client protocol, realm, user and device of the session.
        parts: The session's state. It is None in all but the session's first record.
        messages: Undelivered messages, as (position, frame).
    """

    number: Whole
    owner: tuple[str, str, str, str]
    ends_ms: Whole
    parts: dict[str, bytes] | None
    messages: list[tuple[Whole, bytes]]


class KeyRecord(msgspec.Struct, array_like=True, tag="key"):
    """A key of the key-value store.

    Revoked tokens, channel memberships and application configuration are also stored as keys.
    """

    key: str
    value: bytes


class GroupKeyRecord(msgspec.Struct, array_like=True, tag="group key"):
    """A key of a key group.

    It has a tag of its own, because a reader would ignore a new field, and restore the key into the default group.
    """

    group: str
    key: str
    value: bytes


class OutboxRecord(msgspec.Struct, array_like=True, tag="outbox"):
    """Some of the messages that one node has yet to deliver for a webhook or a broker's sink."""

    realm: str
    name: str
    rows: list[MessageRow]


class LastSeenRecord(msgspec.Struct, array_like=True, tag="last seen"):
    """Some of one node's last-seen times. Each row is a realm, a user and a Unix time in milliseconds."""

    rows: list[tuple[str, str, Whole]]


class FileRecord(msgspec.Struct, array_like=True, tag="file"):
    """A part of a stored file. Only its final record has ``metadata``, the content of ``ID.json``."""

    id: Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]
    data: bytes
    metadata: bytes = b""


NodeRecord = OutboxRecord | LastSeenRecord | FileRecord
"""The record types for what each node of a cluster keeps to itself. In a backup, they precede all slots' records."""
SlotRecord = HistoryRecord | QueueRecord | IdempotencyRecord | LastValueRecord | SessionRecord
"""The record types that are stored in a slot (a storage shard) and not in the key-value store."""
Record = SlotRecord | KeyRecord | GroupKeyRecord | NodeRecord


class Origin(msgspec.Struct, frozen=True):
    """Describes the backup or node from which a set of records comes.

    Attributes:
        id: Identifies the set, so that a cluster imports it only once.
        size: An estimate of the records' encoded size in bytes, for progress reports.
        queue_floor: The highest message number that a deleted queue has used.
        cluster, created_ms: The name of the cluster that was backed up, and the Unix time of the backup.
    """

    id: Whole
    size: Whole
    queue_floor: Whole
    cluster: str = ""
    created_ms: Whole = 0
