"""The process's memory and its limit on open files, on Linux, macOS and Windows.

This is the part of ``relay.util.platforms`` that only a node needs.
"""

from __future__ import annotations

import ctypes
import os
import sys
from typing import Any, Final

from relay.util.platforms import IS_POSIX, SELECT_SOCKETS_MAX

if IS_POSIX:
    import resource

_MAXRSS_UNIT_BYTES: Final = 1 if sys.platform == "darwin" else 1024
"""The unit in which ``getrusage`` reports the peak resident memory."""
_CURRENT_PROCESS: Final = ctypes.c_void_p(-1)
"""The handle by which a process refers to itself on Windows."""


def c_function(name: str) -> Any:
    """Return a function of the C library that Python was linked with, or None if there is no such function."""
    return getattr(ctypes.CDLL(None), name, None) if IS_POSIX else None


# --- open files -------------------------------------------------------------------------------------------------------


def open_files_limit() -> int:
    """Return how many files and sockets the process may have open. A negative number means that there is no limit."""
    if not IS_POSIX:
        return SELECT_SOCKETS_MAX
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return soft


def raise_open_files_limit() -> int | None:
    """Raise the soft limit on open files to the hard limit, and return it. On Windows, return None."""
    if not IS_POSIX:
        return None
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return hard


# --- memory -----------------------------------------------------------------------------------------------------------


def resident_bytes() -> int:
    """Return the process's resident memory. On macOS, which has no ``/proc``, return its peak resident memory."""
    if not IS_POSIX:
        return int(_windows_process_memory().working_set)
    try:
        with open("/proc/self/statm", "rb") as file:
            return int(file.read().split()[1]) * resource.getpagesize()
    except OSError:
        return peak_resident_bytes()


def peak_resident_bytes() -> int:
    """Return the process's peak resident memory."""
    if not IS_POSIX:
        return int(_windows_process_memory().peak_working_set)
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * _MAXRSS_UNIT_BYTES


def usable_memory_bytes() -> int:
    """Return the host's memory, or the limit that ``ulimit -d`` has set if that is lower."""
    if not IS_POSIX:
        status = _MemoryStatus(length=ctypes.sizeof(_MemoryStatus))
        _call_windows("GlobalMemoryStatusEx", ctypes.byref(status))
        return int(status.total_physical)

    host_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    data_limit, _ = resource.getrlimit(resource.RLIMIT_DATA)
    return host_bytes if data_limit == resource.RLIM_INFINITY else min(host_bytes, data_limit)


class _MemoryStatus(ctypes.Structure):
    """The Windows structure MEMORYSTATUSEX."""

    _fields_ = (
        ("length", ctypes.c_uint32),
        ("load", ctypes.c_uint32),
        ("total_physical", ctypes.c_uint64),
        ("other_sizes", ctypes.c_uint64 * 6),
    )


class _ProcessMemory(ctypes.Structure):
    """The Windows structure PROCESS_MEMORY_COUNTERS."""

    _fields_ = (
        ("length", ctypes.c_uint32),
        ("page_faults", ctypes.c_uint32),
        ("peak_working_set", ctypes.c_size_t),
        ("working_set", ctypes.c_size_t),
        ("other_sizes", ctypes.c_size_t * 6),
    )


def _windows_process_memory() -> _ProcessMemory:
    counters = _ProcessMemory(length=ctypes.sizeof(_ProcessMemory))
    _call_windows("K32GetProcessMemoryInfo", _CURRENT_PROCESS, ctypes.byref(counters), counters.length)
    return counters


def _call_windows(name: str, *arguments: object) -> None:
    """Call a function of kernel32.dll that returns zero on failure. Raises ``OSError``."""
    if sys.platform == "win32" and not getattr(ctypes.windll.kernel32, name)(*arguments):
        raise ctypes.WinError()
