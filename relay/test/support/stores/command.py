"""Runs the ``stores`` campaign in another process, because it replaces the clocks."""

import json
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from relay.test.support.servers.node_process import inherited

TIMEOUT_S = 900


def run_campaign(*arguments):
    """Assert that the campaign finds no problem, and return how often it has performed each operation."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "performed.json"
        command = [sys.executable, "-m", "relay.test.campaigns.stores", "--keep-going", f"--performed={file}"]
        result = subprocess.run(
            [*command, *arguments], capture_output=True, text=True, env=inherited(), timeout=TIMEOUT_S, check=False
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return Counter(json.loads(file.read_text("utf-8")))
