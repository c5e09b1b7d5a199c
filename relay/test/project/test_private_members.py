"""Checks the list in ``pyproject.toml`` of the files that may use another object's underscored members."""

import json
import subprocess
import sys
import tomllib
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import ROOT


def files_with_private_access():
    """Return the source files that break ruff's rule SLF001, whatever exempts them."""
    options = ["--isolated", "--select=SLF001", "--ignore-noqa", "--exit-zero", "--output-format=json", "--no-cache"]
    command = [sys.executable, "-m", "ruff", "check", *options, "--extend-exclude=relay/test", "relay"]
    findings = json.loads(subprocess.check_output(command, cwd=ROOT, timeout=120))
    return {Path(finding["filename"]).relative_to(ROOT.resolve()).as_posix() for finding in findings}


class ExemptionTests(SynchronousTestCase):
    def test_list_names_exactly_the_files_that_need_it(self):
        project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
        exempt = set(project["tool"]["ruff"]["lint"]["extend-per-file-ignores"])
        self.assertEqual(exempt, files_with_private_access())
