"""Removes the oldest publications of channels, a bounded number at a time: ``prune`` what is over the retention of one,
``cut`` so many of each of several."""

from __future__ import annotations

import sqlite3
from typing import Final, NamedTuple

from relay.interfaces.records import Retention
from relay.store.quota import OVERHEAD_BYTES
from relay.store.sqlite.bulk_statements import BulkStatement
from relay.store.sqlite.row_cache import ChannelRow, RowCache

ROWS_MAX: Final = 500
"""Rows of one step when somebody waits for the room."""

# One text, and so one step: see relay.store.sqlite.bulk_statements. SQLite knows the length of a frame without reading
# it.
_OLDEST: Final = (
    "SELECT group_concat(offset || ',' || at_ms || ',' || size) FROM (SELECT offset, at_ms, length(frame) AS size"
    " FROM publications WHERE realm = ? AND channel = ? ORDER BY offset LIMIT ?)"
)
_REMOVE: Final = "DELETE FROM publications WHERE realm = ? AND channel = ? AND offset <= ?"
# A LIMIT cannot differ from row to row, so these take a range of offsets.
_MEASURE: Final = BulkStatement(
    "WITH w (realm, channel, count) AS (VALUES {rows}) SELECT group_concat(channel || ',' || ("
    "SELECT count(*) || ',' || ifnull(sum(length(frame)), 0) || ',' || ifnull(max(offset), 0) FROM publications p"
    " WHERE p.realm = w.realm AND p.channel = w.channel AND offset < w.count"
    " + (SELECT min(offset) FROM publications q WHERE q.realm = w.realm AND q.channel = w.channel))) FROM w",
    3,
)
_CUT: Final = BulkStatement(
    "DELETE FROM publications WHERE id IN (WITH w (realm, channel, last) AS (VALUES {rows}) SELECT id FROM w"
    " CROSS JOIN publications p ON p.realm = w.realm AND p.channel = w.channel AND offset <= last)",
    3,
)


class PruneTarget(NamedTuple):
    """Against what a channel is measured: the retention, and publications that are about to be added."""

    retention: Retention
    more: int
    more_bytes: int
    now_ms: int


def prune(
    connection: sqlite3.Connection, names: RowCache, channel: ChannelRow, coming: PruneTarget, rows_max: int
) -> int:
    """Remove what is over, at most ``rows_max`` publications; how many there were.

    What was appended to the channel before has been written.
    """
    retention = coming.retention
    surplus = channel.kept + coming.more - retention.messages_max if retention.messages_max else 0
    surplus_bytes = channel.bytes + coming.more_bytes - retention.bytes_max if retention.bytes_max else 0
    oldest_ms = coming.now_ms - retention.age_ms_max if retention.age_ms_max else 0
    if surplus <= 0 and surplus_bytes <= 0 and not oldest_ms:
        return 0
    key = channel.realm.number, channel.number
    text = connection.execute(_OLDEST, (*key, rows_max)).fetchone()[0]
    if not text:
        return 0
    numbers = [int(each) for each in text.split(",")]
    removed = removed_bytes = last = 0
    for place in range(0, len(numbers), 3):
        offset, at_ms, size = numbers[place : place + 3]
        if removed >= surplus and removed_bytes >= surplus_bytes and at_ms >= oldest_ms:
            break
        removed += 1
        removed_bytes += size
        last = offset
    if removed:
        connection.execute(_REMOVE, (*key, last))
        _count_out(names, channel, removed, removed_bytes)
    return removed


def cut(connection: sqlite3.Connection, names: RowCache, counts: dict[ChannelRow, int]) -> dict[ChannelRow, int]:
    """Remove so many of the oldest publications of each channel, with two statements for all; how many there were of
    each. That is fewer where some between them have expired and are gone.

    What was appended to the channels before has been written.
    """
    channels = {each.number: each for each in counts}
    wanted = [(each.realm.number, each.number, count) for each, count in counts.items()]
    numbers = map(int, _MEASURE.texts(connection, wanted))
    removed, ends = {}, []
    for number, count, size, last in zip(numbers, numbers, numbers, numbers, strict=True):
        channel = channels[number]
        removed[channel] = count
        ends.append((channel.realm.number, number, last))
        _count_out(names, channel, count, size)
    _CUT.run(connection, ends)
    return removed


def _count_out(names: RowCache, channel: ChannelRow, count: int, size: int) -> None:
    if not channel.changed:
        names.touch_channel(channel)
    channel.kept -= count
    channel.bytes -= size
    names.budget.add(channel.realm.name, -size - count * OVERHEAD_BYTES)
