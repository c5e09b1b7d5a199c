"""Combines the metrics of all workers.

Values are summed, with two exceptions: metrics in ``HIGHEST`` use the largest value, and metrics in ``FIRST`` use the
value from worker 0.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from prometheus_client.metrics_core import GaugeMetricFamily, Metric
from prometheus_client.samples import Sample
from twisted.internet.defer import Deferred, DeferredList, TimeoutError
from twisted.python.failure import Failure

from relay.core.hub import Hub
from relay.errors import RelayError
from relay.node.core import CoreService
from relay.node.service import NodeServices
from relay.node.workers.links import WorkerLinkService

Row = tuple[str, str, str, list[tuple[str, dict[str, str], float]]]
"""A metric family's name, help text, type and samples."""

WAIT_S: Final = 2.0
"""The timeout after which a worker's metrics are skipped."""
HIGHEST: Final = ("relay_event_loop_lag_seconds", "relay_event_loop_lag_max_seconds", "relay_cluster_messages_up")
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

    def __init__(self, node: NodeServices, families: Callable[[], Iterable[Metric]]) -> None:
        assert node.worker is not None
        self._count = node.worker.count
        self._reactor = node.reactor
        self._links = node[WorkerLinkService]
        self._hub = node[CoreService].hub
        self._families = families
        self._links.work.register("metrics", None, self._handle_request)

    def _handle_request(self, worker: int, _: None, answer: Callable[..., object]) -> None:
        rows = [
            (
                each.name,
                each.documentation,
                each.type,
                [(sample.name, sample.labels, sample.value) for sample in each.samples],
            )
            for each in self._families()
        ]
        answer(rows, None)

    async def collect_all(self) -> Iterable[Metric]:
        """Return the combined metrics of all workers."""
        pending = [self._request_from(worker) for worker in range(1, self._count)]
        found = [rows for _, rows in await DeferredList(pending) if rows is not None]
        families = {each.name: each for each in self._families()}
        for name, text, kind, samples in (row for rows in found for row in rows):
            if name not in FIRST:
                _add(families.setdefault(name, Metric(name, text, kind)), samples)
        for name, counts in (("relay_users", self._users()), ("relay_channels", self._channels())):
            families[name].samples = [Sample(name, {"realm": realm}, count) for realm, count in sorted(counts)]
        workers = GaugeMetricFamily("relay_workers", "Processes that serve clients.", value=1 + len(found))
        return [*families.values(), workers]

    def _request_from(self, worker: int) -> Deferred[list[Row] | None]:
        pending: Deferred[list[Row] | None] = Deferred()

        def done(result: list[Row] | None, error: RelayError | None) -> None:
            if not pending.called:
                pending.callback(result)

        self._links.work.request(worker, "metrics", None, list[Row], done)
        return pending.addTimeout(WAIT_S, self._reactor).addErrback(_ignore_timeout)

    # Users and channels that exist in several workers are counted once.

    def _users(self) -> Iterator[tuple[str, int]]:
        realms, workers = self._links.exchange.directory.realms, self._workers()
        for name in {*self._hub.realms, *realms}:
            local, others = _realm_table(self._hub, name, "users"), realms[name].users.items() if name in realms else ()
            yield name, len(local) + sum(each not in local for each, bits in others if bits & workers)

    def _channels(self) -> Iterator[tuple[str, int]]:
        realms, workers = self._links.exchange.directory.realms, self._workers()
        for name in {*self._hub.realms, *realms}:
            local, others = _realm_table(self._hub, name, "channels"), realms[name].members if name in realms else None
            more = 0
            if others is not None:
                more = sum(each not in local for each, bits in others.names.items() if bits & workers)
                more += len(others.patterns)
            yield name, len(local) + more

    def _workers(self) -> int:
        """Return a bitmask that selects this node's workers from among all connected peers."""
        work = self._links.work
        return sum(each.interest.bit for each in self._links.exchange.peers.all if work.process_id(each.node) >= 0)


def _realm_table(hub: Hub, realm: str, attribute: str) -> Any:
    realm_state = hub.realms.get(realm)
    return {} if realm_state is None else getattr(realm_state, attribute)


def _add(family: Metric, samples: list[tuple[str, dict[str, str], float]]) -> None:
    known = {(each.name, tuple(sorted(each.labels.items()))): at for at, each in enumerate(family.samples)}
    for name, labels, value in samples:
        at = known.get((name, tuple(sorted(labels.items()))))
        if at is None:
            family.add_sample(name, labels, value)
            continue
        before = family.samples[at]
        total = max(before.value, value) if family.name in HIGHEST else before.value + value
        family.samples[at] = before._replace(value=total)


def _ignore_timeout(failure: Failure) -> None:
    """Skip a worker that timed out. Any other error is a bug and propagates."""
    failure.trap(TimeoutError)
