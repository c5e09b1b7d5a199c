"""Keeps a reload, a restart or a log rotation from killing a node that has not installed its signal handlers yet.

SIGUSR2 belongs to the application if that wants it. The node therefore takes it only while it has no handler, and never
installs that handler again: Python cannot see one that ``faulthandler.register`` has put in its place.

This module is imported before the rest of relay, and must stay cheap to import.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from types import FrameType
from typing import Final

DEFERRED: Final = tuple(getattr(signal, name) for name in ("SIGHUP", "SIGUSR1", "SIGUSR2") if hasattr(signal, name))
"""The signals that wait until the node runs. Windows has none of them."""

RESTART: Final[int | None] = getattr(signal, "SIGUSR2", None)

_arrived: set[int] = set()
_receiver: Callable[[int], None] | None = None


def defer_signals() -> None:
    """Record these signals from now on, including any that arrived while a restart had blocked them."""
    for number in DEFERRED:
        if number != RESTART or signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, _record)
    if DEFERRED:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, DEFERRED)


def block_signals() -> None:
    """Have the kernel hold these signals. Unlike a handler, this lasts through ``exec``."""
    signal.pthread_sigmask(signal.SIG_BLOCK, DEFERRED)


def take_deferred_signals() -> list[int]:
    """Return the signals that have arrived, and forget them."""
    numbers = sorted(_arrived)
    _arrived.difference_update(numbers)
    return numbers


def forward_signals(receiver: Callable[[int], None] | None) -> None:
    """Pass the recorded signals, and later ones, to ``receiver``. With None, they wait again."""
    global _receiver
    _receiver = receiver
    _pass_on()


def request_restart() -> None:
    """Act as the node's own handler of SIGUSR2 would, even if the application has replaced it. This is thread-safe."""
    assert RESTART is not None
    _record(RESTART, None)


def _record(number: int, frame: FrameType | None) -> None:
    _arrived.add(number)
    _pass_on()


def _pass_on() -> None:
    receiver = _receiver
    if receiver is not None:
        for number in take_deferred_signals():
            receiver(number)
