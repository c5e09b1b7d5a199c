"""File transfer over Majula's streams, confined to the directory in ``majula.files``.

Majula sends neither a size nor a hash, so a file is considered complete when the sender closes the stream. Until then,
the file is stored under a hidden temporary name. Existing files are never replaced, and symbolic links are not
followed.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, BinaryIO, Final

from twisted.internet.defer import Deferred, DeferredQueue

from relay import errors
from relay.compat.majula.protocol.streams import StreamEndpoint, Streams, Stub
from relay.config.majula import MajulaFiles
from relay.wire.files import check_file_name

READ_BYTES: Final = 131_072
BLOCK_BYTES: Final = 4096
"""A fixed overhead in bytes, which is added to each file's size when the quota is checked."""
PARTS: Final = ".relay-*.part"

InThread = Callable[..., Awaitable[Any]]


class _File:
    """A ``StreamEndpoint`` for use from a coroutine. The queue ``arrived`` receives the data, then the close reason."""

    def __init__(self, writing: bool) -> None:
        self.arrived: DeferredQueue[bytes | str] = DeferredQueue()
        self.write_waiter: Deferred[None] | None = None
        self.finished = False
        self.stub: Stub
        self._writing = writing

    def data(self, data: bytes) -> None:
        """Queue the data and pause the stream until it has been written to disk."""
        if self._writing:
            self.stub.pause()
            self.arrived.put(data)

    def writable(self, yes: bool) -> None:
        """Set ``write_waiter`` to a Deferred while the stream is full, and fire it when the stream drains."""
        waiter, self.write_waiter = self.write_waiter, None if yes else Deferred()
        if waiter is not None:
            waiter.callback(None)

    def closed(self, why: str) -> None:
        """Wake the coroutine, whether it is waiting to read or to write."""
        self.finished = True
        self.arrived.put(why)
        self.writable(True)


class SharedFolder:
    """Sends and receives the files of the shared directory. ``in_thread`` runs disk I/O off the reactor thread."""

    def __init__(self, options: MajulaFiles, streams: Streams, in_thread: InThread) -> None:
        self._options = options
        self._path = Path(options.folder).absolute()
        self._streams = streams
        self._in_thread = in_thread
        self._used_bytes = 0
        self._writing = 0

    def prepare(self) -> None:
        """Create the directory and delete partial files left by a crash. May raise ``OSError``."""
        if self._options.write:
            self._path.mkdir(parents=True, exist_ok=True)
            for each in self._path.glob(PARTS):
                each.unlink()

    async def serve(self, node: str, peer: str, filename: str, mode: str, on_open: Callable[[Stub], None]) -> None:
        """Serve a file transfer that ``node`` requested.

        A stub is Majula's term for one end of a stream. ``peer`` is the stub on the requesting node.

        Args:
            mode: ``r`` to send the file, or ``w`` to receive it.
            on_open: Called with the local stub before any data is transferred.

        Raises:
            RelayError: If the transfer is rejected or fails.
        """
        name = filename.removeprefix(f"{self._path}/")
        check_file_name(name)
        if mode not in ("r", "w"):
            raise errors.BadBody("mode must be r or w")
        if mode == "w" and not self._options.write:
            raise errors.Denied("this node does not accept files (majula.files.write)")
        end = _File(mode == "w")
        stub = end.stub = self._streams.accept(node, peer, end)
        try:
            await (self._receive if mode == "w" else self._send)(self._path / name, end, on_open)
        except OSError as error:
            raise errors.Unavailable(f"{name}: {error.strerror}") from None
        finally:
            if not end.finished:
                stub.reset("the transfer has failed")

    async def start(
        self, filename: str, writing: bool, connect: Callable[[StreamEndpoint], Stub], on_open: Callable[[Stub], None]
    ) -> None:
        """Check the local file name, then transfer the file over a stream opened by ``connect``.

        The file is received if ``writing`` is true, and sent otherwise. ``on_open`` is called with the local end of the
        stream before any data is transferred. Raises ``RelayError`` if the transfer is rejected or fails.
        """
        name = filename.removeprefix(f"{self._path}/")
        check_file_name(name)
        if writing and not self._options.write:
            raise errors.Denied("this node does not accept files (majula.files.write)")
        path, end = self._path / name, _File(writing)
        try:
            await self._in_thread(self._check_destination if writing else _readable, path)
            stub = end.stub = connect(end)
            try:
                await (self._receive if writing else self._send)(path, end, on_open)
            finally:
                if not end.finished:
                    stub.reset("the transfer has failed")
        except OSError as error:
            raise errors.Unavailable(f"{name}: {error.strerror}") from None
        if end.arrived.pending and not writing:
            raise errors.Unavailable(str(end.arrived.pending[0]) or "the other node has closed the stream early")

    async def _send(self, path: Path, end: _File, on_open: Callable[[Stub], None]) -> None:
        with await self._in_thread(_open_regular_file, path) as file:
            on_open(end.stub)
            while not end.finished and (data := await self._in_thread(file.read, READ_BYTES)):
                end.stub.write(data)
                if end.write_waiter is not None:
                    await end.write_waiter
        end.finished = True
        end.stub.close()

    async def _receive(self, path: Path, end: _File, on_open: Callable[[Stub], None]) -> None:
        part = self._path / PARTS.replace("*", end.stub.id.removeprefix("relay-"))
        found = await self._in_thread(self._check_destination, path)
        # While other transfers are running, the disk does not yet hold everything that has been counted.
        self._used_bytes = max(self._used_bytes, found) if self._writing else found
        self._count(BLOCK_BYTES)
        self._writing += 1
        try:
            with await self._in_thread(part.open, "xb") as file:
                on_open(end.stub)
                while isinstance(piece := await end.arrived.get(), bytes):
                    self._count(len(piece))
                    await self._in_thread(file.write, piece)
                    end.stub.resume()
                if piece:
                    raise errors.Unavailable(f"{path.name} is not complete: {piece}")
                await self._in_thread(_commit_file, file, part, path)
        finally:
            self._writing -= 1
            await self._in_thread(part.unlink, True)

    def _count(self, size: int) -> None:
        limit = self._options.bytes_max
        if self._used_bytes + size > limit:
            raise errors.Full(f"the folder's limit of {limit} bytes is reached (majula.files.bytes_max)")
        self._used_bytes += size

    def _check_destination(self, path: Path) -> int:
        """Return the total size of the directory's files. Raise ``Conflict`` if ``path`` exists."""
        if os.path.lexists(path):
            raise errors.Conflict(f"{path.name} already exists and will not be replaced")
        # Partial files may disappear during the scan. They are counted as they are written instead.
        return sum(BLOCK_BYTES + each.lstat().st_size for each in self._path.iterdir() if not each.match(PARTS))


def _open_regular_file(path: Path) -> BinaryIO:
    """Open a regular file for reading. Raise ``Denied`` for a directory, pipe or device."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise errors.Denied(f"{path.name} is not a plain file")
    return os.fdopen(descriptor, "rb")


def _readable(path: Path) -> None:
    """Check that ``path`` is a readable regular file."""
    _open_regular_file(path).close()


def _commit_file(file: BinaryIO, part: Path, path: Path) -> None:
    """Sync the file and give it its final name.

    This uses a hard link rather than a rename, so that it fails if the name already exists.
    """
    file.flush()
    os.fsync(file.fileno())
    os.link(part, path)
