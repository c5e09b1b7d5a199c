"""The results of the production comparison, and their targets."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Sequence
from typing import Any

import attrs
import report
from targets import middle, short


@attrs.frozen
class Target:
    """The bound that a median must reach, and optionally a more ambitious one. Higher is better unless ``at_most``."""

    must: float
    aim: float | None = None
    at_most: bool = False

    def verdict(self, value: float) -> str:
        """Return "missed", "met" or "aim met"."""
        sign = -1 if self.at_most else 1
        if sign * value < sign * self.must:
            return "missed"
        return "aim met" if self.aim is not None and sign * value >= sign * self.aim else "met"

    def __str__(self) -> str:
        aim = "" if self.aim is None else f", aim {self.aim:g}"
        return f"{'at most' if self.at_most else 'at least'} {self.must:g}{aim}"


@attrs.frozen
class Figure:
    """One measured quantity.

    Attributes:
        values: The quantity in each round. It is a ratio unless there is a ``unit``.
        measured: relay's absolute figure, with its unit.
        baseline: The name and absolute figure of what relay is compared with.
        details: The raw measurements, for the JSON file.
    """

    name: str
    title: str
    values: Sequence[float]
    target: Target | None
    measured: str = ""
    baseline: str = ""
    unit: str = ""
    details: dict[str, Any] = attrs.field(factory=dict)

    @property
    def median(self) -> float:
        """The median over all rounds."""
        return statistics.median(self.values)

    @property
    def verdict(self) -> str:
        """Whether the median meets the target, or "" if there is none."""
        return self.target.verdict(self.median) if self.target else ""

    @property
    def summary(self) -> str:
        """The median, with the range if there were several rounds."""
        return f"{middle(list(self.values)) if len(self.values) > 1 else short(self.median)} {self.unit}".strip()

    def line(self) -> str:
        """Return a line for the terminal."""
        target = f"{self.verdict} ({self.target})" if self.target else ""
        return f"{self.name:24} {self.summary:22} {target:34} {'; '.join(filter(None, (self.measured, self.baseline)))}"

    def as_json(self) -> dict[str, Any]:
        """Return the figure as a JSON-compatible dict."""
        return {**attrs.asdict(self), "median": self.median, "verdict": self.verdict}


def table(figures: Iterable[Figure]) -> str:
    """Return the table for the manual, which has no targets."""
    rows = [(each.title, each.measured, each.baseline, each.summary) for each in figures]
    return report.table(("Workload", "relay", "Compared with", "Result"), rows)
