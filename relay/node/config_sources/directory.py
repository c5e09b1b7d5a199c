"""A directory as a source of documents.

Hidden files, and files without a known suffix, are not documents. That leaves out editors' backups, ``.git``, and the
``..data`` of a Kubernetes ConfigMap. Symbolic links are followed only within the directory.

Files are in UTF-8, or in UTF-16 with a byte order mark. A rewritten file keeps its mode, and also its owner and group
if the node may set them. An unreadable subdirectory, such as ``lost+found``, affects only its own documents. Of several
copies of a writable directory, only the first to be mirrored is used, and it is marked by the file ``.relay-source``.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from twisted.internet import defer

from relay.node.config_sources.documents import (
    DOCUMENTS_MAX,
    FORMATS,
    Attributes,
    Document,
    DocumentError,
    SourceError,
    SourceTooLarge,
)
from relay.util.atomic_write import atomic_write, sync_directory
from relay.util.bounded_table import BoundedTable
from relay.util.own_files import OwnFiles
from relay.util.platforms import FilePermissions
from relay.util.reactor_interface import IReactor
from relay.util.threads import BULK_FILES

FILE_BYTES_MAX: Final = 262_144
BYTES_MAX: Final = 5_242_880
"""The most that is read. Clients may write less; see ``relay.node.config_sources.capacity``."""
FILES_MAX: Final = 10_000
"""How many files and directories are looked at, including those that are not documents."""
TIMEOUT_S: Final = 10.0
MARKER: Final = ".relay-source"
OWN_FILE: Final = "it is linked to the node's own data or configuration; remove the link"


class DirectorySource:
    """Reads and writes the files in a thread, because the directory may be on a slow network file system."""

    def __init__(self, directory: str, reactor: IReactor, own_files: OwnFiles) -> None:
        self._own_files = own_files
        self._directory = os.path.abspath(directory)
        self._reactor = reactor
        self._is_busy = False
        self._deleted_files: BoundedTable[str, FilePermissions] = BoundedTable(DOCUMENTS_MAX)
        """The permissions of the files that this process has deleted, by their paths without the suffix."""

    async def read(self) -> list[Document]:
        """Return all documents."""
        return await self._in_thread(lambda root: [self._hide_own_file(root, each) for each in _read_all(root)])

    async def read_one(self, path: str) -> Document | None:
        """Return one document, or None if it does not exist."""
        return await self._in_thread(lambda root: _read_document(root, path) if os.path.lexists(root / path) else None)

    async def is_missing(self, path: str) -> bool:
        """Return whether the file is gone, although the directory is there."""
        return await self._in_thread(lambda root: _is_missing(root / path))

    async def read_attributes(self, path: str) -> Attributes | None:
        """Return a file's mode, owner and group, or None if it does not exist."""
        permissions = await self._in_thread(lambda root: _permissions_of(root / path))
        return None if permissions is None else Attributes(permissions)

    async def write(self, path: str, data: bytes, previous: Document | None, inherited: Attributes | None) -> bool:
        """Replace or create a file, unless it has changed."""
        permissions = None if inherited is None else inherited.permissions
        return await self._in_thread(self._replace_unless_own, path, data, previous, permissions)

    async def delete(self, previous: Document) -> bool:
        """Delete a file, unless it has changed."""
        return await self._in_thread(self._replace_unless_own, previous.path, None, previous)

    async def identity(self) -> str:
        """Return the token that tells this directory from that of another node. A directory without one gets one."""
        return await self._in_thread(_read_or_create_marker)

    def _hide_own_file(self, root: Path, document: Document) -> Document:
        """Loading refuses a directory that overlaps the node's files, but a link can be made at any time."""
        if self._own_files.includes(root / document.path):
            return Document(document.path, error=OWN_FILE)
        return document

    def _replace_unless_own(
        self,
        root: Path,
        path: str,
        data: bytes | None,
        previous: Document | None,
        inherited: FilePermissions | None = None,
    ) -> bool:
        if self._own_files.includes(root / path):
            raise DocumentError(OWN_FILE)
        # An entry that is deleted and then stored again has lost its record, so it inherits nothing from there.
        name = os.path.splitext(path)[0]
        permissions = _permissions_of(root / path) or inherited or self._deleted_files.get(name)
        if not _replace(root, path, data, previous, permissions):
            return False

        self._deleted_files.pop(name, None)
        if data is None and permissions is not None:
            self._deleted_files[name] = permissions
        return True

    async def _in_thread[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Call ``function`` with the directory's real path. A file system that hangs can hold only one thread."""
        if self._is_busy:
            raise SourceError("the directory does not respond")

        def run() -> T:
            try:
                root = Path(os.path.realpath(self._directory))
                if not stat.S_ISDIR(root.stat().st_mode):
                    raise SourceError("it is not a directory")
                return function(root, *arguments)
            except OSError as error:
                raise SourceError(f"the directory cannot be used: {error.strerror}") from None
            finally:
                self._is_busy = False

        self._is_busy = True
        running = BULK_FILES.run(self._reactor, run)
        try:
            return await running.addTimeout(TIMEOUT_S, self._reactor)
        except defer.TimeoutError:
            raise SourceError("the directory does not respond") from None


def _read_all(root: Path) -> list[Document]:
    documents = []
    size = 0
    for document in _walk_documents(root):
        documents.append(document)
        size += len(document.data)
        if len(documents) > DOCUMENTS_MAX or size > BYTES_MAX:
            raise SourceTooLarge(f"it has more than {DOCUMENTS_MAX} documents or {BYTES_MAX} bytes; split it")
    return documents


def _walk_documents(root: Path) -> Iterator[Document]:
    pending: list[tuple[Path, tuple[Path, ...]]] = [(root, ())]
    count = 0
    while pending:
        directory, ancestors = pending.pop()
        target = Path(os.path.realpath(directory))
        if not target.is_relative_to(root) or target in ancestors:
            continue
        try:
            # The dot also requires the right to enter the directory, without which its subdirectories look like files.
            names = os.listdir(os.path.join(directory, os.curdir))
        except OSError as error:
            if directory == root:
                raise
            reason = f"it cannot be listed: {error.strerror}; let the node read it, or keep it outside the source"
            yield Document(f"{directory.relative_to(root).as_posix()}/", error=reason)
            continue

        for name in names:
            count += 1
            if count > FILES_MAX:
                raise SourceTooLarge(f"it has more than {FILES_MAX} files; give the documents a directory of their own")
            child = directory / name
            if name.startswith("."):
                continue
            if os.path.isdir(child):
                pending.append((child, (*ancestors, target)))
            elif child.suffix.lower() in FORMATS:
                yield _read_document(root, child.relative_to(root).as_posix())


def _is_missing(path: Path) -> bool:
    """Return whether a file is certainly gone. ``lexists`` would say so of one that the node may not look for."""
    try:
        os.lstat(path)
    except OSError as error:
        return isinstance(error, FileNotFoundError | NotADirectoryError)
    return False


def _read_document(root: Path, path: str) -> Document:
    target = Path(os.path.realpath(root / path))
    if not target.is_relative_to(root):
        return Document(path, error="it is a link that leads out of the directory; copy the file instead")
    try:
        if not stat.S_ISREG(target.stat().st_mode):
            return Document(path, error="it is not a regular file")
        with target.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        return Document(path, error=f"it cannot be read: {error.strerror}")
    if len(data) > FILE_BYTES_MAX:
        return Document(path, error=f"it has more than {FILE_BYTES_MAX} bytes; split it")
    return Document(path, data)


def _permissions_of(path: Path) -> FilePermissions | None:
    try:
        status = path.stat()
    except OSError:
        return None  # If the file exists, reading or writing it reports the error.
    return FilePermissions(status.st_mode, status.st_uid, status.st_gid)


def _replace(
    root: Path, path: str, data: bytes | None, previous: Document | None, permissions: FilePermissions | None
) -> bool:
    """Write ``data`` to a file, or delete the file if it is None. Return False if the file is not ``previous``."""
    location = root / path
    target = Path(os.path.realpath(location))
    if not target.is_relative_to(root) or not Path(os.path.realpath(location.parent)).is_relative_to(root):
        raise DocumentError("its path leads out of the directory")
    if previous is None and os.path.lexists(location):
        raise DocumentError("its path is taken; rename the entry or the file")
    if previous is not None and _read_document(root, path) != previous:
        return False

    try:
        if data is None:
            location.unlink()
            sync_directory(location.parent)
        else:
            atomic_write(target, data, permissions_of=permissions)
    except OSError as error:
        raise DocumentError(f"it cannot be written: {error.strerror}") from None
    return True


def _read_or_create_marker(root: Path) -> str:
    marker = root / MARKER
    if not marker.exists():
        # A link cannot replace a file, so all nodes that share the directory read the same, complete token.
        token = os.urandom(8).hex()
        temporary = root / f"{MARKER}.{token}"
        atomic_write(temporary, f"{token}\n".encode())
        try:
            with contextlib.suppress(FileExistsError):
                os.link(temporary, marker)
        finally:
            temporary.unlink()
        sync_directory(root)
    return _read_document(root, MARKER).data.decode("utf-8-sig", "replace").strip()
