"""Runs the promises and a sample of the conformance suite on a single node, with and without workers."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.interop.topologies import features, ice, tunnels
from relay.test.interop.topologies.runner import PROMISES, SAMPLE, assert_conforms, behaviours_in


class ConformanceTests(SynchronousTestCase):
    def test_sample(self):
        assert_conforms("one", SAMPLE)

    def test_promises(self):
        assert_conforms("one", PROMISES)

    def test_sample_with_workers(self):
        assert_conforms("workers", SAMPLE | behaviours_in(features, ice, tunnels))

    def test_promises_with_workers(self):
        assert_conforms("workers", PROMISES)
