"""Read queries for the SQLite store. They run in their own thread, concurrently with the writer.

A query returns all of its frames in a single row: one concatenated blob, and a string with their lengths. This avoids
releasing and reacquiring the GIL for every frame (see ``relay.store.sqlite.bulk_statements``). It relies on
``group_concat`` preserving blobs and the order of its subquery. Every frame is verified against its checksum.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec

from relay.errors import NotFound, RelayError, Unavailable
from relay.interfaces.records import HistoryQuery, HistoryResult, Publication, QueueItem, QueueState
from relay.store.cleared_values import has_no_last_value_sql
from relay.store.purge_counters import counter_index
from relay.store.quota import READ_BYTES_MAX
from relay.store.sqlite import intact_rows, last_errors
from relay.store.sqlite.bulk_statements import parse_integer_rows
from relay.store.sqlite.checksums import ChecksumMismatch, OnDamage, is_intact, is_row_intact, raise_damage
from relay.store.sqlite.errors import is_busy, is_damaged_row
from relay.store.sqlite.packing import FRAME_BYTES_SQL, unpack
from relay.store.sqlite.recent_pages import RecentPages
from relay.store.sqlite.schema import PURGE_COUNTER

_CHANNEL: Final = (
    "SELECT c.realm, c.channel, c.epoch, c.last, c.retained_bytes, ifnull(CAST(c.bytes / c.kept AS INTEGER), 0)"
    " FROM realms r JOIN channel_names n ON n.realm = r.id"
    " JOIN channels c ON c.realm = n.realm AND c.channel = n.channel WHERE r.name = ? AND n.name = ?"
)
_LIVE: Final = "realm = ?1 AND channel = ?2 AND (expires_ms = 0 OR expires_ms > ?3)"
_FIRST: Final = f"SELECT offset - more FROM publications WHERE {_LIVE} ORDER BY offset LIMIT 1"
_RETAINED: Final = f"SELECT offset, at_ms, expires_ms, CAST(frame AS BLOB), checksum FROM retained WHERE {_LIVE}"
_NEAREST: Final = (
    "SELECT offset, at_ms FROM publications WHERE realm = ? AND channel = ? AND offset >= ? ORDER BY offset LIMIT 1"
)
# The rows at either end of the range may also hold publications outside it. Such a row does not count towards the
# limits, so the result may have too many publications but never too few.
_PAGE: Final = (
    "SELECT group_concat(offset || ',' || at_ms || ',' || expires_ms || ',' || length(frame) || ',' || checksum"
    " || ',' || more), CAST(group_concat(frame, '') AS BLOB) FROM (SELECT p.* FROM (SELECT id, offset,"
    " sum(size * whole) OVER earlier - size * whole AS bytes, sum(count * whole) OVER earlier - count * whole AS count"
    f" FROM (SELECT id, offset, {FRAME_BYTES_SQL} AS size, more + 1 AS count, offset - more > ?4"
    f" AND offset < ?5 AS whole"
    f" FROM publications WHERE {_LIVE} AND offset > ?4 AND offset - more < ?5 AND offset <= ifnull("
    "(SELECT min(offset) FROM publications WHERE realm = ?1 AND channel = ?2 AND offset >= ?5), ?5)"
    " ORDER BY offset {order} LIMIT ?6) WINDOW earlier AS (ORDER BY offset {order} ROWS UNBOUNDED PRECEDING)) w"
    " CROSS JOIN publications p USING (id) WHERE w.bytes < ?7 AND w.count < ?6 ORDER BY w.offset {order})"
)
_PAGE_FORWARDS: Final = _PAGE.format(order="ASC")
_PAGE_BACKWARDS: Final = _PAGE.format(order="DESC")
_QUEUE: Final = (
    "SELECT q.realm, q.queue, q.generation, q.dead_generation,"
    " ifnull(CAST((q.waiting_bytes + q.dead_bytes) / (q.waiting + q.dead) AS INTEGER), 0)"
    " FROM realms r JOIN queue_names n ON n.realm = r.id"
    " JOIN queues q ON q.realm = n.realm AND q.queue = n.queue WHERE r.name = ? AND n.name = ?"
)
_ITEMS: Final = (
    "SELECT json_group_array(json_array(number, at_ms, due_ms, expires_ms, priority, deliveries, ordering_key,"
    " length(frame), reason, checksum)), CAST(group_concat(frame, '') AS BLOB) FROM (SELECT m.*{reason}"
    " FROM (SELECT *, sum(size) OVER (ORDER BY number ROWS UNBOUNDED PRECEDING) - size AS before"
    " FROM (SELECT id, number, length(frame) AS size FROM {table} WHERE realm = ? AND queue = ? AND generation = ?"
    " AND number > ? AND (expires_ms = 0 OR expires_ms > ?) ORDER BY number LIMIT ?)) w CROSS JOIN {table} m USING (id)"
    " WHERE before < ? ORDER BY w.number)"
)
_WAITING: Final = _ITEMS.format(table="messages", reason=f", {last_errors.OF_MESSAGE} AS reason")
_DEAD: Final = _ITEMS.format(table="dead", reason="")
_STATES: Final = (
    "SELECT r.name, n.name, q.waiting, q.dead, q.waiting_bytes + q.dead_bytes, ifnull((SELECT number FROM messages m"
    " WHERE m.realm = q.realm AND m.queue = q.queue AND m.generation = q.generation ORDER BY number LIMIT 1), 0),"
    " q.last, q.paused FROM queue_names n JOIN queues q ON q.realm = n.realm AND q.queue = n.queue"
    " JOIN realms r ON r.id = n.realm WHERE q.waiting > 0 OR q.dead > 0 OR q.paused"
)
_IDLE: Final = (
    "SELECT r.name, n.name, c.last FROM channels c JOIN channel_names n USING (realm, channel)"
    f" JOIN realms r ON r.id = c.realm WHERE c.kept = 0 AND c.used_ms < ? AND {has_no_last_value_sql('c')}"
    # In a replica, ``until_ms`` is a log index, and ``log_place.keys`` is the index up to which keys have expired.
    " AND NOT EXISTS (SELECT 1 FROM keys k WHERE k.realm = c.realm AND k.owner = c.channel"
    " AND k.until_ms > (SELECT keys FROM log_place)) LIMIT ?"
)
_STORED: Final = (
    "SELECT n.name, iif(c.messages_max, min(c.kept, c.messages_max), c.kept) AS count FROM realms r"
    " JOIN channel_names n ON n.realm = r.id JOIN channels c ON c.realm = n.realm AND c.channel = n.channel"
    " WHERE r.name = ? AND c.kept > 0"
)
_NAMES: Final = f"SELECT json_group_array(name) FROM ({_STORED} AND n.name > ? ORDER BY n.name LIMIT ?)"
_COUNTS: Final = (
    f"SELECT json_group_object(name, count) FROM ({_STORED} AND n.name IN (SELECT value FROM json_each(?)))"
)
_CHANNELS_BY_REALM: Final = (
    "SELECT r.name, count(*) FROM realms r JOIN channels c ON c.realm = r.id WHERE c.kept > 0 GROUP BY r.id"
)
NAMES_MAX: Final = 1000
"""The maximum number of channel names that one query returns, so that other reads do not have to wait long."""
_SEEN: Final = "SELECT u.seen_ms FROM realms r JOIN users u ON u.realm = r.id WHERE r.name = ? AND u.user = ?"
_PURGE_COUNT: Final = "SELECT ifnull(sum(value), 0) FROM counters WHERE name IN (?, ?)"
ESTIMATE_MARGIN: Final = 2
"""How many times more rows are measured than would fill a page if all had the mean size."""
_OFFSET_MAX: Final = (1 << 63) - 1


class SqliteReader:
    """Runs queries on the read connection, from one thread at a time. Every method may raise ``sqlite3.Error``."""

    def __init__(
        self, connection: sqlite3.Connection, now_ms: Callable[[], int], on_damage: OnDamage = raise_damage
    ) -> None:
        self._on_damage = on_damage
        self._connection = connection
        self._now_ms = now_ms
        self._recent_pages = RecentPages()

    def read(self, query: HistoryQuery) -> HistoryResult:
        """Read a page of a channel's history."""
        execute = self._connection.execute
        execute("BEGIN")  # read from one consistent snapshot
        try:
            row = execute(_CHANNEL, (query.realm, query.channel)).fetchone()
            if row is None:
                return HistoryResult(epoch="", first=1, last=0, forgotten=self._read_purge_count(query))

            realm, channel, epoch, last, retained_bytes, mean_size = row
            live_parameters = realm, channel, self._now_ms()
            first_row = execute(_FIRST, live_parameters).fetchone()
            first = first_row[0] if first_row is not None else last + 1

            retained = self._read_last_value(*live_parameters) if retained_bytes else None

            publications: tuple[Publication, ...] = ()
            if query.limit > 0:
                after = min(query.after, _OFFSET_MAX)
                if query.since_ms:
                    after = max(after, self._first_since(realm, channel, first, last, query.since_ms) - 1)
                before = min(query.before or _OFFSET_MAX, _OFFSET_MAX)
                if query.backwards or query.before:
                    publications, damaged_offset = self._read_page((*live_parameters, after, before), query, mean_size)
                else:
                    publications, damaged_offset = self._read_onwards(
                        live_parameters, query, epoch, first, after, mean_size
                    )
                if not query.backwards:
                    # Recovery reads forwards, and must not succeed across a damaged row.
                    first = max(first, damaged_offset + 1)

            purge_count = self._read_purge_count(query)
            return HistoryResult(epoch, first, last, publications, retained, forgotten=purge_count)
        finally:
            execute("COMMIT")

    def _read_last_value(self, realm: int, channel: int, now_ms: int) -> Publication | None:
        row = self._connection.execute(_RETAINED, (realm, channel, now_ms)).fetchone()
        if row is None:
            return None

        offset, at_ms, expires_ms, frame, stored_checksum = row
        if not is_row_intact(stored_checksum, frame, (channel, offset, at_ms, expires_ms)):
            self._on_damage(ChecksumMismatch(f"the last value of channel {channel}"))
            return None
        return Publication(offset, at_ms, expires_ms, frame)

    def _read_onwards(
        self, live_parameters: Sequence[int], query: HistoryQuery, epoch: str, first: int, after: int, mean_size: int
    ) -> tuple[tuple[Publication, ...], int]:
        """Like ``_read_page`` for the offsets above ``after``, but read only what has not been read recently."""
        run = self._recent_pages.pop(query, epoch, after)
        following, damaged_offset = self._read_page((*live_parameters, run.end, _OFFSET_MAX), query, mean_size)
        if damaged_offset:
            # The damage may lie beyond the page that was asked for.
            if run.publications:
                return self._read_page((*live_parameters, after, _OFFSET_MAX), query, mean_size)
            return following, damaged_offset

        extended_run = run.extended(following)
        self._recent_pages.put(query, epoch, extended_run)
        if not run.publications:
            return following, 0

        _, _, now_ms = live_parameters
        live = [publication for publication in extended_run.publications if not 0 < publication.expires_ms <= now_ms]
        bytes_max = query.bytes_max or READ_BYTES_MAX
        return _select_page(live, max(after, first - 1), _OFFSET_MAX, query.limit, bytes_max), 0

    def _read_page(
        self, parameters: Sequence[int], query: HistoryQuery, mean_size: int
    ) -> tuple[tuple[Publication, ...], int]:
        """Return a page of publications, and the highest offset that was skipped as damaged (or 0)."""
        _, channel, _, after, before = parameters
        sql = _PAGE_BACKWARDS if query.backwards else _PAGE_FORWARDS
        bytes_max = query.bytes_max or READ_BYTES_MAX

        def read_up_to(limit: int) -> tuple[Publication, ...]:
            text, frames = self._connection.execute(sql, (*parameters, limit, bytes_max)).fetchone()
            rows = _decode_publications(channel, text, frames, query.backwards)
            return _select_page(rows, after, before, limit, bytes_max)

        try:
            return _read_with_estimate(read_up_to, query.limit, bytes_max, mean_size), 0
        except ChecksumMismatch as error:
            self._on_damage(error)

        intact, damaged_offset = intact_rows.read_publications(self._connection, parameters, query)
        return _select_page(intact, after, before, query.limit, bytes_max), damaged_offset

    def _read_purge_count(self, query: HistoryQuery) -> int:
        slot_name = str(counter_index(query.realm, query.channel))
        number: int = self._connection.execute(
            _PURGE_COUNT, (PURGE_COUNTER, f"{PURGE_COUNTER}.{slot_name}")
        ).fetchone()[0]
        return number

    def load(self, realm: str, queue: str, after: int, limit: int, *, dead: bool) -> Sequence[QueueItem]:
        """Read up to ``limit`` of a queue's waiting messages or dead letters, with numbers above ``after``."""
        execute = self._connection.execute
        execute("BEGIN")
        try:
            row = execute(_QUEUE, (realm, queue)).fetchone()
            if row is None or limit <= 0:
                return []

            realm_number, queue_number, generation, dead_generation, mean_size = row
            after = min(after, _OFFSET_MAX)
            if dead:
                # Dead letters do not expire.
                sql = _DEAD
                parameters = (realm_number, queue_number, dead_generation, after, -1)
            else:
                sql = _WAITING
                parameters = (realm_number, queue_number, generation, after, self._now_ms())

            def read_up_to(count: int) -> list[QueueItem]:
                text, frames = execute(sql, (*parameters, count, READ_BYTES_MAX)).fetchone()
                return _decode_queue_items(queue_number, text, frames, dead=dead)

            try:
                return _read_with_estimate(read_up_to, limit, READ_BYTES_MAX, mean_size)
            except sqlite3.Error as error:
                if not is_damaged_row(error):
                    raise
                self._on_damage(error)
            return intact_rows.read_messages(self._connection, parameters, limit, dead=dead)
        finally:
            execute("COMMIT")

    def states(self) -> Sequence[QueueState]:
        """Return the state of every queue that has messages or is paused."""
        rows: list[Any] = self._connection.execute(_STATES).fetchall()
        return [
            QueueState(realm, queue, waiting, dead, size, first, last, bool(paused))
            for realm, queue, waiting, dead, size, first, last, paused in rows
        ]

    def channel_names(self, realm: str, after: str) -> tuple[Sequence[str], str]:
        """Return the next channels that have publications, and the name after which to continue ("" at the end)."""
        (text,) = self._connection.execute(_NAMES, (realm, after, NAMES_MAX)).fetchone()
        names = msgspec.json.decode(text, type=list[str])
        cursor = max(names) if len(names) == NAMES_MAX else ""
        return names, cursor

    def count_channels_by_realm(self) -> dict[str, int]:
        """Return the number of channels with publications, for each realm that has any."""
        return dict(self._connection.execute(_CHANNELS_BY_REALM))

    def channel_counts(self, realm: str, names: Sequence[str]) -> dict[str, int]:
        """Return the number of stored publications for those of ``names`` that have any."""
        (text,) = self._connection.execute(_COUNTS, (realm, msgspec.json.encode(names).decode())).fetchone()
        return msgspec.json.decode(text, type=dict[str, int])

    def find_idle_channels(self, before_ms: int, limit: int) -> list[tuple[str, str, int]]:
        """Return (realm, name, last offset) for empty channels that have been idle since ``before_ms``.

        A channel is in use for as long as it has idempotency keys. This works only for a replica's file.
        """
        return self._connection.execute(_IDLE, (before_ms, limit)).fetchall()

    def in_snapshot(self, query: Callable[[sqlite3.Connection], object]) -> object:
        """Call ``query`` in a read transaction, so that all its queries see the same snapshot."""
        self._connection.execute("BEGIN")
        try:
            return query(self._connection)
        finally:
            self._connection.execute("COMMIT")

    def last_seen(self, realm: str, user: str) -> int:
        """Return the user's last-seen time in ms, or 0 if it is unknown."""
        row = self._connection.execute(_SEEN, (realm, user)).fetchone()
        return int(row[0]) if row is not None else 0

    def _first_since(self, realm: int, channel: int, low: int, last: int, since_ms: int) -> int:
        """Binary-search for the first offset stored at or after ``since_ms``. Timestamps increase with offsets."""
        high = last + 1
        while low < high:
            middle = (low + high) // 2
            row = self._connection.execute(_NEAREST, (realm, channel, middle)).fetchone()
            if row is None or row[1] >= since_ms:
                high = middle
            else:
                low = row[0] + 1
        return low


class ReadOp:
    """A read operation. The reactor creates and completes it, and the reader thread executes it."""

    __slots__ = ("_done", "_query", "_result", "_result_for_error")

    def __init__(
        self,
        query: Callable[[SqliteReader], object],
        done: Callable[[Any], None],
        result_for_error: Callable[[RelayError], object],
    ) -> None:
        self._query = query
        self._done = done
        self._result_for_error = result_for_error
        self._result: object = None

    def run(self, reader: SqliteReader) -> None:
        """Run the query. Raises ``sqlite3.Error`` if the file can no longer be trusted."""
        try:
            self._result = self._query(reader)
        except sqlite3.Error as error:
            if not is_busy(error):
                raise
            self.fail(Unavailable("the store's file is locked by another program"))
        except (OverflowError, UnicodeEncodeError) as error:  # such a value cannot have been stored
            self.fail(NotFound(f"invalid query value: {error}"))

    def fail(self, error: RelayError) -> None:
        """Record that the query failed."""
        self._result = self._result_for_error(error)

    def complete(self) -> None:
        """Pass the result to the caller."""
        self._done(self._result)


def _decode_publications(
    channel: int, text: str | None, frames: bytes | None, backwards: bool
) -> Iterator[Publication]:
    """Verify and yield the publications in the result of ``_PAGE``."""
    if not text or frames is None:
        return
    try:
        rows = parse_integer_rows(text, columns=6)
    except ValueError:  # a column has changed its type
        raise ChecksumMismatch(f"a publication of channel {channel}") from None

    start = 0
    for offset, at_ms, expires_ms, size, stored_checksum, more in rows:
        packed = frames[start : start + size]
        start += size
        if not is_intact(stored_checksum, packed, channel + offset + at_ms + expires_ms + more):
            raise ChecksumMismatch(f"publication {offset} of channel {channel}")

        if not more:
            yield Publication(offset, at_ms, expires_ms, packed)
            continue
        numbered = enumerate(unpack(packed, more), offset - more)
        publications = [Publication(number, at_ms, expires_ms, frame) for number, frame in numbered]
        yield from reversed(publications) if backwards else publications
    if start != len(frames):
        raise ChecksumMismatch(f"a publication of channel {channel}")


def _read_with_estimate[Rows: Sequence[Publication] | Sequence[QueueItem]](
    read_up_to: Callable[[int], Rows], limit: int, bytes_max: int, mean_size: int
) -> Rows:
    """Return ``read_up_to(limit)``, but first try the number of rows that will probably fill ``bytes_max``.

    The query measures every row up to its limit, including those that no longer fit into the page.
    """
    estimate = ESTIMATE_MARGIN * bytes_max // max(mean_size, 1) + 1
    if estimate < limit:
        rows = read_up_to(estimate)
        if len(rows) < estimate or sum(len(row.frame) for row in rows) >= bytes_max:
            return rows
    return read_up_to(limit)


def _select_page(
    publications: Iterable[Publication], after: int, before: int, limit: int, bytes_max: int
) -> tuple[Publication, ...]:
    """Select the publications whose offsets lie strictly between ``after`` and ``before``.

    The page ends with the publication that makes it reach ``limit`` publications or ``bytes_max`` bytes.
    """
    page: list[Publication] = []
    size = 0
    for publication in publications:
        if after < publication.offset < before and len(page) < limit and size < bytes_max:
            page.append(publication)
            size += len(publication.frame)
    return tuple(page)


def _decode_queue_items(queue: int, text: str, frames: bytes | None, *, dead: bool) -> list[QueueItem]:
    items = []
    start = 0
    try:
        rows: list[Any] = msgspec.json.decode(text)
        for number, at_ms, due_ms, expires_ms, priority, deliveries, key, size, reason, stored_checksum in rows:
            frame = (frames or b"")[start : start + size]
            if not is_intact(
                stored_checksum, frame, queue + number + at_ms + due_ms + expires_ms + priority + deliveries, key
            ):
                raise ChecksumMismatch(f"message {number} of queue {queue}")
            reason, last_error = (reason, "") if dead else ("", reason)
            items.append(
                QueueItem(number, at_ms, due_ms, expires_ms, priority, deliveries, key, frame, reason, last_error)
            )
            start += size
    except TypeError, ValueError, AttributeError:  # a column has changed its type
        raise ChecksumMismatch(f"a message of queue {queue}") from None
    if start != len(frames or b""):
        raise ChecksumMismatch(f"a message of queue {queue}")
    return items
