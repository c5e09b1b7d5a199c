"""Installs pinned npm packages for the tests into ``bench/.build/npm``, once, and sets up projects that use them."""

from __future__ import annotations

import fcntl
import json
import subprocess
import tempfile
from pathlib import Path
from typing import Final

from relay.test.support.paths import BENCH, PACKAGE
from relay.test.support.requirements import require

AUTOBAHN: Final = {"autobahn": "26.3.1", "autobahn-browser": "22.11.1"}
CENTRIFUGE: Final = {"centrifuge": "5.8.0", "eventsource": "5.1.9"}
CENT: Final = {"cent.js": "6.1.0"}
MQTT: Final = {"mqtt": "5.18.1"}
NEXT: Final = {"next": "16.5.3"}
OPENAPI_TYPESCRIPT: Final = {"openapi-typescript": "7.13.0", "typescript": "5.9.3"}
"""openapi-typescript is built on the API of TypeScript 5, and does not install beside a later version."""
PYRIGHT: Final = {"pyright": "1.1.414"}
REACT: Final = {"react": "19.3.1", "react-dom": "19.3.1", "@types/react": "19.3.5", "@types/react-dom": "19.3.0"}
TYPESCRIPT: Final = {"typescript": "7.1.2"}
VITE: Final = {"vite": "8.4.6"}
VUE: Final = {"vue": "3.5.49"}
WAMPY: Final = {"wampy": "8.0.2"}
REACT_PROJECT: Final = REACT | TYPESCRIPT | {"jsdom": "31.3.0", "ws": "8.23.4", "@types/ws": "8.18.2"}
"""What it takes to compile a React page, and to run it in Node.js."""
FRAMEWORKS: Final = {
    **REACT,
    **VUE,
    "@tanstack/query-core": "5.109.2",
    "esbuild": "0.28.2",
    "htmx.org": "4.0.2",
    "svelte": "5.66.0",
}
"""What it takes to bundle the recipes for live queries."""

CLIENT: Final = PACKAGE / "client" / "browser"
"""The source directory of relay's own npm package."""


def packages(versions: dict[str, str]) -> Path:
    """Install the packages (name to version) if needed, and return ``node_modules``. Safe across processes."""
    require("npm")
    label = "-".join(f"{name}-{version}" for name, version in sorted(versions.items()))
    folder = BENCH / ".build" / "npm" / label.replace("/", "-")
    folder.mkdir(parents=True, exist_ok=True)
    marker = folder / "done"
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not marker.exists():
            (folder / "package.json").write_text(json.dumps({"private": True, "dependencies": versions}))
            _npm(folder, "install")
            marker.touch()
    return folder / "node_modules"


def newest(versions: dict[str, str]) -> dict[str, str]:
    """Return the same packages, each with the release that ``npm install`` gives a user today."""
    require("npm")
    return {name: _npm(CLIENT, "view", name, "dist-tags.latest").strip() for name in versions}


def install(project: Path, versions: dict[str, str]) -> None:
    """Create ``node_modules`` in ``project``, with relay's packed client and links to the packages in ``versions``.

    The project's own ``package.json`` is not read, and no lock file is written. Programs such as ``tsc`` and ``vite``
    are in ``node_modules/.bin``, so ``npm run`` finds them.
    """
    shared = packages(versions).resolve()
    modules = project / "node_modules"
    modules.mkdir()
    with tempfile.TemporaryDirectory(dir=project) as name:
        scratch = Path(name)
        (scratch / "package.json").write_text("{}")
        archive = _npm(scratch, "pack", str(CLIENT)).strip()
        _npm(scratch, "install", "--offline", f"./{archive}")
        (scratch / "node_modules" / "relay-messaging").rename(modules / "relay-messaging")
    for package in shared.iterdir():
        (modules / package.name).symlink_to(package)


def _npm(folder: Path, *arguments: str) -> str:
    """Run npm in ``folder`` and return its output."""
    quiet = ["--no-audit", "--no-fund", "--no-package-lock", "--ignore-scripts", "--loglevel=error"]
    result = subprocess.run(["npm", *arguments, *quiet], cwd=folder, capture_output=True, text=True, check=False)
    if result.returncode:
        raise RuntimeError(f"npm {' '.join(arguments)} failed:\n{result.stderr}")
    return result.stdout
