"""Decides whether the followers of a job get its handler's return value.

A handler can return something by accident, such as the last row that it has saved. Its value is therefore shared only
if it has ``track=True``, declares a return type, or has reported progress to the same followers.
"""

from __future__ import annotations

from collections.abc import Callable
from types import NoneType
from typing import Any

from relay.wire.typed.results.annotations import function_of, result_type_of
from relay.wire.typed.results.converter import ResultConverter
from relay.wire.typed.unenforced import refuse_gaps


class JobResults:
    """Prepares the results of one handler's tracked jobs.

    Args:
        track: Whether the handler has ``track=True``. An annotation that cannot be applied then raises ``ConfigError``.
            Otherwise it only withholds the results, because most handlers never get a tracked job.
        warn: Logs a warning.
    """

    def __init__(self, handler: Callable[..., Any], track: bool, warn: Callable[[str], None]) -> None:
        self._converter = ResultConverter.for_handler(handler)
        if track:
            refuse_gaps(self._converter.gaps)
        self._is_always_shared = track or (not self._converter.gaps and _declares_result(handler))
        self._handler_name = getattr(function_of(handler), "__qualname__", "a handler")
        self._warn = warn
        self._has_warned = False

    def prepare(self, value: object, has_reported_progress: bool) -> object:
        """Return what the followers get of ``value``, which is None if they get nothing. Any thread may call this."""
        if self._converter.gaps:
            self._warn_of_withheld_result(self._converter.gaps[0])
            return None
        if self._is_always_shared or has_reported_progress:
            return self._converter.convert(value)
        self._warn_of_withheld_result("to share it, annotate the handler's return type, or give it track=True")
        return None

    def _warn_of_withheld_result(self, remedy: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._warn(f"the followers of a tracked job do not get what {self._handler_name} has returned; {remedy}")


def _declares_result(handler: Callable[..., Any]) -> bool:
    # A decorator's wrapper is often annotated with Any or object, which says nothing about the handler inside it.
    return result_type_of(handler) not in (Any, object, None, NoneType)
