"""Tests that a client that knows only the OpenAPI document can use the API it describes."""

from __future__ import annotations

import subprocess
import tempfile

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.servers.node_process import running
from relay.test.support.servers.python_tools import SCHEMATHESIS, program
from relay.test.tools.console_world import BOSS, CONFIG

SAMPLED_PATHS = "^/(channel|publish)"
"""The paths to check. Checking all of them takes two minutes; see docs/guides/http-api.md."""


class DocumentTests(SynchronousTestCase):
    def test_api_agrees_with_document(self):
        """Runs all the checks of Schemathesis."""
        command = program(SCHEMATHESIS)
        with running(CONFIG) as node, tempfile.TemporaryDirectory() as folder:
            result = subprocess.run(
                [
                    str(command),
                    "run",
                    f"{node.page}api/v1/openapi.json",
                    "--header",
                    f"Authorization: Bearer {BOSS}",
                    "--include-path-regex",
                    SAMPLED_PATHS,
                    "--phases",
                    "coverage",
                    "--generation-deterministic",
                    "--no-color",
                ],
                cwd=folder,
                capture_output=True,
                text=True,
                check=False,
            )
            self.assertEqual(result.returncode, 0, result.stdout[-5000:] + result.stderr)
            self.assertIn(" passed", result.stdout)
            self.assertNotIn("Traceback", node.log)
