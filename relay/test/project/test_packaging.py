"""Builds the source distribution and a wheel from it, and checks their contents and the installed package."""

from __future__ import annotations

import atexit
import functools
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import urllib.request
import zipfile
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.admin.site import STATIC
from relay.test.support.paths import ROOT
from relay.test.support.requirements import find
from relay.test.support.servers.node_process import NodeProcess

DIRECTORIES = (".ci", "bench", "bin", "docs", "relay", "twisted")
FILES = (
    "CONTRIBUTING.md", "LICENSE", "MANIFEST.in", "README.md", "SECURITY.md", "mkdocs.yml", "pyproject.toml", "setup.py",
)  # fmt: skip
GENERATED = shutil.ignore_patterns(
    "__pycache__", "*.so", ".build", "dropin.cache", "node_modules", "relay-data", "twistd.log", "twistd.pid"
)
LEFTOVERS = (
    "bench/.build/load",
    "docs/examples/wamp/node_modules/autobahn/index.js",
    "docs/examples/wamp/relay-data/relay.db",
    "relay/__pycache__/tap.cpython-311.pyc",
    "relay/wire/_plain.stale.so",
    "twisted/plugins/dropin.cache",
)
"""Examples of what builds, tests and nodes leave in a checkout. No distribution may contain them."""


def run(*arguments: str, cwd: Path | None = None, **environment: str) -> None:
    """Run Python, and fail with its output if it does not succeed."""
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=300, env=os.environ | environment)
    assert done.returncode == 0, done.stdout + done.stderr


def scratch_directory() -> Path:
    """Create a directory that lasts until the process exits, so that tests can share a build."""
    directory = Path(tempfile.mkdtemp(prefix="relay-packaging-"))
    atexit.register(shutil.rmtree, directory)
    return directory


@functools.cache
def build_sdist() -> tuple[Path, frozenset[str]]:
    """Build from a copy of the checkout with ``LEFTOVERS`` added. Return the archive and the source files' paths."""
    source = scratch_directory()
    for name in DIRECTORIES:
        shutil.copytree(ROOT / name, source / name, ignore=GENERATED, symlinks=True)
    for name in FILES:
        shutil.copy(ROOT / name, source / name)
    files = frozenset(path.relative_to(source).as_posix() for path in source.rglob("*") if path.is_file())
    for name in LEFTOVERS:
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).touch()
    run("-c", "from setuptools import build_meta; build_meta.build_sdist('dist')", cwd=source)
    (sdist,) = source.glob("dist/*.tar.gz")
    return sdist, files


@functools.cache
def build_wheel(**environment: str) -> Path:
    """Build a wheel from the source distribution, so that a file missing there is noticed."""
    directory = scratch_directory()
    options = ["--no-deps", "--no-build-isolation", "--no-cache-dir", f"--wheel-dir={directory}"]
    run("-m", "pip", "wheel", *options, str(build_sdist()[0]), **environment)
    (wheel,) = directory.glob("*.whl")
    return wheel


class SourceDistributionTests(SynchronousTestCase):
    """The contents of the source distribution."""

    def test_sdist_has_all_sources_and_no_leftovers(self) -> None:
        """It has every source file, including tests, docs, scripts and C headers, and none of the leftovers."""
        sdist, sources = build_sdist()
        with tarfile.open(sdist) as archive:
            modes = {each.name.partition("/")[2]: each.mode for each in archive if not each.isdir()}
        metadata = {name for name in modes if name.startswith(("PKG-INFO", "setup.cfg", "relay_messaging.egg-info/"))}
        self.assertEqual((modes.keys() - metadata) ^ sources, set())
        self.assertTrue(modes["bin/test"] & 0o100, "bin/test is not executable")


class WheelTests(SynchronousTestCase):
    """The contents of the wheel, and the package that it installs."""

    def install(self, **environment: str) -> Path:
        """Install the wheel into a temporary directory, and return that directory."""
        target = Path(tempfile.mkdtemp(prefix="relay-wheel-"))
        self.addCleanup(shutil.rmtree, target)
        wheel = build_wheel(**environment)
        run("-m", "pip", "install", "--no-deps", "--no-compile", f"--target={target}", str(wheel))
        return target

    def test_wheel_omits_tests_and_c_sources(self) -> None:
        """It has all of the package except the tests and the C sources."""
        with zipfile.ZipFile(build_wheel(CC="false")) as archive:
            found = {name for name in archive.namelist() if ".dist-info/" not in name}
        package = {name for name in build_sdist()[1] if name.startswith(("relay/", "twisted/"))}
        expected = {name for name in package if not name.startswith("relay/test/") and not name.endswith((".c", ".h"))}
        self.assertEqual(found ^ expected, set())

    def test_old_test_commands(self) -> None:
        """Without the tests, an alias such as ``python -m relay.test.soak`` fails with one line and no traceback."""
        command = [sys.executable, "-m", "relay.test.soak"]
        done = subprocess.run(command, cwd=self.install(CC="false"), capture_output=True, text=True, timeout=60)
        self.assertEqual(done.returncode, 1)
        (line,) = done.stderr.splitlines()
        self.assertIn("No module named 'relay.test'", line)

    def compiled(self, installed: Path) -> tuple[int, str]:
        """Return the exit status and output of the check for C extensions."""
        environment = os.environ | {"PYTHONPATH": str(installed), "RELAY_PURE": ""}
        command = [sys.executable, "-m", "relay.core.fastpath.check"]
        done = subprocess.run(command, cwd=installed, env=environment, capture_output=True, text=True, timeout=60)
        return done.returncode, done.stdout + done.stderr

    def test_without_compiler(self) -> None:
        """Installation succeeds without a compiler, and the check reports the missing extensions."""
        status, words = self.compiled(self.install(CC="false"))
        self.assertEqual(status, 1)
        self.assertIn("without compiled code", words)

    def test_pages(self) -> None:
        """The browser's modules and the page come from the installed package, byte for byte as in the sources."""
        installed = self.install()
        if find("python-headers"):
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
                self.assertEqual(answer.read(), (ROOT / "relay" / file).read_bytes(), path)
