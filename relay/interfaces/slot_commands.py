"""The commands in the Raft log of a slot (a storage shard), and their encoding.

``relay.cluster.slots`` proposes them, and ``relay.store.sqlite.replica.store`` applies them.

::

    command   MessagePack [life, number, operation]
    append    ["append", [[realm, channel, frame, at_ms, retention, expires_ms, key, digest, retained, [frame…]]…]]
    purge     ["purge", realm, channel]
    forget    ["forget", [[realm, channel, last]…]]     purge each channel whose last offset is still ``last``
    keys      ["keys", index]              expire the idempotency keys stored up to ``index``
    last      ["last", [[realm, channel, frame, at_ms, expires_ms]…]]      last values; an empty frame deletes
    import    ["import", realm, channel, epoch, retention, last, [[offset, at_ms, expires_ms, frame]…], retained]
    records   ["records", origin, exclusive, [[position, record]…], end]       imported data
    put       ["put", [[realm, queue, frame, at_ms, due_ms, expires_ms, priority, ordering_key, key, digest]…]]
    settle    ["settle", [[realm, queue, number, action, deliveries, due_ms, reason]…]]
    empty     ["empty", realm, queue, dead]         delete all waiting messages, or all dead letters
    pause     ["pause", realm, queue, paused]
    sessions  ["sessions", holder, [frame…], [[number, owner, first, parts, [[position, frame index]…], done, …]…]]
    adopt     ["adopt", old holder, holder, [number…]]           take over the stored sessions of a lost node
    time      ["time", now_ms]             advance the time by which replicas delete expired data
    audit     ["audit", now_ms]            advance the time, and make each replica compute a digest of its state
    digest    ["digest", node, index, digest]          a replica's result for the audit at ``index``

``life`` and ``number`` are used to detect duplicates. A node numbers its commands consecutively from 1, and ``life`` is
a random ID for that sequence of commands. A command is applied only if its number is the next one in its sequence. Each
command is therefore applied once and in order, even if it is proposed several times. A command's result depends only on
the command and the stored state, never on a clock or on the configuration.

A new kind of command needs a new feature level (see ``relay.cluster.feature_level``).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from relay.interfaces.backup_records import SlotRecord
from relay.interfaces.records import (
    ACKED,
    PRIORITIES,
    REMOVED,
    HistoryAppend,
    LastValue,
    QueuePut,
    QueueSettlement,
    Retention,
)

Whole = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
"""A non-negative integer that fits in an SQLite column."""


class AppendRow(msgspec.Struct, array_like=True, gc=False):
    """The log encoding of a ``HistoryAppend``. ``retention`` is (messages, bytes, milliseconds).

    ``more`` holds further frames for the same channel.
    """

    realm: str
    channel: str
    frame: bytes
    at_ms: Whole
    retention: tuple[Whole, Whole, Whole]
    expires_ms: Whole = 0
    key: str = ""
    digest: Whole = 0
    retained: bool = False
    more: Sequence[bytes] = ()


class Appends(msgspec.Struct, array_like=True, tag="append", gc=False):
    """Store publications."""

    rows: list[AppendRow]


class PurgeChannel(msgspec.Struct, array_like=True, tag="purge"):
    """Delete a channel's publications."""

    realm: str
    channel: str


class DropIdleChannels(msgspec.Struct, array_like=True, tag="forget"):
    """Delete empty channels. A channel is kept if it has received a publication since the command was proposed."""

    rows: list[tuple[str, str, Whole]]


class ForgetKeys(msgspec.Struct, array_like=True, tag="keys"):
    """Delete the idempotency keys stored by log entries up to ``index``."""

    index: Whole


class ImportedPublication(msgspec.Struct, array_like=True, gc=False):
    """A publication that a node stored before it joined the cluster."""

    offset: Whole
    at_ms: Whole
    expires_ms: Whole
    frame: bytes


class Import(msgspec.Struct, array_like=True, tag="import"):
    """Import a batch of the history that a node stored before it joined the cluster.

    The oldest batch is imported first, and the final batch includes the channel's last value (retained message). If the
    channel does not exist in the cluster yet, it keeps its epoch and offsets. Otherwise the publications are appended
    to the existing history.

    Stored by relay 0.2: this command, which may still be in a log. ``ImportRecords`` has replaced it.
    """

    realm: str
    channel: str
    epoch: str
    retention: tuple[Whole, Whole, Whole]
    last: Whole
    rows: list[ImportedPublication]
    retained: ImportedPublication | None = None


class ImportEnd(msgspec.Struct, array_like=True):
    """Marks the end of an import.

    Its fields apply to the channels and queues that the imported data does not contain.

    Attributes:
        queue_floor: The message numbers in newly created queues must be higher than this.
        deletions: The amount to add to the counter of deleted channels. A change in that counter makes the subscribers
            of empty channels resynchronize.
    """

    queue_floor: Whole
    deletions: Whole = 0


class ImportRecords(msgspec.Struct, array_like=True, tag="records"):
    """Store records from a backup or a formerly standalone node, skipping any that this slot has already imported.

    Attributes:
        origin: Identifies the imported data.
        exclusive: Whether the cluster is waiting for the import to finish before it stores other data. If so, the
            imported offsets and message numbers can be kept.
        records: Each record with its position in the imported data, in increasing order.
    """

    origin: Whole
    exclusive: bool
    records: list[tuple[Whole, SlotRecord]]
    end: ImportEnd | None = None


class ImportResult(msgspec.Struct):
    """The result of ``ImportRecords``.

    ``position`` is the position of the last record that this slot has imported. ``changes`` lists the changes that the
    command made to the slot's queues.
    """

    position: int
    changes: list[QueuePut | QueueSettlement | Pause]


class PutRow(msgspec.Struct, array_like=True, gc=False):
    """The log encoding of a ``QueuePut``."""

    realm: str
    queue: str
    frame: bytes
    at_ms: Whole
    due_ms: Whole = 0
    expires_ms: Whole = 0
    priority: Annotated[int, Meta(ge=0, lt=PRIORITIES)] = 0
    ordering_key: str = ""
    key: str = ""
    digest: Whole = 0


class Puts(msgspec.Struct, array_like=True, tag="put", gc=False):
    """Enqueue messages."""

    rows: list[PutRow]


class SettleRow(msgspec.Struct, array_like=True, gc=False):
    """The log encoding of a ``QueueSettlement``."""

    realm: str
    queue: str
    number: Whole
    action: Annotated[int, Meta(ge=ACKED, le=REMOVED)]
    deliveries: Whole = 0
    due_ms: Whole = 0
    reason: str = ""


class Settles(msgspec.Struct, array_like=True, tag="settle", gc=False):
    """Delete, postpone, dead-letter or requeue messages."""

    rows: list[SettleRow]


class PurgeQueue(msgspec.Struct, array_like=True, tag="empty"):
    """Delete all of a queue's waiting messages, or all of its dead letters."""

    realm: str
    queue: str
    dead: bool


class Pause(msgspec.Struct, array_like=True, tag="pause"):
    """Pause or resume delivery from a queue."""

    realm: str
    queue: str
    paused: bool


class ValueRow(msgspec.Struct, array_like=True, gc=False):
    """The log encoding of a ``LastValue``."""

    realm: str
    channel: str
    frame: bytes
    at_ms: Whole
    expires_ms: Whole = 0


class SetLastValues(msgspec.Struct, array_like=True, tag="last", gc=False):
    """Store the last values of channels without history."""

    rows: list[ValueRow]


class SessionRow(msgspec.Struct, array_like=True, gc=False):
    """The log encoding of a ``SessionChange``. ``first`` is set if the cluster may not know the session yet."""

    number: Whole
    owner: tuple[str, str, str, str] | None = None
    first: bool = False
    parts: dict[str, bytes] = {}
    messages: list[tuple[Whole, Whole]] = []
    done: Whole = 0
    ends_ms: Whole = 0
    ended: bool = False


class UpdateSessions(msgspec.Struct, array_like=True, tag="sessions", gc=False):
    """Update the stored sessions that ``holder`` owns.

    ``holder`` identifies a node's process, and changes whenever the node restarts.
    """

    holder: str
    frames: list[bytes]
    rows: list[SessionRow]


class AdoptSessions(msgspec.Struct, array_like=True, tag="adopt"):
    """Transfer stored sessions from the node process ``before`` to the node process ``holder``.

    Sessions that ``before`` no longer owns are left alone.
    """

    before: str
    holder: str
    numbers: list[Whole]


class AdvanceTime(msgspec.Struct, array_like=True, tag="time"):
    """Set the current time, which the replicas use to decide what has expired."""

    now_ms: Whole


class Audit(msgspec.Struct, array_like=True, tag="audit"):
    """Set the time like ``AdvanceTime``, and make each replica compute a digest (hash) of its state."""

    now_ms: Whole


class ReportDigest(msgspec.Struct, array_like=True, tag="digest"):
    """Announce the digest that ``node`` computed for the ``Audit`` at ``index``."""

    node: Whole
    index: Whole
    digest: bytes


class ReportRoom(msgspec.Struct, array_like=True, tag="room"):
    """Announce how much of the group's data fits on the disk of ``node``; see ``relay.interfaces.space``."""

    node: Whole
    file_bytes_max: Whole
    burst_bytes: Whole


class _ResetEpochs(msgspec.Struct, array_like=True, tag="epochs"):
    """Give every channel a new epoch, because the group has lost entries that ``node`` had committed.

    ``index`` is the first index after that node's log, or that of the audit that revealed the difference.
    """

    node: Whole
    index: Whole


Operation = (
    Appends
    | PurgeChannel
    | DropIdleChannels
    | ForgetKeys
    | AdvanceTime
    | Audit
    | ReportDigest
    | ReportRoom
    | _ResetEpochs
    | Import
    | ImportRecords
    | Puts
    | Settles
    | PurgeQueue
    | Pause
    | SetLastValues
    | UpdateSessions
    | AdoptSessions
)


class Command(msgspec.Struct, array_like=True):
    """One log entry: an operation and the two numbers that are used to detect duplicates of it.

    ``life`` identifies a sequence of consecutively numbered commands from one node, and ``number`` is this command's
    position in that sequence.
    """

    life: Whole
    number: Whole
    operation: Operation


encode: Final = msgspec.msgpack.Encoder().encode
decode: Final = msgspec.msgpack.Decoder(Command).decode
"""Decode a ``Command`` from a log entry. Raises ``msgspec.DecodeError``."""


_retention: Final = lru_cache(maxsize=256)(Retention)
"""Returns a cached ``Retention``, so that equal limits share one object. Stores compare these objects by identity."""


def appends_of(batch: Iterable[HistoryAppend]) -> Appends:
    """Build the command that stores a batch of publications."""
    return Appends(
        [
            AppendRow(
                append.realm,
                append.channel,
                append.frame,
                append.at_ms,
                (append.retention.messages_max, append.retention.bytes_max, append.retention.age_ms_max),
                append.expires_ms,
                append.key,
                append.digest,
                append.retained,
                append.more,
            )
            for append in batch
        ]
    )


def puts_of(batch: Iterable[QueuePut]) -> Puts:
    """Build the command that enqueues a batch of messages."""
    return Puts(
        [
            PutRow(
                put.realm,
                put.queue,
                put.frame,
                put.at_ms,
                put.due_ms,
                put.expires_ms,
                put.priority,
                put.ordering_key,
                put.key,
                put.digest,
            )
            for put in batch
        ]
    )


def settles_of(batch: Iterable[QueueSettlement]) -> Settles:
    """Build the command that applies a batch of settlements."""
    return Settles(
        [
            SettleRow(
                settlement.realm,
                settlement.queue,
                settlement.number,
                settlement.action,
                settlement.deliveries,
                settlement.due_ms,
                settlement.reason,
            )
            for settlement in batch
        ]
    )


def values_of(values: SetLastValues) -> list[LastValue]:
    """Convert a ``SetLastValues`` command to store records."""
    return [LastValue(row.realm, row.channel, row.frame, row.at_ms, row.expires_ms) for row in values.rows]


def batch_of(operation: Operation) -> list[Any]:
    """Convert an append, put or settle operation to store records. Return [] for other operations."""
    if type(operation) is Puts:
        return [
            QueuePut(
                row.realm,
                row.queue,
                row.frame,
                row.at_ms,
                row.due_ms,
                row.expires_ms,
                row.priority,
                row.ordering_key,
                row.key,
                digest=row.digest,
            )
            for row in operation.rows
        ]
    if type(operation) is Settles:
        return [
            QueueSettlement(row.realm, row.queue, row.number, row.action, row.deliveries, row.due_ms, row.reason)
            for row in operation.rows
        ]
    if type(operation) is not Appends:
        return []
    return [
        HistoryAppend(
            row.realm,
            row.channel,
            row.frame,
            row.at_ms,
            _retention(*row.retention),
            row.expires_ms,
            row.key,
            0,
            row.retained,
            digest=row.digest,
            more=row.more,
        )
        for row in operation.rows
    ]
