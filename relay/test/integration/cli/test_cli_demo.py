"""Tests for ``relay demo``. The whole tour is a weekly part of ``test_packaging``, which installs the wheel."""

import os
import signal
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.demo import TIMEOUT_S, Demo


class DemoTests(SynchronousTestCase):
    def test_interrupt_during_start_leaves_nothing(self):
        require("procfs")
        demo = Demo()
        self.addCleanup(demo.close)
        demo.printed("Starting three nodes")
        self.assertEqual(demo.interrupt(), 0, demo.output)
        self.assertEqual((demo.processes(), list(demo.home.iterdir())), ([], []))

    def test_failure_leaves_only_the_logs(self):
        require("procfs")
        demo = Demo()
        self.addCleanup(demo.close)
        demo.printed("Starting three nodes")

        def find_nodes():
            return [process for process in demo.processes() if b"--no-banner" in (process / "cmdline").read_bytes()]

        os.kill(int(wait_until(find_nodes)[0].name), signal.SIGKILL)
        self.assertNotEqual(demo.process.wait(TIMEOUT_S), 0)
        logs = Path(demo.printed(r"logs are kept in (.+)\n")[1])
        self.assertEqual(list(demo.home.iterdir()), [logs])
        self.assertEqual(sorted(os.listdir(logs)), ["clients.log", "n1.log", "n2.log", "n3.log"])
