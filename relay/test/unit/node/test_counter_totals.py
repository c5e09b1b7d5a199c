"""Tests that the sums of the workers' counters and histograms never fall."""

from prometheus_client.openmetrics.exposition import generate_latest
from prometheus_client.openmetrics.parser import text_string_to_metric_families
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.node.workers.counter_totals import ORPHAN_S, CounterTotals


def counter(**count_by_kind):
    return [("frames", "", "counter", [("frames_total", {"kind": kind}, n) for kind, n in count_by_kind.items()])]


def histogram(fast, count, total_s):
    buckets = [("wait_bucket", {"le": "1.0"}, fast), ("wait_bucket", {"le": "+Inf"}, count)]
    return [("wait", "", "histogram", [*buckets, ("wait_count", {}, count), ("wait_sum", {}, total_s)])]


class CounterTotalsTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.totals = CounterTotals(self.clock)

    def collect(self):
        return self.totals.families().values()

    def counts(self):
        return {sample.labels["kind"]: sample.value for sample in self.totals.families()["frames"].samples}

    def test_silent_worker_keeps_its_share(self):
        self.totals.record(0, 100.0, counter(publish=5))
        self.totals.record(1, 101.0, counter(publish=7, call=1))
        self.totals.record(0, 100.0, counter(publish=6))
        self.assertEqual(self.counts(), {"publish": 13, "call": 1})

    def test_replacement_adds_to_its_predecessor_even_if_it_has_counted_more(self):
        self.totals.record(1, 101.0, counter(publish=7))
        self.totals.record(1, 200.0, counter(publish=9))
        self.assertEqual(self.counts(), {"publish": 16})

    def test_counter_that_restarts_within_a_worker(self):
        self.totals.record(1, 101.0, counter(publish=7))
        self.totals.record(1, 101.0, counter(publish=2))
        self.assertEqual(self.counts(), {"publish": 9})

    def test_series_of_a_replaced_worker_remains_for_a_while(self):
        self.totals.record(1, 101.0, counter(publish=7, call=1))
        self.totals.record(1, 200.0, counter(publish=0))
        self.assertEqual(self.counts(), {"publish": 7, "call": 1})
        self.clock.advance(ORPHAN_S)
        self.assertEqual(self.counts(), {"publish": 7})

    def test_series_that_its_worker_has_removed_ends(self):
        self.totals.record(1, 101.0, counter(publish=7, call=1))
        self.totals.record(1, 101.0, counter(publish=7))
        self.assertEqual(self.counts(), {"publish": 7})

    def test_histogram_stays_valid_after_a_replacement(self):
        self.totals.record(1, 101.0, histogram(fast=3, count=4, total_s=5.5))
        self.totals.record(1, 200.0, histogram(fast=0, count=1, total_s=2.0))
        (family,) = text_string_to_metric_families(generate_latest(self).decode())
        self.assertEqual([sample.value for sample in family.samples], [3, 5, 5, 7.5])

    def test_gauges_are_left_out(self):
        self.totals.record(1, 101.0, [("sessions", "", "gauge", [("sessions", {}, 3)])])
        self.assertEqual(self.totals.families(), {})
