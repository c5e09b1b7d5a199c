"""Saves the charts' archive in the data directory, so that a node has its past again after a restart.

The file is a sequence of records, each a length and a list of chunks in MessagePack. New rows are appended, and the
file is rewritten from time to time to drop the old ones. Nothing else depends on it, so appends are not synced.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.logger import Logger

from relay.admin.monitoring.chart_archive import ChartArchive, Chunk, Cursors
from relay.util.atomic_write import atomic_write

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Future

log = Logger()

FILE_NAME: Final = "charts.bin"
HEADER: Final = b"relay charts 1\n"
LENGTH_BYTES: Final = 4
SAVE_EVERY_TICKS: Final = 5
REWRITE_EVERY_TICKS: Final = 600


class ChartFile:
    """Reads and writes the file in ``directory``. It writes in a thread, so that a slow disk stalls nothing."""

    def __init__(self, directory: Path) -> None:
        self._path = directory.absolute() / FILE_NAME
        self._writer = ThreadPoolExecutor(1, "relay-charts")
        self._write: Future[None] | None = None
        self._saved: Cursors | None = None  # None if the file cannot be appended to, because its end is unknown
        self._is_failing = False  # A directory that stays read-only causes only one warning.
        self._ticks = 0
        self._rewrite_at_tick = 0

    def load(self, archive: ChartArchive) -> None:
        """Add the saved rows to ``archive``, up to the first record that a crash has damaged."""
        try:
            content = self._path.read_bytes()
        except FileNotFoundError:
            return
        except OSError as error:
            log.warn("the charts start empty, because {path} cannot be read: {error}", path=self._path, error=error)
            return

        position = len(HEADER) if content.startswith(HEADER) else len(content)
        while position < len(content):
            start = position + LENGTH_BYTES
            position = start + int.from_bytes(content[position:start])
            try:
                archive.add(msgspec.msgpack.decode(content[start:position], type=list[Chunk]))
            except msgspec.DecodeError, UnicodeDecodeError:
                return

    def tick(self, archive: ChartArchive) -> None:
        """Save the new rows every few seconds, unless the previous write is still under way."""
        self._ticks += 1
        if self._ticks % SAVE_EVERY_TICKS == 0 and (self._write is None or self._write.done()):
            self._finish_write()
            self._start_write(archive)

    def close(self, archive: ChartArchive) -> None:
        """Save the last rows, and wait until they have been written."""
        self._finish_write()
        if archive.seconds.runs:
            self._start_write(archive)
            self._finish_write()
        self._writer.shutdown()

    def _start_write(self, archive: ChartArchive) -> None:
        if self._ticks >= self._rewrite_at_tick:
            self._rewrite_at_tick = self._ticks + REWRITE_EVERY_TICKS
            write = partial(atomic_write, self._path, HEADER + _record(archive.read_after({})))
        elif self._saved is not None:
            write = partial(self._append, _record(archive.read_after(self._saved)))
        else:
            return
        self._saved = archive.cursors()

        try:
            self._write = self._writer.submit(write)
        except RuntimeError:
            # Python closes all executors when its main thread ends, but an embedded node can run on in another one.
            self._wait_for(write)

    def _append(self, record: bytes) -> None:
        with self._path.open("ab") as file:
            file.write(record)

    def _finish_write(self) -> None:
        write = self._write
        self._write = None
        if write is not None:
            self._wait_for(write.result)

    def _wait_for(self, write: Callable[[], None]) -> None:
        try:
            write()
        except OSError as error:
            self._saved = None
            if not self._is_failing:
                log.warn("the charts cannot be saved, so a restart may lose their past: {error}", error=str(error))
            self._is_failing = True
        else:
            self._is_failing = False


def _record(chunks: list[Chunk]) -> bytes:
    content = msgspec.msgpack.encode(chunks)
    return len(content).to_bytes(LENGTH_BYTES) + content
