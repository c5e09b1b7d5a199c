"""The JavaScript client warns of mistakes that would otherwise fail in silence. These tests need no node."""

import shutil
import subprocess
import tempfile
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import JS
from relay.test.support.requirements import require
from relay.test.support.servers import npm


class WarningTests(SynchronousTestCase):
    def run_script(self, *arguments):
        result = subprocess.run([require("node"), *arguments], capture_output=True, text=True, timeout=100, check=False)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        return result.stdout

    def test_each_mistake_warns_once(self):
        self.assertEqual(self.run_script(JS / "warnings.mjs", npm.CLIENT), "ok\n")

    def test_known_options_and_events_are_the_declared_ones(self):
        folder = Path(tempfile.mkdtemp(prefix="relay-npm-"))
        self.addCleanup(shutil.rmtree, folder)
        npm.install(folder, npm.REACT_PROJECT)
        for name in ("declared_options.mjs", "fake_socket.mjs"):
            shutil.copy(JS / name, folder)
        self.run_script(folder / "declared_options.mjs", folder / "node_modules" / "relay-messaging")
