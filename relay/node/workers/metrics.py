"""Combines the metrics of all workers.

Counters and histograms are summed by ``CounterTotals``. Gauges are summed over the workers that answer in time, with
two exceptions: those in ``HIGHEST`` use the largest value, and those in ``FIRST`` use the value from worker 0.
The application's metrics are requested separately, so that a slow collector does not make a worker's own metrics late.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from prometheus_client.metrics_core import GaugeMetricFamily, Metric
from prometheus_client.samples import Sample
from twisted.internet.defer import Deferred, TimeoutError
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.core.hub import Hub
from relay.errors import RelayError
from relay.node.application_metrics import COLLECT_S_MAX, ApplicationMetrics, Report
from relay.node.core import CoreService
from relay.node.service import NodeServices
from relay.node.workers.counter_totals import CUMULATIVE_TYPES, CounterTotals, Row
from relay.node.workers.links import WorkerLinkService
from relay.util.coroutines import shield

log = Logger()

WAIT_S: Final = 2.0
"""The timeout after which a worker's gauges are skipped, and its counters keep their last values."""
REPORT_WAIT_S: Final = COLLECT_S_MAX + 1.0
HIGHEST: Final = (
    "relay_event_loop_lag_seconds",
    "relay_event_loop_lag_max_seconds",
    "relay_cluster_messages_up",
    "relay_queue_overdue_seconds",
)
FIRST: Final = (
    "process_start_time_seconds",
    "relay_last_values",
    "relay_last_value_bytes",
    "relay_problems",
    "relay_ready",
)
"""Metrics taken from worker 0 only, because they are the same in every worker or describe the whole node."""


class MetricsAggregator:
    """Gathers the metrics of all workers. It also supplies this worker's metrics, from ``families``, on request."""

    def __init__(
        self,
        node: NodeServices,
        families: Callable[[], Iterable[Metric]],
        application: ApplicationMetrics | None = None,
    ) -> None:
        self._count = node.process.count
        self._reactor = node.reactor
        self._links = node[WorkerLinkService]
        self._hub = node[CoreService].hub
        self._families = families
        self._totals = CounterTotals(node.reactor)
        self._links.rpc.register("metrics", None, lambda _: _to_rows(families()))
        self._application = application
        if application is not None:
            self._links.rpc.register("application_metrics", None, lambda _: application.collect())

    async def collect_all(self) -> Iterable[Metric]:
        """Return the combined metrics of all workers."""
        if self._application is None:
            return await self._collect_own()
        pending = [self._request_report(worker) for worker in range(self._count)]
        own = await self._collect_own()
        reports = [await report for report in pending]
        return self._application.merge(own, [report for report in reports if report is not None])

    def _request_report(self, worker: int) -> Deferred[Report | None]:
        """Ask a worker for the application's metrics. The result is None if it does not answer in time."""
        pending = self._links.rpc.call(worker, "application_metrics", None, Report, REPORT_WAIT_S)
        return pending.addErrback(_skip_worker)

    async def _collect_own(self) -> list[Metric]:
        pending = [self._request_from(worker) for worker in range(1, self._count)]
        # A scraper that disconnects cancels this coroutine. A DeferredList would turn that into a result.
        answers = [await answer for answer in pending]
        replies = [rows for rows in answers if rows is not None]

        families = {family.name: family for family in self._families()}
        self._record_counters(0, _to_rows(families.values()))
        families |= self._totals.families()
        for rows in replies:
            for name, help_text, kind, samples in rows:
                if name not in FIRST and kind not in CUMULATIVE_TYPES:
                    _merge_samples(families.setdefault(name, Metric(name, help_text, kind)), samples)

        if self._links.exchange.remote_nodes.knows_all_names:  # Otherwise the sums remain.
            for name, counts in (("relay_users", self._count_users()), ("relay_channels", self._count_channels())):
                families[name].samples = [Sample(name, {"realm": realm}, count) for realm, count in sorted(counts)]
        workers = GaugeMetricFamily("relay_workers", "Processes that serve clients.", value=1 + len(replies))
        return [*families.values(), workers]

    def _request_from(self, worker: int) -> Deferred[list[Row] | None]:
        # The request outlives the timeout, because the counters of a late reply must still be recorded.
        pending = shield(self._fetch_rows(worker), lambda failure: log.failure("recording metrics failed", failure))
        return pending.addTimeout(WAIT_S, self._reactor).addErrback(_skip_worker)

    async def _fetch_rows(self, worker: int) -> list[Row] | None:
        try:
            rows: list[Row] = await self._links.rpc.call(worker, "metrics", None, list[Row])
        except RelayError:
            return None
        # Record a reply as it arrives. Scrapes may overlap, and end in another order than that of their replies.
        self._record_counters(worker, rows)
        return rows

    def _record_counters(self, worker: int, rows: list[Row]) -> None:
        [(_, _, started_at)] = next(samples for name, _, _, samples in rows if name == "process_start_time_seconds")
        self._totals.record(worker, started_at, rows)

    # Users and channels that exist in several workers are counted once.

    def _count_users(self) -> Iterator[tuple[str, int]]:
        realms = self._links.exchange.directory.realms
        workers_mask = self._workers_mask()
        for name in {*self._hub.realms, *realms}:
            local = _realm_table(self._hub, name, "users")
            count = len(local)
            if name in realms:
                count += sum(user not in local for user, mask in realms[name].users.items() if mask & workers_mask)
            yield name, count

    def _count_channels(self) -> Iterator[tuple[str, int]]:
        realms = self._links.exchange.directory.realms
        workers_mask = self._workers_mask()
        for name in {*self._hub.realms, *realms}:
            local = _realm_table(self._hub, name, "channels")
            count = len(local)
            if name in realms:
                remote = realms[name].subscribers
                count += sum(channel not in local for channel, mask in remote.names.items() if mask & workers_mask)
                count += len(remote.patterns)
            yield name, count

    def _workers_mask(self) -> int:
        """Return a bitmask that selects this node's workers from among all connected peers."""
        work = self._links.rpc
        return sum(peer.interest.bit for peer in self._links.exchange.peers.all if work.process_id(peer.node) >= 0)


def _to_rows(families: Iterable[Metric]) -> list[Row]:
    rows = []
    for family in families:
        samples = [(sample.name, sample.labels, sample.value) for sample in family.samples]
        rows.append((family.name, family.documentation, family.type, samples))
    return rows


def _realm_table(hub: Hub, realm: str, attribute: str) -> Any:
    realm_state = hub.realms.get(realm)
    return {} if realm_state is None else getattr(realm_state, attribute)


def _merge_samples(family: Metric, samples: list[tuple[str, dict[str, str], float]]) -> None:
    indexes = {
        (sample.name, tuple(sorted(sample.labels.items()))): index for index, sample in enumerate(family.samples)
    }
    for name, labels, value in samples:
        index = indexes.get((name, tuple(sorted(labels.items()))))
        if index is None:
            family.add_sample(name, labels, value)
            continue
        before = family.samples[index]
        total = max(before.value, value) if family.name in HIGHEST else before.value + value
        family.samples[index] = before._replace(value=total)


def _skip_worker(failure: Failure) -> None:
    """Skip a worker that timed out or failed to answer. Any other error, such as a cancellation, propagates."""
    failure.trap(TimeoutError, RelayError)
