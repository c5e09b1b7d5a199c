"""Sums the counters of a node's workers so that a sum never falls.

Prometheus takes any fall for a restart from 0, and counts the whole new value as an increase. A plain sum would fall
whenever a worker is late or has been replaced. So the totals are kept here, and each report adds its increases.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from prometheus_client.metrics_core import Metric
from twisted.internet.interfaces import IReactorTime

Row = tuple[str, str, str, list[tuple[str, dict[str, str], float]]]
"""A metric family's name, help text, type and samples."""

CUMULATIVE_TYPES: Final = ("counter", "histogram")
ORPHAN_S: Final = 3600
"""How long a series remains that only a replaced worker had. Labels such as a tunnel's name would otherwise pile up."""


class _Series(NamedTuple):
    family: str
    name: str
    labels: tuple[tuple[str, str], ...]


class _Report(NamedTuple):
    started_at: float
    values: dict[_Series, float]


class CounterTotals:
    """The totals of the counters and histograms of all workers, including those that have been replaced."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._totals: dict[_Series, float] = {}
        self._descriptions: dict[str, tuple[str, str]] = {}
        """The help text and type of each family."""
        self._last_reports: dict[int, _Report] = {}
        self._orphaned_at: dict[_Series, float] = {}

    def record(self, worker: int, started_at: float, rows: Iterable[Row]) -> None:
        """Add what a worker has counted since its last report. Its reports must be recorded in order.

        Args:
            started_at: The start time of the worker's process, which tells a replacement from its predecessor.
        """
        values = {}
        for family, help_text, kind, samples in rows:
            if kind in CUMULATIVE_TYPES:
                self._descriptions[family] = (help_text, kind)
                for name, labels, value in samples:
                    values[_Series(family, name, tuple(sorted(labels.items())))] = value

        last = self._last_reports.get(worker, _Report(started_at, {}))
        if last.started_at != started_at:
            self._orphaned_at |= dict.fromkeys(last.values, self._clock.seconds())
            last = _Report(started_at, {})
        self._last_reports[worker] = _Report(started_at, values)

        for series, value in values.items():
            before = last.values.get(series, 0)
            # A counter also starts again within a process, for example when a reload replaces its owner.
            increase = value - before if value >= before else value
            self._totals[series] = self._totals.get(series, 0) + increase

    def families(self) -> dict[str, Metric]:
        """Return the totals as metric families, by name."""
        self._forget_unreported()
        families = {name: Metric(name, *description) for name, description in self._descriptions.items()}
        for series, total in self._totals.items():
            families[series.family].add_sample(series.name, dict(series.labels), total)
        return families

    def _forget_unreported(self) -> None:
        oldest = self._clock.seconds() - ORPHAN_S
        self._orphaned_at = {series: time for series, time in self._orphaned_at.items() if time > oldest}
        wanted = set(self._orphaned_at).union(*(report.values for report in self._last_reports.values()))
        self._totals = {series: total for series, total in self._totals.items() if series in wanted}
