"""Where spans go: the SDK of OpenTelemetry, which sends them to a collector by OTLP over HTTP.

    tracer ─▶ span ended ─▶ the SDK's queue (bounded) ─▶ its one thread ─▶ Exporter ─▶ POST url

The event loop only puts spans into the queue. When the collector does not take some, no new ones are made for a while
(``resting``): a collector that is down costs nothing but a line in the log now and then.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable, Sequence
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

from relay.config.tracing import Tracing
from relay.util.log_throttle import LogThrottle, and_others

log = Logger(namespace="relay.bridges.otlp")

LIBRARY: Final = "opentelemetry"
"""The beginning of the names of its loggers."""
BATCH_MAX: Final = 256
"""Spans in one request."""
SWITCH_INTERVAL_S: Final = 0.0005
"""The SDK's thread writes a request in some milliseconds; the event loop gets the interpreter back after this, not
after Python's own 5 ms."""
DELAY_MS: Final = 1000
SAID_S: Final = 60.0
"""The log hears of a collector that is down once in so long."""
END_S: Final = 2.0
"""So long a node that stops waits for the last spans to go."""


class Exporter(SpanExporter):
    """The SDK's exporter, with a look at what becomes of the spans. ``begun``: those that wait no more; ``taken``,
    ``lost``: what became of them."""

    def __init__(self, config: Tracing) -> None:
        self._exporter = OTLPSpanExporter(endpoint=config.url, timeout=config.timeout_s)
        self._pause_s = config.pause_s
        self.rests_until = 0.0
        self.begun = 0
        self.taken = 0
        self.lost = 0

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        """In the SDK's thread."""
        self.begun += len(spans)
        result = self._exporter.export(spans)
        if result is SpanExportResult.SUCCESS:
            self.taken += len(spans)
            self.rests_until = 0.0
        else:
            self.lost += len(spans)
            self.rests_until = time.monotonic() + self._pause_s
        return result

    def shutdown(self) -> None:
        """Give up what is under way."""
        self._exporter.shutdown()  # type: ignore[no-untyped-call]  # the SDK's is untyped


class BoundedSpanProcessor(BatchSpanProcessor):
    """The SDK's queue and thread. What has no room in the queue is left out and counted here: the SDK would write a
    line for each. ``full`` hears of it."""

    def __init__(self, exporter: Exporter, spans_max: int, full: Callable[[], None]) -> None:
        super().__init__(
            exporter, max_queue_size=spans_max, schedule_delay_millis=DELAY_MS,
            max_export_batch_size=min(BATCH_MAX, spans_max),
        )  # fmt: skip
        self._taker = exporter
        self._spans_max = spans_max
        self._full = full
        self._ended = 0
        self.lost = 0

    def on_end(self, span: ReadableSpan) -> None:
        """In the event loop."""
        if self._ended - self._taker.begun >= self._spans_max:
            self.lost += 1
            self._full()
        else:
            self._ended += 1
            super().on_end(span)


class SdkLogHandler(logging.Handler):
    """What the SDK says, from any thread, goes to ``say`` in the event loop."""

    def __init__(self, reactor: IReactorFromThreads, say: Callable[[str, str], None]) -> None:
        super().__init__(logging.WARNING)
        self._reactor = reactor
        self._say = say

    def emit(self, record: logging.LogRecord) -> None:
        """One line."""
        self._reactor.callFromThread(self._say, record.name, record.getMessage())


class OtlpPipeline:
    """The way to one collector, from now on. ``reactor``: with threads and time; ``node``: what tells nodes apart."""

    def __init__(self, config: Tracing, reactor: IReactorFromThreads, clock: IReactorTime, node: str, release: str):
        self.exporter = Exporter(config)
        self._clock = clock
        self._reactor = reactor
        self._seldom = LogThrottle(clock, SAID_S)
        self._said = SdkLogHandler(reactor, self._say)
        self._logger = logging.getLogger(LIBRARY)
        self._logger.addHandler(self._said)
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        self._processor = BoundedSpanProcessor(self.exporter, config.spans_max, self._full)
        resource = Resource.create(
            {"service.name": config.service, "service.instance.id": node, "service.version": release}
        )
        # Whether a message is recorded was decided before (``relay.bridges.otel.spans``); nothing is left for exit
        # handlers.
        provider = TracerProvider(sampler=ALWAYS_ON, resource=resource, shutdown_on_exit=False)
        provider.add_span_processor(self._processor)
        self.tracer = provider.get_tracer("relay", release)

    @property
    def resting(self) -> bool:
        """Whether the collector did not take spans a short time ago."""
        until = self.exporter.rests_until
        return until != 0.0 and time.monotonic() < until

    @property
    def counts(self) -> tuple[int, int]:
        """Spans that were taken, and those that were lost."""
        return self.exporter.taken, self.exporter.lost + self._processor.lost

    def close(self) -> Deferred[None]:
        """Send what waits; fires when that is done, or has taken ``END_S``."""
        closed: Deferred[None] = Deferred()

        def over() -> None:
            if late.active():
                late.cancel()
            if not closed.called:
                closed.callback(None)

        def shut_down() -> None:
            self._processor.shutdown()  # type: ignore[no-untyped-call]  # as above
            self._logger.removeHandler(self._said)
            self._reactor.callFromThread(over)

        late = self._clock.callLater(END_S, over)
        # A thread that nobody waits for: the SDK may take as long as its time-outs.
        Thread(target=shut_down, name="relay-spans-end", daemon=True).start()
        return closed

    def _full(self) -> None:
        self._say("full", "more spans wait for the collector than may (tracing.spans_max): new ones are left out")

    def _say(self, name: str, text: str) -> None:
        others = self._seldom.due(name)
        if others is not None:
            log.warn("traces: {text}{others}", text=text, others=and_others(others))
