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


def shift_gettimeofday(folder, ahead_s):
    """Return an environment that shifts a C program's clock. libfaketime cannot do it for Redis, which has jemalloc."""
    library = str(folder / "clock.so")
    command = [require("cc"), "-shared", "-fPIC", f"-DAHEAD_S={round(ahead_s)}", "-o", library, "-x", "c", "-"]
    subprocess.run(command, input=_GETTIMEOFDAY, text=True, check=True)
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
