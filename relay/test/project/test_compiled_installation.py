"""Installs relay from its sources with pip, compiled, on the oldest and the newest supported Python.

The build is isolated, as a user's is, so it has only the packages that the build backend asks for.
"""

import re
import shutil
import subprocess

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.installing import project, scratch_directory
from relay.test.support.paths import ROOT
from relay.test.support.requirements import require
from relay.test.support.servers.conda import conda_prefix
from relay.test.support.servers.node_process import NodeProcess, inherited
from relay.test.tools.compiled_copy import copy_changes

INSTALL_S = 1100


def supported_versions():
    """Return the versions of Python in the package's classifiers, oldest first."""
    return re.findall(r"Python :: (3\.\d+)", "\n".join(project(ROOT)["classifiers"]))


def find_python(version):
    """Return the interpreter on the path if it works, and otherwise that of conda-forge."""
    python = shutil.which(f"python{version}")
    if python and subprocess.run([python, "-c", "import ensurepip"], capture_output=True).returncode == 0:
        return python
    return conda_prefix(f"python={version}") / "bin" / "python"


def run(*command, **variables):
    result = subprocess.run(command, env=inherited() | variables, capture_output=True, text=True, timeout=INSTALL_S)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


class InstallationTests(SynchronousTestCase):
    def check_installation(self, version):
        require("checkout", "cc")
        source, environment = scratch_directory(), scratch_directory()
        copy_changes(ROOT, source)
        run(find_python(version), "-m", "venv", environment)
        scripts, pins = environment / "bin", str(source / "constraints.txt")

        # conda-forge's Python names a compiler of its own.
        variables = {"RELAY_COMPILE": "1", "CC": "cc", "PIP_CONSTRAINT": pins, "PIP_BUILD_CONSTRAINT": pins}
        run(scripts / "pip", "install", source, **variables)

        self.assertIn("(compiled)", run(scripts / "relay", "--version"))
        node = NodeProcess()
        self.addCleanup(node.close)
        node.python = str(scripts / "python")
        node.start()
        run(scripts / "relay", "publish", "lobby", "hello", RELAY_URL=node.tcp)
        self.assertIn(" is compiled\n", node.log)

    def test_oldest_python(self):
        self.check_installation(supported_versions()[0])

    def test_newest_python(self):
        self.check_installation(supported_versions()[-1])
