"""The node's file store for offline users, with access control, quotas and expiry.

A file's content is stored under its ID, in ``PartialFile`` format. Its metadata is stored in ``ID.json``, which is
written first and deleted last. Disk operations run in a thread. The operations on any one file run in the order in
which they were requested. A file's full size counts against the quotas as soon as its upload starts.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

import attrs
import msgspec
from twisted.internet.defer import Deferred, DeferredLock
from twisted.logger import Logger

from relay import errors
from relay.config.file_store import FileStore
from relay.core.authorization import require
from relay.core.identity import Identity
from relay.nat.files.partial_file import PartialFile, check_free_space, open_regular_file, translate_disk_errors
from relay.util.atomic_write import TEMPORARY_SUFFIX, atomic_write
from relay.wire.files import StoredFileInfo, check_file_name

log = Logger(namespace="relay.files")

T = TypeVar("T")

PATH: Final = "/files"
IDLE_S: Final = 60.0
"""An unfinished file is closed after this long without a write."""
LIST_MAX: Final = 1000
DELETED: Final = "the file was deleted meanwhile"
ALREADY_COMPLETE: Final = "the file is already complete"

InThread = Callable[[Callable[[], Any]], Deferred[Any]]


class FileMetadata(msgspec.Struct):
    """The persistent metadata of a stored file.

    Attributes:
        key: A secret that allows anyone who has it to download the file.
        root: The hash of the file's chunk hashes. For an HTTP upload it is '' until the file is complete.
        expires_at: The expiry, as Unix time.
        offset: The number of bytes of an HTTP upload that are synced to disk.
        whole: Whether the file is complete.
        tus_metadata: The ``Upload-Metadata`` header of an HTTP upload.
    """

    id: str
    key: str
    realm: str
    sender: str
    to: str
    name: str
    size: int
    root: str
    keep_s: float
    expires_at: float
    offset: int = 0
    whole: bool = False
    tus_metadata: str = ""

    def info(self) -> StoredFileInfo:
        """Return the description that the sender and recipient see."""
        path = f"{PATH}/{self.id}?key={self.key}"
        return StoredFileInfo(
            self.id, self.name, self.size, self.root, self.sender, self.to, int(self.expires_at * 1000), path
        )


@attrs.define(eq=False)
class StoredFile:
    """The runtime state of a stored file.

    ``lock`` serializes access to the partial file ``part``. ``used_at`` is None until the first write.
    """

    record: FileMetadata
    lock: DeferredLock = attrs.field(factory=DeferredLock)
    partial_file: PartialFile | None = None
    used_at: float | None = None
    removed: bool = False
    is_on_disk: bool = True


class FileRepository:
    """Stores files in a directory.

    It calls ``arrived(record)`` for each file whose upload completes. Methods raise ``RelayError``.
    """

    def __init__(
        self,
        config: FileStore,
        directory: Path,
        in_thread: InThread,
        unix_time: Callable[[], float],
        arrived: Callable[[FileMetadata], object],
    ) -> None:
        self.config = config
        self.files: dict[str, StoredFile] = {}
        self._directory = directory
        self._in_thread = in_thread
        self._unix_time = unix_time
        self._on_complete = arrived
        self._open_uploads: set[StoredFile] = set()

    def load(self) -> None:
        """Load the metadata of the files in the directory. Raises ``OSError``."""
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._remove_temporary_files()
        for path in self._directory.glob("*.json"):
            try:
                self.files[path.stem] = StoredFile(msgspec.json.decode(path.read_bytes(), type=FileMetadata))
            except FileNotFoundError:
                continue  # Another process has just removed it.
            except msgspec.DecodeError as error:
                log.error("{path} cannot be read, so its file is not served: {error}", path=str(path), error=str(error))

    def _remove_temporary_files(self) -> None:
        for path in self._directory.glob(f"*{TEMPORARY_SUFFIX}"):
            path.unlink()

    async def _metadata_changed(self, stored: StoredFile) -> None:
        """Called when a file has been created, completed or removed."""

    async def start_upload(
        self, identity: Identity, to: str, name: str, size: int, root: str, keep_s: float, tus_metadata: str = ""
    ) -> StoredFile:
        """Start an upload.

        If the file's hash (``root``) is given and ``identity`` has already offered the same file, return the existing
        upload instead.
        """
        check_file_name(name)
        if not to:
            raise errors.BadBody("a stored file needs a recipient; set `to`")
        require(identity.permissions, "push", "user", to)

        sender_files = [
            stored
            for stored in self.files.values()
            if (stored.record.realm, stored.record.sender) == (identity.realm, identity.user)
        ]
        for stored in sender_files:
            record = stored.record
            if root and (record.to, record.name, record.size, record.root) == (to, name, size, root):
                return stored
        self._check_quotas(sender_files, size)

        config = self.config
        id_ = os.urandom(8).hex()
        keep_s = min(keep_s or config.keep_s_max, config.keep_s_max)
        expires_at = self._unix_time() + config.unfinished_s
        record = FileMetadata(
            id=id_,
            key=os.urandom(16).hex(),
            realm=identity.realm,
            sender=identity.user,
            to=to,
            name=name,
            size=size,
            root=root,
            keep_s=keep_s,
            expires_at=expires_at,
            tus_metadata=tus_metadata,
        )
        stored = self.files[id_] = StoredFile(record, is_on_disk=False)
        reserved_bytes = sum(
            upload.record.size - (upload.partial_file.verified_bytes if upload.partial_file else 0)
            for upload in self._open_uploads
        )

        def create() -> None:
            check_free_space(self._directory, size + reserved_bytes + config.free_bytes_min)
            self._save_metadata(stored.record)
            stored.is_on_disk = True

        try:
            await self._run_locked(stored, create)
        except errors.RelayError:
            self.files.pop(id_, None)
            raise
        await self._metadata_changed(stored)
        return stored

    def find(self, identity: Identity, id_: str, sending: bool = False) -> StoredFile:
        """Return the complete file with the ID ``id_``, provided that ``identity`` is its sender or recipient.

        If ``sending`` is true, the file must have been sent by ``identity``, and it may be incomplete.
        """
        stored = self.files.get(id_)
        if stored is not None and stored.record.realm == identity.realm:
            record = stored.record
            if sending:
                has_access = identity.user == record.sender
            else:
                has_access = record.whole and identity.user in (record.sender, record.to)
            if has_access:
                return stored
        raise errors.NotFound(f"there is no stored file {id_!r} for this user; it may have expired")

    def list_for_recipient(self, identity: Identity) -> list[StoredFileInfo]:
        """List the complete files addressed to ``identity``, in order of expiry."""
        records = []
        for stored in self.files.values():
            record = stored.record
            if record.whole and record.realm == identity.realm and record.to == identity.user:
                records.append(record)
        records.sort(key=lambda record: record.expires_at)
        return [record.info() for record in records[:LIST_MAX]]

    async def write(self, stored: StoredFile, work: Callable[[PartialFile], T]) -> T:
        """Run ``work`` on an unfinished file in a thread, once the earlier operations on that file have completed."""
        # Deleted and complete files must not occupy the slots that ``uploads_max`` limits.
        if stored.record.id not in self.files:
            raise errors.NotFound(DELETED)
        if stored.record.whole:
            raise errors.Conflict(ALREADY_COMPLETE, temporary=True)
        if stored not in self._open_uploads and len(self._open_uploads) >= self.config.uploads_max:
            text = f"{len(self._open_uploads)} files are arriving, the node's limit (files.uploads_max)"
            raise errors.LimitExceeded(text, temporary=True)

        self._open_uploads.add(stored)
        stored.used_at = self._unix_time()
        record = stored.record
        if not record.whole:
            record.expires_at = stored.used_at + self.config.unfinished_s

        def run() -> T:
            if record.whole:
                raise errors.Conflict(ALREADY_COMPLETE, temporary=True)
            if stored.partial_file is None:
                stored.partial_file = PartialFile(self._directory / record.id, record.size)
                if not record.root:
                    stored.partial_file.resume_at(record.offset)
            return work(stored.partial_file)

        return await self._run_locked(stored, run)

    async def sync_upload(self, stored: StoredFile) -> int:
        """Sync an HTTP upload to disk and return its offset."""

        def save(part: PartialFile) -> int:
            part.sync()
            stored.record.offset = part.offset
            self._save_metadata(stored.record)
            return part.offset

        return await self.write(stored, save)

    async def finish_upload(self, stored: StoredFile) -> None:
        """Verify a fully received file and make it available to its recipient."""
        record = stored.record

        def seal(part: PartialFile) -> None:
            root = part.verify_and_sync(record.root)
            expires_at = self._unix_time() + record.keep_s
            self._save_metadata(msgspec.structs.replace(record, root=root, whole=True, expires_at=expires_at))
            record.root = root
            record.expires_at = expires_at
            record.whole = True

        if record.whole:
            return
        try:
            await self.write(stored, seal)
        except errors.Refused as error:
            # Running out of descriptors is temporary. After any other failure the content cannot be trusted.
            if getattr(error.__cause__, "errno", 0) not in (errno.EMFILE, errno.ENFILE):
                await self.remove(stored)
            raise

        await self._close(stored)
        await self._metadata_changed(stored)
        self._on_complete(record)

    async def read(self, stored: StoredFile, offset: int, size: int) -> bytes:
        """Read bytes from a complete file, or from the chunk hashes that are stored after its content."""

        def read() -> bytes:
            with translate_disk_errors():
                descriptor = open_regular_file(self._directory / stored.record.id, os.O_RDONLY)
                try:
                    return os.pread(descriptor, size, offset)
                finally:
                    os.close(descriptor)

        return await self._run_locked(stored, read)

    async def remove(self, stored: StoredFile) -> None:
        """Delete a file and its metadata."""
        if self.files.pop(stored.record.id, None) is None:
            return
        self._open_uploads.discard(stored)

        def delete() -> None:
            stored.removed = True
            if stored.partial_file is not None:
                stored.partial_file.close()
            with translate_disk_errors():
                (self._directory / stored.record.id).unlink(missing_ok=True)
                (self._directory / f"{stored.record.id}.json").unlink(missing_ok=True)

        await self._run_locked(stored, delete)
        await self._metadata_changed(stored)

    async def sweep(self) -> None:
        """Delete expired files and close idle ones."""
        now = self._unix_time()
        expired = [stored for stored in self.files.values() if stored.record.expires_at <= now]
        for stored in expired:
            await self._expire(stored)

        idle = [stored for stored in self._open_uploads if (stored.used_at or 0) + IDLE_S <= now]
        for stored in idle:
            await self._close(stored)

    async def _expire(self, stored: StoredFile) -> None:
        await self.remove(stored)

    def _check_quotas(self, sender_files: list[StoredFile], size: int) -> None:
        config = self.config
        all_files = self.files.values()
        sender_bytes = sum(stored.record.size for stored in sender_files)
        limits = (
            (len(sender_files) + 1, config.user_files_max, "files of one sender", "user_files_max"),
            (sender_bytes + size, config.user_bytes_max, "bytes of one sender", "user_bytes_max"),
            (len(all_files) + 1, config.files_max, "files", "files_max"),
            (sum(stored.record.size for stored in all_files) + size, config.bytes_max, "bytes", "bytes_max"),
        )
        for needed, limit, description, setting in limits:
            if needed > limit:
                raise errors.LimitExceeded(
                    f"the node stores at most {limit} {description} (files.{setting})", temporary=False
                )

    async def _close(self, stored: StoredFile) -> None:
        self._open_uploads.discard(stored)

        def close() -> None:
            part, stored.partial_file = stored.partial_file, None
            if part is not None:
                part.close()
                if not stored.record.whole:
                    self._save_metadata(stored.record)

        if stored.record.id in self.files:
            await self._run_locked(stored, close)

    async def _run_locked(self, stored: StoredFile, function: Callable[[], T]) -> T:
        def run() -> T:
            if stored.removed:
                raise errors.NotFound(DELETED)
            return function()

        # Cancelling the caller must not release the lock while the thread is still using the file.
        result: Deferred[T] = Deferred()
        stored.lock.run(self._in_thread, run).chainDeferred(result)
        return await result

    def _save_metadata(self, record: FileMetadata) -> None:
        with translate_disk_errors():
            atomic_write(self._directory / f"{record.id}.json", msgspec.json.encode(record))
