"""Checks each of the promises in ``promises`` in every deployment that claims its feature."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.interop.topologies import promises
from relay.test.interop.topologies.runner import behaviours_in, run_topology
from relay.test.support.requirements import require


class PromiseTests(SynchronousTestCase):
    def assert_promises_hold(self, topology):
        require("procfs")
        require("checkout")
        results = run_topology(topology, behaviours_in(*promises.MODULES), freeze=False)
        failures = [f"{name}:\n{failure}" for name, failure in results.items() if failure]
        if failures:
            self.fail("\n".join(failures))

    def test_one(self):
        self.assert_promises_hold("one")

    def test_workers(self):
        self.assert_promises_hold("workers")

    def test_cluster(self):
        self.assert_promises_hold("cluster")

    def test_redis(self):
        self.assert_promises_hold("redis")

    def test_mesh(self):
        self.assert_promises_hold("mesh")
