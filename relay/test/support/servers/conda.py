"""Installs servers from conda-forge, for those that Debian lacks or has only in an old version."""

from __future__ import annotations

import fcntl
import shutil
import subprocess
from pathlib import Path

from relay.test.support.paths import BENCH
from relay.test.support.requirements import require


def conda_prefix(package: str, platform: str = "") -> Path:
    """Return the directory that ``package`` (``name=version``) is installed in, downloading it on first use.

    ``platform`` names another system than this one, such as ``win-64``. Other processes wait for the download.
    """
    micromamba = require("micromamba")
    prefix = BENCH / ".build" / "conda" / f"{package}={platform}".strip("=").replace("=", "-")
    prefix.parent.mkdir(parents=True, exist_ok=True)
    with prefix.with_name(f"{prefix.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (prefix / "done").exists():
            shutil.rmtree(prefix, ignore_errors=True)
            create = [micromamba, "create", "--quiet", "--yes", "--prefix", str(prefix), "--channel", "conda-forge"]
            if platform:
                create += ["--platform", platform]
            result = subprocess.run([*create, package], capture_output=True, text=True, check=False)
            if result.returncode:
                raise RuntimeError(f"micromamba did not install {package}:\n{result.stderr[-4000:]}")
            (prefix / "done").touch()
    return prefix
