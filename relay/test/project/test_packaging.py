"""The package as others get it: a wheel, installed, whose node serves everything that a page needs."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import urllib.request
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.admin.site import STATIC
from relay.test.support.paths import ROOT
from relay.test.support.servers.node_process import NodeProcess

SOURCE = ROOT
PARTS = ("relay", "twisted", "pyproject.toml", "setup.py", "README.md", "LICENSE")
MADE = shutil.ignore_patterns("__pycache__", "*.so", "test")


class WheelTests(SynchronousTestCase):
    """Built from the sources, without the tests, and installed beside them."""

    def pip(self, *arguments: str, **environment: str) -> None:
        command = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=300, env=os.environ | environment)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def install(self, **environment: str) -> Path:
        """Where the package is now."""
        place = Path(tempfile.mkdtemp(prefix="relay-wheel-"))
        self.addCleanup(shutil.rmtree, place)
        for part in PARTS:
            if (SOURCE / part).is_dir():
                shutil.copytree(SOURCE / part, place / "source" / part, ignore=MADE)
            else:
                shutil.copy(SOURCE / part, place / "source" / part)
        source = str(place / "source")
        self.pip("wheel", "--no-deps", "--no-build-isolation", f"--wheel-dir={place}", source, **environment)
        (wheel,) = place.glob("*.whl")
        self.pip("install", "--no-deps", f"--target={place / 'installed'}", str(wheel))
        return place / "installed"

    def compiled(self, installed: Path) -> tuple[int, str]:
        """Status and words of the look at its compiled code."""
        environment = os.environ | {"PYTHONPATH": str(installed), "RELAY_PURE": ""}
        command = [sys.executable, "-m", "relay.core.fastpath.check"]
        done = subprocess.run(command, cwd=installed, env=environment, capture_output=True, text=True, timeout=60)
        return done.returncode, done.stdout + done.stderr

    def test_without_compiler(self) -> None:
        """It is installed all the same, and says so."""
        status, words = self.compiled(self.install(CC="false"))
        self.assertEqual(status, 1)
        self.assertIn("without compiled code", words)

    def test_pages(self) -> None:
        """The browser's modules and the page come from the installed package, byte for byte as in the sources."""
        installed = self.install()
        if shutil.which("cc"):
            self.assertEqual(self.compiled(installed), (0, "relay uses its compiled code\n"))
        node = NodeProcess()
        self.addCleanup(node.close)
        node.environment["PYTHONPATH"] = str(installed)
        where = subprocess.check_output(
            [sys.executable, "-c", "import relay; print(relay.__file__)"],
            cwd=node.folder, env=os.environ | node.environment, text=True,
        )  # fmt: skip
        self.assertEqual(Path(where.strip()), installed / "relay" / "__init__.py")
        node.start()
        for path, (file, content_type) in STATIC.items():
            with urllib.request.urlopen(node.page + path, timeout=10) as answer:
                self.assertEqual(answer.headers["content-type"], content_type)
                self.assertEqual(answer.read(), (SOURCE / "relay" / file).read_bytes(), path)
