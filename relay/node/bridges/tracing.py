"""The service that exports OpenTelemetry traces."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from prometheus_client.metrics_core import CounterMetricFamily, Metric
from prometheus_client.registry import Collector as MetricsCollector
from twisted.internet.defer import Deferred, DeferredList

from relay.compat.registry import BUILTIN_INTEGRATIONS
from relay.config import Config
from relay.config.tracing import Tracing
from relay.node.bridges.webhooks import WebhookService
from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices
from relay.util.version import installed_version

if TYPE_CHECKING:
    from relay.bridges.otel.exporter import OtlpPipeline
    from relay.bridges.otel.spans import SpanRecorder


class TracingService(NodeService):
    """Records and exports spans if the ``tracing`` section is configured.

    Without that section, OpenTelemetry is not imported.
    """

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._config: Tracing | None = None
        self._pipelines: list[OtlpPipeline] = []
        """The export pipelines.

        The last one is in use, and the earlier ones are kept so that their counts are not lost.
        """
        self._recorder: SpanRecorder | None = None
        self._closing: list[Deferred[None]] = []
        self.collectors = (SpanCollector(self),)

    def startService(self) -> None:
        """Start tracing. All of the node's procedures have been registered when this is called."""
        super().startService()
        self._apply_config(self._node.config.tracing)

    def stopService(self) -> Deferred[Any] | None:
        """Flush pending spans, with a short timeout."""
        super().stopService()
        self._apply_config(None)
        return DeferredList(self._closing) if self._closing else None

    def reconfigure(self, config: Config) -> None:
        """Apply a new collector or sampling rate."""
        if self.running:
            self._apply_config(config.tracing)

    def tick(self, now_s: float) -> None:
        """Renew the per-second allowance of traces, and end spans that have been open for too long."""
        if self._recorder is not None:
            self._recorder.tick()

    def counts(self) -> tuple[int, int]:
        """Return two counts: the spans that a collector accepted, and the spans that were lost."""
        counts = [pipeline.counts for pipeline in self._pipelines]
        return sum(accepted for accepted, _ in counts), sum(lost for _, lost in counts)

    def _apply_config(self, config: Tracing | None) -> None:
        if config != self._config:
            self._replace_pipeline(config)
        webhooks = self._node[WebhookService].webhooks
        if webhooks is not None:
            webhooks.on_post = None if self._recorder is None else self._recorder.start_webhook_span

    def _replace_pipeline(self, config: Tracing | None) -> None:
        core = self._node[CoreService]
        if self._recorder is not None:
            self._recorder.uninstall()
            self._closing = [closed for closed in self._closing if not closed.called]
            self._closing.append(self._pipelines[-1].close())

        self._config = config
        self._recorder = None
        if config is not None:
            from relay.bridges.otel.exporter import OtlpPipeline  # only needed with tracing
            from relay.bridges.otel.spans import SpanRecorder

            reactor = self._node.reactor
            process = core.node_id + self._node.process.instance_suffix
            proxy = self._node.config.egress_proxy
            attributes: dict[str, str] = {}
            for integration in BUILTIN_INTEGRATIONS:
                attributes |= integration.trace_attributes(self._node.config)
            pipeline = OtlpPipeline(config, reactor, reactor, process, installed_version(), proxy, attributes)
            self._pipelines.append(pipeline)
            self._recorder = SpanRecorder(config, self._pipelines[-1], core.hub, random.random)
            self._recorder.install()


class SpanCollector(MetricsCollector):
    """Collects the counts of exported and lost spans."""

    def __init__(self, tracing: TracingService) -> None:
        self._tracing = tracing

    def collect(self) -> Iterator[Metric]:
        family = CounterMetricFamily("relay_trace_spans", "Spans, by export outcome.", labels=["outcome"])
        for outcome, count in zip(("taken", "lost"), self._tracing.counts(), strict=True):
            family.add_metric([outcome], count)
        yield family
