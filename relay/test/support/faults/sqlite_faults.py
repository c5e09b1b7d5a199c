"""Injects errors into the SQLite connections of a store."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Any

from relay.store.sqlite.store import SqliteStore
from relay.test.support.fixtures.stores import InFile
from relay.test.support.models.store_contract import Contract


class Faulty(sqlite3.Connection):
    """A connection of which ``fault`` sees every statement first, and may raise."""

    fault: Callable[[str], None] | None = None

    def execute(self, sql: str, *parameters: Any) -> sqlite3.Cursor:
        """As sqlite3's."""
        fault = Faulty.fault
        if fault is not None:
            fault(sql)
        return super().execute(sql, *parameters)


def error_with(code: int, message: str) -> sqlite3.OperationalError:
    """An error as sqlite3 raises it."""
    error = sqlite3.OperationalError(message)
    error.sqlite_errorcode = code
    return error


def io_error(sql: str) -> None:
    """A commit whose sync fails."""
    if sql == "COMMIT":
        raise error_with(sqlite3.SQLITE_IOERR_FSYNC, "disk I/O error")


class FileCase(Contract, InFile):
    """Stores in files, opened again and again."""

    def restarted(self, store: SqliteStore, **settings: Any) -> SqliteStore:
        """The same file in another store."""
        store.stop()
        return self.opened(**settings)

    def write(self, data: bytes) -> None:
        """Make this the file."""
        Path(self.path).write_bytes(data)

    def faulty(self) -> None:
        """From now on connections have faults."""
        real = sqlite3.connect
        self.patch(sqlite3, "connect", lambda *args, **named: real(*args, factory=Faulty, **named))
        self.addCleanup(setattr, Faulty, "fault", None)
