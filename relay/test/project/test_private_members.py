"""Checks that the list of files that may use another object's underscored members only shrinks."""

import json
import subprocess
import sys
import tomllib
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import ROOT

EXEMPT_FILES = 86
"""Lower this when you remove a file from the list in ``pyproject.toml``. Never raise it."""


def files_with_private_access():
    """Return the source files that break ruff's rule SLF001, whatever exempts them."""
    options = ["--isolated", "--select=SLF001", "--ignore-noqa", "--exit-zero", "--output-format=json", "--no-cache"]
    command = [sys.executable, "-m", "ruff", "check", *options, "--extend-exclude=relay/test", "relay"]
    findings = json.loads(subprocess.check_output(command, cwd=ROOT, timeout=120))
    return {Path(finding["filename"]).relative_to(ROOT.resolve()).as_posix() for finding in findings}


class ExemptionTests(SynchronousTestCase):
    def setUp(self):
        project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
        self.exempt = set(project["tool"]["ruff"]["lint"]["extend-per-file-ignores"])

    def test_list_does_not_grow(self):
        self.assertEqual(len(self.exempt), EXEMPT_FILES)

    def test_list_names_exactly_the_files_that_need_it(self):
        self.assertEqual(self.exempt, files_with_private_access())
