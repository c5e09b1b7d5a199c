"""Tests for ``relay demo``. The whole tour is in ``test_packaging``, which runs it from an installed wheel."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.requirements import require
from relay.test.support.servers.demo import Demo


class DemoTests(SynchronousTestCase):
    def test_interrupt_during_start_leaves_nothing(self):
        require("procfs")
        demo = Demo()
        self.addCleanup(demo.close)
        demo.printed("Starting three nodes")
        self.assertEqual(demo.interrupt(), 0, demo.output)
        self.assertEqual((demo.processes(), list(demo.home.iterdir())), ([], []))
