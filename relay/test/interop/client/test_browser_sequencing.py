"""Tests for the browser module's frame sequencing across two paths, run by Node.js."""

from __future__ import annotations

import subprocess

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import JS
from relay.test.support.requirements import require
from relay.test.tools.check_vectors import BROWSER_MODULE

SEEDS = 200


class CountedTests(SynchronousTestCase):
    def test_frames_arrive_once_in_order_over_two_paths(self):
        """The paths lose and delay frames at random. The assertions are in ``counted.mjs``."""
        program = require("node")
        script = JS / "counted.mjs"
        argv = [program, str(script), str(BROWSER_MODULE.parent), str(SEEDS)]
        result = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)
        self.assertEqual((result.stdout.strip(), result.returncode), ("ok", 0), result.stderr)
