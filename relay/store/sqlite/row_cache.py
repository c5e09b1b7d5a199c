"""The SQLite writer's cache of recently used realm, channel and queue rows.

A row is loaded on first use, modified in memory, and written back once per transaction. A rollback clears the cache, so
that it never holds changes that the file lacks.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable
from typing import Any, Final, Literal

from relay.interfaces.records import Retention
from relay.store.purge_counters import counter_index
from relay.store.quota import OVERHEAD_BYTES, StorageQuota
from relay.store.sqlite.bulk_statements import BulkStatement
from relay.store.sqlite.schema import PUBLICATIONS, PURGE_COUNTER

CACHED_MAX: Final = 100_000
"""Maximum number of cached channels and queues (about 50 MB).

If the cache exceeds this size, it is cleared after the next commit.
"""
REVIEW_TICKS: Final = 60
CACHED_MIN: Final = 100
WRITES_PER_ROW_MIN: Final = 4
"""A cache above ``CACHED_MIN`` is also cleared if its rows averaged fewer writes than this in ``REVIEW_TICKS``."""
EPOCH_BYTES: Final = 8
PURGE_STEP_BYTES: Final = 4

_CHANNEL: Final = (
    "SELECT epoch, last, kept, bytes, retained_bytes, used_ms, messages_max, bytes_max, age_ms_max FROM channels"
    " WHERE realm = ? AND channel = ?"
)
_QUEUE: Final = (
    "SELECT last, waiting, waiting_bytes, dead, dead_bytes, generation, dead_generation, paused FROM queues"
    " WHERE realm = ? AND queue = ?"
)
_WRITE_CHANNELS: Final = BulkStatement("REPLACE INTO channels VALUES {rows}", 11)
_WRITE_QUEUES: Final = BulkStatement("REPLACE INTO queues VALUES {rows}", 10)


class ChannelRow:
    """A row of the ``channel_count`` table.

    ``bytes`` counts only the stored frames. ``retained_bytes``, the size of the last value, also includes the
    per-message overhead.
    """

    __slots__ = (
        "bytes",
        "committed_size",
        "count",
        "epoch",
        "is_deleted",
        "is_dirty",
        "last_offset",
        "number",
        "realm",
        "retained_bytes",
        "retention",
        "used_ms",
    )

    def __init__(self, realm: RealmRow, number: int, epoch: str) -> None:
        self.realm = realm
        self.number = number
        self.epoch = epoch
        self.last_offset = 0
        self.count = 0
        self.bytes = 0
        self.retained_bytes = 0
        self.used_ms = 0
        self.retention = Retention()
        self.is_deleted = False
        self.is_dirty = False  # in this transaction; if so, ``committed_size`` is the size at its start
        self.committed_size = 0

    @property
    def size(self) -> int:
        """The bytes charged to the quota."""
        return self.bytes + self.count * OVERHEAD_BYTES + self.retained_bytes

    def is_at_limit(self, retention: Retention, frame_bytes: int) -> bool:
        """Return whether another publication would displace an older one, instead of enlarging the channel."""
        return 0 < retention.messages_max <= self.count or 0 < retention.bytes_max < self.bytes + frame_bytes


class QueueRow:
    """A row of ``queue_count``. Its byte counts include the per-message overhead."""

    __slots__ = (
        "committed_size",
        "dead",
        "dead_bytes",
        "dead_generation",
        "generation",
        "is_dirty",
        "last_number",
        "number",
        "paused",
        "realm",
        "waiting",
        "waiting_bytes",
    )

    def __init__(self, realm: RealmRow, number: int) -> None:
        self.realm = realm
        self.number = number
        self.last_number = 0
        self.waiting = 0
        self.waiting_bytes = 0
        self.dead = 0
        self.dead_bytes = 0
        self.generation = 1
        self.dead_generation = 1
        self.paused = 0
        self.is_dirty = False
        self.committed_size = 0

    @property
    def size(self) -> int:
        """The bytes charged to the quota."""
        return self.waiting_bytes + self.dead_bytes


class RealmRow:
    """A realm, with its cached channels and queues indexed by name and by number."""

    __slots__ = ("channels", "channels_by_number", "name", "number", "queues", "queues_by_number")

    def __init__(self, name: str, number: int) -> None:
        self.name = name
        self.number = number
        self.channels: dict[str, ChannelRow] = {}
        self.channels_by_number: dict[int, ChannelRow] = {}
        self.queues: dict[str, QueueRow] = {}
        self.queues_by_number: dict[int, QueueRow] = {}


class RowCache:
    """Loads, creates and caches rows. It is used only by the writer, inside a transaction."""

    def __init__(
        self, connection: sqlite3.Connection, quota: StorageQuota, random_bytes: Callable[[int], bytes]
    ) -> None:
        self._connection = connection
        self._random_bytes = random_bytes
        self.quota = quota
        self.realms: dict[str, RealmRow] = {}
        self.realm_names: dict[int, str] = {}
        self._changed_channels: list[ChannelRow] = []
        self._changed_queues: list[QueueRow] = []
        self._cached_count = 0
        self._write_count = 0
        self._tick_count = 0
        self._is_underused = False
        self.channel_count = 0
        self.queue_count = 0
        self._channels_added = 0  # the net change in this transaction, which a rollback undoes
        self._queues_added = 0
        self._number_floor = 0  # the highest message number used by any deleted queue
        self.load_totals()

    def load_totals(self) -> None:
        """Load the totals and quota usage from the file, after opening or restoring it."""
        execute = self._connection.execute
        self.realm_names = dict(execute("SELECT id, name FROM realms"))
        usage_query = (
            f"SELECT realm, sum(bytes + kept * {OVERHEAD_BYTES} + retained_bytes) FROM channels GROUP BY realm"
            " UNION ALL SELECT realm, sum(waiting_bytes + dead_bytes) FROM queues GROUP BY realm"
        )
        for realm, size in execute(usage_query):
            self.quota.add(self.realm_names[realm], size)

        row = execute("SELECT value FROM counters WHERE name = 'floor'").fetchone()
        self._number_floor = row[0] if row is not None else 0
        self.channel_count = execute("SELECT count(*) FROM channel_names").fetchone()[0]
        self.queue_count = execute("SELECT count(*) FROM queue_names").fetchone()[0]

    # --- the end of a transaction ---------------------------------------------------------------------------------

    def flush(self) -> int:
        """Write back the changed rows before COMMIT, and return their count."""
        if self._changed_channels:
            rows = [_channel_values(channel) for channel in self._changed_channels if not channel.is_deleted]
            _WRITE_CHANNELS.run(self._connection, rows)
        if self._changed_queues:
            _WRITE_QUEUES.run(self._connection, [_queue_values(queue) for queue in self._changed_queues])
        return len(self._changed_channels) + len(self._changed_queues)

    def committed(self) -> None:
        """Mark all rows as clean after a commit."""
        for channel in self._changed_channels:
            channel.is_dirty = False
        for queue in self._changed_queues:
            queue.is_dirty = False
        self._write_count += len(self._changed_channels) + len(self._changed_queues)
        self._changed_channels.clear()
        self._changed_queues.clear()
        self._channels_added = 0
        self._queues_added = 0

    def tick(self) -> None:
        """Check now and then whether the cached rows are still being used."""
        self._tick_count += 1
        if self._tick_count % REVIEW_TICKS == 0:
            self._is_underused = self._cached_count > max(CACHED_MIN, self._write_count / WRITES_PER_ROW_MIN)
            self._write_count = 0

    @property
    def needs_eviction(self) -> bool:
        """Whether the cache is too large, or mostly unused."""
        return self._is_underused or self._cached_count > CACHED_MAX

    def evict(self, referenced: Iterable[ChannelRow]) -> None:
        """Clear the cache after a commit, except for the rows that are ``referenced`` elsewhere.

        If those were loaded again, their two objects would overwrite each other's offsets and counts.
        """
        for realm in self.realms.values():
            realm.channels.clear()
            realm.channels_by_number.clear()
            realm.queues.clear()
            realm.queues_by_number.clear()
        self._clear_cache()
        self._is_underused = False
        for channel in referenced:
            if not channel.is_deleted:
                self.realms[channel.realm.name] = channel.realm
                channel.realm.channels_by_number[channel.number] = channel

    def rolled_back(self) -> None:
        """Undo the transaction's effect on the counters, and clear the cache."""
        for channel in self._changed_channels:
            self.quota.add(channel.realm.name, channel.committed_size - channel.size)
        for queue in self._changed_queues:
            self.quota.add(queue.realm.name, queue.committed_size - queue.size)
        self._changed_channels.clear()
        self._changed_queues.clear()

        self.channel_count -= self._channels_added
        self.queue_count -= self._queues_added
        self._channels_added = 0
        self._queues_added = 0

        self._clear_cache()
        self.realm_names = dict(self._connection.execute("SELECT id, name FROM realms"))

    def _clear_cache(self) -> None:
        self.realms.clear()
        self._cached_count = 0

    def mark_channel_dirty(self, channel: ChannelRow) -> None:
        """Mark ``channel`` as dirty before modifying it. Call this only if ``channel.changed`` is false."""
        channel.is_dirty = True
        channel.committed_size = channel.size
        self._changed_channels.append(channel)

    def mark_queue_dirty(self, queue: QueueRow) -> None:
        """Mark ``queue`` as dirty before modifying it. Call this only if ``queue.changed`` is false."""
        queue.is_dirty = True
        queue.committed_size = queue.size
        self._changed_queues.append(queue)

    # --- by name --------------------------------------------------------------------------------------------------

    def get_realm(self, name: str, *, create: bool) -> RealmRow | None:
        """Find a realm. If it does not exist, create it if ``create`` is true, or else return None."""
        realm = self.realms.get(name)
        if realm is not None:
            return realm

        row = self._connection.execute("SELECT id FROM realms WHERE name = ?", (name,)).fetchone()
        if row is not None:
            (number,) = row
        elif create:
            number = self._allocate_number()
            self._connection.execute("INSERT INTO realms VALUES (?, ?)", (number, name))
            self.realm_names[number] = name
        else:
            return None

        realm = RealmRow(name, number)
        self.realms[name] = realm
        return realm

    def get_channel(self, realm: str, name: str, channels_max: int = 0) -> ChannelRow | None:
        """Find or create a channel.

        Return None if creating it would exceed ``channels_max``. Omit it to look up a channel without creating it.
        """
        realm_row = self.get_realm(realm, create=channels_max > self.channel_count)
        if realm_row is None:
            return None
        channel = realm_row.channels.get(name)
        if channel is not None:
            return channel

        number = self._find_number("channel", realm_row, name)
        if number is not None:
            channel = self.channel_by_number(realm_row, number)
            assert channel is not None
        elif self.channel_count >= channels_max:
            return None
        else:
            number = self._add_name("channel", realm_row, name)
            self.channel_count += 1
            self._channels_added += 1
            channel = ChannelRow(realm_row, number, self._random_bytes(EPOCH_BYTES).hex())
            realm_row.channels_by_number[number] = channel
            self._cached_count += 1
            self.mark_channel_dirty(channel)

        realm_row.channels[name] = channel
        return channel

    def channel_by_number(self, realm: RealmRow, number: int) -> ChannelRow | None:
        """Return a channel's row, or None if the channel was purged."""
        channel = realm.channels_by_number.get(number)
        if channel is None:
            row = self._connection.execute(_CHANNEL, (realm.number, number)).fetchone()
            if row is None:
                return None
            channel = realm.channels_by_number[number] = ChannelRow(realm, number, row[0])
            (
                _,
                channel.last_offset,
                channel.count,
                channel.bytes,
                channel.retained_bytes,
                channel.used_ms,
                *retention,
            ) = row
            channel.retention = Retention(*retention)
            self._cached_count += 1
        return channel

    def realm_by_number(self, number: int) -> RealmRow:
        """Return an existing realm."""
        realm = self.get_realm(self.realm_names[number], create=False)
        assert realm is not None
        return realm

    def channel_name(self, channel: ChannelRow) -> str:
        """Return the name of an existing channel."""
        key = channel.realm.number, channel.number
        sql = "SELECT name FROM channel_names WHERE realm = ? AND channel = ?"
        name: str = self._connection.execute(sql, key).fetchone()[0]
        return name

    def delete_channel(self, channel: ChannelRow, name: str) -> None:
        """Delete a channel. The next publication under its name creates a new channel with a new epoch.

        The old channel's publications are recorded as garbage and deleted incrementally.
        """
        realm = channel.realm
        if not channel.is_dirty:
            self.mark_channel_dirty(channel)
        self.quota.add(realm.name, -channel.size)
        channel.is_deleted = True
        channel.count = channel.bytes = channel.retained_bytes = 0
        realm.channels.pop(name, None)
        realm.channels_by_number.pop(channel.number, None)
        self.channel_count -= 1
        self._channels_added -= 1

        execute = self._connection.execute
        key = realm.number, channel.number
        execute("DELETE FROM channel_names WHERE realm = ? AND name = ?", (realm.number, name))
        execute("DELETE FROM channels WHERE realm = ? AND channel = ?", key)
        execute("DELETE FROM retained WHERE realm = ? AND channel = ?", key)
        execute("INSERT INTO garbage VALUES (?, ?, ?, 0)", (realm.number, PUBLICATIONS, channel.number))
        execute(
            "INSERT INTO counters VALUES (?, 1) ON CONFLICT (name) DO UPDATE SET value = value + 1",
            (f"{PURGE_COUNTER}.{counter_index(realm.name, name)}",),
        )

    def reset_epochs(self) -> None:
        """Give every channel a new epoch, including the channels that have no publications yet."""
        epoch = self._random_bytes(EPOCH_BYTES).hex()
        self._connection.execute("UPDATE channels SET epoch = ?", (epoch,))
        for realm in self.realms.values():
            for channel in realm.channels_by_number.values():
                channel.epoch = epoch

        # The epoch of an empty channel is derived from this counter. Clients may have seen its next few values.
        step = 1 + int.from_bytes(self._random_bytes(PURGE_STEP_BYTES), "big")
        self._connection.execute("UPDATE counters SET value = value + ? WHERE name = ?", (step, PURGE_COUNTER))

    def get_queue(self, realm: str, name: str, queues_max: int = 0) -> QueueRow | None:
        """Find or create a queue.

        Return None if creating it would exceed ``queues_max``. Omit it to look up a queue without creating it.
        """
        realm_row = self.get_realm(realm, create=queues_max > self.queue_count)
        if realm_row is None:
            return None
        queue = realm_row.queues.get(name)
        if queue is not None:
            return queue

        number = self._find_number("queue", realm_row, name)
        if number is not None:
            queue = self.queue_by_number(realm_row, number)
        elif self.queue_count >= queues_max:
            return None
        else:
            number = self._add_name("queue", realm_row, name)
            self.queue_count += 1
            self._queues_added += 1
            queue = realm_row.queues_by_number[number] = QueueRow(realm_row, number)
            queue.last_number = self._number_floor
            self._cached_count += 1
            self.mark_queue_dirty(queue)

        realm_row.queues[name] = queue
        return queue

    def queue_by_number(self, realm: RealmRow, number: int) -> QueueRow:
        """Return the row of an existing queue."""
        queue = realm.queues_by_number.get(number)
        if queue is None:
            row = self._connection.execute(_QUEUE, (realm.number, number)).fetchone()
            queue = realm.queues_by_number[number] = QueueRow(realm, number)
            (
                queue.last_number,
                queue.waiting,
                queue.waiting_bytes,
                queue.dead,
                queue.dead_bytes,
                queue.generation,
                queue.dead_generation,
                queue.paused,
            ) = row
            self._cached_count += 1
        return queue

    def delete_queue(self, queue: QueueRow, name: str) -> None:
        """Delete an empty queue that has not changed in this transaction."""
        realm = queue.realm
        realm.queues.pop(name, None)
        realm.queues_by_number.pop(queue.number, None)
        self.queue_count -= 1
        self._queues_added -= 1
        self.raise_floor(queue.last_number)

        execute = self._connection.execute
        execute("DELETE FROM queue_names WHERE realm = ? AND name = ?", (realm.number, name))
        execute("DELETE FROM queues WHERE realm = ? AND queue = ?", (realm.number, queue.number))

    def raise_floor(self, number: int) -> None:
        """Ensure that any queue created from now on uses message numbers greater than ``number``."""
        self._number_floor = max(self._number_floor, number)  # not undone by a rollback, which is harmless
        self._connection.execute("REPLACE INTO counters VALUES ('floor', ?)", (self._number_floor,))

    def _find_number(self, kind: Literal["channel", "queue"], realm: RealmRow, name: str) -> int | None:
        sql = f"SELECT {kind} FROM {kind}_names WHERE realm = ? AND name = ?"
        row = self._connection.execute(sql, (realm.number, name)).fetchone()
        return None if row is None else row[0]

    def _add_name(self, kind: Literal["channel", "queue"], realm: RealmRow, name: str) -> int:
        """Store the name of a new channel or queue, and return its number."""
        number = self._allocate_number()
        self._connection.execute(f"INSERT INTO {kind}_names VALUES (?, ?, ?)", (realm.number, name, number))
        return number

    def _allocate_number(self) -> int:
        """Allocate a never-used number for a realm, channel or queue."""
        number: int = self._connection.execute("SELECT value FROM counters WHERE name = 'number'").fetchone()[0]
        self._connection.execute("UPDATE counters SET value = value + 1 WHERE name = 'number'")
        return number


def _channel_values(channel: ChannelRow) -> tuple[Any, ...]:
    retention = channel.retention
    return (
        channel.realm.number,
        channel.number,
        channel.epoch,
        channel.last_offset,
        channel.count,
        channel.bytes,
        channel.retained_bytes,
        channel.used_ms,
        retention.messages_max,
        retention.bytes_max,
        retention.age_ms_max,
    )


def _queue_values(queue: QueueRow) -> tuple[Any, ...]:
    return (
        queue.realm.number,
        queue.number,
        queue.last_number,
        queue.waiting,
        queue.waiting_bytes,
        queue.dead,
        queue.dead_bytes,
        queue.generation,
        queue.dead_generation,
        queue.paused,
    )
