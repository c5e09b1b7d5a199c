"""The table ``last_errors``, which says why each waiting message last failed.

The table is outside the schema's version. A trigger deletes an error together with its message.
"""

from __future__ import annotations

import sqlite3
from typing import Final

TABLE: Final = "last_errors"
OF_MESSAGE: Final = f"ifnull((SELECT reason FROM {TABLE} WHERE message = m.id), '')"
"""An SQL expression for the last error of the row ``m`` of ``messages``."""

_STATEMENTS: Final = (
    f"CREATE TABLE IF NOT EXISTS {TABLE} (message INTEGER PRIMARY KEY, reason TEXT NOT NULL)",
    "CREATE TRIGGER IF NOT EXISTS forget_last_error AFTER DELETE ON messages"
    f" BEGIN DELETE FROM {TABLE} WHERE message = old.id; END",
)


def create_table(connection: sqlite3.Connection) -> None:
    """Create the table, unless the file has it already."""
    with connection:
        connection.execute("BEGIN")
        for statement in _STATEMENTS:
            connection.execute(statement)


def has_table(connection: sqlite3.Connection) -> bool:
    """Return whether a file has the table. Stored by relay 0.5: a file without it."""
    return connection.execute("SELECT 1 FROM sqlite_master WHERE name = ?", (TABLE,)).fetchone() is not None
