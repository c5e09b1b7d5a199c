"""The operations that differ between Linux, macOS and Windows.

Nodes run on Linux and macOS. The clients and their commands also run on Windows. Each function tests for the feature
that it needs, rather than for the name of the system.
"""

from __future__ import annotations

import array
import asyncio
import errno
import os
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Final

try:
    import fcntl
    import pwd
    import termios
except ImportError:
    IS_POSIX = False
else:
    IS_POSIX = True

NO_SERVER_ON_WINDOWS: Final = "a relay node cannot run on Windows; run it under WSL or in Docker"

O_BINARY: Final[int] = getattr(os, "O_BINARY", 0)
"""Without this flag, Windows translates the line endings of a file."""
O_NONBLOCK: Final[int] = getattr(os, "O_NONBLOCK", 0)
KILLED_STATUS: Final = -9
"""The exit status of a process that was ended by SIGKILL."""

# No test for a feature reveals these differences.
SELECT_SOCKETS_MAX: Final = 512
"""The most sockets that ``select`` accepts in the standard build of Python for Windows."""
BALANCES_REUSED_PORTS: Final = sys.platform == "linux"
"""Whether ``SO_REUSEPORT`` spreads the clients over all the sockets of a port."""
HAS_LINUX_PKTINFO: Final = sys.platform == "linux"
"""Whether ``IP_PKTINFO`` has the number and the layout that it has on Linux."""

_STAT_BLOCK_BYTES: Final = 512
_file_position_lock: Final = threading.Lock()


# --- files ------------------------------------------------------------------------------------------------------------


def sync_file(descriptor: int) -> None:
    """Make a file survive a power cut. On macOS, ``fsync`` alone leaves the data in the drive's cache."""
    full_sync = getattr(fcntl, "F_FULLFSYNC", None) if IS_POSIX else None
    if full_sync is None:
        os.fsync(descriptor)
        return

    try:
        fcntl.fcntl(descriptor, full_sync)
    except OSError as error:
        # Network file systems lack the operation. Any other error may mean that data was lost.
        if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
            raise
        os.fsync(descriptor)


def sync_file_data(descriptor: int) -> None:
    """Like ``sync_file``, but leave out the file's timestamps where that is possible."""
    if hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)


def reserve_space(descriptor: int, length: int) -> None:
    """Allocate a file's first ``length`` bytes. On macOS this does nothing, and the writes notice a full disk."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(descriptor, 0, length)


def allocated_bytes(status: os.stat_result) -> int:
    """Return the disk space that a file uses, which is less than its size if it has holes."""
    return status.st_blocks * _STAT_BLOCK_BYTES if IS_POSIX else status.st_size


def open_without_following(path: Path, flags: int) -> int:
    """Open a file in binary mode, and return its descriptor. Raises ``OSError`` if it is a symbolic link."""
    if hasattr(os, "O_NOFOLLOW"):
        flags |= os.O_NOFOLLOW
    elif path.is_symlink():
        raise OSError(errno.ELOOP, "it is a symbolic link")
    return os.open(path, flags | O_BINARY, 0o666)


def set_mode(descriptor: int, mode: int) -> None:
    """Set a file's permissions. On Windows this does nothing, because files inherit those of their directory."""
    if IS_POSIX:
        os.fchmod(descriptor, mode)


def read_at(descriptor: int, size: int, offset: int) -> bytes:
    """Read up to ``size`` bytes at ``offset``. Several threads may share the descriptor."""
    if hasattr(os, "pread"):
        return os.pread(descriptor, size, offset)
    with _file_position_lock:
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.read(descriptor, size)


def write_at(descriptor: int, data: bytes | memoryview, offset: int) -> int:
    """Write at ``offset``, and return the number of bytes written. Several threads may share the descriptor."""
    if hasattr(os, "pwrite"):
        return os.pwrite(descriptor, data, offset)
    with _file_position_lock:
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.write(descriptor, data)


# --- pipes ------------------------------------------------------------------------------------------------------------


def is_writable(descriptor: int) -> bool:
    """Return whether a small write would succeed or fail without blocking. Windows cannot tell, and returns True."""
    return not IS_POSIX or bool(select.select([], [descriptor], [], 0)[1])


def is_pipe_drained(descriptor: int) -> bool:
    """Return whether all that was written to a pipe has been read. Only Linux can tell; the others return True.

    Raises:
        BrokenPipeError: If the reader has gone, and has left something unread.
    """
    if not IS_POSIX:
        return True

    unread_bytes = array.array("i", [0])
    fcntl.ioctl(descriptor, termios.FIONREAD, unread_bytes)
    if not unread_bytes[0]:
        return True

    poll = select.poll()
    poll.register(descriptor, select.POLLOUT)
    if any(state & select.POLLERR for _, state in poll.poll(0)):
        raise BrokenPipeError
    return False


# --- processes --------------------------------------------------------------------------------------------------------


def available_signals(*names: str) -> tuple[signal.Signals, ...]:
    """Return those of the named signals that this system has. Windows has only SIGINT, SIGBREAK and SIGTERM."""
    return tuple(signal.Signals[name] for name in names if name in signal.Signals.__members__)


def set_signal_handler(name: str, handler: Callable[[int, FrameType | None], object] | signal.Handlers) -> None:
    """Set the handler of the signal called ``name``, unless this system has no such signal."""
    for number in available_signals(name):
        signal.signal(number, handler)


def primary_group(uid: int) -> int:
    """Return the ID of a user's primary group. Raises ``KeyError`` if there is no such user. POSIX only."""
    return pwd.getpwuid(uid).pw_gid


def add_signal_handler(number: int, callback: Callable[[], object]) -> None:
    """Make the running event loop call ``callback`` when a signal arrives."""
    loop = asyncio.get_running_loop()
    if IS_POSIX:
        loop.add_signal_handler(number, callback)
    else:
        signal.signal(number, lambda number, frame: loop.call_soon_threadsafe(callback))


def runnable_seconds() -> float:
    """Return how long this thread has been running or waiting for a processor. Only Linux reports the waiting."""
    try:
        _, waited_ns, _ = Path("/proc/thread-self/schedstat").read_bytes().split()
    except OSError:
        return time.thread_time()
    return time.thread_time() + int(waited_ns) / 1e9


def kill_process_tree(pid: int) -> None:
    """Kill a process that was started with ``start_new_session``, and its children."""
    if IS_POSIX:
        os.killpg(pid, signal.SIGKILL)
    else:
        # This fails if the process has just exited by itself.
        subprocess.run(["taskkill", "/F", "/T", "/PID", str(pid)], capture_output=True, check=False)
