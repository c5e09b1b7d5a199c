"""Installs the last commit with pip, uv and pipx, outside the checkout, and runs a node from each installation.

Unlike ``test_packaging``, this gets the installers and the dependencies from the package index, as a user does.
"""

import functools
import shutil
import subprocess
import sys
import urllib.request

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.installing import UNCOMPILED_BUILD, scratch_directory
from relay.test.support.paths import ROOT
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import NodeProcess, inherited

GIT_URL = f"git+{ROOT.as_uri()}"
FIRST_START_S = 300.0
"""These installations have no bytecode, so a node first compiles every module, while other tests use the processors."""
SETTINGS = {
    **UNCOMPILED_BUILD,
    "PYTHONPATH": "",
    "UV_PYTHON": sys.executable,
    "UV_SYSTEM_CERTS": "true",
}


def run(*command, cwd=None, **variables):
    environment = inherited() | SETTINGS | variables
    result = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, timeout=600)
    assert result.returncode == 0, result.stdout + result.stderr


@functools.cache
def installers():
    """Return a directory with the newest pip, uv and pipx."""
    directory = scratch_directory()
    run(sys.executable, "-m", "venv", directory)
    run(directory / "bin/pip", "install", "--upgrade", "pip", "uv", "pipx")
    return directory / "bin"


@functools.cache
def build_wheel():
    directory = scratch_directory()
    run(installers() / "pip", "wheel", "--no-deps", GIT_URL, cwd=directory)
    [wheel] = directory.glob("*.whl")
    return wheel


class InstallerChecks:
    def setUp(self):
        require("history")
        self.node = NodeProcess()
        self.node.wait_s = FIRST_START_S
        self.addCleanup(self.node.close)
        self.folder = self.node.folder

    def run_installer(self, name, *arguments, **variables):
        run(installers() / name, *arguments, cwd=self.folder, **variables)

    def assert_serves(self, environment, command):
        """Check the installation in the directory ``environment``, whose ``relay`` is at ``command``."""
        scripts = self.folder / environment / "bin"
        shutil.copy(ROOT / "relay.yaml", self.folder)
        ports = [f"--port=web={self.node.web}", f"--port=stream={self.node.stream}"]
        self.node.inside = lambda _: [str(scripts / "twistd"), "--nodaemon", "relay", "--config=relay.yaml", *ports]
        self.node.start()

        run(self.folder / command, "publish", "lobby", "hello", RELAY_URL=self.node.tcp)
        with urllib.request.urlopen(self.node.page + "console", timeout=60) as response:
            self.assertEqual(response.status, 200)

    def test_pip(self):
        run(sys.executable, "-m", "venv", "--without-pip", self.folder / ".venv")
        self.run_installer("pip", "--python=.venv", "install", "--no-compile", self.source())
        self.assert_serves(".venv", ".venv/bin/relay")

    def test_uv_project(self):
        self.run_installer("uv", "init", "--bare", "--name=shop")
        self.run_installer("uv", "add", self.source())
        self.assert_serves(".venv", ".venv/bin/relay")

    def test_uv_tool(self):
        directories = {"UV_TOOL_DIR": self.folder / "tools", "UV_TOOL_BIN_DIR": self.folder / "bin"}
        self.run_installer("uv", "tool", "install", self.source(), **directories)
        self.assert_serves("tools/relay-messaging", "bin/relay")

    def test_pipx(self):
        directories = {
            "PIPX_HOME": self.folder,
            "PIPX_BIN_DIR": self.folder / "bin",
            "PIPX_MAN_DIR": self.folder / "man",
        }
        self.run_installer("pipx", "install", self.source(), **directories)
        self.assert_serves("venvs/relay-messaging", "bin/relay")


class WheelTests(InstallerChecks, SynchronousTestCase):
    def source(self):
        return build_wheel()


class GitUrlTests(InstallerChecks, SynchronousTestCase):
    def source(self):
        return GIT_URL
