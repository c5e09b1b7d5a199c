"""Finds and stops every process that the test runner started, directly or not.

Signalling the process group is not enough, because tests start nodes and servers in sessions of their own.
"""

import collections
import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36
GRACE_S = 2.0
KILL_TIMEOUT_S = 10.0


def adopt_orphans():
    """Become the parent of descendants whose own parent exits, so that they can still be found. Linux only.

    The caller has to reap them with ``os.wait``.
    """
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def _processes():
    """Yield ``(pid, parent's pid)`` for every process on the machine."""
    if sys.platform != "linux":
        with subprocess.Popen(["ps", "-A", "-o", "pid=", "-o", "ppid="], stdout=subprocess.PIPE, text=True) as ps:
            pairs = [tuple(map(int, line.split())) for line in ps.stdout]
        yield from (pair for pair in pairs if pair[0] != ps.pid)
        return
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):  # The process has exited since the directory was listed.
            yield int(pid), int(Path("/proc", pid, "stat").read_bytes().rpartition(b")")[2].split()[1])


def find_descendants():
    """Return the pids of this process's children, their children, and so on."""
    children = collections.defaultdict(list)
    for pid, parent in _processes():
        children[parent].append(pid)
    found = children.pop(os.getpid(), [])
    for pid in found:
        found.extend(children.pop(pid, []))
    return found


def _reap():
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _signal_descendants(number):
    for pid in find_descendants():
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def stop_descendants():
    """Send SIGTERM to all descendants, and SIGKILL to those that still run after ``GRACE_S`` seconds.

    Returns:
        The pids of any that survived even that.
    """
    _signal_descendants(signal.SIGTERM)
    start = time.monotonic()
    while True:
        _reap()
        remaining, elapsed = find_descendants(), time.monotonic() - start
        if not remaining or elapsed > GRACE_S + KILL_TIMEOUT_S:
            return remaining
        if elapsed > GRACE_S:
            _signal_descendants(signal.SIGKILL)
        time.sleep(0.02)
