"""The results of the production comparison, and their targets."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Any, Literal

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
        baseline: The name of what relay is compared with.
        baseline_measured: Its absolute figure.
        kind: A ratio is work per CPU second as a multiple of a peer's; a cost is a multiple of the plain case.
            A deployment is a ratio for the table of deployments. The manual leaves out a gain, which concerns another
            build, and the baseline of a figure whose kind is revision.
        load: What was in flight, and on how many channels.
        columns: Further results for the figure's row in a table of peers, by their headings.
        details: The raw measurements, for the JSON file.
    """

    name: str
    title: str
    values: Sequence[float]
    target: Target | None
    measured: str = ""
    baseline: str = ""
    baseline_measured: str = ""
    unit: str = ""
    kind: Literal["ratio", "deployment", "cost", "gain", "revision", "other"] = "other"
    load: str = ""
    columns: dict[str, str] = attrs.field(factory=dict)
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

    @property
    def compared_with(self) -> str:
        """The baseline's name and absolute figure."""
        return f"{self.baseline} {self.baseline_measured}".strip()

    def line(self) -> str:
        """Return a line for the terminal."""
        target = f"{self.verdict} ({self.target})" if self.target else ""
        absolute = "; ".join(filter(None, (self.measured, self.compared_with)))
        columns = "".join(f"  {heading}: {value}" for heading, value in self.columns.items())
        return f"{self.name:24} {self.summary:22} {target:34} {absolute}{columns}"

    def as_json(self) -> dict[str, Any]:
        """Return the figure as a JSON-compatible dict."""
        return {**attrs.asdict(self), "median": self.median, "verdict": self.verdict}

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> Figure:
        """Return the figure that ``as_json`` has described, without its target."""
        return cls(**{name: fields[name] for name in attrs.fields_dict(cls) if name in fields} | {"target": None})


def for_manual(figures: Sequence[Figure]) -> list[str]:
    """Return the manual's tables, which have no targets: the ratios, the costs and the rest."""
    rows, costs, others = [], [], []
    for each in figures:
        if each.kind == "ratio":
            peer = "" if each.baseline == "nats-server" else f" ({each.baseline})"
            rows.append((each.title + peer, each.load, each.measured.removesuffix(" µs"), ratio_with_range(each)))
        elif each.kind == "cost":
            costs.append((each.title, each.load, f"{each.median:.1f}"))
        elif each.kind == "revision":
            others.append((each.title, each.measured))
        elif each.kind == "other":
            others.append((each.title, each.summary + (f" ({each.compared_with})" if each.baseline else "")))
    tables = {
        ("Workload (peer, if not nats-server)", "Load", "µs", "Ratio"): rows,
        ("Case", "Load", "CPU time as a multiple of the plain case"): costs,
        ("Quantity", "Result"): others,
    }
    return [report.table(head, lines) for head, lines in tables.items() if lines]


def peer_table(figures: Sequence[Figure]) -> str:
    """Return a table with the costs of both sides. All figures must have the same further columns."""
    rows = [
        (
            each.title,
            each.baseline,
            each.load,
            each.measured.removesuffix(" µs"),
            each.baseline_measured.removesuffix(" µs"),
            ratio_with_range(each),
            *each.columns.values(),
        )
        for each in figures
    ]
    return report.table(("Workload", "Peer", "Load", "µs", "Peer, µs", "Ratio", *figures[0].columns), rows)


def deployment_table(figures: Sequence[Figure]) -> str:
    """Return the manual's table of deployments."""
    rows = [
        (
            each.title,
            each.load.partition(" in flight")[0],
            each.measured.removesuffix(" µs"),
            each.baseline,
            ratio_with_range(each),
        )
        for each in figures
    ]
    return report.table(("Deployment", "Requests in flight", "µs", "Compared with", "Ratio"), rows)


def ratio_with_range(figure: Figure) -> str:
    """Return the median, followed by the lowest and the highest round in parentheses."""
    return f"{figure.median:.2f} ({_bound(min(figure.values))}\N{EN DASH}{_bound(max(figure.values))})"


def _bound(ratio: float) -> str:
    return f"{ratio:.2f}" if ratio < 1 else f"{ratio:.1f}"
