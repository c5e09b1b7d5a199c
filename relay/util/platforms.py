"""The operations that differ between Linux, macOS and Windows.

Where it can, a function tests for the feature that it needs, rather than for the name of the system.
``process_limits`` and ``socket_watcher`` complete this layer. ``test_portability`` checks that other modules use it,
unless they belong to a feature that Windows lacks.
"""

from __future__ import annotations

import array
import asyncio
import contextlib
import errno
import io
import os
import re
import select
import signal
import socket
import stat
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from relay.errors import ConfigError

try:
    import fcntl
    import pwd
    import termios
except ImportError:
    IS_POSIX = False
else:
    IS_POSIX = True

if sys.platform == "win32":
    import msvcrt

NO_UNIX_SOCKETS: Final = "Unix sockets are not available on Windows; use a TCP address"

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
HAS_PROCFS: Final = sys.platform == "linux"
"""Whether the system describes processes as Linux does, in ``/proc`` and with a CPU clock for each."""
HAS_LINUX_PKTINFO: Final = sys.platform == "linux"
"""Whether ``IP_PKTINFO`` has the number and the layout that it has on Linux."""
HAS_LINUX_SOCKET_OPTIONS: Final = sys.platform == "linux"
"""Whether the options for which Python has no constants have the numbers that they have on Linux."""

_STAT_BLOCK_BYTES: Final = 512
_GET_GENERATION: Final = 0x80087601
"""The ioctl FS_IOC_GETVERSION from <linux/fs.h>."""
_POLL_PEER_CLOSED: Final = getattr(select, "POLLRDHUP", 0)
_LINUX_TCP_NOTSENT_LOWAT: Final = 25
"""A Python that was built for old kernels, as conda-forge's is, has no constant for this option."""
_LINE_BYTES_MAX: Final = 4096
_WINDOWS_SPECIAL_NAME: Final = re.compile(
    r"""
      .*[\\/:*?"<>|\x00-\x1f].*                                       # a directory, drive, stream or wildcard
    | .*[.\ ]                                                         # Windows drops these endings
    | (con|conin\$|conout\$|prn|aux|nul|(com|lpt)[0-9¹²³])\ *(\..*)?  # a device
    | [^.]{1,6}~[0-9]+(\.[^.]{1,3})?                                  # a short name, such as ENV~1 for .env
    """,
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)
_file_position_lock: Final = threading.Lock()


def not_on_windows(feature: str) -> str:
    """Return the error message for a feature that needs a POSIX system."""
    return f"{feature} is not available on Windows; for that, run relay under WSL or in Docker"


def require_posix(feature: str) -> None:
    """Raise ``ConfigError`` on Windows."""
    if not IS_POSIX:
        raise ConfigError(not_on_windows(feature))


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


def sync_directory(path: str | Path) -> None:
    """Make a directory's entries survive a power cut. On Windows, which cannot open a directory, this does nothing."""
    if not IS_POSIX:
        return
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def lock_file(descriptor: int) -> None:
    """Lock a file until ``descriptor`` is closed. Raises ``BlockingIOError`` if it is already locked."""
    if sys.platform == "win32":
        try:
            msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        except OSError as error:
            if error.errno not in (errno.EACCES, 0):  # Wine sets no error number.
                raise
            raise BlockingIOError(errno.EAGAIN, "the file is locked") from error
    else:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


def inode_generation(descriptor: int) -> int:
    """Return the number that distinguishes files which have used the same inode, or 0 if the system has none."""
    generation = bytearray(8)
    if IS_POSIX:
        with suppress(OSError):
            fcntl.ioctl(descriptor, _GET_GENERATION, generation)
    return int.from_bytes(generation, sys.byteorder)


def is_ordinary_file_name(name: str) -> bool:
    """Return whether ``name``, which has no slash, can only mean the entry of that name in a directory.

    On Windows, some names lead to another directory, to a device, or to a file with a different name.
    """
    return IS_POSIX or _WINDOWS_SPECIAL_NAME.fullmatch(name) is None


@contextmanager
def temporary_database_name(directory: str, prefix: str) -> Iterator[str]:
    """Yield the name of a SQLite database that must be opened within the block, and vanishes when it is closed.

    Windows cannot delete an open file. There, the name is empty, which makes SQLite manage a temporary file itself.
    """
    if not IS_POSIX:
        yield ""
        return
    with tempfile.NamedTemporaryFile(dir=directory, prefix=prefix) as file:
        yield file.name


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


class FilePermissions(NamedTuple):
    """The part of an ``os.stat_result`` that ``copy_permissions`` needs, in a form that can be stored."""

    st_mode: int
    st_uid: int
    st_gid: int


def copy_permissions(original: os.stat_result | FilePermissions, descriptor: int) -> None:
    """Give a file the mode of ``original``, and its group and owner if that is permitted. Does nothing on Windows."""
    if not IS_POSIX:
        return
    for owner, group in ((-1, original.st_gid), (original.st_uid, -1)):
        with contextlib.suppress(OSError):  # Only root may give a file away, and only a member may choose its group.
            os.fchown(descriptor, owner, group)
    mode = original.st_mode & 0o777
    if os.fstat(descriptor).st_mode & 0o777 != mode:  # Some file systems have one fixed mode, and refuse the call.
        os.fchmod(descriptor, mode)


def give_away_from_root(path: Path, owner: os.stat_result) -> None:
    """If this process is root's and so is ``path``, give it the user and group of ``owner``. Links are left alone."""
    if not IS_POSIX or os.geteuid() != 0 or owner.st_uid == 0 or path.is_symlink() or not path.exists():
        return
    # The other user can write to the directory, and must not gain one of root's files by putting a link there.
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        status = os.fstat(descriptor)
        if status.st_uid == 0 and (status.st_nlink == 1 or stat.S_ISDIR(status.st_mode)):
            with contextlib.suppress(PermissionError):  # A container's root may lack the capability.
                os.fchown(descriptor, owner.st_uid, owner.st_gid)
    finally:
        os.close(descriptor)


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


# --- sockets ----------------------------------------------------------------------------------------------------------


def allow_rebinding(sock: socket.socket) -> None:
    """Let ``sock`` bind a port whose old connections still linger.

    Windows always allows that. There, the same option would let the socket take a port on which a program listens.
    """
    if IS_POSIX:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def is_readable(sock: socket.socket) -> bool:
    """Return whether ``sock`` has data to read or has been closed by its peer, without waiting."""
    if not hasattr(select, "poll"):
        readable, _, _ = select.select([sock], [], [], 0)
        return bool(readable)
    poll = select.poll()  # Unlike ``select``, it takes descriptors above 1,023.
    poll.register(sock, select.POLLIN)
    return bool(poll.poll(0))


def limit_unsent_bytes(sock: socket.socket, size: int) -> None:
    """Limit the unsent data that the kernel buffers. Raises ``OSError`` on Windows, and if ``sock`` is not TCP."""
    option = _LINUX_TCP_NOTSENT_LOWAT if HAS_LINUX_SOCKET_OPTIONS else getattr(socket, "TCP_NOTSENT_LOWAT", None)
    if option is None:
        raise OSError(errno.ENOPROTOOPT, "this system has no TCP_NOTSENT_LOWAT")
    sock.setsockopt(socket.IPPROTO_TCP, option, size)


def message_receiver(sock: socket.socket) -> Callable[[Sequence[bytearray], int], tuple[int, list[Any], int, Any]]:
    """Return ``sock.recvmsg_into``, or on Windows a substitute that fills one buffer and reports no ancillary data."""
    if hasattr(sock, "recvmsg_into"):
        return sock.recvmsg_into

    def receive(buffers: Sequence[bytearray], ancillary_bytes: int) -> tuple[int, list[Any], int, Any]:
        size, address = sock.recvfrom_into(buffers[0])
        return size, [], 0, address

    return receive


def is_closed_by_peer(descriptor: int) -> bool:
    """Return whether a socket has received a FIN or a reset. macOS reports only resets, and Windows neither."""
    if not hasattr(select, "poll"):
        return False
    poll = select.poll()
    poll.register(descriptor, _POLL_PEER_CLOSED)
    return bool(poll.poll(0))


def describe_socket_error(error: OSError) -> str:
    """Return the operating system's message for the error's number, even if a library has replaced the message."""
    if sys.platform == "win32":
        import ctypes  # Imported lazily: the client needs it for nothing else.

        if error.winerror:
            return ctypes.FormatError(error.winerror)
    return os.strerror(error.errno or 0)


# --- pipes and terminals ----------------------------------------------------------------------------------------------


def use_utf8_streams() -> None:
    """Make the standard streams use UTF-8 on Windows, where files and pipes otherwise get a legacy code page."""
    if IS_POSIX or "PYTHONIOENCODING" in os.environ:
        return
    for stream in (sys.stdin, sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and stream.encoding != "utf-8":
            stream.reconfigure(encoding="utf-8", errors=stream.errors)


class _ConsoleReader:
    """Reads standard input in a thread, because no event loop can watch a Windows console.

    A read cannot be interrupted. If its caller is cancelled, the next caller gets its line.
    """

    def __init__(self) -> None:
        self._pending_line: Future[bytes] | None = None

    async def read_line(self) -> str:
        if self._pending_line is None:
            self._pending_line = Future()
            self._pending_line.set_running_or_notify_cancel()  # From now on, a caller cannot cancel it.
            threading.Thread(target=self._read_into, args=(self._pending_line,), daemon=True).start()
        line = await asyncio.wrap_future(self._pending_line)
        self._pending_line = None
        return line.decode(errors="replace")

    @staticmethod
    def _read_into(line: Future[bytes]) -> None:
        try:
            # ``sys.stdin.readline`` would hold a lock that Python needs in order to exit.
            line.set_result(os.read(sys.stdin.fileno(), _LINE_BYTES_MAX))
        except OSError as error:
            line.set_exception(error)


_console_reader: Final = _ConsoleReader()


async def read_terminal_line() -> str:
    """Wait for a line from the terminal, without blocking the event loop. Cancelling it loses no input."""
    if not IS_POSIX:
        return await _console_reader.read_line()

    loop = asyncio.get_running_loop()
    is_ready = asyncio.Event()
    loop.add_reader(sys.stdin.fileno(), is_ready.set)
    try:
        await is_ready.wait()
    finally:
        loop.remove_reader(sys.stdin.fileno())
    return sys.stdin.readline()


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


def signal_main_thread(number: int) -> None:
    """Send a signal to the main thread, which interrupts the system call that it is in. POSIX only."""
    ident = threading.main_thread().ident
    assert ident is not None
    signal.pthread_kill(ident, number)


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


def fatal_signals() -> list[int]:
    """Return the signals that would end this process if another one sent them, and that it can catch.

    Those that it ignores, as under ``nohup``, or handles already are left out. So are those that report a fault of the
    processor, after which a program cannot go on.
    """
    if not IS_POSIX:
        return []
    harmless = ("SIGCHLD", "SIGCONT", "SIGURG", "SIGWINCH", "SIGINFO", "SIGTSTP", "SIGTTIN", "SIGTTOU")
    uncatchable = ("SIGKILL", "SIGSTOP", "SIGSEGV", "SIGBUS", "SIGFPE", "SIGILL")
    excluded = {getattr(signal, name, None) for name in (*harmless, *uncatchable)}
    return [number for number in signal.valid_signals() - excluded if signal.getsignal(number) == signal.SIG_DFL]


@contextmanager
def refusing_suspension(on_refusal: Callable[[], object]) -> Iterator[None]:
    """Keep the terminal from suspending this process, and call ``on_refusal`` in the event loop for each Ctrl-Z."""
    if not IS_POSIX:
        yield
        return

    loop = asyncio.get_running_loop()
    numbers = (signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU)
    previous = {number: signal.getsignal(number) for number in numbers}
    if previous[signal.SIGTSTP] == signal.SIG_DFL:
        signal.signal(signal.SIGTSTP, lambda number, frame: loop.call_soon_threadsafe(on_refusal))
    # With a handler for these, a write to the terminal would be interrupted and repeated without end. That a child
    # inherits the setting does no harm if it has a session of its own, because it then has no terminal.
    signal.signal(signal.SIGTTIN, signal.SIG_IGN)
    signal.signal(signal.SIGTTOU, signal.SIG_IGN)
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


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
        return

    result = subprocess.run(["taskkill", "/F", "/T", "/PID", str(pid)], capture_output=True, check=False)
    if result.returncode:
        # Either the process has just exited, or taskkill does not work, as under Wine. The caller is about to wait for
        # the process, so that one at least must end.
        with suppress(OSError):
            os.kill(pid, signal.SIGTERM)
