"""Installs pinned npm packages for the tests into ``bench/.build/npm``, once."""

from __future__ import annotations

import fcntl
import json
import subprocess
from pathlib import Path
from typing import Final

from relay.test.interop.run import BENCH
from relay.test.support.requirements import require

AUTOBAHN: Final = {"autobahn": "22.11.1", "autobahn-browser": "22.11.1"}
CENTRIFUGE: Final = {"centrifuge": "5.8.0", "eventsource": "4.0.0"}
CENT: Final = {"cent.js": "6.1.0"}
MQTT: Final = {"mqtt": "5.14.1"}
WAMPY: Final = {"wampy": "8.0.2"}


def packages(wanted: dict[str, str]) -> Path:
    """Install the packages (name to version) if needed, and return ``node_modules``. Safe across processes."""
    require("npm")
    folder = BENCH / ".build" / "npm" / "-".join(f"{name}-{version}" for name, version in sorted(wanted.items()))
    folder.mkdir(parents=True, exist_ok=True)
    done = folder / "done"
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not done.exists():
            (folder / "package.json").write_text(json.dumps({"private": True, "dependencies": wanted}))
            command = ["npm", "install", "--no-audit", "--no-fund", "--ignore-scripts", "--loglevel=error"]
            subprocess.run(command, cwd=folder, check=True, capture_output=True)
            done.touch()
    return folder / "node_modules"
