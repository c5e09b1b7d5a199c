"""Finds out how many processor cores this process may use."""

from __future__ import annotations

import math
import os
from pathlib import Path

from relay.util.cgroups import cgroup_directories, read_if_present


def usable_cores(root: Path = Path("/")) -> int:
    """Return the number of cores that the process may run on, or its cgroups' smallest quota, rounded up."""
    limits = [len(os.sched_getaffinity(0))]
    for directory in cgroup_directories("cpu", root):
        quota, _, period = read_if_present(directory / "cpu.max").partition(" ")
        if not quota:  # cgroup v1
            quota = read_if_present(directory / "cpu.cfs_quota_us")
            period = read_if_present(directory / "cpu.cfs_period_us")
        if quota.isdigit() and period.isdigit():  # A cgroup without a quota says "max" or -1.
            limits.append(math.ceil(int(quota) / int(period)))
    return min(limits)
