"""Finds out how much memory this process may use."""

from __future__ import annotations

import os
import resource
from collections.abc import Iterator
from pathlib import Path, PurePosixPath


def memory_limit_bytes(root: Path = Path("/")) -> int:
    """Return the smallest of the host's memory, the limits of the process's cgroups, and ``ulimit -d``."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    data_limit, _ = resource.getrlimit(resource.RLIMIT_DATA)
    if data_limit != resource.RLIM_INFINITY:
        limits.append(data_limit)

    for path in _cgroup_limit_files(root):
        text = _read_if_present(path)
        if text.isdigit():  # A cgroup without a limit says "max".
            limits.append(int(text))
    return min(limits)


def _cgroup_limit_files(root: Path) -> Iterator[Path]:
    """Yield the files that may hold a memory limit for the process's cgroup or one of its ancestors."""
    for line in _read_if_present(root / "proc/self/cgroup").splitlines():
        _, controllers, name = line.split(":", maxsplit=2)
        cgroup = PurePosixPath(name.lstrip("/"))
        for directory in (cgroup, *cgroup.parents):
            if not controllers:  # cgroup v2
                yield root / "sys/fs/cgroup" / directory / "memory.max"
            elif "memory" in controllers.split(","):
                yield root / "sys/fs/cgroup/memory" / directory / "memory.limit_in_bytes"


def _read_if_present(path: Path) -> str:
    """Return a file's text, or "" if the system has no such file or a sandbox hides it."""
    try:
        return path.read_text().strip()
    except (FileNotFoundError, PermissionError):
        return ""
