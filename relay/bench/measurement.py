"""Benchmark results and their performance targets."""

from __future__ import annotations

from typing import Any, Final

import attrs

QUEUE_RATE_MIN: Final = 20_000.0
"""The target number of messages per second that are enqueued, delivered and acknowledged."""


@attrs.frozen
class Measurement:
    """A measured value with an optional target.

    Attributes:
        most: The highest acceptable value, or None.
        least: The lowest acceptable value, or None.
        beside: Supporting data for the JSON output.
    """

    name: str
    value: float
    unit: str
    most: float | None = None
    beside: dict[str, Any] = attrs.field(factory=dict)
    least: float | None = None

    def line(self) -> str:
        """Format the measurement as one line of text."""
        value = f"{self.value:10.0f}" if self.value >= 10_000 else f"{self.value:10.4g}"
        return f"{self.name:68} {value} {self.unit}   {self.verdict}".rstrip()

    @property
    def verdict(self) -> str:
        """The target and whether it was met, or "" if there is no target."""
        if self.met is None:
            return ""
        target = f"at most {self.most:g}" if self.most is not None else f"at least {self.least:g}"
        return f"{target}: {'met' if self.met else 'missed'}"

    def as_json(self) -> dict[str, Any]:
        """Return the measurement as a JSON-compatible dict."""
        return {**attrs.asdict(self), "met": self.met}

    @property
    def met(self) -> bool | None:
        """Whether the target was met, or None if there is no target."""
        if self.most is None and self.least is None:
            return None
        return (self.most is None or self.value <= self.most) and (self.least is None or self.value >= self.least)
