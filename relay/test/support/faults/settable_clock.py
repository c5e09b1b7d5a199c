"""Lets a test change a child process's wall clock. ``time.time`` adds an offset from a file; monotonic time is
unchanged.

::

    clock = SteppedClock(folder)
    subprocess.Popen(…, env={**os.environ, "PYTHONPATH": folder})
    clock.set(-3600)
"""

from __future__ import annotations

import os
from pathlib import Path

_SITE = """
import time
_real, _file = time.time, {file!r}
def _time():
    with open(_file) as file:
        return _real() + float(file.read())
time.time = _time
"""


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
