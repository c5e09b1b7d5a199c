"""Tunes how often threads exchange the GIL.

The setting affects the whole process, so a node that is embedded in another application does not change it.
"""

from __future__ import annotations

import math
import sys
from typing import Final

SWITCH_INTERVAL_S: Final = 0.0005
"""How long a thread may keep the GIL while another thread is waiting for it.

The threads that write the store and the Raft log must reacquire the GIL after each system call. With Python's default
of 5 ms, a commit would spend more time waiting for a busy reactor thread than for the disk. The trace exporter's thread
would delay the reactor in the same way.
"""
_PYTHON_INTERVAL_S: Final = sys.getswitchinterval()


def shorten_switch_interval() -> None:
    """Make a busy thread give up the GIL after ``SWITCH_INTERVAL_S``."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)


def restore_switch_interval() -> None:
    """Undo ``shorten_switch_interval``, unless the application has chosen another interval since."""
    if math.isclose(sys.getswitchinterval(), SWITCH_INTERVAL_S):
        sys.setswitchinterval(_PYTHON_INTERVAL_S)
