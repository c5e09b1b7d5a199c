"""Finds out how much memory this process may use."""

from __future__ import annotations

import os
import resource
from pathlib import Path

from relay.util.cgroups import cgroup_directories, read_if_present


def memory_limit_bytes(root: Path = Path("/")) -> int:
    """Return the smallest of the host's memory, the limits of the process's cgroups, and ``ulimit -d``."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    data_limit, _ = resource.getrlimit(resource.RLIMIT_DATA)
    if data_limit != resource.RLIM_INFINITY:
        limits.append(data_limit)

    for directory in cgroup_directories("memory", root):
        text = read_if_present(directory / "memory.max") or read_if_present(directory / "memory.limit_in_bytes")
        if text.isdigit():  # A cgroup without a limit says "max".
            limits.append(int(text))
    return min(limits)
