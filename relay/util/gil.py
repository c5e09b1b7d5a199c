"""Tunes how often threads exchange the GIL.

The setting affects the whole process, so a node that is embedded in another application does not change it.
"""

from __future__ import annotations

import sys
from typing import Final

SWITCH_INTERVAL_S: Final = 0.0005
"""The threads of the store and the Raft log must reacquire the GIL after each system call. With Python's default of
5 ms, a busy reactor would delay a commit more than the disk does, and the trace exporter would delay the reactor.
"""


def shorten_switch_interval() -> None:
    """Make a busy thread give up the GIL after ``SWITCH_INTERVAL_S``."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
