"""File transfer over Majula's streams, confined to the directory in ``majula.files``.

Majula sends neither a size nor a hash, so a file is considered complete when the sender closes the stream. Until then,
the file is stored under a hidden temporary name. Existing files are never replaced, and symbolic links are not
followed. The node's own files can be neither read nor created.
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
from relay.util import platforms
from relay.util.own_files import OwnFiles
from relay.wire.files import check_file_name

READ_BYTES: Final = 131_072
BLOCK_BYTES: Final = 4096
"""A fixed overhead in bytes, which is added to each file's size when the quota is checked."""
PARTIAL_FILE_PATTERN: Final = ".relay-*.part"

InThread = Callable[..., Awaitable[Any]]


class _FileEndpoint:
    """A ``StreamEndpoint`` for use from a coroutine. The queue ``inbox`` receives the data, then the close reason."""

    def __init__(self, writing: bool) -> None:
        self.inbox: DeferredQueue[bytes | str] = DeferredQueue()
        self.write_waiter: Deferred[None] | None = None
        self.finished = False
        self.stub: Stub
        self._is_receiving = writing

    def data(self, data: bytes) -> None:
        """Queue the data and pause the stream until it has been written to disk."""
        if self._is_receiving:
            self.stub.pause()
            self.inbox.put(data)

    def writable(self, is_writable: bool) -> None:
        """Set ``write_waiter`` to a Deferred while the stream is full, and fire it when the stream drains."""
        waiter = self.write_waiter
        self.write_waiter = None if is_writable else Deferred()
        if waiter is not None:
            waiter.callback(None)

    def closed(self, reason: str) -> None:
        """Wake the coroutine, whether it is waiting to read or to write."""
        self.finished = True
        self.inbox.put(reason)
        self.writable(True)


class SharedFolder:
    """Sends and receives the files of the shared directory. ``in_thread`` runs disk I/O off the reactor thread."""

    def __init__(self, options: MajulaFiles, streams: Streams, in_thread: InThread, own_files: OwnFiles) -> None:
        self._own_files = own_files
        self._options = options
        self._path = Path(options.folder).absolute()
        self._streams = streams
        self._in_thread = in_thread
        self._used_bytes = 0
        self._active_writes = 0

    def prepare(self) -> None:
        """Create the directory and delete partial files left by a crash. May raise ``OSError``."""
        if self._options.write:
            self._path.mkdir(parents=True, exist_ok=True)
            for partial_file in self._path.glob(PARTIAL_FILE_PATTERN):
                partial_file.unlink()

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

        endpoint = _FileEndpoint(writing=mode == "w")
        stub = endpoint.stub = self._streams.accept(node, peer, endpoint)
        transfer = self._receive if mode == "w" else self._send
        try:
            await transfer(self._path / name, endpoint, on_open)
        except OSError as error:
            raise errors.Unavailable(f"{name}: {error.strerror}") from None
        finally:
            if not endpoint.finished:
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

        path = self._path / name
        endpoint = _FileEndpoint(writing)
        check_path = self._check_destination if writing else self._check_readable
        transfer = self._receive if writing else self._send
        try:
            await self._in_thread(check_path, path)
            stub = endpoint.stub = connect(endpoint)
            try:
                await transfer(path, endpoint, on_open)
            finally:
                if not endpoint.finished:
                    stub.reset("the transfer has failed")
        except OSError as error:
            raise errors.Unavailable(f"{name}: {error.strerror}") from None

        if endpoint.inbox.pending and not writing:
            raise errors.Unavailable(str(endpoint.inbox.pending[0]) or "the other node has closed the stream early")

    async def _send(self, path: Path, endpoint: _FileEndpoint, on_open: Callable[[Stub], None]) -> None:
        with await self._in_thread(self._open_for_sending, path) as file:
            on_open(endpoint.stub)
            while not endpoint.finished:
                data = await self._in_thread(file.read, READ_BYTES)
                if not data:
                    break
                endpoint.stub.write(data)
                if endpoint.write_waiter is not None:
                    await endpoint.write_waiter
        endpoint.finished = True
        endpoint.stub.close()

    async def _receive(self, path: Path, endpoint: _FileEndpoint, on_open: Callable[[Stub], None]) -> None:
        partial_path = self._path / PARTIAL_FILE_PATTERN.replace("*", endpoint.stub.id.removeprefix("relay-"))
        bytes_on_disk = await self._in_thread(self._check_destination, path)
        # While other transfers are running, the disk does not yet hold everything that has been counted.
        if self._active_writes:
            self._used_bytes = max(self._used_bytes, bytes_on_disk)
        else:
            self._used_bytes = bytes_on_disk
        self._charge_quota(BLOCK_BYTES)

        self._active_writes += 1
        try:
            with await self._in_thread(partial_path.open, "xb") as file:
                on_open(endpoint.stub)
                while True:
                    data_or_reason = await endpoint.inbox.get()
                    if isinstance(data_or_reason, str):
                        break
                    self._charge_quota(len(data_or_reason))
                    await self._in_thread(file.write, data_or_reason)
                    endpoint.stub.resume()

                if data_or_reason:
                    raise errors.Unavailable(f"{path.name} is not complete: {data_or_reason}")
                await self._in_thread(_commit_file, file, partial_path, path)
        finally:
            self._active_writes -= 1
            await self._in_thread(partial_path.unlink, True)

    def _charge_quota(self, size: int) -> None:
        limit = self._options.bytes_max
        if self._used_bytes + size > limit:
            raise errors.Full(f"the folder's limit of {limit} bytes is reached (majula.files.bytes_max)")
        self._used_bytes += size

    def _refuse_own_file(self, path: Path) -> None:
        if self._own_files.includes(path):
            raise errors.Denied(f"{path.name} is reserved for the node's own data or configuration")

    def _open_for_sending(self, path: Path) -> BinaryIO:
        self._refuse_own_file(path)
        return _open_regular_file(path)

    def _check_readable(self, path: Path) -> None:
        """Check that ``path`` is a regular file that may be sent."""
        self._open_for_sending(path).close()

    def _check_destination(self, path: Path) -> int:
        """Return the total size of the directory's files. Raise ``Conflict`` if ``path`` exists."""
        self._refuse_own_file(path)
        if os.path.lexists(path):
            raise errors.Conflict(f"{path.name} already exists and will not be replaced")
        # Partial files may disappear during the scan. They are counted as they are written instead.
        return sum(
            BLOCK_BYTES + file.lstat().st_size for file in self._path.iterdir() if not file.match(PARTIAL_FILE_PATTERN)
        )


def _open_regular_file(path: Path) -> BinaryIO:
    """Open a regular file for reading. Raise ``Denied`` for a directory, pipe or device."""
    if not platforms.is_ordinary_file_name(path.name):
        raise errors.Denied(f"{path.name} is not a plain file")
    descriptor = platforms.open_without_following(path, os.O_RDONLY | platforms.O_NONBLOCK)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise errors.Denied(f"{path.name} is not a plain file")
    return os.fdopen(descriptor, "rb")


def _commit_file(file: BinaryIO, part: Path, path: Path) -> None:
    """Sync the file and give it its final name.

    This uses a hard link rather than a rename, so that it fails if the name already exists.
    """
    file.flush()
    platforms.sync_file(file.fileno())
    os.link(part, path)
