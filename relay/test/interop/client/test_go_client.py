"""Runs the checks of the Go client in ``clients/go``. Its own tests start the nodes that they need."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import DOCS, ROOT
from relay.test.support.requirements import require

MODULE = ROOT / "clients" / "go"
TIMEOUT_S = 600
"""Generous, because a first run also compiles Go's standard library for the race detector."""


class GoClientTests(SynchronousTestCase):
    def setUp(self):
        self.go = require("go", "checkout")

    def run_command(self, *command, cwd=MODULE):
        """Run a command that must succeed, and return its output."""
        environment = {**os.environ, "RELAY_PYTHON": sys.executable, "CGO_ENABLED": "1", "GOWORK": "off"}
        result = subprocess.run(
            command,
            cwd=cwd,
            env=environment,
            text=True,
            timeout=TIMEOUT_S,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        self.assertEqual(result.returncode, 0, result.stdout)
        return result.stdout

    def test_gofmt_changes_nothing(self):
        gofmt = Path(self.run_command(self.go, "env", "GOROOT").strip(), "bin", "gofmt")
        self.assertEqual(self.run_command(gofmt, "-d", "."), "")

    def test_go_vet_finds_nothing(self):
        self.run_command(self.go, "vet", "./...")

    def test_go_tests_pass_with_race_detector(self):
        require("cc")
        # The tests mostly wait, so more of them can run at once than there are cores.
        self.run_command(self.go, "test", "-race", "-count=1", "-parallel=16", "-timeout=8m", "./...")

    def test_documented_installation_works(self):
        """The manual's program compiles in another module after the manual's commands."""
        page = (DOCS / "reference" / "go-client.md").read_text()
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (directory / "main.go").write_text(re.search(r"```go\n(package main.*?)```", page, re.DOTALL)[1])
        self.run_command(self.go, "mod", "init", "hello", cwd=directory)
        for line in re.findall(r"^go (mod .*)", page, re.MULTILINE):
            arguments = [word.replace("/path/to/relay", str(ROOT)) for word in line.split()]
            self.run_command(self.go, *arguments, cwd=directory)
        self.run_command(self.go, "vet", ".", cwd=directory)
