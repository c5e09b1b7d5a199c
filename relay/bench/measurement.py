"""Figures that have to reach something: what was measured, and what must be."""

from __future__ import annotations

from typing import Any, Final

import attrs

QUEUE_RATE_LEAST: Final = 20_000.0
"""Messages a second that are put, delivered and acknowledged."""


@attrs.frozen
class Measurement:
    """A measured value and its target: at most ``most``, or at least ``least``; None: no such bound.

    ``beside``: further values, for calculations.
    """

    name: str
    value: float
    unit: str
    most: float | None = None
    beside: dict[str, Any] = attrs.field(factory=dict)
    least: float | None = None

    def line(self) -> str:
        """For people."""
        value = f"{self.value:10.0f}" if self.value >= 10_000 else f"{self.value:10.4g}"
        return f"{self.name:68} {value} {self.unit}   {self.verdict}".rstrip()

    @property
    def verdict(self) -> str:
        """The target, and whether it is reached; '' where there is none."""
        if self.met is None:
            return ""
        target = f"at most {self.most:g}" if self.most is not None else f"at least {self.least:g}"
        return f"{target}: {'met' if self.met else 'missed'}"

    def as_json(self) -> dict[str, Any]:
        """All of it."""
        return {**attrs.asdict(self), "met": self.met}

    @property
    def met(self) -> bool | None:
        """Whether it is reached; None where nothing was asked for."""
        if self.most is None and self.least is None:
            return None
        return (self.most is None or self.value <= self.most) and (self.least is None or self.value >= self.least)
