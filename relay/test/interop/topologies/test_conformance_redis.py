"""Runs the promises and a sample of the conformance suite on Redis."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.interop.topologies import admin, ice, routing, tunnels
from relay.test.interop.topologies.runner import PROMISES, SAMPLE, assert_conforms, behaviours_in


class ConformanceTests(SynchronousTestCase):
    def test_sample(self):
        assert_conforms("redis", SAMPLE | behaviours_in(routing, admin, ice, tunnels))

    def test_promises(self):
        assert_conforms("redis", PROMISES)
