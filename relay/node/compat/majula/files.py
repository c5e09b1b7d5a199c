"""Files over Majula's streams, in the one folder of ``majula.files``.

Majula says neither size nor hash, so a file counts as whole when its sender closes the stream. Until then it has a
hidden name. Nothing is replaced, and no link is followed.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, BinaryIO, Final

from twisted.internet.defer import Deferred, DeferredQueue

from relay import errors
from relay.config.majula import MajulaFiles
from relay.dialects.majula.streams import StreamEndpoint, Streams, Stub
from relay.wire.files import check_file_name

READ_BYTES: Final = 131_072
BLOCK_BYTES: Final = 4096
"""What a file counts at least."""
PARTS: Final = ".relay-*.part"

InThread = Callable[..., Awaitable[Any]]


class _File:
    """An ``StreamEndpoint`` for a coroutine. ``arrived``: bytes, and at last why the stream is over."""

    def __init__(self, writing: bool) -> None:
        self.arrived: DeferredQueue[bytes | str] = DeferredQueue()
        self.room: Deferred[None] | None = None
        self.over = False
        self.stub: Stub
        self._writing = writing

    def data(self, data: bytes) -> None:
        """One piece at a time goes to the disk."""
        if self._writing:
            self.stub.pause()
            self.arrived.put(data)

    def writable(self, yes: bool) -> None:
        """``room`` fires when there is some."""
        room, self.room = self.room, None if yes else Deferred()
        if room is not None:
            room.callback(None)

    def closed(self, why: str) -> None:
        """Whoever waits goes on."""
        self.over = True
        self.arrived.put(why)
        self.writable(True)


class SharedFolder:
    """``in_thread(function, *arguments)`` keeps the disk away from the reactor."""

    def __init__(self, options: MajulaFiles, streams: Streams, in_thread: InThread) -> None:
        self._options = options
        self._path = Path(options.folder).absolute()
        self._streams = streams
        self._in_thread = in_thread
        self._used = 0
        self._writing = 0

    def tidy(self) -> None:
        """At the start: make the folder, and delete what a crash has left. Raises ``OSError``."""
        if self._options.write:
            self._path.mkdir(parents=True, exist_ok=True)
            for each in self._path.glob(PARTS):
                each.unlink()

    async def carry(self, node: str, peer: str, filename: str, mode: str, made: Callable[[Stub], None]) -> None:
        """Send a file to the stub ``peer`` of ``node`` (mode ``r``), or take one (``w``); ``made`` is called before any
        byte passes. Raises ``RelayError``."""
        name = filename.removeprefix(f"{self._path}/")
        check_file_name(name)
        if mode not in ("r", "w"):
            raise errors.BadBody("mode must be r or w")
        if mode == "w" and not self._options.write:
            raise errors.Denied("this node takes no files (majula.files.write)")
        end = _File(mode == "w")
        stub = end.stub = self._streams.accept(node, peer, end)
        try:
            await (self._take if mode == "w" else self._send)(self._path / name, end, made)
        except OSError as error:
            raise errors.Unavailable(f"{name}: {error.strerror}") from None
        finally:
            if not end.over:
                stub.reset("the transfer has failed")

    async def start(
        self, filename: str, writing: bool, connect: Callable[[StreamEndpoint], Stub], made: Callable[[Stub], None]
    ) -> None:
        """As ``carry``, over a stream that ``connect`` asks another node for, once the name here is found to fit."""
        name = filename.removeprefix(f"{self._path}/")
        check_file_name(name)
        if writing and not self._options.write:
            raise errors.Denied("this node takes no files (majula.files.write)")
        path, end = self._path / name, _File(writing)
        try:
            await self._in_thread(self._look if writing else _readable, path)
            stub = end.stub = connect(end)
            try:
                await (self._take if writing else self._send)(path, end, made)
            finally:
                if not end.over:
                    stub.reset("the transfer has failed")
        except OSError as error:
            raise errors.Unavailable(f"{name}: {error.strerror}") from None
        if end.arrived.pending and not writing:
            raise errors.Unavailable(str(end.arrived.pending[0]) or "the other node has closed the stream early")

    async def _send(self, path: Path, end: _File, made: Callable[[Stub], None]) -> None:
        with await self._in_thread(_plain, path) as file:
            made(end.stub)
            while not end.over and (data := await self._in_thread(file.read, READ_BYTES)):
                end.stub.write(data)
                if end.room is not None:
                    await end.room
        end.over = True
        end.stub.close()

    async def _take(self, path: Path, end: _File, made: Callable[[Stub], None]) -> None:
        part = self._path / PARTS.replace("*", end.stub.id.removeprefix("relay-"))
        found = await self._in_thread(self._look, path)
        # While others write, the disk has not all that is counted yet.
        self._used = max(self._used, found) if self._writing else found
        self._count(BLOCK_BYTES)
        self._writing += 1
        try:
            with await self._in_thread(part.open, "xb") as file:
                made(end.stub)
                while isinstance(piece := await end.arrived.get(), bytes):
                    self._count(len(piece))
                    await self._in_thread(file.write, piece)
                    end.stub.resume()
                if piece:
                    raise errors.Unavailable(f"{path.name} is not complete: {piece}")
                await self._in_thread(_keep, file, part, path)
        finally:
            self._writing -= 1
            await self._in_thread(part.unlink, True)

    def _count(self, size: int) -> None:
        limit = self._options.bytes_max
        if self._used + size > limit:
            raise errors.Full(f"the folder's limit of {limit} bytes is reached (majula.files.bytes_max)")
        self._used += size

    def _look(self, path: Path) -> int:
        """The size of the folder's files. Raises ``Conflict`` when ``path`` is there."""
        if os.path.lexists(path):
            raise errors.Conflict(f"{path.name} exists, and no file is replaced")
        # Parts come and go meanwhile; they are counted as they are written.
        return sum(BLOCK_BYTES + each.lstat().st_size for each in self._path.iterdir() if not each.match(PARTS))


def _plain(path: Path) -> BinaryIO:
    """Open for reading. Raises ``Denied`` for a folder, a pipe or a device."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise errors.Denied(f"{path.name} is not a plain file")
    return os.fdopen(descriptor, "rb")


def _readable(path: Path) -> None:
    """Raises as ``_plain``."""
    _plain(path).close()


def _keep(file: BinaryIO, part: Path, path: Path) -> None:
    """Unlike renaming, linking fails where the name is taken."""
    file.flush()
    os.fsync(file.fileno())
    os.link(part, path)
