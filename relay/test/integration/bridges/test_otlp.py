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
    """With a real server."""

    timeout = 60

    def setUp(self) -> None:
        self.server = SpanCollector()
        self.addCleanup(self.server.close)

    def begin(self, **settings: Any) -> OtlpPipeline:
        """The way to the server."""
        return OtlpPipeline(Tracing(url=self.server.url, **settings), reactor, reactor, "n1", "1")

    def make(self, way: OtlpPipeline, count: int) -> None:
        """So many spans."""
        for _ in range(count):
            way.tracer.start_span("one").end()

    async def test_spans_are_flushed_before_stop(self) -> None:
        """What was made arrives before the end, by one thread, which ends too."""
        self.patch(exporter, "END_S", WAIT_S)  # however slow the machine is
        before = set(threading.enumerate())
        way = self.begin()
        self.make(way, 1000)
        # The collector has one for each request.
        (own,) = (each for each in set(threading.enumerate()) - before if "process_request" not in each.name)
        await way.close()
        self.assertEqual((len(self.server.spans), way.counts), (1000, (1000, 0)))
        await until_twisted(reactor, lambda: not own.is_alive())

    async def test_spans_over_buffer_limit_are_dropped(self) -> None:
        """Spans that have no room are left out and counted; the log has one line about it."""
        self.patch(exporter, "END_S", WAIT_S)  # however slow the machine is
        self.server.silent.set()
        way = self.begin(spans_max=10)
        said: list[str] = []
        self.patch(way, "_log", lambda name, text: said.append(name))
        self.make(way, 10)
        await deferToThread(self.server.wait, lambda: self.server.requests == 1)
        self.make(way, 25)
        self.assertEqual((way.counts, set(said)), ((0, 15), {"full"}))
        self.server.silent.clear()
        self.server.ended.set()
        await way.close()
        self.assertEqual((len(self.server.spans), way.counts), (20, (20, 15)))

    async def test_refusal_causes_pause_without_blocking_stop(self) -> None:
        """After a refusal there is a pause; a collector that says nothing does not keep anybody from stopping."""
        self.server.status = 400
        way = self.begin(pause_s=3.0, timeout_s=30, spans_max=1)
        self.assertFalse(way.paused)
        self.make(way, 1)
        await until_twisted(reactor, lambda: way.paused)
        await until_twisted(reactor, lambda: not way.paused)
        self.assertEqual(way.counts, (0, 1))
        self.server.silent.set()
        self.make(way, 1)
        await deferToThread(self.server.wait, lambda: self.server.requests == 2)
        began = reactor.seconds()
        await way.close()
        self.assertLess(reactor.seconds() - began, END_S + 5)
