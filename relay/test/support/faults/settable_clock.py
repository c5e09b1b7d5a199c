"""Lets a test change a child process's wall clock. ``time.time`` adds an offset from a file; monotonic time is
unchanged.

::

    clock = SteppedClock(folder)
    subprocess.Popen(…, env={**os.environ, "PYTHONPATH": folder})
    clock.set(-3600)
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from relay.test.support.requirements import require

_SITE = """
import time
_real, _file = time.time, {file!r}
def _time():
    with open(_file) as file:
        return _real() + float(file.read())
time.time = _time
"""
_GETTIMEOFDAY = """
#include <sys/select.h>
#include <time.h>
int gettimeofday(struct timeval *result, void *zone) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    result->tv_sec = now.tv_sec + AHEAD_S;
    result->tv_usec = now.tv_nsec / 1000;
    return 0;
}
"""


_SHARED_GETTIMEOFDAY = """
#include <fcntl.h>
#include <sys/mman.h>
#include <sys/select.h>
int gettimeofday(struct timeval *result, void *zone) {
    static volatile long long *shared_us;
    if (!shared_us) shared_us = mmap(0, sizeof *shared_us, PROT_READ, MAP_SHARED, open(FILE_NAME, O_RDONLY), 0);
    long long now_us = *shared_us;
    result->tv_sec = now_us / 1000000;
    result->tv_usec = now_us % 1000000;
    return 0;
}
"""


def shift_gettimeofday(folder, ahead_s):
    """Return an environment that shifts a C program's clock. libfaketime cannot do it for Redis, which has jemalloc."""
    return _preload(folder, _GETTIMEOFDAY, f"AHEAD_S={round(ahead_s)}")


def share_gettimeofday(folder, file):
    """Return an environment in which a C program reads its clock from ``file``, in microseconds as a native int64."""
    return _preload(folder, _SHARED_GETTIMEOFDAY, f'FILE_NAME="{file}"')


def _preload(folder, source, definition):
    library = str(folder / "clock.so")
    command = [require("cc"), "-shared", "-fPIC", f"-D{definition}", "-o", library, "-x", "c", "-"]
    subprocess.run(command, input=source, text=True, check=True)
    return os.environ | {"LD_PRELOAD": library}


class SteppedClock:
    """Controls the wall clock of processes that have ``folder`` in their PYTHONPATH."""

    def __init__(self, folder: str | Path) -> None:
        folder = Path(folder).absolute()
        self._file = folder / "ahead"
        self.set(0)
        (folder / "sitecustomize.py").write_text(_SITE.format(file=str(self._file)), "utf-8")

    def set(self, ahead_s: float) -> None:
        """Set the clock ``ahead_s`` seconds ahead of the system clock."""
        new = self._file.with_suffix(".new")
        new.write_text(repr(ahead_s), "ascii")
        os.replace(new, self._file)
