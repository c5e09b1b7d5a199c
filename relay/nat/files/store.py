"""The node's store of files for users who are away: who may put and take what, quotas, and the end of each file.

A file is ``ID`` in the folder, as ``part`` writes it, and ``ID.json``, which is written first and deleted last. All
that touches the disk runs in a thread, for one file in the order in which it was asked for. A file counts against the
quotas with its whole size from the moment it is offered.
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
from relay.nat.files.partial_file import PartialFile, check_room, disk, open_plain
from relay.util.atomic_write import TEMPORARY_SUFFIX, atomic_write
from relay.wire.files import StoredFileInfo, check_file_name

log = Logger(namespace="relay.files")

T = TypeVar("T")

PATH: Final = "/files"
IDLE_S: Final = 60.0
"""An unfinished file that gets nothing for so long is closed."""
LIST_MAX: Final = 1000
DELETED: Final = "the file was deleted meanwhile"
WHOLE: Final = "the file is whole already"

InThread = Callable[[Callable[[], Any]], Deferred[Any]]


class FileMetadata(msgspec.Struct):
    """What is known of a file. ``root`` is '' until an upload over HTTP is ``whole``; that has ``offset`` bytes on the
    disk. ``key``: who has it may download the file. ``expires_at``: Unix time."""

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

    def shown(self) -> StoredFileInfo:
        """For its sender and its receiver."""
        path = f"{PATH}/{self.id}?key={self.key}"
        return StoredFileInfo(
            self.id, self.name, self.size, self.root, self.sender, self.to, int(self.expires_at * 1000), path
        )


@attrs.define(eq=False)
class StoredFile:
    """One file. ``part`` belongs to who has ``turn``; ``used_at`` is None while it is closed."""

    record: FileMetadata
    turn: DeferredLock = attrs.field(factory=DeferredLock)
    part: PartialFile | None = None
    used_at: float | None = None
    removed: bool = False


class FileRepository:
    """``arrived(record)`` is called for each file that has become whole. All methods raise ``RelayError``."""

    def __init__(
        self,
        config: FileStore,
        folder: Path,
        in_thread: InThread,
        unix_time: Callable[[], float],
        arrived: Callable[[FileMetadata], object],
    ) -> None:
        self.config = config
        self.files: dict[str, StoredFile] = {}
        self._folder = folder
        self._in_thread = in_thread
        self._unix_time = unix_time
        self._arrived = arrived
        self._open: set[StoredFile] = set()

    def load(self) -> None:
        """Read what the folder has. Raises ``OSError``."""
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path in self._folder.glob(f"*{TEMPORARY_SUFFIX}"):
            path.unlink()
        for path in self._folder.glob("*.json"):
            try:
                self.files[path.stem] = StoredFile(msgspec.json.decode(path.read_bytes(), type=FileMetadata))
            except msgspec.DecodeError as error:
                log.error("{path} cannot be read, so its file is not served: {error}", path=str(path), error=str(error))

    async def begin(self, who: Identity, to: str, name: str, size: int, root: str, keep_s: float) -> StoredFile:
        """A new file; with a ``root``, the same one again if ``who`` has begun it before."""
        check_file_name(name)
        if not to:
            raise errors.BadBody("a stored file needs the user that it is for: to")
        require(who.permissions, "push", "user", to)
        own = [each for each in self.files.values() if (each.record.realm, each.record.sender) == (who.realm, who.user)]
        for each in own:
            record = each.record
            if root and (record.to, record.name, record.size, record.root) == (to, name, size, root):
                return each
        self._check_quotas(own, size)
        config, id_, key = self.config, os.urandom(8).hex(), os.urandom(16).hex()
        keep_s = min(keep_s or config.keep_s_max, config.keep_s_max)
        expires_at = self._unix_time() + config.unfinished_s
        kept = self.files[id_] = StoredFile(
            FileMetadata(id_, key, who.realm, who.user, to, name, size, root, keep_s, expires_at)
        )
        promised = sum(each.record.size - (each.part.done if each.part else 0) for each in self._open)

        def make() -> None:
            check_room(self._folder, size + promised + config.free_bytes_min)
            self._save(kept.record)

        try:
            await self._run(kept, make)
        except errors.RelayError:
            self.files.pop(id_, None)
            raise
        return kept

    def find(self, who: Identity, id_: str, sending: bool = False) -> StoredFile:
        """A file that ``who`` has sent; unless ``sending``, a whole one, which may also be for ``who``."""
        kept = self.files.get(id_)
        if kept is not None and kept.record.realm == who.realm:
            record = kept.record
            if (who.user == record.sender) if sending else (record.whole and who.user in (record.sender, record.to)):
                return kept
        raise errors.NotFound(f"there is no stored file {id_!r} for this user; it may have expired")

    def waiting(self, who: Identity) -> list[StoredFileInfo]:
        """The whole files for ``who``, those that expire first first."""
        records = [each.record for each in self.files.values()]
        found = [each for each in records if each.whole and (each.realm, each.to) == (who.realm, who.user)]
        return [each.shown() for each in sorted(found, key=lambda each: each.expires_at)[:LIST_MAX]]

    async def write(self, kept: StoredFile, work: Callable[[PartialFile], T]) -> T:
        """``work`` on an unfinished file, in its turn."""
        # Else files that count for no quota, or that need nothing more, would hold the places of ``uploads_max``.
        if kept.record.id not in self.files:
            raise errors.NotFound(DELETED)
        if kept.record.whole:
            raise errors.Conflict(WHOLE, temporary=True)
        if kept not in self._open and len(self._open) >= self.config.uploads_max:
            text = f"{len(self._open)} files are arriving, the node's limit (files.uploads_max)"
            raise errors.LimitExceeded(text, temporary=True)
        self._open.add(kept)
        kept.used_at, record = self._unix_time(), kept.record
        if not record.whole:
            record.expires_at = kept.used_at + self.config.unfinished_s

        def run() -> T:
            if record.whole:
                raise errors.Conflict(WHOLE, temporary=True)
            if kept.part is None:
                kept.part = PartialFile(self._folder / record.id, record.size)
                if not record.root:
                    kept.part.continue_at(record.offset)
            return work(kept.part)

        return await self._run(kept, run)

    async def note(self, kept: StoredFile) -> int:
        """Put an upload over HTTP on the disk as far as it has come; how far that is."""

        def save(part: PartialFile) -> int:
            part.sync()
            kept.record.offset = part.offset
            self._save(kept.record)
            return part.offset

        return await self.write(kept, save)

    async def finish(self, kept: StoredFile) -> None:
        """All has come."""
        record = kept.record

        def seal(part: PartialFile) -> None:
            root = part.seal(record.root)
            expires_at = self._unix_time() + record.keep_s
            self._save(msgspec.structs.replace(record, root=root, whole=True, expires_at=expires_at))
            record.root, record.expires_at, record.whole = root, expires_at, True

        if record.whole:
            return
        try:
            await self.write(kept, seal)
        except errors.Refused as error:
            # A lack of descriptors passes; after any other failure the content cannot be trusted.
            if getattr(error.__cause__, "errno", 0) not in (errno.EMFILE, errno.ENFILE):
                await self.remove(kept)
            raise
        await self._close(kept)
        self._arrived(record)

    async def read(self, kept: StoredFile, offset: int, size: int) -> bytes:
        """Bytes of a whole file, or of the hashes behind it."""

        def read() -> bytes:
            with disk():
                descriptor = open_plain(self._folder / kept.record.id, os.O_RDONLY)
                try:
                    return os.pread(descriptor, size, offset)
                finally:
                    os.close(descriptor)

        return await self._run(kept, read)

    async def remove(self, kept: StoredFile) -> None:
        """Delete it."""
        if self.files.pop(kept.record.id, None) is None:
            return
        self._open.discard(kept)

        def delete() -> None:
            kept.removed = True
            if kept.part is not None:
                kept.part.close()
            with disk():
                (self._folder / kept.record.id).unlink(missing_ok=True)
                (self._folder / f"{kept.record.id}.json").unlink(missing_ok=True)

        await self._run(kept, delete)

    async def sweep(self) -> None:
        """Delete what has expired, and close what is idle."""
        now = self._unix_time()
        for kept in [each for each in self.files.values() if each.record.expires_at <= now]:
            await self.remove(kept)
        for kept in [each for each in self._open if (each.used_at or 0) + IDLE_S <= now]:
            await self._close(kept)

    def _check_quotas(self, own: list[StoredFile], size: int) -> None:
        config, everybody = self.config, self.files.values()
        own_bytes = sum(each.record.size for each in own)
        limits = (
            (len(own) + 1, config.user_files_max, "files of one sender", "user_files_max"),
            (own_bytes + size, config.user_bytes_max, "bytes of one sender", "user_bytes_max"),
            (len(everybody) + 1, config.files_max, "files", "files_max"),
            (sum(each.record.size for each in everybody) + size, config.bytes_max, "bytes", "bytes_max"),
        )  # fmt: skip
        for wanted, most, what, setting in limits:
            if wanted > most:
                raise errors.LimitExceeded(f"the node stores at most {most} {what} (files.{setting})", temporary=False)

    async def _close(self, kept: StoredFile) -> None:
        self._open.discard(kept)

        def close() -> None:
            part, kept.part = kept.part, None
            if part is not None:
                part.close()
                if not kept.record.whole:
                    self._save(kept.record)

        if kept.record.id in self.files:
            await self._run(kept, close)

    async def _run(self, kept: StoredFile, function: Callable[[], T]) -> T:
        def run() -> T:
            if kept.removed:
                raise errors.NotFound(DELETED)
            return function()

        # A caller that is cancelled must not pass the turn on while the thread is still at the file.
        result: Deferred[T] = Deferred()
        kept.turn.run(self._in_thread, run).chainDeferred(result)
        return await result

    def _save(self, record: FileMetadata) -> None:
        with disk():
            atomic_write(self._folder / f"{record.id}.json", msgspec.json.encode(record))
