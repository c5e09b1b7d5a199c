"""The node's file store for offline users, with access control, quotas and expiry.

A file's content is stored under its ID, in ``PartialFile`` format. Its metadata is stored in ``ID.json``, which is
written first and deleted last. Disk operations run in a thread. The operations on any one file run in the order in
which they were requested. A file's full size counts against the quotas as soon as its upload starts.

An HTTP upload may defer its length. It is then a ``GrowingFile``, and its ``size`` is the space reserved so far. Space
is reserved before it is written, on disk too, so the quotas also hold after a crash.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any, Final, Literal

import attrs
import msgspec
from twisted.internet.defer import Deferred, DeferredLock
from twisted.logger import Logger

from relay import errors
from relay.config.file_store import FileStore
from relay.core.authorization import require
from relay.core.identity import Identity
from relay.nat.files.growing_file import GrowingFile
from relay.nat.files.partial_file import PartialFile, check_free_space, open_regular_file, translate_disk_errors
from relay.util import platforms
from relay.util.atomic_write import TEMPORARY_SUFFIX, atomic_write
from relay.wire.files import StoredFileInfo, check_file_name

log = Logger()


PATH: Final = "/files"
IDLE_S: Final = 60.0
"""An unfinished file is closed after this long without a write."""
LIST_MAX: Final = 1000
DELETED: Final = "the file was deleted meanwhile"
ALREADY_COMPLETE: Final = "the file is already complete"

InThread = Callable[[Callable[[], Any]], Deferred[Any]]
OpenUpload = PartialFile | GrowingFile


class FileMetadata(msgspec.Struct):
    """The persistent metadata of a stored file.

    Attributes:
        key: A secret that allows anyone who has it to download the file.
        root: The hash of the file's chunk hashes. For an HTTP upload it is '' until the file is complete.
        expires_at: The expiry, as Unix time.
        offset: The number of bytes of an HTTP upload that are synced to disk.
        whole: Whether the file is complete.
        tus_metadata: The ``Upload-Metadata`` header of an HTTP upload.
        length_state: Whether ``size`` was declared when the upload started, is still deferred, or was declared later.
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
    length_state: Literal["declared", "deferred", "declared_later"] = "declared"

    @property
    def is_length_deferred(self) -> bool:
        """Whether ``size`` is only the space reserved so far."""
        return self.length_state == "deferred"

    def info(self) -> StoredFileInfo:
        """Return the description that the sender and recipient see."""
        path = f"{PATH}/{self.id}?key={self.key}"
        return StoredFileInfo(
            self.id, self.name, self.size, self.root, self.sender, self.to, int(self.expires_at * 1000), path
        )


class _DeferredUpload(msgspec.Struct):
    """Stored by relay 1.1: wraps the metadata of an upload whose length is deferred."""

    deferred: FileMetadata | None = None


def decode_metadata(data: bytes) -> FileMetadata:
    """Decode the content of an ``ID.json`` file. Raises ``msgspec.DecodeError``."""
    return msgspec.json.decode(data, type=_DeferredUpload).deferred or msgspec.json.decode(data, type=FileMetadata)


@attrs.define(eq=False)
class StoredFile:
    """The runtime state of a stored file.

    ``lock`` serializes access to ``partial_file``. ``used_at`` is None until the first write. ``requested_sizes`` are
    the sizes that have passed the quotas, but are not in ``record`` yet.
    """

    record: FileMetadata
    lock: DeferredLock = attrs.field(factory=DeferredLock)
    partial_file: OpenUpload | None = None
    used_at: float | None = None
    removed: bool = False
    is_on_disk: bool = True
    requested_sizes: list[int] = attrs.field(factory=list)

    @property
    def counted_bytes(self) -> int:
        """The size that counts against the quotas."""
        return max((self.record.size, *self.requested_sizes))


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
                self.files[path.stem] = StoredFile(decode_metadata(path.read_bytes()))
            except FileNotFoundError:
                continue  # Another process has just removed it.
            except (msgspec.DecodeError, UnicodeDecodeError) as error:
                log.error("{path} cannot be read, so its file is not served: {error}", path=str(path), error=str(error))

    def _remove_temporary_files(self) -> None:
        for path in self._directory.glob(f"*{TEMPORARY_SUFFIX}"):
            path.unlink()

    async def _metadata_changed(self, stored: StoredFile) -> None:
        """Called when a file has been created, resized, completed or removed."""

    async def start_upload(
        self, identity: Identity, to: str, name: str, size: int | None, root: str, keep_s: float, tus_metadata: str = ""
    ) -> StoredFile:
        """Start an upload. If ``size`` is None, ``declare_length`` must be called before it can finish.

        If the file's hash (``root``) is given and ``identity`` has already offered the same file, return the existing
        upload instead.
        """
        check_file_name(name)
        if not to:
            raise errors.BadBody("a stored file needs a recipient; set `to`")
        require(identity.permissions, "push", "user", to)

        sender_files = self._files_of(identity.realm, identity.user)
        for stored in sender_files:
            record = stored.record
            if root and (record.to, record.name, record.size, record.root) == (to, name, size, root):
                return stored
        self._check_file_quotas(sender_files)
        self._check_byte_quotas(sender_files, size or 0)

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
            size=size or 0,
            root=root,
            keep_s=keep_s,
            expires_at=expires_at,
            tus_metadata=tus_metadata,
            length_state="deferred" if size is None else "declared",
        )
        stored = self.files[id_] = StoredFile(record, is_on_disk=False)
        needed_bytes = record.size + self._disk_bytes_spoken_for()

        def create() -> None:
            check_free_space(self._directory, needed_bytes)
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
            if identity.user == record.sender:
                raise errors.NotFound(f"the file {id_!r} is incomplete; finish its upload first")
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

    async def write[T](self, stored: StoredFile, work: Callable[[PartialFile], T]) -> T:
        """Run ``work`` on an unfinished file in a thread, once the earlier operations on that file have completed."""

        def run(part: OpenUpload) -> T:
            if not isinstance(part, PartialFile):
                raise errors.Conflict("the upload's length is not known yet; send Upload-Length with a PATCH request")
            return work(part)

        return await self._run_on_upload(stored, run)

    async def append(self, stored: StoredFile, offset: int, data: bytes) -> None:
        """Write the next bytes of an HTTP upload. Raises ``Conflict`` unless it has exactly ``offset`` bytes."""

        def append(part: OpenUpload) -> None:
            if offset != part.offset:
                raise errors.Conflict(f"the upload has {part.offset} bytes, not {offset}; ask with HEAD")
            part.append(data)

        if data:
            # Each reservation is a synced write. Taking a sixteenth more keeps them few for a body of unknown length.
            end = offset + len(data)
            await self.reserve(stored, end, spare_bytes=end // 16)
        await self._run_on_upload(stored, append)

    async def reserve(self, stored: StoredFile, size: int, spare_bytes: int = 0) -> None:
        """Make room for ``size`` bytes if the upload's length is deferred, and for ``spare_bytes`` if quotas allow."""
        record = stored.record
        if not record.is_length_deferred or size <= record.size:
            return
        sender_files = self._files_of(record.realm, record.sender)
        room = self._check_byte_quotas(sender_files, size - stored.counted_bytes)
        size += max(0, min(spare_bytes, room))

        def save(part: OpenUpload) -> None:
            if record.is_length_deferred:  # Another request may have declared it meanwhile.
                self._save_progress(record, part, size=max(size, record.size))

        await self._resize(stored, size, save)

    async def declare_length(self, stored: StoredFile, size: int) -> None:
        """Set the length of an upload that deferred it. The same length may be declared again."""
        record = stored.record

        def check_unchanged() -> None:
            if size != record.size:
                raise errors.BadBody(f"the upload's length is {record.size}, and cannot be changed")

        def convert(part: OpenUpload) -> None:
            if not isinstance(part, GrowingFile):
                check_unchanged()  # Another request has declared it meanwhile.
                return
            if size < part.offset:
                raise errors.BadBody(f"the length cannot be {size}, because the upload has {part.offset} bytes already")
            part.add_hash_table(size)
            self._save_progress(record, part, size=size, length_state="declared_later")
            part.close()
            stored.partial_file = None

        if not record.is_length_deferred:
            check_unchanged()
            return
        if size > stored.counted_bytes:
            self._check_byte_quotas(self._files_of(record.realm, record.sender), size - stored.counted_bytes)
        await self._resize(stored, size, convert)

    async def _resize(self, stored: StoredFile, size: int, save: Callable[[OpenUpload], None]) -> None:
        """Run ``save``, which records ``size``, if the disk has room. The quotas must just have been checked."""
        added_bytes = size - stored.record.size
        needed_bytes = added_bytes + self._disk_bytes_spoken_for()

        def run(part: OpenUpload) -> None:
            if added_bytes > 0:
                check_free_space(self._directory, needed_bytes)
            save(part)

        # Count the size at once, so that another upload cannot take the same room while this one waits for the disk.
        stored.requested_sizes.append(size)
        try:
            await self._run_on_upload(stored, run)
        finally:
            stored.requested_sizes.remove(size)
        await self._metadata_changed(stored)

    async def _run_on_upload[T](self, stored: StoredFile, work: Callable[[OpenUpload], T]) -> T:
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
                stored.partial_file = self._open(record)
            return work(stored.partial_file)

        return await self._run_locked(stored, run)

    async def sync_upload(self, stored: StoredFile) -> int:
        """Sync an HTTP upload to disk and return its offset."""

        def save(part: OpenUpload) -> int:
            self._save_progress(stored.record, part)
            return part.offset

        return await self._run_on_upload(stored, save)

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
                    return platforms.read_at(descriptor, size, offset)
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

    def _files_of(self, realm: str, sender: str) -> list[StoredFile]:
        return [
            stored for stored in self.files.values() if (stored.record.realm, stored.record.sender) == (realm, sender)
        ]

    def _check_file_quotas(self, sender_files: list[StoredFile]) -> None:
        _check_quota(len(sender_files) + 1, self.config.user_files_max, "files of one sender", "user_files_max")
        _check_quota(len(self.files) + 1, self.config.files_max, "files", "files_max")

    def _check_byte_quotas(self, sender_files: list[StoredFile], added_bytes: int) -> int:
        """Raise ``LimitExceeded`` unless ``added_bytes`` fit the quotas. Return how many more bytes would fit."""
        config = self.config
        sender_bytes = added_bytes + sum(stored.counted_bytes for stored in sender_files)
        all_bytes = added_bytes + sum(stored.counted_bytes for stored in self.files.values())
        _check_quota(sender_bytes, config.user_bytes_max, "bytes of one sender", "user_bytes_max")
        _check_quota(all_bytes, config.bytes_max, "bytes", "bytes_max")
        return min(config.user_bytes_max - sender_bytes, config.bytes_max - all_bytes)

    def _disk_bytes_spoken_for(self) -> int:
        """Return the free disk space that the open uploads still need, plus the space that must stay free."""
        expected_bytes = 0
        for upload in self._open_uploads:
            part = upload.partial_file  # Read once, because a thread may close it.
            expected_bytes += upload.counted_bytes - (part.verified_bytes if part else 0)
        return expected_bytes + self.config.free_bytes_min

    async def _close(self, stored: StoredFile) -> None:
        self._open_uploads.discard(stored)

        def close() -> None:
            part, stored.partial_file = stored.partial_file, None
            if part is None:
                return
            with closing(part):
                if isinstance(part, GrowingFile):
                    self._save_progress(stored.record, part)  # It has no hashes from which to recover its offset.
                elif not stored.record.whole:
                    self._save_metadata(stored.record)

        if stored.record.id in self.files:
            await self._run_locked(stored, close)

    async def _run_locked[T](self, stored: StoredFile, function: Callable[[], T]) -> T:
        def run() -> T:
            if stored.removed:
                raise errors.NotFound(DELETED)
            return function()

        # Cancelling the caller must not release the lock while the thread is still using the file.
        result: Deferred[T] = Deferred()
        stored.lock.run(self._in_thread, run).chainDeferred(result)
        return await result

    def _open(self, record: FileMetadata) -> OpenUpload:
        if record.is_length_deferred:
            return GrowingFile(self._directory / record.id, record.offset)
        part = PartialFile(self._directory / record.id, record.size)
        if not record.root:
            part.resume_at(record.offset)
        return part

    def _save_progress(self, record: FileMetadata, part: OpenUpload, **changes: Any) -> None:
        """Sync an HTTP upload, and save its offset together with ``changes``. ``record`` changes only on success."""
        part.sync()
        changes["offset"] = part.offset
        self._save_metadata(msgspec.structs.replace(record, **changes))
        for name, value in changes.items():
            setattr(record, name, value)

    def _save_metadata(self, record: FileMetadata) -> None:
        with translate_disk_errors():
            atomic_write(self._directory / f"{record.id}.json", msgspec.json.encode(record))


def _check_quota(needed: int, limit: int, description: str, setting: str) -> None:
    if needed > limit:
        raise errors.LimitExceeded(f"the node stores at most {limit} {description} (files.{setting})", temporary=False)
