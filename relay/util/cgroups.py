"""Finds the files in which Linux keeps the limits of a process's container or service."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path, PurePosixPath


def cgroup_directories(controller: str, root: Path) -> Iterator[Path]:
    """Yield the directories that may hold a controller's limits for the process's cgroup or one of its ancestors."""
    for line in read_if_present(root / "proc/self/cgroup").splitlines():
        _, controllers, name = line.split(":", maxsplit=2)
        cgroup = PurePosixPath(name.lstrip("/"))
        for directory in (cgroup, *cgroup.parents):
            if not controllers:  # cgroup v2
                yield root / "sys/fs/cgroup" / directory
            elif controller in controllers.split(","):
                yield root / "sys/fs/cgroup" / controller / directory


def read_if_present(path: Path) -> str:
    """Return a file's text, or "" if the system has no such file or a sandbox hides it."""
    try:
        return path.read_text("utf-8").strip()
    except FileNotFoundError, PermissionError:
        return ""
