"""Prometheus metrics for broker sources, sinks and the bus."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from relay.bridges.brokers.reconnect import ReconnectingService


class BrokerCollector(Collector):
    """Collects the metrics of broker connections (``routes``).

    The ``kind`` argument is part of each metric's name. For example, ``bus`` gives ``relay_bus_up``. Each metric also
    has two labels: ``kind``, which is the kind of broker and not that argument, and ``route``, the route's name.
    """

    def __init__(self, kind: str, routes: Sequence[ReconnectingService]) -> None:
        self._kind = kind
        self._routes = routes

    def collect(self) -> Iterator[Metric]:
        name = f"relay_{self._kind}"
        labels = ["kind", "route"]
        up = GaugeMetricFamily(f"{name}_up", "1 while the route is connected to its broker.", labels=labels)
        failed = CounterMetricFamily(f"{name}_failures", "Connection failures and rejected writes.", labels=labels)
        delivered = CounterMetricFamily(f"{name}_delivered", "Messages forwarded.", labels=labels)
        waiting = GaugeMetricFamily(f"{name}_waiting", "Messages in the outbox or being stored.", labels=labels)
        dropped = CounterMetricFamily(f"{name}_dropped", "Messages dropped, by reason.", labels=[*labels, "reason"])

        for route in self._routes:
            label_values = [route.params.broker.kind, route.params.name]
            counts = route.counts
            up.add_metric(label_values, route.up)
            failed.add_metric(label_values, counts.failed)
            delivered.add_metric(label_values, counts.delivered)
            waiting.add_metric(label_values, counts.waiting)
            for reason, count in sorted(counts.dropped.items()):
                dropped.add_metric([*label_values, reason], count)

        yield from (up, failed)
        if self._kind != "bus":
            yield from (delivered, waiting, dropped)
