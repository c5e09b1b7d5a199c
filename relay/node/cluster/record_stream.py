"""Reads records from snapshots of SQLite files, as the bytes that they have in a cluster's backup."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import ExitStack
from threading import Lock

from relay import errors
from relay.interfaces.backup_records import Record
from relay.store.backup_file import encode_record
from relay.store.sqlite.checkpoint import wal_size


class RecordStream:
    """Encodes ``records``, which come from the files at ``paths``. Its methods block, and may run in any thread.

    Args:
        resources: What to release on ``close``.
        log_bytes_max: The limit for the files' write-ahead logs, which grow for as long as the snapshots are open.
    """

    def __init__(
        self, records: Generator[Record], resources: ExitStack, paths: Sequence[str], log_bytes_max: int
    ) -> None:
        self._records = records
        self._resources = resources
        self._paths = paths
        self._log_bytes_max = log_bytes_max
        self._buffer = bytearray()
        self._is_closed = False
        self._lock = Lock()

    def read(self, size: int) -> bytes:
        """Check the size of the logs, and return the next ``size`` bytes, or fewer at the end."""
        with self._lock:
            if self._is_closed:
                raise errors.NotFound("the backup has been cancelled; start it again")
            if sum(map(wal_size, self._paths)) > self._log_bytes_max:
                raise errors.LimitExceeded(
                    f"the node's SQLite logs have grown beyond {self._log_bytes_max} bytes during the backup; write "
                    "it to a faster disk, or raise --log-bytes-max"
                )

            while len(self._buffer) < size:
                record = next(self._records, None)
                if record is None:
                    break
                self._buffer += encode_record(record)

            data = bytes(self._buffer[:size])
            del self._buffer[:size]
            return data

    def close(self) -> None:
        """Release the snapshots."""
        with self._lock:
            self._is_closed = True
            self._records.close()
            self._resources.close()
