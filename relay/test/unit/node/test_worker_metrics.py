"""Tests a scrape of a node whose other worker does not answer."""

import gc
from collections import defaultdict
from unittest import mock

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.node.workers.links import WorkerLinkService
from relay.node.workers.metrics import WAIT_S, MetricsAggregator


class NodeWithSilentWorkers(defaultdict):
    def __init__(self):
        super().__init__(mock.Mock)
        self.process = mock.Mock(count=3)
        self.reactor = Clock()
        self[WorkerLinkService].rpc.call = lambda *request: Deferred()


class AbandonedScrapeTests(SynchronousTestCase):
    def test_cancellation_ends_the_scrape_without_an_error_in_the_log(self):
        node = NodeWithSilentWorkers()
        scrape = Deferred.fromCoroutine(MetricsAggregator(node, list).collect_all())
        scrape.cancel()
        self.failureResultOf(scrape, CancelledError)

        node.reactor.advance(WAIT_S)
        gc.collect()
        self.assertEqual(self.flushLoggedErrors(), [])
