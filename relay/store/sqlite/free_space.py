"""Enforces ``store.file_bytes_max`` by tracking an estimate of the space left in the database file.

The estimate is the limit minus the pages in use. Writers decrement it, and it is periodically measured again. Pages
freed by trimming and acknowledgements count as free space, although the file does not shrink.

Deleting rows can briefly need extra pages. SQLite's own hard limit, ``max_page_count``, is therefore set higher than
``store.file_bytes_max``, so that acknowledgements and trimming still work while new publications are being rejected.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from relay.interfaces.capacity import Capacity

RESERVE_BYTES: Final = 4_194_304
RESERVE_DIVISOR: Final = 20
"""The divisor in the size of the reserve, which is ``RESERVE_BYTES + file_bytes_max // RESERVE_SHARE``.

The reserve is the amount by which SQLite's hard limit exceeds the configured limit. It is for operations that free
space.
"""
MEASURE_EVERY: Final = 64
"""Number of transactions between measurements."""
NEARLY_FULL_BYTES: Final = 16_777_216
"""Below this many free bytes, the free space is measured in every transaction."""


class FreeSpace:
    """Tracks how much more data the file can accept.

    Attributes:
        bytes: The estimated free space.
        disk_full_error: The error message with which all new data is rejected while the disk is full, or "".
    """

    def __init__(self, connection: sqlite3.Connection, file_bytes_max: int) -> None:
        self._connection = connection
        self._file_bytes_max = file_bytes_max
        self._page_bytes: int = connection.execute("PRAGMA page_size").fetchone()[0]
        self._transactions_since_measured = 0
        self.bytes = 0
        self.disk_full_error = ""

        page_max = (file_bytes_max + file_bytes_max // RESERVE_DIVISOR + RESERVE_BYTES) // self._page_bytes
        connection.execute(f"PRAGMA max_page_count = {page_max}")
        self.measure()

    @property
    def used_bytes(self) -> int:
        """The total size of the pages in use."""
        execute = self._connection.execute
        pages: int = execute("PRAGMA page_count").fetchone()[0]
        free_pages: int = execute("PRAGMA freelist_count").fetchone()[0]
        return (pages - free_pages) * self._page_bytes

    def capacity(self) -> Capacity:
        """Describe the use of the file. This reads only the estimate, so any thread may call it."""
        remedy = "raise store.file_bytes_max, or set store.realm_bytes_max"
        return Capacity("store's file", self._file_bytes_max - self.bytes, self._file_bytes_max, remedy)

    def measure(self) -> None:
        """Measure the free space again."""
        self.bytes = self._file_bytes_max - self.used_bytes
        self._transactions_since_measured = 0

    def begin_transaction(self, refusing: str = "") -> None:
        """Start a transaction. If ``refusing`` is not empty, reject all new data with that error message."""
        self.disk_full_error = refusing
        if refusing:
            self.bytes = 0
            return

        self._transactions_since_measured += 1
        if self._transactions_since_measured >= MEASURE_EVERY or self.bytes < NEARLY_FULL_BYTES:
            self.measure()

    def refusal_for(self, size: int) -> str:
        """Return an error message if ``size`` more bytes do not fit, otherwise ""."""
        if self.disk_full_error:
            return self.disk_full_error
        if self.bytes < size:
            return f"the store is full: it is at its limit of {self._file_bytes_max} bytes (store.file_bytes_max)"
        return ""
