"""Detects damage to the stored values that no checksum covers: names, epochs, counters and other metadata.

Each of these values is also stored in an index, and SQLite's integrity check compares the two copies. SQLite keeps the
indexes up to date by itself, so they need no schema version of their own.
"""

from __future__ import annotations

import sqlite3
from typing import Any, Final, NamedTuple


class MetadataIndex(NamedTuple):
    """An index that holds a second copy of some columns."""

    name: str
    table: str
    columns: str


INDEXES: Final = (
    MetadataIndex(
        "channels_copy",
        "channels",
        "realm,channel,epoch,last,kept,bytes,retained_bytes,used_ms,messages_max,bytes_max,age_ms_max",
    ),
    # The totals are omitted, because they can be checked against the messages.
    MetadataIndex("queues_copy", "queues", "realm,queue,last,generation,dead_generation,paused"),
    MetadataIndex("queue_names_copy", "queue_names", "realm,name,queue"),
    MetadataIndex("dead_copy", "dead", "id,reason"),
    MetadataIndex("last_errors_copy", "last_errors", "message,reason"),
    MetadataIndex("last_values_copy", "last_values", "realm,channel"),
    MetadataIndex("sessions_copy", "sessions", "id,dialect,realm,user,device,ends_ms"),
    MetadataIndex("session_messages_copy", "session_messages", "session,place,frame"),
    MetadataIndex("garbage_copy", "garbage", "realm,kind,owner,generation"),
    MetadataIndex("counters_copy", "counters", "name,value"),
    # Widening the index that expires the keys costs less than a second one.
    MetadataIndex("keys_by_age", "keys", "until_ms,realm,owner,key,place,digest"),
)
POSITION_INDEX: Final = MetadataIndex("log_place_copy", "log_place", "applied,keys,lives,time_ms,chain")
"""The index for the table that only a cluster's replicas have."""
NAME_INDEXES: Final = (
    MetadataIndex("sqlite_autoindex_realms_1", "realms", "name,id"),
    MetadataIndex("channel_numbers", "channel_names", "realm,channel,name"),
)
"""The schema's own indexes that already cover their tables."""


def create_index(connection: sqlite3.Connection, index: MetadataIndex) -> None:
    """Create or widen an index if necessary, in the caller's transaction."""
    columns = [name for _, _, name in connection.execute(f"PRAGMA index_info({index.name})")]
    if columns != index.columns.split(","):
        connection.execute(f"DROP INDEX IF EXISTS {index.name}")
        connection.execute(f"CREATE INDEX {index.name} ON {index.table}({index.columns})")


def find_metadata_damage(connection: sqlite3.Connection) -> str:
    """Describe the first difference between the two copies of the metadata, or return ""."""
    tables = {name for (name,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
    for index in (*INDEXES, *NAME_INDEXES, POSITION_INDEX):
        # A damaged dead letter or error text affects nothing else, so it must not prevent the start.
        if index.table in tables and index.table not in ("dead", "last_errors"):
            problem: str = connection.execute(f"PRAGMA integrity_check({index.table})").fetchall()[0][0]
            if problem != "ok":
                return " ".join(problem.split())
    return ""


def find_conflicting_rows(connection: sqlite3.Connection, index: MetadataIndex) -> list[tuple[Any, ...]]:
    """Return both versions of each row that differs between an index and its table. Raises ``sqlite3.Error``."""
    indexes = connection.execute(f"PRAGMA index_list({index.table})").fetchall()
    origins = {name: origin for _, name, _, origin, _ in indexes}
    if index.name not in origins:
        return []

    # SQLite ignores NOT INDEXED for a table without row IDs, which is stored as the index of its primary key.
    primary_key = f"sqlite_autoindex_{index.table}_1"
    table_only = f"INDEXED BY {primary_key}" if origins.get(primary_key) == "pk" else "NOT INDEXED"
    in_table = f"SELECT {index.columns} FROM {index.table} {table_only}"
    in_index = f"SELECT {index.columns} FROM {index.table} INDEXED BY {index.name}"
    return [*connection.execute(f"{in_table} EXCEPT {in_index}"), *connection.execute(f"{in_index} EXCEPT {in_table}")]
