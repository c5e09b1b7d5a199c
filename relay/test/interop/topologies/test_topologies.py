"""Runs the conformance suite on the main topologies. The ``topologies`` campaign adds the others, and frozen nodes."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.interop.topologies.runner import run_topology
from relay.test.support.requirements import require


class ConformanceTests(SynchronousTestCase):
    def assert_conforms(self, topology):
        require("procfs")
        results = run_topology(topology, freeze=False)
        failures = [f"{name}:\n{failure}" for name, failure in results.items() if failure]
        if failures:
            self.fail("\n".join(failures))

    def test_one(self):
        self.assert_conforms("one")

    def test_workers(self):
        self.assert_conforms("workers")

    def test_cluster(self):
        self.assert_conforms("cluster")

    def test_redis(self):
        self.assert_conforms("redis")

    def test_mesh(self):
        self.assert_conforms("mesh")
