"""Finds out how much memory this process may use."""

from __future__ import annotations

import re
from pathlib import Path

from relay.util.cgroups import cgroup_directories, read_if_present
from relay.util.process_limits import usable_memory_bytes


def memory_limit_bytes(root: Path = Path("/")) -> int:
    """Return the smallest of the host's memory, the limits of the process's cgroups, and ``ulimit -d``."""
    limits = [usable_memory_bytes()]
    for directory in cgroup_directories("memory", root):
        text = read_if_present(directory / "memory.max") or read_if_present(directory / "memory.limit_in_bytes")
        if text.isdigit():  # A cgroup without a limit says "max".
            limits.append(int(text))
        # With cgroup v1, only this shows the limit of an ancestor that the container cannot see, such as an ECS task.
        inherited = re.search(
            r"^hierarchical_memory_limit (\d+)$", read_if_present(directory / "memory.stat"), re.MULTILINE
        )
        if inherited:
            limits.append(int(inherited[1]))
    return min(limits)
