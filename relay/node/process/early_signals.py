"""Keeps a reload, a restart or a log rotation from killing a node that has not installed its signal handlers yet.

This module is imported before the rest of relay, and must stay cheap to import.
"""

from __future__ import annotations

import signal
from types import FrameType
from typing import Final

DEFERRED: Final = tuple(getattr(signal, name) for name in ("SIGHUP", "SIGUSR1", "SIGUSR2") if hasattr(signal, name))
"""The signals that wait until the node runs. Windows has none of them."""

_arrived: set[int] = set()


def defer_signals() -> None:
    """Record these signals from now on, including any that arrived while a restart had blocked them."""
    for number in DEFERRED:
        signal.signal(number, _record)
    if DEFERRED:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, DEFERRED)


def block_signals() -> None:
    """Have the kernel hold these signals. Unlike a handler, this lasts through ``exec``."""
    signal.pthread_sigmask(signal.SIG_BLOCK, DEFERRED)


def take_deferred_signals() -> list[int]:
    """Return the signals that have arrived, and forget them. Call this once other handlers are installed."""
    numbers = sorted(_arrived)
    _arrived.clear()
    return numbers


def _record(number: int, frame: FrameType | None) -> None:
    _arrived.add(number)
