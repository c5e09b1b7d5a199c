"""Multi-row SQL statements, which minimize the number of SQLite steps.

Python's sqlite3 module releases the GIL during each step of a statement. To get it back, the writer thread has to wait
for the reactor thread. If every row takes a step, a busy reactor therefore makes a commit ten times slower.

To avoid this, queries return all their results in one string, and each write statement handles many rows. A small batch
of rows uses a single statement. A larger batch is split into statements whose row counts are powers of two, up to
``ROWS_MAX``, with one more statement for the remainder::

    17 rows ─▶ one statement with 17 rows
    77 rows ─▶ one statement with 64 rows, one with 13
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from itertools import chain
from typing import Any, Final

ROWS_MAX: Final = 512
"""The maximum number of rows per statement.

Doubling the limit would not be any faster, and would add another large statement that has to be parsed and cached.
"""
EXACT_MAX: Final = 20
"""A batch with at most this many rows is written with a single statement.

Small batches get this treatment because the commits that need low latency are small. The limit is low because the
statement for each row count stays prepared, which costs 1 KB per row plus the values that were last bound to it.
"""
VARIABLES_MAX: Final = 32_766
"""SQLite's default compile-time limit on the variables in a statement."""
INSERT: Final = "INSERT OR ROLLBACK INTO"
"""The start of every INSERT statement.

The writer rolls back the whole transaction after any error. OR ROLLBACK tells SQLite that it will never have to undo
just one statement, so it does not copy each changed page to a statement journal.
"""

# sqlite3 looks for an adapter for every type except int, float, str and bytearray, and a failed lookup costs more than
# the row. This adapter is a no-op: bytes(b) is b.
sqlite3.register_adapter(bytes, bytes)


class BulkStatement:
    """A SQL statement whose ``{rows}`` placeholder expands to ``(?, …), (?, …)``, with ``columns`` values per row."""

    __slots__ = ("_columns", "_power_max", "_sql", "_statements")

    def __init__(self, sql: str, columns: int) -> None:
        assert "{rows}" in sql
        self._sql = sql
        self._columns = columns
        self._power_max = min(ROWS_MAX, VARIABLES_MAX // columns).bit_length() - 1
        self._statements: dict[int, str] = {}

    def run(self, connection: sqlite3.Connection, rows: Sequence[tuple[Any, ...]]) -> None:
        """Execute the statement for all ``rows``, in order."""
        start = 0
        rows_left = len(rows)
        while rows_left:
            count = self._next_row_count(rows_left)
            connection.execute(self._sql_for(count), list(chain.from_iterable(rows[start : start + count])))
            start += count
            rows_left -= count

    def query_items(self, connection: sqlite3.Connection, rows: Sequence[tuple[Any, ...]]) -> list[str]:
        """Run a query that returns one comma-separated string (or '' or NULL), and return all the items."""
        items: list[str] = []
        start = 0
        rows_left = len(rows)
        while rows_left:
            count = self._next_row_count(rows_left)
            parameters = list(chain.from_iterable(rows[start : start + count]))
            text = connection.execute(self._sql_for(count), parameters).fetchone()[0]
            if text:
                items += text.split(",")
            start += count
            rows_left -= count
        return items

    def _next_row_count(self, rows_left: int) -> int:
        """Return how many of the remaining rows to put in the next statement."""
        if rows_left <= EXACT_MAX:
            return rows_left
        power = min(rows_left.bit_length() - 1, self._power_max)
        return 1 << power

    def _sql_for(self, count: int) -> str:
        sql = self._statements.get(count)
        if sql is None:
            row = "(" + ",".join("?" * self._columns) + ")"
            sql = self._statements[count] = self._sql.replace("{rows}", ",".join([row] * count))
        return sql


def parse_integer_rows(text: str | None, *, columns: int) -> list[tuple[int, ...]]:
    """Split the comma-separated integers from ``group_concat`` into rows. Raises ``ValueError`` if malformed."""
    if not text:
        return []
    numbers = map(int, text.split(","))
    # All of zip's arguments are the same iterator, so each row takes the next ``columns`` numbers.
    return list(zip(*[numbers] * columns, strict=True))
