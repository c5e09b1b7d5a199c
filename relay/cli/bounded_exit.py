"""Ends a check's process although the application's modules have started threads or processes when imported."""

from __future__ import annotations

import os
import sys
import threading
from typing import Final, NoReturn

EXIT_S_MAX: Final = 2.0
"""How long such threads and processes, and ``atexit`` handlers, have to finish."""


def exit_in_time(status: int) -> NoReturn:
    """Exit as usual, but by force after ``EXIT_S_MAX``. A thread may be waiting for a node to stop."""
    timer = threading.Timer(EXIT_S_MAX, _force_exit, (status,))
    timer.daemon = True
    timer.start()
    sys.exit(status)


def _force_exit(status: int) -> NoReturn:
    try:
        import multiprocessing  # Imported lazily: few checks get here.

        for child in multiprocessing.active_children():
            child.kill()  # It would keep the check's output open, for whose end the caller waits.
    finally:
        os._exit(status)
