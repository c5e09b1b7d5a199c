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
    """A connection that first passes each statement to ``fault``, which may raise."""

    fault: Callable[[str], None] | None = None

    def execute(self, sql: str, *parameters: Any) -> sqlite3.Cursor:
        fault = Faulty.fault
        if fault is not None:
            fault(sql)
        return super().execute(sql, *parameters)


def error_with(code: int, message: str) -> sqlite3.OperationalError:
    error = sqlite3.OperationalError(message)
    error.sqlite_errorcode = code
    return error


def io_error(sql: str) -> None:
    """Fail a commit as a failed sync does."""
    if sql == "COMMIT":
        raise error_with(sqlite3.SQLITE_IOERR_FSYNC, "disk I/O error")


class FileCase(Contract, InFile):
    def restarted(self, store: SqliteStore, **settings: Any) -> SqliteStore:
        """Stop ``store``, and open its file in a new one."""
        store.stop()
        return self.opened(**settings)

    def write(self, data: bytes) -> None:
        """Replace the contents of the store's file."""
        Path(self.path).write_bytes(data)

    def enable_faults(self) -> None:
        """Make all later connections instances of ``Faulty``."""
        real = sqlite3.connect
        self.patch(sqlite3, "connect", lambda *args, **named: real(*args, factory=Faulty, **named))
        self.addCleanup(setattr, Faulty, "fault", None)
