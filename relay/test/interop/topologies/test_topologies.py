"""Runs a sample of the conformance suite. The ``topologies`` campaign runs all of it, on every topology."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.interop.topologies import admin, changes, features, following, ice, routing, steady, tunnels
from relay.test.interop.topologies.runner import BEHAVIOURS, behaviours_in, run_topology
from relay.test.support.requirements import require


class ConformanceTests(SynchronousTestCase):
    def assert_conforms(self, topology, *extra_modules):
        require("procfs")
        require("checkout")
        results = run_topology(topology, behaviours_in(steady, changes, following, *extra_modules), freeze=False)
        failures = [f"{name}:\n{failure}" for name, failure in results.items() if failure]
        if failures:
            self.fail("\n".join(failures))

    def test_one(self):
        self.assert_conforms("one")

    def test_workers(self):
        self.assert_conforms("workers", features, ice, tunnels)

    def test_cluster(self):
        self.assert_conforms("cluster", ice)

    def test_redis(self):
        self.assert_conforms("redis", routing, admin, ice, tunnels)

    def test_mesh(self):
        self.assert_conforms("mesh")

    def test_rooms_on_a_bus(self):
        require("procfs")
        require("checkout")
        behaviours = {"rooms": BEHAVIOURS["rooms_of_a_leaving_node_continue"]}
        results = run_topology("bus", behaviours, freeze=False)
        self.assertFalse(any(results.values()), results)
