"""Describes a case and the figures that it yields."""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable, Iterator
from typing import Any

import attrs

STALL_MS_MAX = 100


@attrs.frozen
class Figure:
    """One measured value, and its target if it has one."""

    name: str
    value: float
    most: float | None = None
    least: float | None = None

    @property
    def is_met(self) -> bool:
        """Whether the value is within its target."""
        if self.most is not None and self.value > self.most:
            return False
        return self.least is None or self.value >= self.least

    def __str__(self) -> str:
        text = f"{self.name}: {round(self.value, 2):,}"
        verdict = "met" if self.is_met else "MISSED"
        if self.most is not None:
            text += f" (at most {round(self.most, 2):,}: {verdict})"
        if self.least is not None:
            text += f" (at least {round(self.least, 2):,}: {verdict})"
        return text


@attrs.frozen
class Case:
    """A load and its targets.

    Attributes:
        run: Takes a ``Testbed``, and parameters whose defaults are numbers or strings.
    """

    run: Callable[..., Iterator[Figure]]
    applies_to_nats: bool = False

    def defaults(self) -> dict[str, Any]:
        """Return the parameters that the command line can set, with their default values."""
        _testbed, *parameters = inspect.signature(self.run).parameters.values()
        return {parameter.name: parameter.default for parameter in parameters}


def poll(condition: Callable[[], object], timeout_s: float, interval_s: float = 0.05) -> bool:
    """Wait until ``condition`` is true, and return False if it times out."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(interval_s)
    return True
