"""Runs the promises and a sample of the conformance suite in a mesh, and one behaviour on a bus."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.interop.topologies.runner import BEHAVIOURS, PROMISES, SAMPLE, assert_conforms


class ConformanceTests(SynchronousTestCase):
    def test_sample(self):
        assert_conforms("mesh", SAMPLE)

    def test_promises(self):
        assert_conforms("mesh", PROMISES)

    def test_rooms_on_a_bus(self):
        assert_conforms("bus", {"rooms": BEHAVIOURS["rooms_of_a_leaving_node_continue"]})
