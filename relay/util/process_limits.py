"""The process's memory and its limit on open files, on Linux, macOS and Windows.

This is the part of ``relay.util.platforms`` that only a node needs.
"""

from __future__ import annotations

import ctypes
import os
import sys
from typing import Any, Final

from relay.util.platforms import HAS_PROCFS, IS_POSIX, SELECT_SOCKETS_MAX

if IS_POSIX:
    import resource

_MAXRSS_UNIT_BYTES: Final = 1 if sys.platform == "darwin" else 1024
"""The unit in which ``getrusage`` reports the peak resident memory."""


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
    """Return the process's resident memory."""
    if not HAS_PROCFS:
        return int(_psutil().Process().memory_info().rss)
    try:
        with open("/proc/self/statm", "rb", buffering=0) as file:
            return int(file.read().split()[1]) * resource.getpagesize()
    except OSError:  # /proc is not mounted, or the process has no file descriptor left.
        return peak_resident_bytes()


def peak_resident_bytes() -> int:
    """Return the process's peak resident memory."""
    if not IS_POSIX:
        return int(_psutil().Process().memory_info().peak_wset)
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * _MAXRSS_UNIT_BYTES


def usable_memory_bytes() -> int:
    """Return the host's memory, or the limit that ``ulimit -d`` has set if that is lower."""
    if not IS_POSIX:
        return int(_psutil().virtual_memory().total)

    host_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    data_limit, _ = resource.getrlimit(resource.RLIMIT_DATA)
    return host_bytes if data_limit == resource.RLIM_INFINITY else min(host_bytes, data_limit)


def _psutil() -> Any:
    import psutil  # Imported lazily: it costs each process time and memory, and a node on Linux never needs it.

    return psutil
