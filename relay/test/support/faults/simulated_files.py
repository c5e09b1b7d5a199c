"""An in-memory ``relay.store.filesystem.FileSystem`` that can simulate crashes, torn sectors and I/O errors.

It keeps every version of each 512-byte sector written since the file's last sync. In a crash, each such sector randomly
becomes the durable version, any later version, or a torn mix of two. Unsynced writes can therefore be lost, kept, torn
or reordered. Each file creation, rename or removal since the directory's last sync is also either kept or lost.

A failed sync behaves as on Linux: the dirty sectors are marked clean without reaching the disk. A second sync succeeds,
but the data is lost in the next crash.
"""

from __future__ import annotations

import errno
import os.path
from collections.abc import Callable
from random import Random

SECTOR_BYTES = 512
ZERO_SECTOR = bytes(SECTOR_BYTES)


class SimulatedCrash(BaseException):
    """Simulates the host stopping at this point. Only the test may catch it."""


class _Inode:
    """A file's current content, and the content that is certain to survive a crash."""

    __slots__ = ("dirty", "durable", "durable_size", "sectors", "size")

    def __init__(self) -> None:
        self.sectors: dict[int, bytes] = {}
        self.size = 0
        self.durable: dict[int, bytes] = {}
        self.durable_size = 0
        self.dirty: dict[int, list[bytes]] = {}  # versions since the last sync, oldest first

    def read(self, offset: int, length: int) -> bytes:
        length = max(0, min(length, self.size - offset))
        first = offset // SECTOR_BYTES
        last = (offset + length + SECTOR_BYTES - 1) // SECTOR_BYTES
        sectors = self.sectors
        data = b"".join([sectors.get(number, ZERO_SECTOR) for number in range(first, last)])
        start = offset - first * SECTOR_BYTES
        return data[start : start + length]

    def write(self, offset: int, data: bytes) -> None:
        self.size = max(self.size, offset + len(data))
        at = 0
        while at < len(data):
            number, start = divmod(offset + at, SECTOR_BYTES)
            count = min(SECTOR_BYTES - start, len(data) - at)
            old = self.sectors.get(number, ZERO_SECTOR)
            new = old[:start] + data[at : at + count] + old[start + count :]
            self.sectors[number] = new
            self.dirty.setdefault(number, []).append(new)
            at += count

    def sync(self) -> None:
        for number in self.dirty:
            self.durable[number] = self.sectors[number]
        self.durable_size = self.size
        self.dirty.clear()

    def crash(self, dice: Random) -> None:
        # Sectors beyond the surviving file size are invisible.
        self.size = self.durable_size if dice.random() < 0.5 else self.size
        for number, versions in self.dirty.items():
            before = self.durable.get(number, ZERO_SECTOR)
            after = dice.choice(versions)
            chance = dice.random()
            if chance < 0.4:
                self.durable[number] = after
            elif chance < 0.6:
                cut = dice.randrange(SECTOR_BYTES)
                first, second = (before, after) if dice.random() < 0.5 else (after, before)
                self.durable[number] = first[:cut] + second[cut:]
        self.dirty.clear()
        self.sectors = dict(self.durable)
        self.durable_size = self.size


class SimulatedFile:
    """An open file on a ``SimulatedFiles`` disk. It cannot be used after a crash."""

    def __init__(self, disk: SimulatedFiles, path: str, inode: _Inode) -> None:
        self._disk = disk
        self._path = path
        self._inode = inode
        self._life = disk.life
        self.open = True
        disk.opened.add(self)

    def _call(self, name: str) -> None:
        assert self.open and self._life == self._disk.life, f"{name} of {self._path}, which is closed"
        self._disk.call(name, self._path)

    def size(self) -> int:
        return self._inode.size

    def read(self, offset: int, length: int) -> bytes:
        """Read the current content, whether or not it is synced."""
        self._call("read")
        return self._inode.read(offset, length)

    def write(self, offset: int, data: bytes) -> None:
        """Write data, which is not durable until it is synced."""
        self._call("write")
        self._disk.reserve(max(0, offset + len(data) - self._inode.size))
        self._inode.write(offset, data)

    def zero_fill(self, length: int) -> None:
        """Write ``length`` zero bytes without syncing."""
        self._call("zero_fill")
        self._disk.reserve(max(0, length - self._inode.size))
        self._inode.write(0, bytes(length))

    def sync_data(self) -> None:
        """Make the file durable. If this fails, the dirty sectors never reach the disk."""
        self._sync("sync_data")

    def sync(self) -> None:
        """Make the file durable, like ``sync_data``."""
        self._sync("sync")

    def _sync(self, name: str) -> None:
        try:
            self._call(name)
        except OSError:
            self._inode.dirty.clear()
            raise
        self._inode.sync()

    def close(self) -> None:
        """Close the file without syncing it."""
        assert self.open, f"{self._path} is closed twice"
        self.open = False
        self._disk.opened.discard(self)
        self._disk.unlock(self._path, self)


class SimulatedFiles:
    """A simulated disk. ``on_call(name, path)`` runs before each operation, and may raise OSError or SimulatedCrash."""

    def __init__(self, capacity_bytes: int = 1 << 40) -> None:
        self.capacity_bytes = capacity_bytes
        self.on_call: Callable[[str, str], object] = lambda name, path: None
        self.calls: list[tuple[str, str]] = []  # since the last crash
        self.life = 0
        self.opened: set[SimulatedFile] = set()
        self._names: dict[str, _Inode] = {}
        self._durable_names: dict[str, _Inode] = {}
        # Each directory's name changes since its last sync, as (old name or "", new name or "", inode).
        self._pending: dict[str, list[tuple[str, str, _Inode]]] = {}
        self._directories: set[str] = {"", "/"}
        self._locks: dict[str, SimulatedFile] = {}

    # --- Files ----------------------------------------------------------------------------------------------------

    def list(self, directory: str) -> list[str]:
        """Return the sorted names in ``directory``."""
        self.call("list", directory)
        if directory not in self._directories:
            raise FileNotFoundError(errno.ENOENT, "no such directory", directory)
        return sorted(os.path.basename(path) for path in self._names if os.path.dirname(path) == directory)

    def make_directory(self, path: str) -> None:
        """Create a directory, which is durable immediately."""
        self._directories.add(path)

    def create(self, path: str) -> SimulatedFile:
        """Create an empty file."""
        self.call("create", path)
        inode = self._names[path] = _Inode()
        self._changed("", path, inode)
        return SimulatedFile(self, path, inode)

    def open(self, path: str, *, writable: bool) -> SimulatedFile:
        """Open an existing file."""
        self.call("open", path)
        if path not in self._names:
            raise FileNotFoundError(errno.ENOENT, "no such file", path)
        return SimulatedFile(self, path, self._names[path])

    def lock(self, path: str) -> SimulatedFile:
        """Take a lock, which is held until the file is closed or the disk crashes."""
        if path in self._locks:
            raise BlockingIOError(errno.EWOULDBLOCK, "locked", path)
        file = self._locks[path] = SimulatedFile(self, path, _Inode())
        return file

    def rename(self, old: str, new: str) -> None:
        """Rename a file atomically. The change is durable once the directory is synced."""
        self.call("rename", new)
        inode = self._names.pop(old)
        self._names[new] = inode
        self._changed(old, new, inode)

    def unlink(self, path: str) -> None:
        """Remove a file. The change is durable once the directory is synced."""
        self.call("unlink", path)
        self._changed(path, "", self._names.pop(path))

    def sync_directory(self, path: str) -> None:
        """Make all name changes in ``path`` durable."""
        self.call("sync_directory", path)
        for old, new, inode in self._pending.pop(path, ()):
            self._apply(old, new, inode)

    # --- faults and inspection ------------------------------------------------------------------------------------

    def crash(self, dice: Random) -> None:
        """Simulate a power cut: invalidate all handles, and randomly keep or lose unsynced changes."""
        self.life += 1
        self.calls.clear()
        self._locks.clear()
        self.opened.clear()
        for changes in self._pending.values():
            for old, new, inode in changes:
                if dice.random() < 0.5:
                    self._apply(old, new, inode)
        self._pending.clear()
        self._names = dict(self._durable_names)
        for inode in {id(inode): inode for inode in self._names.values()}.values():
            inode.crash(dice)

    def kill(self) -> None:
        """Simulate killing the process: its writes survive, but its handles and locks do not."""
        self.life += 1
        self.calls.clear()
        self._locks.clear()
        self.opened.clear()

    def content(self, path: str) -> bytes:
        """Return the file's current content."""
        inode = self._names[path]
        return inode.read(0, inode.size)

    def damage(self, path: str, content: bytes) -> None:
        """Durably replace the file's content, to simulate corruption."""
        inode = self._names[path]
        whole = content.ljust(-(-len(content) // SECTOR_BYTES) * SECTOR_BYTES, b"\0")
        inode.sectors = {at // SECTOR_BYTES: whole[at : at + SECTOR_BYTES] for at in range(0, len(whole), SECTOR_BYTES)}
        inode.durable = dict(inode.sectors)
        inode.size = inode.durable_size = len(content)
        inode.dirty.clear()

    def delete(self, path: str) -> None:
        """Durably remove the file, to simulate its loss."""
        del self._names[path]
        self._durable_names.pop(path, None)

    def copy(self) -> SimulatedFiles:
        """Return a new disk with this one's current content, fully durable and with no open files."""
        other = SimulatedFiles(self.capacity_bytes)
        other._directories = set(self._directories)
        for path, inode in self._names.items():
            twin = _Inode()
            twin.sectors = dict(inode.sectors)
            twin.size = inode.size
            twin.durable = dict(inode.sectors)
            twin.durable_size = inode.size
            other._names[path] = other._durable_names[path] = twin
        return other

    # --- internals ------------------------------------------------------------------------------------------------

    def call(self, name: str, path: str) -> None:
        """Record an operation, and give ``on_call`` the chance to fail it."""
        self.calls.append((name, path))
        self.on_call(name, path)

    def reserve(self, more: int) -> None:
        """Raise ENOSPC if ``more`` bytes do not fit."""
        if more and sum(inode.size for inode in self._names.values()) + more > self.capacity_bytes:
            raise OSError(errno.ENOSPC, "No space left on device")

    def unlock(self, path: str, file: SimulatedFile) -> None:
        """Release the lock on ``path`` if ``file`` holds it."""
        if self._locks.get(path) is file:
            del self._locks[path]

    def _changed(self, old: str, new: str, inode: _Inode) -> None:
        self._pending.setdefault(os.path.dirname(new or old), []).append((old, new, inode))

    def _apply(self, old: str, new: str, inode: _Inode) -> None:
        if old and self._durable_names.get(old) is inode:
            del self._durable_names[old]
        if new:
            self._durable_names[new] = inode
