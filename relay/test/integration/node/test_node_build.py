"""A node runs the same build as its tests, says which, and logs the same tracebacks either way.

CI runs this module compiled.
"""

import re
import subprocess
import sys
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.compiled import MODULES, UNIT, describe_build, is_compiled
from relay.test.support.paths import PACKAGE
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import NodeProcess
from relay.util.version import installed_version

FAILING_PLUGIN = """
import logging

from twisted.logger import Logger

from relay.util.token_bucket import TokenBucket


class Shop:
    name = "shop"

    def start(self, node):
        try:
            TokenBucket(0.0, 0.0, 0.0)
        except AssertionError:
            {report}("the bucket has failed")
"""


class BuildTests(SynchronousTestCase):
    def setUp(self):
        self.node = NodeProcess()
        self.addCleanup(self.node.close)

    def test_log_names_the_build(self):
        self.node.start()
        self.node.wait_until(lambda: f"relay {installed_version()} is {describe_build()}\n" in self.node.log)

    def test_version_names_the_build(self):
        output = subprocess.check_output([Path(sys.executable).with_name("relay"), "--version"], text=True)
        self.assertEqual(output, f"relay {installed_version()} ({describe_build()})\n")

    def test_workers_run_the_same_build(self):
        require("procfs")
        self.node.config["workers"] = 2
        self.node.start()
        pids = [self.node.pid, *self.node.child_pids()]
        has_library = [UNIT.replace(".", "/") in Path(f"/proc/{pid}/maps").read_text() for pid in pids]
        self.assertEqual(has_library, [is_compiled()] * 2)

    def check_traceback(self, report):
        self.assertIn("relay.util.token_bucket", MODULES)
        self.node.config["handlers"] = {"plugins": ["shop:Shop"]}
        (self.node.folder / "shop.py").write_text(FAILING_PLUGIN.format(report=report))
        self.node.start()
        self.node.wait_until(lambda: "AssertionError" in self.node.log)

        frame = re.search(r'relay/util/token_bucket.py", line (\d+), in __init__\n(.*)', self.node.log)
        self.assertIsNotNone(frame, self.node.log)
        line = (PACKAGE / "util/token_bucket.py").read_text().splitlines()[int(frame[1]) - 1]
        self.assertIn("assert rate > 0", line)
        self.assertIn(line.strip(), frame[2])

    def test_traceback_of_twisted_has_file_line_and_text(self):
        self.check_traceback("Logger().failure")

    def test_traceback_of_the_standard_library_has_file_line_and_text(self):
        self.check_traceback("logging.getLogger('shop').exception")
