"""Runs the promises and a sample of the conformance suite in a cluster."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.interop.topologies import ice
from relay.test.interop.topologies.runner import PROMISES, SAMPLE, assert_conforms, behaviours_in


class ConformanceTests(SynchronousTestCase):
    def test_sample(self):
        assert_conforms("cluster", SAMPLE | behaviours_in(ice))

    def test_promises(self):
        assert_conforms("cluster", PROMISES)
