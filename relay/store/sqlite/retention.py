"""Deletes rows that exceed a retention limit, have expired or were purged. Each transaction deletes a few rows.

Every transaction trims the channels that are well over their retention limit. A periodic timer (the *tick*) schedules
the other tasks:

- trimming channels to their exact limit
- deleting expired publications, last values, queue messages and idempotency keys
- deleting purged rows, old or idle channels, empty queues and surplus users

Each transaction works through these tasks until it has deleted ``store.trim_rows`` rows. A task is finished when it
finds nothing to delete. A transaction that deletes nothing writes nothing and needs no sync.
"""

from __future__ import annotations

import math
import sqlite3
from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from relay.config.store import Store
from relay.interfaces.records import Retention
from relay.store.age_clock import AgeClock
from relay.store.memory.queues import EXPIRED_GRACE_MS
from relay.store.quota import FORGET_SHARE, OVERHEAD_BYTES
from relay.store.sqlite.bulk_statements import BulkStatement
from relay.store.sqlite.checksums import MODULUS, checksum
from relay.store.sqlite.idempotency import IdempotencyKeys
from relay.store.sqlite.packing import BYTES, COUNT, SIZE_BYTES, pack, unpack
from relay.store.sqlite.row_cache import ChannelRow, RowCache
from relay.store.sqlite.schema import MESSAGES, PUBLICATIONS

if TYPE_CHECKING:
    from relay.store.sqlite.history_writer import ChannelWriter

ROWS_MAX: Final = 500
"""The maximum number of rows to delete in order to make space for one append."""
SLACK_SHARE: Final = 8
SLACK_MIN: Final = 16
SLACK_MAX: Final = 1000
SLACK_BYTES_MIN: Final = 16_384
"""The smallest margin, in bytes, by which a channel may exceed its size limit between ticks.

Deleting many publications at once costs no more than deleting one, so a channel may exceed its retention limits by an
eighth before it is trimmed. For the number of publications, ``SLACK_MIN`` and ``SLACK_MAX`` bound that margin.
"""
OVER_LIMIT_CHANNELS_MAX: Final = 64
"""Maximum number of channels trimmed per transaction."""
SHARE_MIN: Final = 50
"""The minimum number of rows to delete from one channel in a trimming step.

The publications of different channels are interleaved in the same pages. Several channels are therefore trimmed
together, so that each page is written only once. They share the limit of ``store.trim_rows`` rows. Trimming a channel
also rewrites its index page, which is not worthwhile for fewer rows than this.
"""
SWEEP_CHANNELS: Final = 1000
"""The number of channels that are checked for old publications in each tick. 100,000 channels take 100 ticks."""
USERS_EVERY: Final = 60
"""The number of ticks between two counts of the users. Counting takes a few milliseconds per 100,000 users."""

_EXPIRED: Final = "INDEXED BY {table}_expiring WHERE expires_ms > 0 AND expires_ms <= ? ORDER BY expires_ms LIMIT ?"
_SWEEP: Final = (
    "WITH page AS (SELECT * FROM channels WHERE (realm, channel) > (?1, ?2) ORDER BY realm, channel LIMIT ?3)"
    " SELECT max((realm << 40) + channel), group_concat(CASE WHEN"
    " (kept > 0 AND age_ms_max > 0 AND (SELECT at_ms FROM publications p WHERE p.realm = page.realm"
    " AND p.channel = page.channel ORDER BY offset LIMIT 1) < ?4 - age_ms_max)"
    " OR (messages_max > 0 AND kept > messages_max) OR (bytes_max > 0 AND bytes > bytes_max)"
    " OR (kept = 0 AND retained_bytes = 0 AND used_ms < ?5) THEN realm || ',' || channel END) FROM page"
)
_REALM_BITS: Final = 40
_EMPTY: Final = (
    "WITH page AS (SELECT * FROM queue_names WHERE (realm, name) > (?, ?) ORDER BY realm, name LIMIT ?)"
    " SELECT n.realm, n.name, n.queue, q.waiting = 0 AND q.dead = 0 AND q.paused = 0"
    " AND NOT EXISTS (SELECT 1 FROM keys k WHERE k.realm = n.realm AND k.owner = n.queue AND k.until_ms > ?)"
    " FROM page n JOIN queues q ON q.realm = n.realm AND q.queue = n.queue ORDER BY n.realm, n.name"
)
# The result is a single string, so the query takes one step (see relay.store.sqlite.bulk_statements). SQLite knows the
# length of a frame without reading it.
_OLDEST: Final = (
    "SELECT group_concat(offset || ',' || at_ms || ',' || count || ',' || size) FROM (SELECT offset, at_ms,"
    f" {COUNT} AS count, {BYTES} AS size FROM publications WHERE realm = ? AND channel = ? ORDER BY offset LIMIT ?)"
)
_ONE_ROW: Final = "WHERE realm = ? AND channel = ? AND offset = ?"
_REMOVE: Final = "DELETE FROM publications WHERE realm = ? AND channel = ? AND offset <= ?"
# A LIMIT cannot differ from row to row, so these take a range of offsets.
_MEASURE: Final = BulkStatement(
    "WITH w (realm, channel, count) AS (VALUES {rows}) SELECT group_concat(channel || ',' || ("
    f"SELECT count(*) || ',' || ifnull(sum({COUNT}) || ',' || sum({BYTES}) || ',' || max(offset), '0,0,0')"
    " FROM publications p WHERE p.realm = w.realm AND p.channel = w.channel AND offset < w.count"
    " + (SELECT offset - more FROM publications q WHERE q.realm = w.realm AND q.channel = w.channel"
    " ORDER BY offset LIMIT 1))) FROM w",
    3,
)
_CUT: Final = BulkStatement(
    "DELETE FROM publications WHERE id IN (WITH w (realm, channel, last) AS (VALUES {rows}) SELECT id FROM w"
    " CROSS JOIN publications p ON p.realm = w.realm AND p.channel = w.channel AND offset <= last)",
    3,
)


class PruneTarget(NamedTuple):
    """A channel's retention limits, with the count and size of the publications that are about to be appended."""

    retention: Retention
    more: int
    more_bytes: int
    now_ms: int


class Trimmer:
    """Schedules and performs the deletions. It is called by the writer, inside a transaction."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        names: RowCache,
        channels: ChannelWriter,
        keys: IdempotencyKeys,
        options: Store,
        past: AgeClock,
    ) -> None:
        self._connection = connection
        self._names = names
        self._channels = channels
        self._keys = keys
        self._options = options
        self._age_clock = past
        self._work: deque[Callable[[int, int], int]] = deque()
        self._exact: dict[ChannelRow, None] = {}
        self._swept = (0, 0)
        self._sweep_due = False
        self._queues_swept: tuple[int, str] = (0, "")
        self._ticks = 0
        self.removed = 0
        """Total rows deleted since start-up."""

    @property
    def busy(self) -> bool:
        """Whether there is enough work to justify a transaction of its own."""
        return bool(self._exact or self._work)

    def tick(self) -> None:
        """Schedule every periodic task."""
        self._exact = dict(self._channels.over_limit)
        self._sweep_due = True
        self._work = deque(
            (
                self._expired_publications,
                self._expired_retained,
                self._expired_messages,
                self._old_keys,
                self._garbage,
                self._sweep,
                self._empty_queues,
            )
        )
        self._ticks += 1
        if self._ticks % USERS_EVERY == 1:
            self._work.append(self._users)

    def give_up(self) -> None:
        """Drop the scheduled work until the next tick, after a transaction has failed."""
        self._work.clear()
        self._exact.clear()

    def keep_pace(self) -> None:
        """Do extra trimming at the start of a transaction if the previous transaction stored packed rows.

        A packed row is one row that holds many publications. With such rows, one transaction can add far more
        publications than ``step`` removes.

        Trimming before the writes also lets the new rows reuse the freed pages, which are then written only once.
        """
        saved, self._channels.saved_rows = self._channels.saved_rows, 0
        if saved and self._channels.over_limit:
            self.removed += self._trim_over_limit(
                self._channels.over_limit, self._options.trim_rows + saved, exact=False
            )

    def step(self, now_ms: int) -> None:
        """Remove about ``store.trim_rows`` messages."""
        left = self._options.trim_rows
        if self._exact:
            left -= self._trim_over_limit(self._exact, left, exact=True)
        if self._channels.over_limit and left > 0:
            left -= self._trim_over_limit(self._channels.over_limit, left, exact=False)
        while self._work and left > 0:
            removed = self._work[0](now_ms, left)
            left -= removed
            if not removed:
                self._work.popleft()
        self.removed += self._options.trim_rows - left

    # --- channels -------------------------------------------------------------------------------------------------

    def _prune(self, channel: ChannelRow, rows_max: int) -> int:
        target = PruneTarget(channel.retention, 0, 0, self._age_clock.end_ms(channel.retention.age_ms_max))
        return prune(self._connection, self._names, channel, target, rows_max)

    def _trim_over_limit(self, over_limit: dict[ChannelRow, None], rows_max: int, *, exact: bool) -> int:
        """Trim the first few channels of ``over_limit``. Any that still exceed their limit move to its end."""
        channels = list(islice(over_limit, OVER_LIMIT_CHANNELS_MAX))
        due = exact or not all(map(_within_slack, channels))
        surplus = sum(map(_surplus, channels))
        trimmed: list[ChannelRow] = []
        shares: dict[ChannelRow, int] = {}
        left = rows_max
        for channel in channels:
            del over_limit[channel]
            if channel.deleted:
                continue
            own = _surplus(channel)
            if not exact and _within_slack(channel) and not (due and own >= SHARE_MIN):
                over_limit[channel] = None
                continue
            trimmed.append(channel)
            if own and not 0 < channel.retention.bytes_max < channel.bytes:
                shares[channel] = min(own, left, max(SHARE_MIN, math.ceil(rows_max * own / surplus)))
                left -= shares[channel]
            else:
                left -= self._prune(channel, left)
            if left <= 0:
                break
        for channel, (rows, count) in cut(self._connection, self._names, shares).items():
            missing = shares[channel] - count
            left += missing
            if missing and (exact or 0 < rows == count):  # otherwise a later step can delete the next packed row whole
                left -= self._prune(channel, missing)
            elif missing and not rows:
                left -= self._prune(channel, 1)  # the oldest row is larger than the channel's share
        for channel in trimmed:
            if _exceeds_retention(channel, channel.retention):
                over_limit[channel] = None
            elif exact:
                self._channels.over_limit.pop(channel, None)
        return rows_max - left

    def _sweep(self, now_ms: int, rows_max: int) -> int:
        """Check the next batch of channels for old publications and idleness, once per tick."""
        if not self._sweep_due:
            return 0
        self._sweep_due = False
        idle_ms = self._age_clock.before_ms(int(self._options.channel_idle_s * 1000))
        last_key, text = self._connection.execute(_SWEEP, (*self._swept, SWEEP_CHANNELS, now_ms, idle_ms)).fetchone()
        if last_key is None:
            self._swept = (0, 0)
            return 0
        self._swept = (last_key >> _REALM_BITS, last_key & ((1 << _REALM_BITS) - 1))
        numbers = [int(each) for each in text.split(",")] if text else []
        removed = 0
        for index in range(0, len(numbers), 2):
            channel = self._names.channel_by_number(self._names.realm_by_number(numbers[index]), numbers[index + 1])
            if channel is None:
                continue
            if not channel.count and not channel.retained_bytes:
                if channel.used_ms < idle_ms:
                    self._names.forget_channel(channel, self._names.channel_name(channel))
                continue
            pruned = self._prune(channel, max(1, rows_max - removed))
            removed += pruned
            if pruned and removed >= rows_max:
                # There may be more to delete, so resume with this channel.
                self._swept = (numbers[index], numbers[index + 1] - 1)
                self._sweep_due = True
                break
        return removed

    # --- expiry ---------------------------------------------------------------------------------------------------

    def _expired_publications(self, now_ms: int, rows_max: int) -> int:
        found = self._delete_expired(PUBLICATIONS, "id", "channel", "more", now_ms, rows_max)
        for realm, number, more, packed_size in found:
            size = packed_size - SIZE_BYTES * more
            channel = self._names.channel_by_number(self._names.realm_by_number(realm), number)
            if channel is not None:
                _count_out(self._names, channel, 1 + more, size)
        return len(found)

    def _expired_retained(self, now_ms: int, rows_max: int) -> int:
        found = self._delete_expired("retained", "realm, channel", "channel", "0", now_ms, rows_max)
        for realm, number, _, _ in found:
            channel = self._names.channel_by_number(self._names.realm_by_number(realm), number)
            if channel is not None:
                if not channel.changed:
                    self._names.touch_channel(channel)
                self._names.budget.add(channel.realm.name, -channel.retained_bytes)
                channel.retained_bytes = 0
        return len(found)

    def _expired_messages(self, now_ms: int, rows_max: int) -> int:
        found = self._delete_expired(MESSAGES, "id", "queue", "generation", now_ms - EXPIRED_GRACE_MS, rows_max)
        for realm, number, generation, size in found:
            queue = self._names.queue_by_number(self._names.realm_by_number(realm), number)
            if queue.generation == generation:
                if not queue.changed:
                    self._names.touch_queue(queue)
                queue.waiting -= 1
                queue.waiting_bytes -= size + OVERHEAD_BYTES
                self._names.budget.add(queue.realm.name, -size - OVERHEAD_BYTES)
        return len(found)

    def _delete_expired(
        self, table: str, key: str, owner: str, extra: str, until_ms: int, rows_max: int
    ) -> list[tuple[int, int, int, int]]:
        """Delete expired rows, and return a tuple for each.

        The tuple holds the row's realm, its values in the columns named by ``owner`` and ``extra``, and its frame
        length.
        """
        expired = _EXPIRED.format(table=table)
        text = self._connection.execute(
            f"SELECT group_concat(realm || ',' || owner || ',' || extra || ',' || size) FROM (SELECT realm,"
            f" {owner} AS owner, {extra} AS extra, length(frame) AS size FROM {table} {expired})",
            (until_ms, rows_max),
        ).fetchone()[0]
        if not text:
            return []
        sql = f"DELETE FROM {table} WHERE ({key}) IN (SELECT {key} FROM {table} {expired})"
        self._connection.execute(sql, (until_ms, rows_max))
        numbers = [int(each) for each in text.split(",")]
        return list(zip(*(iter(numbers),) * 4, strict=True))

    # --- other tasks ----------------------------------------------------------------------------------------------

    def _old_keys(self, now_ms: int, rows_max: int) -> int:
        return self._keys.trim(rows_max)

    def _garbage(self, now_ms: int, rows_max: int) -> int:
        execute = self._connection.execute
        row = execute("SELECT realm, kind, owner, generation FROM garbage LIMIT 1").fetchone()
        if row is None:
            return 0
        realm, kind, owner, generation = row
        if kind == PUBLICATIONS:
            condition, values = "realm = ? AND channel = ?", [realm, owner]
        else:
            condition, values = "realm = ? AND queue = ? AND generation <= ?", [realm, owner, generation]
        sql = f"DELETE FROM {kind} WHERE id IN (SELECT id FROM {kind} WHERE {condition} LIMIT ?)"
        removed = execute(sql, (*values, rows_max)).rowcount
        if removed < rows_max:
            execute("DELETE FROM garbage WHERE realm = ? AND kind = ? AND owner = ?", (realm, kind, owner))
        return max(1, removed)  # there may be more

    def _empty_queues(self, now_ms: int, rows_max: int) -> int:
        """Check the next batch of queues, and delete the empty ones.

        This runs once per tick, and only when the number of queues is close to its limit.
        """
        names = self._names
        if names.queues < self._options.queues_max * FORGET_SHARE:
            return 0
        rows = self._connection.execute(_EMPTY, (*self._queues_swept, rows_max, now_ms)).fetchall()
        self._queues_swept = (rows[-1][0], rows[-1][1]) if rows else (0, "")
        for realm, name, number, empty in rows:
            queue = names.queue_by_number(names.realm_by_number(realm), number) if empty else None
            if queue is not None and not queue.changed:
                names.forget_queue(queue, name)
        return 0

    def _users(self, now_ms: int, rows_max: int) -> int:
        execute = self._connection.execute
        users_max = self._options.users_max
        row = execute("SELECT realm, count(*) FROM users GROUP BY realm HAVING count(*) > ? LIMIT 1", (users_max,))
        found = row.fetchone()
        if found is None:
            return 0
        realm, count = found
        oldest = "SELECT realm, user FROM users INDEXED BY users_by_age WHERE realm = ? ORDER BY seen_ms LIMIT ?"
        sql = f"DELETE FROM users WHERE (realm, user) IN ({oldest})"
        return execute(sql, (realm, min(rows_max, count - users_max))).rowcount


def prune(
    connection: sqlite3.Connection, names: RowCache, channel: ChannelRow, target: PruneTarget, rows_max: int
) -> int:
    """Delete up to ``rows_max`` publications that exceed a channel's retention, and return how many were deleted.

    The count can exceed ``rows_max`` if the last row holds several publications. Any buffered appends to the channel
    must be written before this is called.
    """
    retention = target.retention
    surplus = channel.count + target.more - retention.messages_max if retention.messages_max else 0
    surplus_bytes = channel.bytes + target.more_bytes - retention.bytes_max if retention.bytes_max else 0
    oldest_ms = target.now_ms - retention.age_ms_max if retention.age_ms_max else 0
    if surplus <= 0 and surplus_bytes <= 0 and not oldest_ms:
        return 0
    key = channel.realm.number, channel.number
    text = connection.execute(_OLDEST, (*key, rows_max)).fetchone()[0]
    if not text:
        return 0
    numbers = [int(each) for each in text.split(",")]
    removed = removed_bytes = last = 0
    for start in range(0, len(numbers), 4):
        offset, at_ms, count, size = numbers[start : start + 4]
        needed, needed_bytes = surplus - removed, surplus_bytes - removed_bytes
        if removed >= rows_max or (needed <= 0 and needed_bytes <= 0 and at_ms >= oldest_ms):
            break
        whole = count
        if count > max(1, needed) and size > needed_bytes and at_ms >= oldest_ms:
            count, size = _shorten(connection, (*key, offset), needed, needed_bytes)
        removed += count
        removed_bytes += size
        if count < whole:
            break
        last = offset
    if removed:
        connection.execute(_REMOVE, (*key, last))
        _count_out(names, channel, removed, removed_bytes)
    return removed


def _shorten(connection: sqlite3.Connection, key: tuple[int, int, int], count: int, size: int) -> tuple[int, int]:
    """Remove the oldest publications from a packed row: at least ``count`` of them, and at least ``size`` bytes.

    Return the number and total size of the publications removed. If every publication in the row has to go, they are
    counted in the result but the row is left unchanged, and the caller must delete it.
    """
    select = f"SELECT frame, more, checksum FROM publications {_ONE_ROW}"
    packed, more, stored = connection.execute(select, key).fetchone()
    frames = unpack(packed, more)
    removed = removed_bytes = 0
    while removed < len(frames) and (removed < count or removed_bytes < size):
        removed_bytes += len(frames[removed])
        removed += 1
    if removed < len(frames):
        rest = pack(frames[removed:])
        # The checksum is adjusted rather than recomputed, so that a damaged row still fails it.
        summed = (stored - checksum(packed, more) + checksum(rest, more - removed)) % MODULUS
        update = f"UPDATE publications SET frame = ?, more = ?, checksum = ? {_ONE_ROW}"
        connection.execute(update, (rest, more - removed, summed, *key))
    return removed, removed_bytes


def cut(
    connection: sqlite3.Connection, names: RowCache, counts: dict[ChannelRow, int]
) -> dict[ChannelRow, tuple[int, int]]:
    """Delete the oldest ``counts[channel]`` publications of each channel, using two statements in total.

    Any buffered appends to the channels must be written before this is called.

    Returns:
        For each channel, the numbers of rows and of publications that were deleted. Fewer publications than requested
        are deleted if some had already expired, or if the last ones share a row with publications that must stay.
    """
    channels = {each.number: each for each in counts}
    limits = [(each.realm.number, each.number, count) for each, count in counts.items()]
    numbers = map(int, _MEASURE.texts(connection, limits))
    removed, ends = {}, []
    for number, rows, count, size, last in zip(*(numbers,) * 5, strict=True):
        channel = channels[number]
        removed[channel] = rows, count
        ends.append((channel.realm.number, number, last))
        _count_out(names, channel, count, size)
    _CUT.run(connection, ends)
    return removed


def _count_out(names: RowCache, channel: ChannelRow, count: int, size: int) -> None:
    if not channel.changed:
        names.touch_channel(channel)
    channel.count -= count
    channel.bytes -= size
    names.budget.add(channel.realm.name, -size - count * OVERHEAD_BYTES)


def _exceeds_retention(channel: ChannelRow, retention: Retention) -> bool:
    return bool(
        (retention.messages_max and channel.count > retention.messages_max)
        or (retention.bytes_max and channel.bytes > retention.bytes_max)
    )


def _surplus(channel: ChannelRow) -> int:
    """Return the number of publications by which a channel exceeds ``messages_max``."""
    most = channel.retention.messages_max
    return max(0, channel.count - most) if most else 0


def _within_slack(channel: ChannelRow) -> bool:
    """Return whether the channel is so close to its limit that trimming it is not worthwhile yet."""
    retention = channel.retention
    slack = min(max(retention.messages_max // SLACK_SHARE, SLACK_MIN), SLACK_MAX)
    slack_bytes = max(retention.bytes_max // SLACK_SHARE, SLACK_BYTES_MIN)
    return not (
        (retention.messages_max and channel.count > retention.messages_max + slack)
        or (retention.bytes_max and channel.bytes > retention.bytes_max + slack_bytes)
    )
