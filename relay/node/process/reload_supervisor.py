"""Tells the supervisor of ``relay run --reload`` how long this node may take to stop.

The supervisor reads no configuration, so it depends on the node for that. This module must stay cheap to import.
"""

from __future__ import annotations

from collections.abc import Callable

_listeners: list[Callable[[float | None], None]] = []


def follow_stop_deadline(listener: Callable[[float | None], None]) -> None:
    """Call ``listener`` with ``timing.stop_max_s`` when the node starts, and after each reload."""
    _listeners.append(listener)


def announce_stop_deadline(stop_max_s: float | None) -> None:
    """Pass the current ``timing.stop_max_s`` to the listeners."""
    for listener in _listeners:
        listener(stop_max_s)
