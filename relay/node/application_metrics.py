"""Collects the metrics that the application has put into ``prometheus_client``'s default registry.

A collector is the application's code, and may raise, block or return nonsense. None of that may cost the node its own
metrics. So each collector runs in a thread, as under that library's own server, and its result is checked there. A
scrape leaves out those that fail or are late. A collector that hangs is not called again, and so holds only one thread.

Workers' series get a label instead of being summed, because only the application knows what a sum of its gauges means.

If four collectors hang, all of the application's metrics are missing, and the node reports a problem of the kind
``threads``.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from contextvars import Context
from typing import Final

import msgspec
from prometheus_client import GC_COLLECTOR, PLATFORM_COLLECTOR, PROCESS_COLLECTOR, REGISTRY
from prometheus_client.metrics_core import GaugeMetricFamily, Metric
from prometheus_client.openmetrics.exposition import generate_latest
from prometheus_client.registry import Collector
from prometheus_client.samples import Exemplar, Sample
from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.admin.metrics import FixedRegistry
from relay.hosting.error_log import ErrorKind, ErrorLog
from relay.util.log_throttle import LogThrottle
from relay.util.reactor_interface import IReactor
from relay.util.threads import COLLECTORS

log = Logger()

COLLECT_S_MAX: Final = 2.0
BYTES_MAX: Final = 1 << 20
"""The most that one process exports. It must fit into a frame between workers, and is formatted on the event loop."""
WARNING_PERIOD_S: Final = 600.0
WORKER_LABEL: Final = "relay_worker"
OWNER: Final = "prometheus_client.REGISTRY"
"""The name under which collectors' errors are listed. A plugin's name cannot contain a dot."""

_ExemplarRow = tuple[dict[str, str], float, float | None]
_SampleRow = tuple[str, dict[str, str], float, float | None, _ExemplarRow | None]


class _Family(msgspec.Struct, array_like=True):
    """A metric family, in a form that can pass between workers."""

    name: str
    documentation: str
    type: str
    unit: str
    samples: list[_SampleRow]


class Report(msgspec.Struct):
    """What one process has collected: each collector's packed families, and how many collectors were left out."""

    packed: list[bytes] = []
    failed_count: int = 0


class _Scrape:
    """The results that one scrape has so far. That of a collector which has failed is None."""

    def __init__(self, collectors: Iterable[Collector]) -> None:
        self.awaited = set(collectors)
        self.results: dict[Collector, bytes | None] = {}
        self.finished: Deferred[None] = Deferred()

    def add(self, collector: Collector, packed: bytes | None) -> None:
        if collector in self.awaited:
            self.awaited.remove(collector)
            self.results[collector] = packed
            if not self.awaited:
                self.finished.callback(None)


class ApplicationMetrics:
    """Runs the application's collectors in this process, and adds reports to the node's metrics.

    Args:
        worker: The number of this worker, or None if the node has one process.
    """

    def __init__(self, reactor: IReactor, errors: ErrorLog, worker: int | None) -> None:
        self._reactor = reactor
        self._errors = errors
        self._labels = {} if worker is None else {WORKER_LABEL: str(worker)}
        self._throttle = LogThrottle(reactor, WARNING_PERIOD_S, lines_max=100)
        self._running: set[Collector] = set()
        self._scrapes: set[_Scrape] = set()

    async def collect(self) -> Report:
        """Return what this process's collectors yield within ``COLLECT_S_MAX``."""
        collectors = _registered_collectors()
        results = await self._run_collectors(collectors) if collectors else {}

        report = Report()
        free_bytes = BYTES_MAX
        for collector in collectors:
            packed = results.get(collector)
            if collector not in results:
                self._warn(_name_of(collector), f"it has not finished in {COLLECT_S_MAX:g} s; make collectors faster")
            elif packed is None:
                self._warn(_name_of(collector), "it has failed; 'relay application errors' shows why")
            elif len(packed) > free_bytes:
                self._warn(_name_of(collector), f"the metrics exceed {BYTES_MAX} bytes; use fewer values of labels")
            else:
                free_bytes -= len(packed)
                report.packed.append(packed)
        report.failed_count = len(collectors) - len(report.packed)
        return report

    def merge(self, own: list[Metric], reports: list[Report]) -> list[Metric]:
        """Return the node's ``own`` families, followed by those in ``reports`` whose names are free."""
        failed = GaugeMetricFamily(
            "relay_handler_collectors_failed",
            "The application's Prometheus collectors that failed, were late or were too large in this scrape.",
            value=sum(report.failed_count for report in reports),
        )
        own = [*own, failed]
        taken = {name for family in own for name in _names_in(family)}

        merged: dict[str, Metric] = {}
        for family in (family for report in reports for packed in report.packed for family in _unpack(packed)):
            if not taken.isdisjoint(_names_in(family)):
                self._warn(family.name, "relay has a metric of that name; rename yours")
            elif family.name not in merged:
                merged[family.name] = family
            elif merged[family.name].type == family.type:
                merged[family.name].samples += family.samples
            else:
                self._warn(family.name, "a metric of another type has that name; rename one of them")
        return [*own, *merged.values()]

    async def _run_collectors(self, collectors: list[Collector]) -> dict[Collector, bytes | None]:
        scrape = _Scrape(collectors)
        self._scrapes.add(scrape)
        timer = self._reactor.callLater(COLLECT_S_MAX, scrape.finished.callback, None)
        try:
            for collector in collectors:
                if collector not in self._running:  # Otherwise this scrape shares the result of an earlier one.
                    self._running.add(collector)
                    # The threads are reused, so each call gets a context of its own.
                    packing = COLLECTORS.run(self._reactor, Context().run, _collect_and_pack, collector, self._labels)
                    packing.addBoth(self._collector_finished, collector)
            await scrape.finished
        finally:
            self._scrapes.remove(scrape)
            if timer.active():
                timer.cancel()
        return scrape.results

    def _collector_finished(self, outcome: bytes | Failure, collector: Collector) -> None:
        self._running.remove(collector)
        if isinstance(outcome, Failure):
            self._errors.report(OWNER, ErrorKind.CALLBACK, _name_of(collector), outcome)
        for scrape in list(self._scrapes):
            scrape.add(collector, None if isinstance(outcome, Failure) else outcome)

    def _warn(self, name: str, reason: str) -> None:
        if self._throttle.allows((name, reason)):
            log.warn("/metrics leaves out the application's {name}: {reason}", name=name, reason=reason)


def _registered_collectors() -> list[Collector]:
    """Return the application's collectors. The library's own describe the process, as relay's metrics do."""
    # The registry has no public list. Without this one, it counts as a single collector, which fails as a whole.
    collectors = list(getattr(REGISTRY, "_collector_to_names", [REGISTRY]))
    return [each for each in collectors if each not in (GC_COLLECTOR, PLATFORM_COLLECTOR, PROCESS_COLLECTOR)]


def _name_of(collector: Collector) -> str:
    """Return a text such as ``gauge:shop_stock`` for one of the library's metrics, and otherwise the class's name."""
    kind = type(collector)
    return str(collector) if kind.__module__ == "prometheus_client.metrics" else kind.__qualname__


def _names_in(family: Metric) -> set[str]:
    """Return the names that a family occupies in any format, even while it has no samples."""
    suffix = "_total" if family.type == "counter" else ""
    return {family.name, family.name + suffix, *(sample.name for sample in family.samples)}


def _collect_and_pack(collector: Collector, labels: dict[str, str]) -> bytes:
    """Call a collector, and add ``labels`` to its samples. Raise whatever formatting them would raise later."""
    families = []
    for family in collector.collect():
        rows = [_to_row(sample, labels) for sample in family.samples]
        families.append(_Family(family.name, family.documentation, family.type, family.unit, rows))
    packed = msgspec.msgpack.encode(families, enc_hook=str)
    if len(packed) <= BYTES_MAX:
        generate_latest(FixedRegistry(_unpack(packed)))
    return packed


def _to_row(sample: Sample, labels: dict[str, str]) -> _SampleRow:
    exemplar = None
    if sample.exemplar is not None:
        observed_at = None if sample.exemplar.timestamp is None else float(sample.exemplar.timestamp)
        exemplar = (sample.exemplar.labels, float(sample.exemplar.value), observed_at)
    timestamp = None if sample.timestamp is None else float(sample.timestamp)
    if timestamp is not None and not math.isfinite(timestamp * 1000):  # Only the older text format fails on that.
        raise ValueError(f"{sample.name} has the timestamp {timestamp}; give it a Unix time in seconds, or None")
    return sample.name, {**sample.labels, **labels}, float(sample.value), timestamp, exemplar


def _unpack(packed: bytes) -> list[Metric]:
    metrics = []
    for family in msgspec.msgpack.decode(packed, type=list[_Family]):
        metric = Metric(family.name, family.documentation, family.type, family.unit)
        for name, labels, value, timestamp, exemplar in family.samples:
            metric.add_sample(name, labels, value, timestamp, None if exemplar is None else Exemplar(*exemplar))
        metrics.append(metric)
    return metrics
