"""The application's ``prometheus_client`` metrics in the node's ``/metrics``."""

import math
import sys
import threading
from collections import defaultdict
from unittest import mock

from prometheus_client import GC_COLLECTOR, CollectorRegistry, Counter, Gauge, Histogram, Info, Summary
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.samples import Exemplar
from twisted.internet.defer import CancelledError, Deferred, maybeDeferred
from twisted.logger import capturedLogs, formatEvent

from relay.errors import Unavailable
from relay.hosting.error_log import ErrorLog
from relay.node import application_metrics
from relay.node.admin import AdminService
from relay.node.application_metrics import COLLECT_S_MAX, ApplicationMetrics
from relay.node.core import CoreService
from relay.node.workers.links import WorkerLinkService
from relay.node.workers.metrics import MetricsAggregator
from relay.test.support.fixtures.in_process import InProcessCase, ThreadedClock
from relay.test.support.polling import wait_until
from relay.util.threads import COLLECTORS

FAILED = "relay_handler_collectors_failed"


class MetricsCase(InProcessCase):
    def setUp(self):
        self.registry = CollectorRegistry()
        self.patch(application_metrics, "REGISTRY", self.registry)
        self.events = self.enterContext(capturedLogs())

    def add_gauge(self, name, function):
        Gauge(name, "A gauge.", registry=self.registry).set_function(function)

    def add_family(self, family):
        self.registry.register(mock.Mock(["collect"], collect=lambda: [family]))

    def start_node(self, export_metrics=True):
        self.start(handlers={"discover": False, "export_metrics": export_metrics})

    def scrape(self, accept=""):
        request = mock.Mock(all=lambda name: accept.encode() if name == b"accept" else b"")
        return self.wait(self.service.parts[AdminService].metrics.serve(request)).body.decode()

    def samples(self, *prefixes):
        return [line for line in self.scrape().splitlines() if line.startswith(prefixes)]

    def left_out(self):
        own = [event for event in self.events if event["log_namespace"] == "relay.node.application_metrics"]
        return [formatEvent(event) for event in own]


class DefaultTests(MetricsCase):
    def test_nothing_is_exported_without_the_setting(self):
        self.start_node(export_metrics=False)
        self.add_gauge("shop_stock", lambda: 3)
        self.assertEqual(self.samples("shop", FAILED), [])


class ExportTests(MetricsCase):
    def setUp(self):
        super().setUp()
        self.start_node()

    def test_each_format_has_what_the_library_would_write(self):
        Counter("shop_orders", "Orders.", ["item"], registry=self.registry).labels("tea").inc(2, {"trace": "ab"})
        Histogram("shop_wait", "Waits.", unit="seconds", registry=self.registry).observe(0.2)
        Summary("shop_size", "Sizes.", registry=self.registry).observe(3)
        Info("shop_build", "The build.", registry=self.registry).info({"version": "1"})
        self.add_gauge("shop_ratio", lambda: math.nan)
        for accept in ("", "application/openmetrics-text; version=1.0.0"):
            encode, _ = choose_encoder(accept)
            self.assertIn(encode(self.registry).decode(), self.scrape(accept))

    def test_librarys_own_collectors_are_left_out_silently(self):
        self.registry.register(GC_COLLECTOR)
        self.assertEqual((self.samples("python_gc_objects"), self.left_out()), ([], []))

    def test_name_that_relay_uses_is_left_out_with_one_warning(self):
        self.add_gauge("relay_connections", lambda: 77)
        self.add_gauge("relay_hook_errors_total", lambda: 77)
        self.scrape()
        self.assertEqual(self.samples("relay_connections ", "relay_hook_errors"), ["relay_connections 0.0"])
        self.assertEqual(["rename yours" in warning for warning in self.left_out()], [True, True])

    def test_name_has_only_one_type(self):
        self.add_family(GaugeMetricFamily("shop_stock", "", value=1))
        self.add_family(CounterMetricFamily("shop_stock", "", value=2))
        self.assertEqual(self.samples("shop"), ["shop_stock 1.0"])

    def test_collector_that_raises_costs_only_its_own_metrics(self):
        self.add_gauge("shop_broken", lambda: sys.exit("redis://ann:pw@db"))
        self.add_gauge("shop_stock", lambda: 3)
        self.assertEqual(self.samples("shop", FAILED), [f"{FAILED} 1.0", "shop_stock 3.0"])
        errors = [(error.source, error.message) for error in self.service.parts[CoreService].errors]
        self.assertEqual(errors, [("gauge:shop_broken", "SystemExit: redis://********@db")])

    def test_invalid_samples_are_left_out(self):
        for label, value, timestamp in ((7, 1, None), ("\ud800", 1, None), ("tea", None, None), ("tea", 1, math.inf)):
            family = GaugeMetricFamily("shop_stock", "", labels=["item"])
            family.add_sample("shop_stock", {"item": label}, value, timestamp)
            self.add_family(family)
        self.assertEqual(self.samples("shop", FAILED), [f"{FAILED} 4.0"])

    def test_sample_that_only_openmetrics_refuses_is_left_out(self):
        family = GaugeMetricFamily("shop_stock", "")
        family.add_sample("shop_stock", {}, 1, exemplar=Exemplar({"trace": "ab"}, 1))
        self.add_family(family)
        self.assertIn(f"{FAILED} 1.0", self.scrape("application/openmetrics-text; version=1.0.0"))

    def test_collector_that_does_not_fit_is_left_out(self):
        for name in ("shop_first", "shop_second"):
            self.add_family(GaugeMetricFamily(name, "x" * (application_metrics.BYTES_MAX // 2), value=1))
        self.add_gauge("shop_stock", lambda: 3)
        self.assertEqual(self.samples("shop"), ["shop_first 1.0", "shop_stock 3.0"])


class BlockingTests(MetricsCase):
    """The collectors run in real threads."""

    def setUp(self):
        super().setUp()
        self.clock = ThreadedClock()
        self.metrics = ApplicationMetrics(self.clock, ErrorLog(self.clock.seconds), None)
        self.release = threading.Event()
        self.addCleanup(COLLECTORS.end_threads)
        self.addCleanup(self.release.set)
        self.block = mock.Mock(side_effect=self.release.wait)
        self.add_gauge("shop_slow", self.block)
        self.add_gauge("shop_stock", lambda: 3)

    def begin_scrape(self):
        """Return a scrape that waits only for the slow collector."""
        scrape = Deferred.fromCoroutine(self.metrics.collect())
        wait_until(lambda: self.clock.advance(0) or (self.block.called and len(self.metrics._running) == 1))
        return scrape

    def names_in(self, scrape):
        return [family.name for family in self.metrics.merge([], [self.successResultOf(scrape)])]

    def test_hanging_collector_is_left_out_and_not_called_again(self):
        for _ in range(COLLECTORS.max + 1):
            scrape = self.begin_scrape()
            self.clock.advance(COLLECT_S_MAX)
            self.assertEqual(self.names_in(scrape), [FAILED, "shop_stock"])
        self.assertEqual(self.block.call_count, 1)

    def test_cancelled_scrape_leaves_the_result_to_another(self):
        cancelled = self.begin_scrape()
        other = self.begin_scrape()
        cancelled.cancel()
        self.failureResultOf(cancelled, CancelledError)
        self.release.set()
        wait_until(lambda: self.clock.advance(0) or other.called)
        self.assertEqual(self.names_in(other), [FAILED, "shop_slow", "shop_stock"])
        self.assertEqual(self.clock.getDelayedCalls(), [])


class Worker(defaultdict):
    """The services of one of three workers, and its own RPC. Workers that are not in ``workers`` never answer."""

    def __init__(self, clock, workers):
        super().__init__(mock.Mock)
        self.process = mock.Mock(count=3)
        self.reactor = clock
        self.workers = workers
        self.handlers = {}
        self.unanswered = {}
        self[WorkerLinkService].rpc = self
        self[WorkerLinkService].exchange.remote_nodes.knows_all_names = False
        own = [GaugeMetricFamily("process_start_time_seconds", "", value=1)]
        application = ApplicationMetrics(clock, ErrorLog(clock.seconds), len(workers))
        self.aggregator = MetricsAggregator(self, own.copy, application)

    def register(self, method, content_type, handler):
        self.handlers[method] = handler

    def call(self, worker, method, content, result_type, timeout_s=None):
        if worker < len(self.workers):
            return maybeDeferred(self.workers[worker].handlers[method], content)
        response = self.unanswered[worker, method] = Deferred()
        if timeout_s is not None:
            self.reactor.callLater(timeout_s, lambda: self.unanswered.pop((worker, method)).errback(Unavailable()))
        return response


class WorkerTests(MetricsCase):
    def test_each_worker_that_answers_has_its_own_series(self):
        self.start_node()
        self.add_gauge("shop_stock", lambda: 3)
        workers = []
        for _ in range(2):
            workers.append(Worker(self.clock, workers))

        *_, stock = self.wait(workers[0].aggregator.collect_all())
        self.assertEqual([sample.labels for sample in stock.samples], [{"relay_worker": "0"}, {"relay_worker": "1"}])
        self.assertNotIn((2, "application_metrics"), workers[0].unanswered)
