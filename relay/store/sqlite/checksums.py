"""Checksums of stored messages. SQLite has none of its own, and returns whatever the disk holds.

Every row with a message has a ``checksum`` column::

    checksum = (CRC-32C of the message + its numeric columns + CRC-32C of its text column) mod (2^31 - 1)

The numeric columns are added, not hashed. That keeps the write path cheap, and lets SQL adjust the checksum when it
changes a column, without reading the message (see ``adjusted_checksum_sql``). Flipping a bit in a numeric column
changes the sum by a power of two. No power of two is a multiple of the modulus, so the checksum changes too.

Rows that were written before schema version 5 have the checksum ``MISSING``, until ``ChecksumBackfill`` reaches them.

The backfill covers up to 2,000 rows or 4 MiB per ``store.trim_interval_s``.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import msgspec
from crc32c import crc32c

from relay.store.sqlite.bulk_statements import BulkStatement

MODULUS: Final = (1 << 31) - 1
MISSING: Final = -1
INVALID: Final = -2
"""Stands in for the checksum of a row whose message is no longer a blob, or one of whose numbers has become one."""
PAGE_ROWS: Final = 2000
"""The maximum number of rows that ``scan_page`` reads at a time."""
PAGE_BYTES: Final = 4 << 20
"""The approximate maximum size of the messages that ``scan_page`` reads at a time."""
BACKFILL: Final = "unsummed."
"""The prefix of the rows in the ``counters`` table that mark unfinished backfills.

For example, ``unsummed.messages`` exists while some rows of ``messages`` may still lack a checksum.
"""


class ChecksumMismatch(sqlite3.DatabaseError):
    """A stored message differs from what was written."""

    def __init__(self, description: str) -> None:
        super().__init__(f"{description} fails its checksum")


OnDamage = Callable[[sqlite3.Error], None]
"""Called when a read meets a damaged row. If it returns, the read continues without the row."""


def raise_damage(error: sqlite3.Error) -> None:
    """Fail the read that met a damaged row. Replicas do this, because another node has an intact copy."""
    raise error


class CheckedTable(NamedTuple):
    """The columns of a table that its checksums cover. ``text`` is an SQL expression."""

    name: str
    key: tuple[str, ...]
    numbers: str
    text: str = "''"
    message: str = "frame"


_MESSAGE_NUMBERS: Final = "queue, number, at_ms, due_ms, expires_ms, priority, deliveries"
TABLES: Final = (
    CheckedTable("publications", ("id",), "channel, offset, at_ms, expires_ms, more"),
    CheckedTable("retained", ("realm", "channel"), "channel, offset, at_ms, expires_ms"),
    CheckedTable("messages", ("id",), _MESSAGE_NUMBERS, "ordering_key"),
    CheckedTable("dead", ("id",), _MESSAGE_NUMBERS, "ordering_key"),
    CheckedTable("last_values", ("realm", "channel"), "at_ms, expires_ms", "channel"),
    CheckedTable("session_parts", ("session", "part"), "session", "part", "value"),
    CheckedTable("session_frames", ("id",), "id"),
)


class ScannedRow(NamedTuple):
    """A row's primary key, its stored checksum, and the checksum of its present contents."""

    key: list[Any]
    stored: int
    actual: int


def checksum(message: bytes, numbers: int, text: str = "") -> int:
    """Return the checksum of a row. ``numbers`` is the sum of its numeric columns."""
    if text:
        numbers += crc32c(text.encode())
    return (int(crc32c(message)) + numbers) % MODULUS


def is_intact(stored: object, message: object, numbers: int, text: str = "") -> bool:
    """Return whether a row that was read matches its ``stored`` checksum, or has none yet."""
    return stored == MISSING or (isinstance(message, bytes) and stored == checksum(message, numbers, text))


def is_row_intact(stored: object, message: object, numbers: Sequence[Any], text: object = "") -> bool:
    """Return whether a row matches its checksum, allowing for damage that has changed the type of a column."""
    if not isinstance(text, str) or not all(isinstance(number, int) for number in numbers):
        return False
    return is_intact(stored, message, sum(numbers), text)


def adjusted_checksum_sql(stored: str, before: Sequence[str], after: Sequence[str]) -> str:
    """Return an SQL expression for a row's new checksum when some of its numeric columns change.

    ``stored`` is the column with the old checksum. ``before`` and ``after`` are SQL expressions for the old and new
    values.
    """
    subtractions = "".join(f" - {value} % {MODULUS}" for value in before)
    additions = "".join(f" + {value} % {MODULUS}" for value in after)
    total = f"(({stored}{subtractions}{additions}) % {MODULUS} + {MODULUS}) % {MODULUS}"
    return f"CASE {stored} WHEN {MISSING} THEN {MISSING} ELSE {total} END"


def scan_page(connection: sqlite3.Connection, table: CheckedTable, after: Sequence[Any]) -> list[ScannedRow]:
    """Read the next page of rows whose primary key is greater than ``after``.

    Pass an empty ``after`` to start at the beginning. The result is [] at the end of the table.

    The query returns a single row, so that it takes the GIL only once (see ``bulk_statements``).
    """
    key = ", ".join(table.key)
    message = table.message
    where = f"WHERE ({key}) > ({', '.join('?' * len(after))})" if after else ""
    # Since SQLite 3.45, ``json_array`` can take a blob for a number in JSONB, instead of failing.
    numbers_are_no_blobs = "".join(f" AND typeof({column}) <> 'blob'" for column in table.numbers.split(", "))
    stored_sql = f"iif(typeof({message}) = 'blob'{numbers_are_no_blobs}, checksum, {INVALID})"
    columns_json, messages = connection.execute(
        f"SELECT json_group_array(json_array(json_array({key}), {stored_sql}, length(CAST({message} AS BLOB)),"
        f" {table.text}, {table.numbers})), CAST(group_concat({message}, '') AS BLOB) FROM (SELECT t.* FROM (SELECT *,"
        f" sum(size) OVER (ORDER BY {key} ROWS UNBOUNDED PRECEDING) - size AS before FROM (SELECT {key},"
        f" length({message}) AS size FROM {table.name} {where} ORDER BY {key} LIMIT {PAGE_ROWS})) w"
        f" CROSS JOIN {table.name} t USING ({key}) WHERE before < {PAGE_BYTES} ORDER BY {key})",
        after,
    ).fetchone()

    rows = []
    start = 0
    try:
        for row_key, stored, size, name, *numbers in msgspec.json.decode(columns_json):
            message_bytes = (messages or b"")[start : start + size]
            rows.append(ScannedRow(row_key, stored, checksum(message_bytes, sum(numbers), name)))
            start += size
        if after and rows and rows[-1].key <= list(after):
            raise ValueError("the keys are out of order")
    except (TypeError, ValueError, AttributeError) as error:
        raise sqlite3.DatabaseError(f"table {table.name} has a malformed row: {error}") from None
    return rows


def find_mismatches(connection: sqlite3.Connection) -> Iterator[tuple[CheckedTable, list[Any]]]:
    """Yield the table and key of every row that fails its checksum. Raises ``sqlite3.Error``."""
    for table in TABLES:
        after: Sequence[Any] = ()
        while rows := scan_page(connection, table, after):
            yield from ((table, row.key) for row in rows if row.stored not in (row.actual, MISSING))
            after = rows[-1].key


class ChecksumBackfill:
    """Adds the missing checksums after a migration, a page at a time, so that start-up need not wait for them."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._after: Sequence[Any] = ()  # the position in a table whose key does not fit in a counter
        self._finished = False

    def step(self) -> bool:
        """Process the next page, in the caller's transaction. Return False if there was none."""
        if self._finished:
            return False

        execute = self._connection.execute
        for table in TABLES:
            counter = (BACKFILL + table.name,)
            position = execute("SELECT value FROM counters WHERE name = ?", counter).fetchone()
            if position is None:
                continue

            has_integer_key = table.key == ("id",)
            rows = scan_page(self._connection, table, position if has_integer_key else self._after)
            if not rows:
                self._after = ()
                execute("DELETE FROM counters WHERE name = ?", counter)
                continue

            keys_match = " AND ".join(f"{table.name}.{column} = w.{column}" for column in table.key)
            update = BulkStatement(
                f"WITH w ({', '.join(table.key)}, actual) AS (VALUES {{rows}})"
                f" UPDATE {table.name} SET checksum = w.actual FROM w WHERE {keys_match}",
                len(table.key) + 1,
            )
            update.run(self._connection, [(*row.key, row.actual) for row in rows if row.stored == MISSING])

            if has_integer_key:
                execute("UPDATE counters SET value = ? WHERE name = ?", (*rows[-1].key, *counter))
            else:
                self._after = rows[-1].key
            return True

        self._finished = True
        return False
