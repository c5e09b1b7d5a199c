"""A file store whose directory several workers or nodes use at once.

The metadata on disk is authoritative, and is read again before every operation on a file. Each process also has an
index in memory, for lists and quotas. Processes notify each other of changes to it, and scan the directory at intervals
for the changes that they have missed.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import msgspec

from relay import errors
from relay.config.file_store import FileStore
from relay.core.internode.interfaces import PeerRequests
from relay.nat.files.partial_file import translate_disk_errors
from relay.nat.files.store import DELETED, FileMetadata, FileRepository, InThread, StoredFile, decode_metadata
from relay.util.atomic_write import TEMPORARY_SUFFIX

FileId = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{16}$")]

FILE_CHANGED: Final = "files.changed"
SCAN_S: Final = 10.0
ABANDONED_S: Final = 3600.0
"""A temporary file of this age is no longer being written by any process."""


class SharedFileRepository(FileRepository):
    """Stores files in a directory that the processes behind ``requests`` also use."""

    def __init__(
        self,
        config: FileStore,
        directory: Path,
        in_thread: InThread,
        unix_time: Callable[[], float],
        arrived: Callable[[FileMetadata], object],
        requests: PeerRequests,
    ) -> None:
        super().__init__(config, directory, in_thread, unix_time, arrived)
        self._requests = requests
        self._next_scan_at = 0.0
        requests.register(FILE_CHANGED, FileId, self._refresh)

    async def sweep(self) -> None:
        """Update the index if a scan is due, then delete expired files and close idle ones."""
        if self._unix_time() >= self._next_scan_at:
            self._next_scan_at = self._unix_time() + SCAN_S
            on_disk: set[str] = await self._in_thread(self._list_ids)
            unfinished = {file_id for file_id, stored in self.files.items() if not stored.record.whole}
            for file_id in on_disk.symmetric_difference(self.files) | unfinished:
                await self._refresh(file_id)
        await super().sweep()

    async def _metadata_changed(self, stored: StoredFile) -> None:
        await self._requests.call_each(self._requests.peers(), FILE_CHANGED, stored.record.id, None)

    async def _refresh(self, file_id: str) -> None:
        """Make the index agree with the disk about one file."""
        if file_id not in self.files:
            record = await self._in_thread(partial(self._read_metadata, file_id))
            if record is None:
                return
            self.files.setdefault(file_id, StoredFile(record))
        with suppress(errors.NotFound):  # ``_run_locked`` has removed it from the index.
            await self._run_locked(self.files[file_id], lambda: None)

    async def _expire(self, stored: StoredFile) -> None:
        await self._refresh(stored.record.id)  # The upload may have continued in another process.
        if stored.record.expires_at <= self._unix_time():
            with suppress(errors.NotFound):  # All processes try to delete it.
                await self.remove(stored)

    async def _run_locked[T](self, stored: StoredFile, function: Callable[[], T]) -> T:
        def run() -> T:
            if stored.is_on_disk:
                self._reconcile(stored)
            return function()

        try:
            return await super()._run_locked(stored, run)
        finally:
            if stored.removed:
                self.files.pop(stored.record.id, None)
            if stored.removed or stored.record.whole:
                self._open_uploads.discard(stored)

    # --- blocking I/O -----------------------------------------------------------------------------------------------

    def _reconcile(self, stored: StoredFile) -> None:
        """Adopt the changes of other processes. Raises ``NotFound`` if the file has been removed."""
        record = stored.record
        saved = self._read_metadata(record.id)
        has_changed = saved is None or _progress_of(saved) != _progress_of(record)
        if has_changed and stored.partial_file is not None:
            stored.partial_file.close()
            stored.partial_file = None
        if saved is None:
            stored.removed = True
            raise errors.NotFound(DELETED)

        record.offset = saved.offset
        record.size = saved.size
        record.length_state = saved.length_state
        record.root = saved.root
        record.whole = saved.whole
        if saved.whole or saved.expires_at > record.expires_at:
            record.expires_at = saved.expires_at
        elif record.expires_at - saved.expires_at > self.config.unfinished_s / 10:
            self._save_metadata(record)  # Otherwise another process would expire an upload that is making progress.

    def _read_metadata(self, file_id: str) -> FileMetadata | None:
        with translate_disk_errors():
            try:
                return decode_metadata((self._directory / f"{file_id}.json").read_bytes())
            except FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError:  # ``load`` reports damaged metadata.
                return None

    def _list_ids(self) -> set[str]:
        with translate_disk_errors():
            return {path.stem for path in self._directory.glob("*.json")}

    def _remove_temporary_files(self) -> None:
        for path in self._directory.glob(f"*{TEMPORARY_SUFFIX}"):
            with suppress(FileNotFoundError):
                if path.stat().st_mtime < self._unix_time() - ABANDONED_S:
                    path.unlink()


def _progress_of(record: FileMetadata) -> tuple[object, ...]:
    """Return the fields whose change by another process makes this process's open file out of date."""
    return record.offset, record.length_state, record.whole
