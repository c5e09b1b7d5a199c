"""Installs Python tools whose dependencies conflict with relay's, each in its own directory."""

from __future__ import annotations

import fcntl
import hashlib
import subprocess
import sys
from pathlib import Path
from typing import Final

from relay.test.support.paths import BENCH

OPENAPI_PYTHON_CLIENT: Final = "openapi-python-client==0.29.1"
SCHEMATHESIS: Final = "schemathesis==4.32.5"


def program(package: str) -> Path:
    """Install ``package`` (``name==version``) if needed, and return the path of its command. Safe across processes."""
    return _install(package.replace("==", "-"), package) / package.partition("==")[0]


def python_with(requirements: Path) -> Path:
    """Return an interpreter that has exactly the packages in a requirements file, installing them if needed."""
    digest = hashlib.sha256(requirements.read_bytes()).hexdigest()[:12]
    return _install(f"{requirements.parent.name}-{digest}", "--no-deps", f"--requirement={requirements}") / "python"


def _install(name: str, *arguments: str) -> Path:
    """Create the environment ``name`` once, with these arguments for pip. Return the directory of its commands."""
    folder = BENCH / ".build" / "python" / name
    folder.mkdir(parents=True, exist_ok=True)
    marker = folder / "done"
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not marker.exists():
            subprocess.run([sys.executable, "-m", "venv", str(folder)], check=True)
            pip = [str(folder / "bin" / "python"), "-m", "pip", "install", "--quiet", "--no-compile", *arguments]
            subprocess.run(pip, check=True, capture_output=True)
            marker.touch()
    return folder / "bin"
