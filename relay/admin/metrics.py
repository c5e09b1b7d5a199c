"""Prometheus metrics for a node, collected at scrape time.

Names start with ``relay_``, and counters end with ``_total``. Times are in seconds and sizes in bytes.
"""

from __future__ import annotations

import gc
import gzip
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final, get_args

from prometheus_client import CollectorRegistry
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from relay.core.queues.metrics import EVENTS
from relay.core.queues.overdue import overdue_ms
from relay.http._content_coding import accepts_gzip
from relay.http.message import Response
from relay.http.request import Request
from relay.util.collection_pauses import collection_pauses
from relay.util.process_limits import resident_bytes
from relay.wire import kinds
from relay.wire.loss_reasons import LossReason

if TYPE_CHECKING:
    from relay.core.metrics import Metrics
    from relay.core.queues.registry import QueueRegistry
    from relay.core.sessions.admission import ConnectionAdmission

GZIP_LEVEL: Final = 1
"""Level 1 compresses 100 KB of metrics to about 10 KB in 1 ms. Higher levels save little more."""

DropCounts = Callable[[], Iterable[tuple[str, dict[str, int]]]]
"""Returns each listener's name and the number of connections that it dropped, by reason.

Only connections dropped before protocol detection are counted.
"""


CollectAll = Callable[[], Awaitable[Iterable[Metric]]]
StoreStats = Callable[[], dict[str, int]]
"""Returns store statistics, keyed by names from ``STORE_COUNTERS`` and ``STORE_GAUGES``."""

STORE_COUNTERS: Final = {
    "commits": "Store transactions synced to disk.",
    "messages": "Publications, queue messages and settlements in store transactions, including rejected ones.",
    "refusals": "Transactions that failed because the disk was full.",
}
STORE_GAUGES: Final = {
    "full": "1 while the disk is full.",
    "waiting_bytes": "Bytes waiting to be written to the store.",
    "room_bytes": "Bytes that the store can still take, in its file and on its disk, as last measured.",
    "log_bytes": "Size of SQLite's write-ahead log; it grows while another program holds a long read.",
    "memory_bytes": "Bytes held by the in-memory store.",
}


class NodeCollector(Collector):
    """Collects metrics from a node's live state."""

    def __init__(
        self, admission: ConnectionAdmission, started_at: float, drop_counts: DropCounts, store_stats: StoreStats = dict
    ) -> None:
        self._store_stats = store_stats
        self._admission = admission
        self._drop_counts = drop_counts
        self._started_at = started_at

    def collect(self) -> Iterator[Metric]:
        """Yield all of the node's metric families."""
        metrics = self._admission.metrics
        yield from self._collect_frames(metrics)
        yield from self._collect_sessions(metrics)
        yield from self._collect_handlers(metrics)
        yield from self._collect_webhooks(metrics)
        yield from self._collect_history(metrics)
        yield from self._collect_queues(metrics)
        yield from self._collect_overload()
        yield from self._collect_stores()
        yield from self._collect_process()

    def _collect_frames(self, metrics: Metrics) -> Iterator[Metric]:
        for name, text, counts in (
            ("relay_frames_in", "Frames received, by kind.", metrics.frames_in),
            ("relay_frames_out", "Frames sent, by kind.", metrics.frames_out),
            ("relay_body_bytes_in", "Message body bytes received, by kind.", metrics.bytes_in),
            ("relay_bytes_out", "Bytes of encoded frames sent, by kind.", metrics.bytes_out),
        ):
            family = CounterMetricFamily(name, text, labels=["kind"])
            for kind, label in kinds.KINDS.items():
                family.add_metric([label], counts[kind])
            family.add_metric(["unknown"], sum(count for kind, count in enumerate(counts) if kind not in kinds.KINDS))
            yield family

        routed = sum(metrics.frames_in[kind] for kind in (kinds.PULL, kinds.REPLY, kinds.PUSH, kinds.PUBLISH))
        yield CounterMetricFamily(
            "relay_messages_routed", "Calls, replies, pushes and publications from clients.", value=routed
        )

        yield CounterMetricFamily(
            "relay_deliveries", "Messages delivered to sessions, counting each recipient.", value=metrics.delivered
        )
        yield CounterMetricFamily("relay_dropped_frames", "Frames dropped for slow consumers.", value=metrics.drops)
        yield CounterMetricFamily(
            "relay_orphan_replies", "Replies that matched no pending call.", value=metrics.orphan_replies
        )
        yield CounterMetricFamily(
            "relay_unwritten_messages",
            "Messages that could not be encoded in some recipients' protocol.",
            value=metrics.unencodable,
        )

    def _collect_sessions(self, metrics: Metrics) -> Iterator[Metric]:
        admission = self._admission
        hub = admission.hub
        dropped = CounterMetricFamily(
            "relay_messages_dropped", "Accepted messages that were dropped, by reason.", labels=["reason"]
        )
        for reason in get_args(LossReason):
            dropped.add_metric([reason], hub.losses.counts[reason])
        yield dropped

        session_counts: dict[tuple[str, str], int] = {}
        queued_bytes = 0
        for connection in admission.connections:
            peer = connection.peer
            if connection.session is not None:
                labels = (peer.transport, peer.dialect)
                session_counts[labels] = session_counts.get(labels, 0) + 1
            queued_bytes += peer.queued_bytes()

        sessions = GaugeMetricFamily(
            "relay_sessions", "Connected sessions, by transport and protocol.", labels=["transport", "dialect"]
        )
        for labels, count in sorted(session_counts.items()):
            sessions.add_metric(labels, count)
        yield sessions
        yield GaugeMetricFamily(
            "relay_sessions_detached",
            "Disconnected sessions that can be resumed.",
            value=admission.sessions.detached_count,
        )
        yield GaugeMetricFamily(
            "relay_connections", "Open connections, with or without a session.", len(admission.connections)
        )
        yield GaugeMetricFamily("relay_queue_bytes", "Bytes in connections' send buffers.", value=queued_bytes)

        users = GaugeMetricFamily("relay_users", "Users with a session, by realm.", labels=["realm"])
        channels = GaugeMetricFamily("relay_channels", "Channels and patterns with subscribers.", labels=["realm"])
        procedures = GaugeMetricFamily("relay_procedures", "Procedures with a provider.", labels=["realm"])
        for name, realm in sorted(hub.realms.items()):
            users.add_metric([name], len(realm.users))
            channels.add_metric([name], len(realm.channels))
            procedures.add_metric([name], len(realm.procedures))
        yield from (users, channels, procedures)

        for name, text, label, values in (
            ("relay_accepted", "Connections accepted, by listener.", "listener", metrics.accepted),
            ("relay_refused", "Connections and handshakes refused.", "reason", metrics.refused),
            ("relay_closes", "Connections closed, by reason.", "reason", metrics.closes),
            ("relay_errors", "Requests answered with an error.", "error", metrics.errors),
        ):
            yield _labelled_counter(name, text, label, values)

        dropped = CounterMetricFamily(
            "relay_dropped", "Connections closed before a protocol was detected.", labels=["listener", "reason"]
        )
        for listener, counts in self._drop_counts():
            for reason, count in counts.items():
                dropped.add_metric([listener, reason], count)
        yield dropped

        yield CounterMetricFamily("relay_sessions_started", "Sessions started.", value=metrics.sessions_started)
        yield CounterMetricFamily("relay_sessions_ended", "Sessions ended.", value=metrics.sessions_ended)
        yield CounterMetricFamily("relay_sessions_resumed", "Sessions resumed.", value=metrics.resumed)

    def _collect_handlers(self, metrics: Metrics) -> Iterator[Metric]:
        yield CounterMetricFamily(
            "relay_pull_deadlines", "Calls that exceeded their deadline.", value=metrics.call_timeouts
        )
        yield CounterMetricFamily("relay_held_frames", "Frames that waited for a hook or a store.", value=metrics.held)

        for name, text, label, values in (
            ("relay_handler_calls", "Handler invocations, by route.", "route", metrics.handler_calls),
            ("relay_handler_seconds", "Time spent in handlers, by route.", "route", metrics.handler_seconds),
            ("relay_hook_seconds", "Time spent in hooks.", "hook", metrics.hook_seconds),
            ("relay_hook_errors", "Hook invocations that failed.", "hook", metrics.hook_errors),
        ):
            yield _labelled_counter(name, text, label, values)

        yield GaugeMetricFamily("relay_event_loop_lag_seconds", "Most recent event loop lag.", value=metrics.lag_s)
        yield GaugeMetricFamily(
            "relay_event_loop_lag_max_seconds", "Highest event loop lag since start-up.", value=metrics.lag_s_max
        )

    def _collect_history(self, metrics: Metrics) -> Iterator[Metric]:
        waiting = self._admission.router.histories.waiting_bytes
        yield GaugeMetricFamily(
            "relay_history_waiting_bytes", "Bytes of publications waiting to be stored.", value=waiting
        )
        text = "Subscriptions to channels with history, by recovery result."
        yield _labelled_counter("relay_recoveries", text, "recovered", metrics.recovered)

        last_values = self._admission.router.last_values
        yield GaugeMetricFamily(
            "relay_last_values", "Channels with a last value (retained message).", value=last_values.count
        )
        yield GaugeMetricFamily("relay_last_value_bytes", "Memory used by last values.", value=last_values.bytes)
        stored = self._admission.sessions.persistence
        yield GaugeMetricFamily("relay_stored_sessions", "Sessions that survive a restart.", value=len(stored))

    def _collect_webhooks(self, metrics: Metrics) -> Iterator[Metric]:
        delivered = CounterMetricFamily(
            "relay_webhook_delivered", "Events that a webhook accepted.", labels=["webhook"]
        )
        failed = CounterMetricFamily("relay_webhook_failures", "Requests to a webhook that failed.", labels=["webhook"])
        waiting = GaugeMetricFamily("relay_webhook_waiting", "Events waiting to be delivered.", labels=["webhook"])
        dropped = CounterMetricFamily(
            "relay_webhook_dropped", "Events dropped without being delivered.", labels=["webhook", "reason"]
        )

        for name, counts in sorted(metrics.webhooks.items()):
            delivered.add_metric([name], counts.delivered)
            failed.add_metric([name], counts.failed)
            waiting.add_metric([name], counts.waiting)
            for reason, count in sorted(counts.dropped.items()):
                dropped.add_metric([name, reason], count)
        yield from (delivered, failed, waiting, dropped)

    def _collect_queues(self, metrics: Metrics) -> Iterator[Metric]:
        registry = self._admission.router.queues.registry
        yield GaugeMetricFamily("relay_queues", "Queues with messages or consumers.", len(registry.queues))
        waiting = sum(queue.waiting for queue in registry.queues.values())
        yield GaugeMetricFamily("relay_queue_waiting", "Queued messages, including unacknowledged ones.", waiting)
        dead = sum(queue.dead for queue in registry.queues.values())
        yield GaugeMetricFamily("relay_queue_dead_now", "Dead letters currently in queues.", dead)
        yield GaugeMetricFamily("relay_queue_putting", "Enqueued messages waiting to be stored.", registry.putting)
        yield GaugeMetricFamily("relay_queue_settling", "Acks and nacks waiting to be stored.", registry.settling)

        for name, text, value in (
            ("relay_queue_put", "Messages enqueued.", metrics.queue_put),
            ("relay_queue_delivered", "Deliveries to consumers.", metrics.queue_delivered),
            ("relay_queue_acked", "Messages acknowledged.", metrics.queue_acked),
            ("relay_queue_returned", "Deliveries that failed.", metrics.queue_returned),
            ("relay_queue_dead", "Messages moved to dead letters.", metrics.queue_dead),
            ("relay_queue_expired", "Messages that expired in queues.", metrics.queue_expired),
        ):
            yield CounterMetricFamily(name, text, value=value)
        yield from self._collect_per_queue(registry)

    def _collect_per_queue(self, registry: QueueRegistry) -> Iterator[Metric]:
        """Yield per-queue metrics, for at most ``queue_limits.metrics_max`` queues."""
        events = CounterMetricFamily(
            "relay_queue_events", "Message events, by queue.", labels=["realm", "queue", "event"]
        )
        for (realm, name), counts in sorted(registry.counts.series.items()):
            for event in EVENTS:
                events.add_metric([realm, name, event], getattr(counts, event))
        yield events

        waiting = Counter(dict.fromkeys(registry.counts.series, 0))
        dead = waiting.copy()
        consumers = waiting.copy()
        overdue_s = dict.fromkeys(waiting, 0.0)
        now_ms = registry.now_ms()
        for (realm, name), queue in registry.queues.items():
            labels = registry.counts.label(realm, name)
            waiting[labels] += queue.waiting
            dead[labels] += queue.dead
            consumers[labels] += len(queue.consumers or ())
            overdue_s[labels] = max(overdue_s.get(labels, 0.0), overdue_ms(queue, now_ms) / 1000)

        for name, text, values in (
            ("size", "Queued messages, including unacknowledged ones, by queue.", waiting),
            ("dead_size", "Dead letters, by queue.", dead),
            ("consumers", "Consumers, by queue.", consumers),
            ("overdue_seconds", "How long the oldest due job has waited for a consumer; 0 for inboxes.", overdue_s),
        ):
            family = GaugeMetricFamily(f"relay_queue_{name}", text, labels=["realm", "queue"])
            for labels, value in sorted(values.items()):
                family.add_metric(labels, value)
            yield family

    def _collect_overload(self) -> Iterator[Metric]:
        hub = self._admission.hub
        counts = {action.name.lower(): count for action, count in hub.overload.counts.items()}
        yield _labelled_counter("relay_overload", "Actions taken because the node was overloaded.", "action", counts)
        yield GaugeMetricFamily("relay_buffer_budget_bytes", "The memory budget for buffers.", hub.buffer_bytes_max)
        yield GaugeMetricFamily(
            "relay_buffer_bytes",
            "Estimated use of the memory budget; 0 while the whole process is smaller than the budget.",
            hub.metrics.buffer_bytes,
        )

    def _collect_stores(self) -> Iterator[Metric]:
        store_stats = self._store_stats()
        for family, texts in ((CounterMetricFamily, STORE_COUNTERS), (GaugeMetricFamily, STORE_GAUGES)):
            for name, text in texts.items():
                if name in store_stats:
                    yield family(f"relay_store_{name}", text, value=store_stats[name])

    def _collect_process(self) -> Iterator[Metric]:
        yield CounterMetricFamily(
            "process_cpu_seconds", "User and system time of the process.", value=time.process_time()
        )
        yield GaugeMetricFamily("process_resident_memory_bytes", "Resident memory.", value=resident_bytes())
        yield GaugeMetricFamily(
            "process_start_time_seconds", "Process start time, as Unix time.", value=self._started_at
        )
        family = CounterMetricFamily("python_gc_collections", "Garbage collections.", labels=["generation"])
        for generation, stats in enumerate(gc.get_stats()):
            family.add_metric([str(generation)], stats["collections"])
        yield family
        pauses = HistogramMetricFamily(
            "relay_gc_pause_seconds", "Pauses for garbage collection, by kind: young, old or full.", labels=["kind"]
        )
        for kind, durations in collection_pauses.items():
            pauses.add_metric([kind.value], durations.buckets(), durations.sum_s)
        yield pauses


def _labelled_counter(name: str, text: str, label: str, values: Mapping[str, float]) -> Metric:
    """Return a counter with one series for each key of ``values``."""
    family = CounterMetricFamily(name, text, labels=[label])
    for key, value in sorted(values.items()):
        family.add_metric([key], value)
    return family


class FixedRegistry(CollectorRegistry):
    """A registry that serves metric families collected earlier."""

    def __init__(self, families: Iterable[Metric]) -> None:
        super().__init__(auto_describe=False)
        self._families = families

    def collect(self) -> Iterable[Metric]:
        """Return the stored families."""
        return self._families


class MetricsEndpoint:
    """Serves ``/metrics`` in the format that the client requests.

    Args:
        collect_all: Returns the families to serve, if they include those of other workers or of the application.
    """

    def __init__(
        self,
        admission: ConnectionAdmission,
        drop_counts: DropCounts = tuple,
        store_stats: StoreStats = dict,
        collect_all: CollectAll | None = None,
    ) -> None:
        self._collect_all = collect_all
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(NodeCollector(admission, time.time(), drop_counts, store_stats))

    def add(self, collector: Collector) -> None:
        """Register another service's collector. Its metric names must be unique."""
        self._registry.register(collector)

    def families(self) -> Iterable[Metric]:
        """Collect this process's metric families."""
        return self._registry.collect()

    def encode_families(self, accept: str = "", families: Iterable[Metric] | None = None) -> tuple[bytes, str]:
        """Encode metric families in the format that the ``Accept`` header asks for. Return the body and its type."""
        encode, content_type = choose_encoder(accept)
        return encode(self._registry if families is None else FixedRegistry(families)), content_type

    async def serve(self, request: Request) -> Response:
        """Handle a scrape."""
        families = None if self._collect_all is None else await self._collect_all()
        text, content_type = self.encode_families(request.all(b"accept").decode("latin-1"), families)
        headers = [(b"Content-Type", content_type.encode()), (b"Vary", b"Accept, Accept-Encoding")]
        if accepts_gzip(request.all(b"accept-encoding")):
            headers.append((b"Content-Encoding", b"gzip"))
            text = gzip.compress(text, GZIP_LEVEL, mtime=0)
        return Response(text, headers=headers)
