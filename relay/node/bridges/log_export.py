"""The service that sends the log to syslog and to OpenTelemetry collectors."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, cast

from prometheus_client.metrics_core import CounterMetricFamily, Metric
from prometheus_client.registry import Collector
from twisted.internet.defer import Deferred, gatherResults
from twisted.logger import ILogObserver, LogEvent, PredicateResult, globalLogPublisher

from relay.bridges.logs.exporter import LogExporter, LogRecord
from relay.bridges.logs.otlp import OtlpSink
from relay.bridges.logs.syslog import SyslogSink
from relay.node.core import CoreService
from relay.node.process.logs import SYSLOG_FORMATS, json_entry
from relay.node.service import NodeService, NodeServices
from relay.util.version import installed_version


class LogExportService(NodeService):
    """Copies log events to the destinations in ``log.syslog`` and ``log.otlp``. Runs when either is configured."""

    def __init__(self, node: NodeServices) -> None:
        section = node.config.log
        reactor = node.reactor
        self._node = node
        self._exporters: list[LogExporter] = []
        self._otlp: OtlpSink | None = None
        if section.syslog is not None:
            syslog = SyslogSink(section.syslog, SYSLOG_FORMATS[section.format], reactor)
            self._exporters.append(LogExporter("syslog", syslog, section.syslog.records_max, reactor))
        if section.otlp is not None:
            self._otlp = OtlpSink(section.otlp, reactor, node.config.egress_proxy)
            self._exporters.append(LogExporter("otlp", self._otlp, section.otlp.records_max, reactor))
        self.collectors = (LogExportCollector(self._exporters),)

    def privilegedStartService(self) -> None:
        """Start observing the log, before the other services open their ports."""
        globalLogPublisher.addObserver(cast(ILogObserver, self._observe))

    def startService(self) -> None:
        """Set the attributes that identify this process to the OpenTelemetry collector."""
        super().startService()
        if self._otlp is not None:
            process = self._node[CoreService].node_id + self._node.process.instance_suffix
            self._otlp.resource |= {"service.instance.id": process, "service.version": installed_version()}

    def tick(self, now_s: float) -> None:
        """Send the queued records."""
        if self.running:
            for exporter in self._exporters:
                exporter.flush()

    def stopService(self) -> Deferred[Any]:
        """Send the remaining records, with a short timeout."""
        super().stopService()
        globalLogPublisher.removeObserver(cast(ILogObserver, self._observe))
        return gatherResults([Deferred.fromCoroutine(exporter.close()) for exporter in self._exporters])

    def _observe(self, event: LogEvent) -> None:
        if self._node.log_levels(event) is not PredicateResult.no:
            record = LogRecord(event.get("log_time", 0.0), json_entry(event))
            for exporter in self._exporters:
                exporter.add(record)


class LogExportCollector(Collector):
    """Collects the counts of exported and lost log records."""

    def __init__(self, exporters: list[LogExporter]) -> None:
        self._exporters = exporters

    def collect(self) -> Iterator[Metric]:
        """Yield the counts."""
        family = CounterMetricFamily(
            "relay_log_records", "Log records for syslog or OTLP, by export outcome.", labels=["destination", "outcome"]
        )
        for exporter in self._exporters:
            family.add_metric([exporter.name, "sent"], exporter.sent)
            family.add_metric([exporter.name, "lost"], exporter.lost)
        yield family
