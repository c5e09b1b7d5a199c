"""Applies imported records to a replica.

The replica stores the progress of each import in the same transaction as the imported data. It skips any record that it
already has. An import can therefore be repeated after a crash or a timeout without storing anything twice.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec import structs

from relay.interfaces.backup_records import (
    HistoryRecord,
    IdempotencyRecord,
    LastValueRecord,
    PublicationRow,
    QueueRecord,
    SessionRecord,
)
from relay.interfaces.last_runs import LAST_RUN_KEY
from relay.interfaces.records import DEAD, RETRY, HistoryAppend, LastValue, QueuePut, QueueSettlement, Retention
from relay.interfaces.slot_commands import ImportRecords, ImportResult, Pause, SessionRow, UpdateSessions
from relay.store.sqlite.last_values import write as write_values
from relay.store.sqlite.replica import sessions
from relay.store.sqlite.schema import PURGE_COUNTER

if TYPE_CHECKING:
    from relay.store.sqlite.writer import SqliteWriter

FINISHED_POSITION: Final = 1 << 62
"""The progress value that is stored for an import once it has finished."""
HOLDER: Final = "restored"
"""The name of the process that imported sessions are assigned to.

No real process has this name, so the nodes treat the sessions as orphaned and take them over.
"""
NEVER_MS: Final = 1 << 52
"""A delivery time in the distant future.

A dead letter is imported in two steps: it is enqueued as an ordinary message, and then moved to the dead letters. The
message is given this delivery time so that a running queue does not deliver it between the two steps.
"""
_NO_LIMIT: Final = 1 << 62


def apply_import(writer: SqliteWriter, command: ImportRecords) -> ImportResult:
    """Store the command's new records in the current transaction."""
    execute = writer.connection.execute
    counter = f"import.{command.origin:x}"
    row = execute("SELECT value FROM counters WHERE name = ?", (counter,)).fetchone()
    result = ImportResult(0 if row is None else row[0], [])

    for position, record in command.records:
        if position <= result.position:
            continue
        result.position = position
        match record:
            case HistoryRecord():
                _import_history(writer, record, command.exclusive)
            case QueueRecord():
                result.changes += _import_queue(writer, record, command.exclusive)
            case IdempotencyRecord():
                _import_keys(writer, record)
            case LastValueRecord():
                value = LastValue(record.realm, record.name, record.frame, record.at_ms, record.expires_ms)
                write_values(writer, [value])
            case SessionRecord():
                _import_session(writer, record)

    if command.end is not None and result.position < FINISHED_POSITION:
        result.position = FINISHED_POSITION
        if command.exclusive:
            writer.row_cache.raise_floor(command.end.queue_floor)
            execute("UPDATE counters SET value = value + ? WHERE name = ?", (command.end.deletions, PURGE_COUNTER))
    execute("REPLACE INTO counters VALUES (?, ?)", (counter, result.position))
    return result


def _import_history(writer: SqliteWriter, record: HistoryRecord, exclusive: bool) -> None:
    """Store publications with their original epoch and offsets if possible, and otherwise append them as new ones."""
    retention = Retention(*record.retention)

    def to_append(row: PublicationRow) -> HistoryAppend:
        return HistoryAppend(
            record.realm, record.name, row.frame, row.at_ms, retention, row.expires_ms, offset=row.offset
        )

    publications = [to_append(row) for row in record.rows]
    channel = writer.row_cache.get_channel(record.realm, record.name)
    if channel is None:
        # A record without rows is the channel's final one, so no client can take the offsets of records that follow it.
        can_keep_offsets = exclusive or not record.rows
    else:
        can_keep_offsets = channel.epoch == record.epoch

    if can_keep_offsets:
        retained = None if record.retained is None else to_append(record.retained)
        writer.channels.import_channel(record.realm, record.name, record.epoch, record.last, publications, retained)
        channel = writer.row_cache.get_channel(record.realm, record.name)
        if channel is not None:  # it may have no publications, which would have set these
            channel.retention = retention
            channel.used_ms = max(channel.used_ms, record.used_ms)
        return

    writer.channels.append(publications)
    if record.retained is not None and channel is not None and not channel.retained_bytes:
        # The value's original offset means nothing in this history.
        value = structs.replace(to_append(record.retained), offset=channel.last_offset)
        writer.channels.import_channel(record.realm, record.name, channel.epoch, 0, (), value)


def _import_queue(
    writer: SqliteWriter, record: QueueRecord, exclusive: bool
) -> list[QueuePut | QueueSettlement | Pause]:
    """Enqueue messages, with their original numbers if possible.

    Return the changes that the queue's leader must be told about.
    """
    row_cache = writer.row_cache
    realm = record.realm
    name = record.name
    is_new = row_cache.get_queue(realm, name) is None
    queue = row_cache.get_queue(realm, name, _NO_LIMIT)
    assert queue is not None
    if not queue.is_dirty:
        row_cache.mark_queue_dirty(queue)
    if is_new and exclusive:
        queue.last_number = 0

    changes: list[QueuePut | QueueSettlement | Pause] = []
    if record.paused and not queue.paused:
        writer.queues.pause(realm, name, paused=True)
        changes.append(Pause(realm, name, paused=True))

    settlements = []
    for row in record.rows:
        if exclusive:
            queue.last_number = max(queue.last_number, row.number - 1)
        put = QueuePut(realm, name, row.frame, row.at_ms, row.due_ms, row.expires_ms, row.priority, row.ordering_key)
        writer.queues.put([put])
        if row.reason is not None:
            settlements.append(QueueSettlement(realm, name, put.number, DEAD, row.deliveries, 0, row.reason))
            changes += [structs.replace(put, due_ms=NEVER_MS), settlements[-1]]
            continue
        if row.deliveries:
            settlements.append(
                QueueSettlement(realm, name, put.number, RETRY, row.deliveries, row.due_ms, row.last_error)
            )
        changes.append(put)

    if settlements:
        writer.queues.settle(settlements)
    if exclusive:
        queue.last_number = max(queue.last_number, record.last)
    return changes


def _import_keys(writer: SqliteWriter, record: IdempotencyRecord) -> None:
    find = writer.row_cache.get_queue if record.of_queue else writer.row_cache.get_channel
    owner = find(record.realm, record.name)
    if owner is not None:
        for key, position, digest in record.rows:
            if record.of_queue and key.startswith(LAST_RUN_KEY):
                writer.keys.import_last_run(owner.realm.number, owner.number, key, position, digest)
            else:
                writer.keys.add(owner.realm.number, owner.number, key, position, 0, digest)


def _import_session(writer: SqliteWriter, record: SessionRecord) -> None:
    is_first = record.parts is not None
    owner = record.owner if is_first else None
    messages = [(position, frame_index) for frame_index, (position, _) in enumerate(record.messages)]
    row = SessionRow(record.number, owner, is_first, record.parts or {}, messages)
    row.ends_ms = record.ends_ms
    sessions.change(writer, UpdateSessions(HOLDER, [frame for _, frame in record.messages], [row]))
