"""Stops the workers that are serving in the main thread when the process gets SIGTERM or SIGINT."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

_stop_functions: list[Callable[[], None]] = []
_restoration = ExitStack()


def is_sigterm_taken() -> bool:
    """Return whether the program handles SIGTERM itself, as a web server does."""
    return signal.getsignal(signal.SIGTERM) not in (signal.SIG_DFL, _stop_all)


@contextmanager
def stopping_on_signals(stop: Callable[[], None]) -> Iterator[None]:
    """Have the signals call ``stop``, if this is the main thread. The blocks of several workers may overlap."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    _stop_functions.append(stop)
    if len(_stop_functions) == 1:
        for number in (signal.SIGTERM, signal.SIGINT):
            previous_handler = signal.signal(number, _stop_all)
            _restoration.callback(signal.signal, number, previous_handler)
    try:
        yield
    finally:
        _stop_functions.remove(stop)
        if not _stop_functions:
            _restoration.close()


def _stop_all(number: int, frame: object) -> None:
    for stop in _stop_functions:
        stop()
