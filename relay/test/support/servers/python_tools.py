"""Installs pinned Python programs whose dependencies conflict with the tests' own, into ``bench/.build/python``."""

import fcntl
import subprocess
import sys

from relay.test.support.paths import BENCH
from relay.test.support.requirements import require

OPENAPI_PYTHON_CLIENT = "openapi-python-client==0.29.1"


def python_with(requirement):
    """Install a package into an environment of its own if needed, and return its interpreter. Safe across processes."""
    require("checkout")
    folder = BENCH / ".build" / "python" / requirement.replace("==", "-")
    folder.mkdir(parents=True, exist_ok=True)
    python = folder / "bin" / "python"
    marker = folder / "done"
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not marker.exists():
            subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
            install = [sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--no-compile"]
            subprocess.run([*install, requirement], check=True)
            marker.touch()
    return python
