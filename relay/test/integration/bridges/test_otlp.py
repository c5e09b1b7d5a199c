"""Tests for exporting spans to an OTLP collector: limits, the export thread and shutdown."""

from __future__ import annotations

import threading
from typing import Any

from twisted.internet import reactor as running
from twisted.internet.threads import deferToThread
from twisted.trial.unittest import TestCase

from relay.bridges.otel import exporter
from relay.bridges.otel.exporter import END_S, OtlpPipeline
from relay.config.tracing import Tracing
from relay.test.support.fixtures.otel import WAIT_S, SpanCollector
from relay.test.support.polling import until_twisted

reactor: Any = running


class CollectorTests(TestCase):
    timeout = 60

    def setUp(self) -> None:
        self.server = SpanCollector()
        self.addCleanup(self.server.close)

    def start_pipeline(self, **settings: Any) -> OtlpPipeline:
        return OtlpPipeline(Tracing(url=self.server.url, **settings), reactor, reactor, "n1", "1")

    def record_spans(self, pipeline: OtlpPipeline, count: int) -> None:
        for _ in range(count):
            pipeline.tracer.start_span("one").end()

    async def test_spans_are_flushed_before_stop(self) -> None:
        self.patch(exporter, "END_S", WAIT_S)  # long enough for a slow host
        before = set(threading.enumerate())
        pipeline = self.start_pipeline()
        self.record_spans(pipeline, 1000)
        # Ignore the threads that the collector starts for its requests.
        (own,) = (thread for thread in set(threading.enumerate()) - before if "process_request" not in thread.name)
        await pipeline.close()
        self.assertEqual((len(self.server.spans), pipeline.counts), (1000, (1000, 0)))
        await until_twisted(reactor, lambda: not own.is_alive())

    async def test_spans_over_buffer_limit_are_dropped(self) -> None:
        self.patch(exporter, "END_S", WAIT_S)  # long enough for a slow host
        self.server.silent.set()
        pipeline = self.start_pipeline(spans_max=10)
        logged: list[str] = []
        self.patch(pipeline, "_log", lambda name, text: logged.append(name))
        self.record_spans(pipeline, 10)
        await deferToThread(self.server.wait, lambda: self.server.requests == 1)
        self.record_spans(pipeline, 25)
        self.assertEqual((pipeline.counts, set(logged)), ((0, 15), {"full"}))
        self.server.silent.clear()
        self.server.ended.set()
        await pipeline.close()
        self.assertEqual((len(self.server.spans), pipeline.counts), (20, (20, 15)))

    async def test_refusal_causes_pause_without_blocking_stop(self) -> None:
        self.server.status = 400
        pipeline = self.start_pipeline(pause_s=3.0, timeout_s=30, spans_max=1)
        self.assertFalse(pipeline.paused)
        self.record_spans(pipeline, 1)
        await until_twisted(reactor, lambda: pipeline.paused)
        await until_twisted(reactor, lambda: not pipeline.paused)
        self.assertEqual(pipeline.counts, (0, 1))
        self.server.silent.set()
        self.record_spans(pipeline, 1)
        await deferToThread(self.server.wait, lambda: self.server.requests == 2)
        began = reactor.seconds()
        await pipeline.close()
        self.assertLess(reactor.seconds() - began, END_S + 5)
