"""Deletes rows that exceed a retention limit, have expired or were purged. Each transaction deletes a few rows.

A transaction trims the channels that appends have taken well over their retention limit, and otherwise looks at none.
A periodic timer (the *tick*) schedules the other tasks:

- trimming channels to their exact limit
- deleting expired publications, last values, queue messages and idempotency keys
- deleting purged rows, old or idle channels, empty queues and surplus users

Each transaction works through these tasks until it has deleted ``store.trim_rows`` rows. A task is finished when it
finds nothing to delete. A transaction that deletes nothing writes nothing and needs no sync.

Channels over their limit are trimmed together, since their oldest rows tend to share pages. After a commit with runs
(see ``packing``), the next one starts by trimming as many publications again.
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
from relay.store.cleared_values import has_no_last_value_sql
from relay.store.memory.queues import EXPIRED_GRACE_MS
from relay.store.quota import OVERHEAD_BYTES, QUEUE_CLEANUP_FRACTION
from relay.store.sqlite.bulk_statements import BulkStatement, parse_integer_rows
from relay.store.sqlite.checksums import MODULUS, checksum
from relay.store.sqlite.idempotency import IdempotencyKeys
from relay.store.sqlite.packing import FRAME_BYTES_SQL, FRAME_COUNT_SQL, SIZE_BYTES, pack, unpack
from relay.store.sqlite.row_cache import ChannelRow, RowCache
from relay.store.sqlite.schema import MESSAGES, PUBLICATIONS

if TYPE_CHECKING:
    from relay.store.sqlite.history_writer import ChannelWriter

ROWS_MAX: Final = 500
"""The maximum number of rows to delete in order to make space for one append."""
SLACK_DIVISOR: Final = 8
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
    "WITH page AS (SELECT *, ifnull(kept > 0 AND age_ms_max > 0 AND (SELECT at_ms FROM publications p"
    " WHERE p.realm = c.realm AND p.channel = c.channel ORDER BY offset LIMIT 1) < ?4 - age_ms_max, 0) AS too_old"
    " FROM channels c WHERE (realm, channel) > (?1, ?2) ORDER BY realm, channel LIMIT ?3)"
    " SELECT max((realm << 40) + channel), group_concat(CASE WHEN too_old"
    " OR (messages_max > 0 AND kept > messages_max) OR (bytes_max > 0 AND bytes > bytes_max)"
    f" OR (kept = 0 AND used_ms < ?5 AND {has_no_last_value_sql('page')} AND NOT EXISTS"
    " (SELECT 1 FROM keys k WHERE k.realm = page.realm AND k.owner = page.channel AND k.until_ms > ?4))"
    " THEN realm || ',' || channel || ',' || too_old END)"
    " FROM page"
)
_WITHOUT_LAST_VALUE: Final = (
    f"SELECT 1 FROM channels c WHERE realm = ? AND channel = ? AND {has_no_last_value_sql('c')}"
)
_REALM_SHIFT: Final = 40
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
    f" {FRAME_COUNT_SQL} AS count, {FRAME_BYTES_SQL} AS size FROM publications WHERE realm = ? AND"
    f" channel = ? ORDER BY offset LIMIT ?)"
)
_ONE_ROW: Final = "WHERE realm = ? AND channel = ? AND offset = ?"
_REMOVE: Final = "DELETE FROM publications WHERE realm = ? AND channel = ? AND offset <= ?"
# A LIMIT cannot differ from row to row, so these take a range of offsets.
_MEASURE: Final = BulkStatement(
    "WITH w (realm, channel, count) AS (VALUES {rows}) SELECT group_concat(channel || ',' || ("
    f"SELECT count(*) || ',' || ifnull(sum({FRAME_COUNT_SQL}) || ',' || sum({FRAME_BYTES_SQL}) ||"
    f" ',' || max(offset), '0,0,0')"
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
    incoming: int
    incoming_bytes: int
    now_ms: int


class Trimmer:
    """Schedules and performs the deletions. It is called by the writer, inside a transaction."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        row_cache: RowCache,
        channels: ChannelWriter,
        keys: IdempotencyKeys,
        options: Store,
        age_clock: AgeClock,
    ) -> None:
        self._connection = connection
        self._row_cache = row_cache
        self._channels = channels
        self._keys = keys
        self._options = options
        self._age_clock = age_clock
        self._tasks: deque[Callable[[int, int], int]] = deque()
        self._to_trim_exactly: dict[ChannelRow, None] = {}
        self._channel_cursor = (0, 0)
        self._is_sweep_due = False
        self._queue_cursor: tuple[int, str] = (0, "")
        self._ticks = 0
        self.removed = 0
        """Total rows deleted since start-up."""

    @property
    def has_work(self) -> bool:
        """Whether there is enough work to justify a transaction of its own."""
        return bool(self._to_trim_exactly or self._tasks)

    def pending_channels(self) -> list[ChannelRow]:
        """Return the rows that a later transaction will trim."""
        return [*self._to_trim_exactly, *self._channels.over_limit]

    def tick(self) -> None:
        """Schedule every periodic task."""
        self._to_trim_exactly = dict(self._channels.over_limit)
        self._is_sweep_due = True
        self._tasks = deque(
            (
                self._expire_publications,
                self._expire_last_values,
                self._expire_messages,
                self._expire_keys,
                self._collect_garbage,
                self._sweep_channels,
                self._delete_empty_queues,
            )
        )
        self._ticks += 1
        if self._ticks % USERS_EVERY == 1:
            self._tasks.append(self._evict_users)

    def rolled_back(self) -> None:
        """Forget the rows that the cache has discarded."""
        self._to_trim_exactly.clear()

    def cancel_tasks(self) -> None:
        """Drop the scheduled work until the next tick, after a transaction has failed."""
        self._tasks.clear()
        self._to_trim_exactly.clear()

    def trim_before_writes(self) -> None:
        """Do extra trimming at the start of a transaction if the previous transaction stored packed rows.

        A packed row is one row that holds many publications. With such rows, one transaction can add far more
        publications than ``step`` removes.

        Trimming before the writes also lets the new rows reuse the freed pages, which are then written only once.
        """
        saved_rows = self._channels.saved_rows
        self._channels.saved_rows = 0
        if saved_rows and self._channels.beyond_slack:
            rows_max = self._options.trim_rows + saved_rows
            self.removed += self._trim_beyond_slack(rows_max)

    def step(self, now_ms: int) -> None:
        """Remove about ``store.trim_rows`` messages."""
        rows_left = self._options.trim_rows
        if self._to_trim_exactly:
            rows_left -= self._trim_exactly(rows_left)
        if self._channels.beyond_slack and rows_left > 0:
            rows_left -= self._trim_beyond_slack(rows_left)

        while self._tasks and rows_left > 0:
            removed = self._tasks[0](now_ms, rows_left)
            rows_left -= removed
            if not removed:
                self._tasks.popleft()
        self.removed += self._options.trim_rows - rows_left

    # --- channels -------------------------------------------------------------------------------------------------

    def _prune(self, channel: ChannelRow, rows_max: int) -> int:
        now_ms = self._age_clock.safe_now_ms(channel.retention.age_ms_max)
        target = PruneTarget(channel.retention, incoming=0, incoming_bytes=0, now_ms=now_ms)
        return prune(self._connection, self._row_cache, channel, target, rows_max)

    def _trim_exactly(self, rows_max: int) -> int:
        """Trim the next few of the channels that were over their limit at the last tick."""
        channels = list(islice(self._to_trim_exactly, OVER_LIMIT_CHANNELS_MAX))
        return self._trim_together(channels, rows_max, exact=True)

    def _trim_beyond_slack(self, rows_max: int) -> int:
        """Trim the next few channels that cannot wait for the tick, along with others that have much to delete."""
        beyond_slack = self._channels.beyond_slack
        channels = list(islice(beyond_slack, OVER_LIMIT_CHANNELS_MAX))
        others = islice(self._channels.over_limit, OVER_LIMIT_CHANNELS_MAX - len(channels))
        channels += [channel for channel in others if channel not in beyond_slack]
        return self._trim_together(channels, rows_max, exact=False)

    def _trim_together(self, channels: list[ChannelRow], rows_max: int, *, exact: bool) -> int:
        """Delete about ``rows_max`` publications from ``channels``, in proportion to their surplus."""
        total_surplus = sum(map(_count_surplus, channels))
        visited: list[ChannelRow] = []
        shares: dict[ChannelRow, int] = {}
        rows_left = rows_max
        for channel in channels:
            surplus = _count_surplus(channel)
            is_worth_trimming = exact or surplus >= SHARE_MIN or channel in self._channels.beyond_slack
            if not is_worth_trimming:
                continue
            visited.append(channel)
            if channel.is_deleted:
                continue

            exceeds_bytes_max = 0 < channel.retention.bytes_max < channel.bytes
            if surplus and not exceeds_bytes_max:
                fair_share = max(SHARE_MIN, math.ceil(rows_max * surplus / total_surplus))
                shares[channel] = min(surplus, rows_left, fair_share)
                rows_left -= shares[channel]
            else:
                rows_left -= self._prune(channel, rows_left)
            if rows_left <= 0:
                break
        rows_left += self._delete_shares(shares, exact=exact)

        for channel in visited:
            is_over_limit = not channel.is_deleted and _exceeds_retention(channel, channel.retention)
            _requeue(self._channels.over_limit, channel, is_due=is_over_limit)
            _requeue(self._channels.beyond_slack, channel, is_due=is_over_limit and not is_within_slack(channel))
            if exact:
                _requeue(self._to_trim_exactly, channel, is_due=is_over_limit)
        return rows_max - rows_left

    def _delete_shares(self, shares: dict[ChannelRow, int], *, exact: bool) -> int:
        """Delete about ``shares[channel]`` publications from each channel, and return by how many that fell short."""
        shortfall = 0
        for channel, (rows, count) in delete_oldest(self._connection, self._row_cache, shares).items():
            missing = shares[channel] - count
            if not missing:
                continue

            shortfall += missing
            if exact or 0 < rows == count:  # otherwise a later step can delete the next packed row whole
                shortfall -= self._prune(channel, missing)
            elif not rows:
                shortfall -= self._prune(channel, 1)  # the oldest row is larger than the channel's share
        return shortfall

    def _sweep_channels(self, now_ms: int, rows_max: int) -> int:
        """Check the next batch of channels for old publications and idleness, once per tick."""
        if not self._is_sweep_due:
            return 0
        self._is_sweep_due = False

        idle_ms = self._age_clock.cutoff_ms(int(self._options.channel_idle_s * 1000))
        last_key, text = self._connection.execute(
            _SWEEP, (*self._channel_cursor, SWEEP_CHANNELS, now_ms, idle_ms)
        ).fetchone()
        if last_key is None:
            self._channel_cursor = (0, 0)
            return 0
        self._channel_cursor = divmod(last_key, 1 << _REALM_SHIFT)

        removed = 0
        for realm, number, is_too_old in parse_integer_rows(text, columns=3):
            channel = self._row_cache.channel_by_number(self._row_cache.realm_by_number(realm), number)
            if channel is None:
                continue
            if not channel.count:
                if channel.used_ms < idle_ms and not self._has_last_value(channel):
                    self._row_cache.delete_channel(channel, self._row_cache.channel_name(channel))
                continue
            if channel in self._channels.over_limit and not is_too_old:
                continue  # The next tick trims all such channels together, which takes far fewer statements.
            if not is_too_old and not _exceeds_retention(channel, channel.retention):
                continue  # This transaction has trimmed it, but has yet to write the row that the query has read.
            pruned = self._prune(channel, max(1, rows_max - removed))
            removed += pruned
            if pruned and removed >= rows_max:
                # There may be more to delete, so resume with this channel.
                self._channel_cursor = (realm, number - 1)
                self._is_sweep_due = True
                break
        return removed

    def _has_last_value(self, channel: ChannelRow) -> bool:
        if not channel.retained_bytes:
            return False
        return self._connection.execute(_WITHOUT_LAST_VALUE, (channel.realm.number, channel.number)).fetchone() is None

    # --- expiry ---------------------------------------------------------------------------------------------------

    def _expire_publications(self, now_ms: int, rows_max: int) -> int:
        expired = self._delete_expired(PUBLICATIONS, now_ms, rows_max, key="id", owner="channel", extra="more")
        for realm, number, more, packed_size in expired:
            size = packed_size - SIZE_BYTES * more
            channel = self._row_cache.channel_by_number(self._row_cache.realm_by_number(realm), number)
            if channel is not None:
                _subtract_from_totals(self._row_cache, channel, 1 + more, size)
        return len(expired)

    def _expire_last_values(self, now_ms: int, rows_max: int) -> int:
        expired = self._delete_expired("retained", now_ms, rows_max, key="realm, channel", owner="channel", extra="0")
        for realm, number, _, _ in expired:
            channel = self._row_cache.channel_by_number(self._row_cache.realm_by_number(realm), number)
            if channel is not None:
                if not channel.is_dirty:
                    self._row_cache.mark_channel_dirty(channel)
                self._row_cache.quota.add(channel.realm.name, -channel.retained_bytes)
                channel.retained_bytes = 0
        return len(expired)

    def _expire_messages(self, now_ms: int, rows_max: int) -> int:
        until_ms = now_ms - EXPIRED_GRACE_MS
        expired = self._delete_expired(MESSAGES, until_ms, rows_max, key="id", owner="queue", extra="generation")
        for realm, number, generation, size in expired:
            queue = self._row_cache.queue_by_number(self._row_cache.realm_by_number(realm), number)
            if queue.generation == generation:
                if not queue.is_dirty:
                    self._row_cache.mark_queue_dirty(queue)
                queue.waiting -= 1
                queue.waiting_bytes -= size + OVERHEAD_BYTES
                self._row_cache.quota.add(queue.realm.name, -size - OVERHEAD_BYTES)
        return len(expired)

    def _delete_expired(
        self, table: str, until_ms: int, rows_max: int, *, key: str, owner: str, extra: str
    ) -> list[tuple[int, ...]]:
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
        return parse_integer_rows(text, columns=4)

    # --- other tasks ----------------------------------------------------------------------------------------------

    def _expire_keys(self, now_ms: int, rows_max: int) -> int:
        return self._keys.trim(rows_max)

    def _collect_garbage(self, now_ms: int, rows_max: int) -> int:
        execute = self._connection.execute
        row = execute("SELECT realm, kind, owner, generation FROM garbage LIMIT 1").fetchone()
        if row is None:
            return 0

        realm, kind, owner, generation = row
        if kind == PUBLICATIONS:
            condition = "realm = ? AND channel = ?"
            values = [realm, owner]
        else:
            condition = "realm = ? AND queue = ? AND generation <= ?"
            values = [realm, owner, generation]

        sql = f"DELETE FROM {kind} WHERE id IN (SELECT id FROM {kind} WHERE {condition} LIMIT ?)"
        removed = execute(sql, (*values, rows_max)).rowcount
        if removed < rows_max:
            execute("DELETE FROM garbage WHERE realm = ? AND kind = ? AND owner = ?", (realm, kind, owner))
        return max(1, removed)  # there may be more

    def _delete_empty_queues(self, now_ms: int, rows_max: int) -> int:
        """Check the next batch of queues, and delete the empty ones.

        This runs once per tick, and only when the number of queues is close to its limit.
        """
        row_cache = self._row_cache
        if row_cache.queue_count < self._options.queues_max * QUEUE_CLEANUP_FRACTION:
            return 0

        rows = self._connection.execute(_EMPTY, (*self._queue_cursor, rows_max, now_ms)).fetchall()
        self._queue_cursor = rows[-1][:2] if rows else (0, "")
        for realm, name, number, is_empty in rows:
            if not is_empty:
                continue
            queue = row_cache.queue_by_number(row_cache.realm_by_number(realm), number)
            if not queue.is_dirty:
                row_cache.delete_queue(queue, name)
        return 0

    def _evict_users(self, now_ms: int, rows_max: int) -> int:
        execute = self._connection.execute
        users_max = self._options.users_max
        cursor = execute("SELECT realm, count(*) FROM users GROUP BY realm HAVING count(*) > ? LIMIT 1", (users_max,))
        row = cursor.fetchone()
        if row is None:
            return 0

        realm, count = row
        oldest = "SELECT user FROM users INDEXED BY users_by_age WHERE realm = ? ORDER BY seen_ms LIMIT ?"
        sql = f"DELETE FROM users WHERE realm = ? AND user IN ({oldest})"
        return execute(sql, (realm, realm, min(rows_max, count - users_max))).rowcount


def prune(
    connection: sqlite3.Connection, row_cache: RowCache, channel: ChannelRow, target: PruneTarget, rows_max: int
) -> int:
    """Delete up to ``rows_max`` publications that exceed a channel's retention, and return how many were deleted.

    The count can exceed ``rows_max`` if the last row holds several publications. Any buffered appends to the channel
    must be written before this is called.
    """
    retention = target.retention
    surplus = channel.count + target.incoming - retention.messages_max if retention.messages_max else 0
    surplus_bytes = channel.bytes + target.incoming_bytes - retention.bytes_max if retention.bytes_max else 0
    oldest_ms = target.now_ms - retention.age_ms_max if retention.age_ms_max else 0
    if surplus <= 0 and surplus_bytes <= 0 and not oldest_ms:
        return 0

    key = channel.realm.number, channel.number
    text = connection.execute(_OLDEST, (*key, rows_max)).fetchone()[0]
    removed = 0
    removed_bytes = 0
    last_offset = 0
    for offset, at_ms, count, size in parse_integer_rows(text, columns=4):
        needed = surplus - removed
        needed_bytes = surplus_bytes - removed_bytes
        is_recent = at_ms >= oldest_ms
        if removed >= rows_max or (needed <= 0 and needed_bytes <= 0 and is_recent):
            break

        count_in_row = count
        if count > max(1, needed) and size > needed_bytes and is_recent:
            count, size = _shorten_packed_row(connection, (*key, offset), needed, needed_bytes)
        removed += count
        removed_bytes += size
        if count < count_in_row:
            break
        last_offset = offset

    if removed:
        connection.execute(_REMOVE, (*key, last_offset))
        _subtract_from_totals(row_cache, channel, removed, removed_bytes)
    return removed


def _shorten_packed_row(
    connection: sqlite3.Connection, key: tuple[int, int, int], count: int, size: int
) -> tuple[int, int]:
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
        row_checksum = (stored - checksum(packed, more) + checksum(rest, more - removed)) % MODULUS
        update = f"UPDATE publications SET frame = ?, more = ?, checksum = ? {_ONE_ROW}"
        connection.execute(update, (rest, more - removed, row_checksum, *key))
    return removed, removed_bytes


def delete_oldest(
    connection: sqlite3.Connection, row_cache: RowCache, counts: dict[ChannelRow, int]
) -> dict[ChannelRow, tuple[int, int]]:
    """Delete the oldest ``counts[channel]`` publications of each channel, using two statements in total.

    Any buffered appends to the channels must be written before this is called.

    Returns:
        For each channel, the numbers of rows and of publications that were deleted. Fewer publications than requested
        are deleted if some had already expired, or if the last ones share a row with publications that must stay.
    """
    channels = {channel.number: channel for channel in counts}
    limits = [(channel.realm.number, channel.number, count) for channel, count in counts.items()]
    measurements = parse_integer_rows(",".join(_MEASURE.query_items(connection, limits)), columns=5)

    removed = {}
    ends = []
    for number, rows, count, size, last in measurements:
        channel = channels[number]
        removed[channel] = rows, count
        ends.append((channel.realm.number, number, last))
        _subtract_from_totals(row_cache, channel, count, size)

    _CUT.run(connection, ends)
    return removed


def _requeue(queue: dict[ChannelRow, None], channel: ChannelRow, *, is_due: bool) -> None:
    """Move a channel that has had its turn to the end of ``queue``, or remove it if it is no longer due."""
    queue.pop(channel, None)
    if is_due:
        queue[channel] = None


def _subtract_from_totals(row_cache: RowCache, channel: ChannelRow, count: int, size: int) -> None:
    if not channel.is_dirty:
        row_cache.mark_channel_dirty(channel)
    channel.count -= count
    channel.bytes -= size
    row_cache.quota.add(channel.realm.name, -size - count * OVERHEAD_BYTES)


def _exceeds_retention(channel: ChannelRow, retention: Retention) -> bool:
    return bool(
        (retention.messages_max and channel.count > retention.messages_max)
        or (retention.bytes_max and channel.bytes > retention.bytes_max)
    )


def _count_surplus(channel: ChannelRow) -> int:
    """Return the number of publications by which a channel exceeds ``messages_max``."""
    messages_max = channel.retention.messages_max
    return max(0, channel.count - messages_max) if messages_max else 0


def is_within_slack(channel: ChannelRow) -> bool:
    """Return whether the channel is so close to its limit that trimming it is not worthwhile yet."""
    retention = channel.retention
    slack = min(max(retention.messages_max // SLACK_DIVISOR, SLACK_MIN), SLACK_MAX)
    slack_bytes = max(retention.bytes_max // SLACK_DIVISOR, SLACK_BYTES_MIN)
    return not (
        (retention.messages_max and channel.count > retention.messages_max + slack)
        or (retention.bytes_max and channel.bytes > retention.bytes_max + slack_bytes)
    )
