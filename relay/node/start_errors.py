"""Keeps the error of a plugin that failed to start, which ends the process, for the process that starts next.

The file is ``start-errors-N.json`` in the data directory, where ``N`` is the number of the worker.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
from twisted.logger import Logger

from relay.hosting.error_log import ErrorEntry, ErrorKind, ErrorLog

log = Logger()


class StartErrorFile:
    """One worker's file in the data directory. It exists from a failed start until the next successful one."""

    def __init__(self, data: Path, worker: int, errors: ErrorLog) -> None:
        self._path = data / f"start-errors-{worker}.json"
        self._errors = errors

    def load(self) -> None:
        """Add the errors of earlier starts to the log."""
        try:
            entries = msgspec.json.decode(self._path.read_bytes(), type=list[ErrorEntry])
        except FileNotFoundError:
            return
        except (OSError, ValueError) as error:
            log.warn("{path} cannot be read, and is ignored: {error}", path=str(self._path), error=str(error))
            return
        for entry in entries:
            self._errors.restore(entry)

    def save(self) -> None:
        """Write the log's start-up errors."""
        entries = [entry for entry in self._errors if entry.kind is ErrorKind.START]
        try:
            self._path.touch(mode=0o600)
            self._path.write_bytes(msgspec.json.encode(entries))
        except OSError as error:
            log.warn("{path} cannot be written: {error}", path=str(self._path), error=str(error))

    def delete(self) -> None:
        """Delete the file, if it exists."""
        try:
            self._path.unlink(missing_ok=True)
        except OSError as error:
            log.warn("{path} cannot be deleted: {error}", path=str(self._path), error=str(error))
