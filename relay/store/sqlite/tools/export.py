"""Exports a standalone node's histories and queues, so that the cluster it joins can import them.

::

    relay.db ─▶ copied to ``IMPORT`` in the cluster directory ─▶ the data is deleted from relay.db
    the node starts ─▶ ``parts`` and ``messages_of`` feed the copy into the cluster ─▶ the copy is deleted

A crash during the export leaves the data in both files. Nothing has been imported yet, so the export can be repeated.
"""

from __future__ import annotations

import os.path
import sqlite3
from collections.abc import Iterator
from typing import Final

from relay.errors import ConfigError
from relay.interfaces.records import DEAD, HistoryQuery, QueuePut, QueueSettlement
from relay.interfaces.slot_commands import Import, ImportedPublication
from relay.store.filesystem import OsFileSystem
from relay.store.sqlite.connection import connect
from relay.store.sqlite.file import prepare
from relay.store.sqlite.reader import SqliteReader
from relay.store.sqlite.tools.backup import copy
from relay.store.sqlite.tools.check import opened
from relay.store.sqlite.tools.dump import messages
from relay.store.sqlite.tools.replace import StoreLock, remove

IMPORT: Final = "import.db"
CACHE_BYTES: Final = 4_194_304
DEAD_DUE_MS: Final = 1 << 52
"""A due time in the far future.

A dead letter is imported by enqueuing it and then marking it as dead. This due time keeps it from being delivered in
between.
"""
PART_BYTES: Final = 262_144
PART_ROWS: Final = 1000

_CHANNELS: Final = (
    "SELECT r.name, n.name, c.messages_max, c.bytes_max, c.age_ms_max FROM channels c"
    " JOIN channel_names n USING (realm, channel) JOIN realms r ON r.id = c.realm WHERE c.last > 0 ORDER BY 1, 2"
)
_OWN_QUEUES: Final = "SELECT queue FROM queue_names WHERE name LIKE '$webhook.%'"
"""Webhook outboxes are local to each node and are not exported."""
_KEY: Final = (
    "SELECT k.key, k.digest FROM keys k JOIN queue_names n ON n.realm = k.realm AND n.queue = k.owner"
    " JOIN realms r ON r.id = n.realm WHERE r.name = ? AND n.name = ? AND k.place = ?"
)
_REMOVE: Final = (
    f"DELETE FROM keys WHERE owner NOT IN ({_OWN_QUEUES})",
    f"DELETE FROM messages WHERE queue NOT IN ({_OWN_QUEUES})",
    f"DELETE FROM dead WHERE queue NOT IN ({_OWN_QUEUES})",
    f"DELETE FROM queues WHERE queue NOT IN ({_OWN_QUEUES})",
    "DELETE FROM queue_names WHERE name NOT LIKE '$webhook.%'",
    "DELETE FROM garbage WHERE kind = 'publications'",
    "DELETE FROM publications",
    "DELETE FROM retained",
    "DELETE FROM channel_names",
    "DELETE FROM channels",
)


_PAUSED: Final = (
    "SELECT r.name, n.name FROM queues q JOIN queue_names n USING (realm, queue) JOIN realms r ON r.id = q.realm"
    " WHERE q.paused"
)
_HELD: Final = (
    "SELECT (SELECT count(*) FROM channels), (SELECT count(*) FROM queues WHERE (waiting > 0 OR dead > 0 OR paused)"
    f" AND queue NOT IN ({_OWN_QUEUES}))"
)


def held_by(path: str) -> tuple[int, int]:
    """Return two counts for the store at ``path``: channels with history, and queues that are non-empty or paused.

    Return (0, 0) if the store is missing or unreadable.
    """
    if not os.path.exists(path):
        return 0, 0
    try:
        connection = connect(path, 0, readonly=True)
        try:
            channels, queues = connection.execute(_HELD).fetchone()
            return channels, queues
        finally:
            connection.close()
    except sqlite3.Error:
        return 0, 0  # the error is reported when the store is opened


def leave(path: str, directory: str) -> tuple[int, int]:
    """Move histories and queues from the store at ``path`` to an import file in the cluster's ``directory``.

    Return the numbers of channels and queues. Raises ``ConfigError``.
    """
    target = os.path.join(directory, IMPORT)
    held = StoreLock(path)
    try:
        count = held_by(path)
        if count == (0, 0):
            return count
        if os.path.exists(target):
            raise ConfigError(
                f"{target} has not been imported yet: start the node first, or remove it if {path} has all its data"
            )
        OsFileSystem().make_directory(directory)
        source = opened(path, readonly=True)
        try:
            copy(source, target + ".part", lambda: None)
        finally:
            source.close()
        copied = connect(target + ".part", CACHE_BYTES)
        try:
            prepare(copied, target)  # it may have an older schema
            copied.execute("PRAGMA journal_mode = DELETE")
        finally:
            copied.close()
        OsFileSystem().rename(target + ".part", target)
        OsFileSystem().sync_directory(directory)
        connection = connect(path, CACHE_BYTES)
        try:
            connection.execute("BEGIN IMMEDIATE")
            for sql in _REMOVE:
                connection.execute(sql)
            connection.execute("COMMIT")
        finally:
            connection.close()
        return count
    finally:
        held.release()


def parts(directory: str) -> Iterator[Import]:
    """Yield the ``Import`` commands for the exported histories, channel by channel."""
    path = os.path.join(directory, IMPORT)
    if not os.path.exists(path):
        return
    connection = connect(path, CACHE_BYTES, without_log=True)
    try:
        reader = SqliteReader(connection, lambda: 0)
        for realm, channel, *retention in connection.execute(_CHANNELS).fetchall():
            after = 0
            while True:
                page = reader.read(HistoryQuery(realm, channel, after, limit=PART_ROWS, bytes_max=PART_BYTES))
                rows = [
                    ImportedPublication(each.offset, each.at_ms, each.expires_ms, each.frame)
                    for each in page.publications
                ]
                after = rows[-1].offset if rows else page.last
                end = after >= page.last
                last = page.retained if end else None
                retained = (
                    None if last is None else ImportedPublication(last.offset, last.at_ms, last.expires_ms, last.frame)
                )
                # Offsets continue after the highest ever assigned, even if that publication is gone.
                yield Import(realm, channel, page.epoch, tuple(retention), page.last if end else after, rows, retained)
                if end:
                    break
    finally:
        connection.close()


def messages_of(directory: str) -> Iterator[tuple[QueuePut, QueueSettlement | None]]:
    """Yield a pair of commands for each exported queue message.

    The ``QueuePut`` enqueues the message. The ``QueueSettlement`` marks it as a dead letter, and is None if the message
    is not one.

    Every ``QueuePut`` has an idempotency key, so it can be repeated safely.
    """
    path = os.path.join(directory, IMPORT)
    if not os.path.exists(path):
        return
    connection = connect(path, CACHE_BYTES, without_log=True)
    try:
        lineage = connection.execute("SELECT value FROM counters WHERE name = 'moment'").fetchone()[0]
        for dead in (False, True):
            for row in messages(connection, None, None, dead=dead):
                realm, queue, number = row["realm"], row["queue"], row["number"]
                if queue.startswith("$webhook."):
                    continue
                key, digest = connection.execute(_KEY, (realm, queue, number)).fetchone() or (
                    f"\x01import.{lineage}.{row['at_ms']}.{number}", 0
                )  # fmt: skip
                put = QueuePut(
                    realm, queue, row["frame"], row["at_ms"], DEAD_DUE_MS if dead else row["due_ms"], row["expires_ms"],
                    row["priority"], row["ordering_key"], key, digest=digest,
                )  # fmt: skip
                buried = QueueSettlement(realm, queue, 0, DEAD, row["deliveries"], 0, row["reason"]) if dead else None
                yield put, buried
    finally:
        connection.close()


def paused_in(directory: str) -> list[tuple[str, str]]:
    """Return the (realm, name) of each paused queue in the export."""
    path = os.path.join(directory, IMPORT)
    if not os.path.exists(path):
        return []
    connection = connect(path, CACHE_BYTES, without_log=True)
    try:
        return connection.execute(_PAUSED).fetchall()
    finally:
        connection.close()


def taken(directory: str) -> None:
    """Delete the import file after the cluster has imported it."""
    remove(os.path.join(directory, IMPORT))
