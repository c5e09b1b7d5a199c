"""Sends spans to a collector by OTLP over HTTP, using the OpenTelemetry SDK.

::

    tracer ─▶ span ended ─▶ the SDK's bounded queue ─▶ its thread ─▶ Exporter ─▶ POST url

The reactor only enqueues spans. After a failed export, tracing pauses for a while and no new spans are created (see
``paused``). While the collector is down, the only cost is therefore an occasional log message.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from threading import Thread
from typing import Final

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.trace.sampling import ALWAYS_ON
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorFromThreads, IReactorTime
from twisted.logger import Logger

from relay.bridges.otel.http_session import create_session
from relay.config.egress_proxy import EgressProxy
from relay.config.tracing import Tracing
from relay.util.log_throttle import LogThrottle, suppressed_suffix
from relay.wire.server_urls import parse_http_url

log = Logger()

LIBRARY: Final = "opentelemetry"
"""The prefix of the SDK's logger names."""
BATCH_MAX: Final = 256
"""Maximum spans per request."""
DELAY_MS: Final = 1000
LOG_INTERVAL_S: Final = 60.0
"""Minimum interval between log messages about a collector outage."""
END_S: Final = 2.0
"""How long shutdown waits for the remaining spans to be sent."""


class Exporter(SpanExporter):
    """Wraps the SDK's OTLP exporter to count results and pause after failures.

    Attributes:
        dequeued: The number of spans that were taken from the queue for export.
        accepted: The number of spans that the collector accepted.
        lost: The number of spans whose export failed.
    """

    def __init__(self, config: Tracing, proxy: EgressProxy | None = None) -> None:
        endpoint = str(config.url)
        headers = None
        if "@" in endpoint:  # The SDK gets any credentials apart from the URL, which it quotes in its errors.
            url = parse_http_url(endpoint)
            endpoint = url.without_credentials
            headers = {"Authorization": url.basic_authorization} if url.basic_authorization else None
        session = create_session(proxy)
        self._exporter = OTLPSpanExporter(endpoint=endpoint, headers=headers, timeout=config.timeout_s, session=session)
        self._pause_s = config.pause_s
        self.paused_until = 0.0
        self.dequeued = 0
        self.accepted = 0
        self.lost = 0

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        """Export a batch. This runs in the SDK's thread."""
        self.dequeued += len(spans)
        result = self._exporter.export(spans)
        if result is SpanExportResult.SUCCESS:
            self.accepted += len(spans)
            self.paused_until = 0.0
        else:
            self.lost += len(spans)
            self.paused_until = time.monotonic() + self._pause_s
        return result

    def shutdown(self) -> None:
        """Abandon any export in progress."""
        self._exporter.shutdown()  # type: ignore[no-untyped-call]  # the SDK's is untyped


class BoundedSpanProcessor(BatchSpanProcessor):
    """A batch processor that drops and counts spans when its queue is full.

    It calls the function ``full`` for each dropped span. The SDK's own processor would write a log message for each
    instead.
    """

    def __init__(self, exporter: Exporter, spans_max: int, full: Callable[[], None]) -> None:
        super().__init__(
            exporter,
            max_queue_size=spans_max,
            schedule_delay_millis=DELAY_MS,
            max_export_batch_size=min(BATCH_MAX, spans_max),
        )
        self._counting_exporter = exporter
        self._spans_max = spans_max
        self._on_queue_full = full
        self._enqueued = 0
        self.lost = 0

    def on_end(self, span: ReadableSpan) -> None:
        """Queue a finished span, or drop it if the queue is full. This runs in the reactor thread."""
        if self._enqueued - self._counting_exporter.dequeued >= self._spans_max:
            self.lost += 1
            self._on_queue_full()
        else:
            self._enqueued += 1
            super().on_end(span)


class SdkLogHandler(logging.Handler):
    """Forwards the SDK's log records from any thread to ``write_log``, which runs in the reactor thread."""

    def __init__(self, reactor: IReactorFromThreads, write_log: Callable[[str, str], None]) -> None:
        super().__init__(logging.WARNING)
        self._reactor = reactor
        self._log = write_log

    def emit(self, record: logging.LogRecord) -> None:
        """Forward one record."""
        self._reactor.callFromThread(self._log, record.name, record.getMessage())


class OtlpPipeline:
    """A tracer with its export pipeline to one collector.

    Args:
        node: The ``service.instance.id``.
        attributes: Further attributes that describe the node.
    """

    def __init__(
        self,
        config: Tracing,
        reactor: IReactorFromThreads,
        clock: IReactorTime,
        node: str,
        release: str,
        proxy: EgressProxy | None = None,
        attributes: Mapping[str, str] | None = None,
    ):
        self.exporter = Exporter(config, proxy)
        self._clock = clock
        self._reactor = reactor
        self._log_throttle = LogThrottle(clock, LOG_INTERVAL_S)
        self._log_handler = SdkLogHandler(reactor, self._log)
        self._logger = logging.getLogger(LIBRARY)
        self._logger.addHandler(self._log_handler)
        self._processor = BoundedSpanProcessor(self.exporter, config.spans_max, self._on_queue_full)
        resource = Resource.create(
            {"service.name": config.service, "service.instance.id": node, "service.version": release}
        )
        resource = Resource(attributes or {}).merge(resource)  # OTEL_RESOURCE_ATTRIBUTES takes precedence.
        # Sampling is decided in ``relay.bridges.otel.spans``, and ``close`` makes an exit handler unnecessary.
        provider = TracerProvider(sampler=ALWAYS_ON, resource=resource, shutdown_on_exit=False)
        provider.add_span_processor(self._processor)
        self.tracer = provider.get_tracer("relay", release)

    @property
    def paused(self) -> bool:
        """Whether tracing is paused after a recent export failure."""
        until = self.exporter.paused_until
        return until != 0.0 and time.monotonic() < until

    @property
    def counts(self) -> tuple[int, int]:
        """The numbers of exported and lost spans."""
        return self.exporter.accepted, self.exporter.lost + self._processor.lost

    def close(self) -> Deferred[None]:
        """Flush the queued spans. The Deferred fires when that finishes, or after ``END_S``."""
        closed: Deferred[None] = Deferred()

        def finished() -> None:
            if timeout.active():
                timeout.cancel()
            if not closed.called:
                closed.callback(None)

        def shut_down() -> None:
            self._processor.shutdown()  # type: ignore[no-untyped-call]  # as above
            self._logger.removeHandler(self._log_handler)
            self._reactor.callFromThread(finished)

        timeout = self._clock.callLater(END_S, finished)
        # A daemon thread, because the SDK may block for the length of its timeouts.
        Thread(target=shut_down, name="relay-spans-end", daemon=True).start()
        return closed

    def _on_queue_full(self) -> None:
        self._log("full", "too many spans are waiting for the collector (tracing.spans_max); dropping new ones")

    def _log(self, name: str, text: str) -> None:
        suppressed = self._log_throttle.check(name)
        if suppressed is not None:
            log.warn("traces: {text}{others}", text=text, others=suppressed_suffix(suppressed))
