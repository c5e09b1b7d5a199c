"""Tests that the checks end although a game's module has started work that only a node's stop would end."""

import subprocess
import sys
from pathlib import Path

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.node.process.restart import CHECK_MODULE, RestartState

GAME = """
import threading
from relay.rooms import Room

threading.Thread(target=threading.Event().wait).start()

class Race(Room):
    pattern = "race.*"
"""


class LeftoverThreadTests(SynchronousTestCase):
    def setUp(self):
        self.directory = Path(self.mktemp()).absolute()
        self.directory.mkdir()
        (self.directory / "game.py").write_text(GAME)
        self.file = self.directory / "relay.yaml"
        self.file.write_text("listeners: [{address: '127.0.0.1:0'}]\nrooms: {classes: ['game:Race']}")

    def run_module(self, *arguments, stdin=b""):
        command = [sys.executable, "-m", *arguments]
        return subprocess.run(command, input=stdin, capture_output=True, cwd=self.directory, timeout=90, check=False)

    def test_config_check_ends_with_its_report(self):
        result = self.run_module("relay", "config", "check", str(self.file))
        self.assertEqual((result.returncode, result.stdout.decode().strip()), (0, f"{self.file}: valid"))

    def test_restart_check_ends_with_its_problem(self):
        self.file.write_text(self.file.read_text().replace("Race", "Rally"))
        result = self.run_module(CHECK_MODULE, stdin=msgspec.json.encode(RestartState(str(self.file), (), ())))
        self.assertEqual(result.returncode, 1)
        self.assertIn(b"has no 'Rally'", result.stderr)
