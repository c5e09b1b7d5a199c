"""Checks when the build compiles, and that it never ships half of the libraries or stale ones.

To be quick, the tests give the real build files a package of two small modules. ``test_compiled_installation`` builds
the real one.
"""

import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import zipfile
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.compiled import MODULES
from relay.test.support.paths import ROOT, TESTS
from relay.test.support.requirements import require
from relay.test.support.source_tree import modules

C_SUFFIXES = (".c", ".h", ".cc", ".cpp", ".hpp", ".pyx", ".pxd")
BUILD_FILES = ("LICENSE", "pyproject.toml", "setup.py", "relay/cli/manual.py")
SMALL_PACKAGE = {
    "relay/__init__.py": "",
    "relay/compiled.py": "UNIT = 'relay._compiled'\nMODULES = ('relay.first', 'relay.second')\n",
    "relay/first.py": "def double(number: int) -> int:\n    return 2 * number\n",
    "relay/second.py": "from relay.first import double\n\nFOUR = double(2)\n",
    "twisted/plugins/relay_plugin.py": "",
}
CLOSURE = """
from collections.abc import Callable

def enclose(value: object) -> Callable[[], object]:
    def read() -> object:
        return value, is_complete
    is_complete = True
    return read
"""
ENCLOSE_WHILE_FREEING = """
import relay.second

class Finalized:
    def __del__(self):
        closures.append(relay.second.enclose("kept"))

closures = []
relay.second.enclose(Finalized())
assert relay.second.__file__.endswith(".so")
print(closures[0]())
"""
FAILING_COMPILER = f"""#!/bin/sh
case "$*" in *relay/second.c*) exit 1 ;; esac
exec {sysconfig.get_config_var("CC")} "$@"
"""


class SourceTests(SynchronousTestCase):
    def test_no_c_outside_the_tests(self):
        require("history")
        command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
        names = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
        found = [ROOT / name for name in names if name.endswith(C_SUFFIXES)]
        self.assertIn(TESTS / "support/faults/power_cut.c", found)
        self.assertEqual([path for path in found if not path.is_relative_to(TESTS)], [])

    def test_compiled_modules_have_no_coroutines_and_name_their_loggers(self):
        for name in MODULES:
            source = (ROOT / f"{name.replace('.', '/')}.py").read_text("utf-8")
            self.assertNotIn("async def ", source, name)
            self.assertNotIn("Logger()", source, name)

    def test_each_listed_name_is_a_module_and_listed_once(self):
        plain_modules = {name for name, module in modules().items() if not module.is_package}
        self.assertEqual(sorted(MODULES), sorted(plain_modules.intersection(MODULES)))


class BuildTests(SynchronousTestCase):
    def setUp(self):
        require("checkout", "python-headers")
        self.project = Path(self.enterContext(tempfile.TemporaryDirectory()))
        shutil.copytree(ROOT / "build_support", self.project / "build_support")
        for name, text in (SMALL_PACKAGE | {name: (ROOT / name).read_text("utf-8") for name in BUILD_FILES}).items():
            (self.project / name).parent.mkdir(parents=True, exist_ok=True)
            (self.project / name).write_text(text, "utf-8")

    def call_backend(self, call, **variables):
        """Call a function of the build backend, as an installer does. Its result is the last line of the output."""
        environment = os.environ | {"PYTHONPATH": "build_support", "RELAY_COMPILE": ""} | variables
        command = [sys.executable, "-c", f"import relay_backend; print(relay_backend.{call})"]
        return subprocess.run(command, cwd=self.project, env=environment, capture_output=True, text=True, timeout=600)

    def build(self, hook="build_wheel", **variables):
        """Build a wheel, and return the modules for which it has libraries."""
        self.result = self.call_backend(f"{hook}('dist')", **variables)
        self.assertEqual(self.result.returncode, 0, self.result.stdout + self.result.stderr)
        self.wheel = self.project / "dist" / self.result.stdout.splitlines()[-1]
        with zipfile.ZipFile(self.wheel) as archive:
            return sorted(name.partition(".")[0] for name in archive.namelist() if name.endswith(".so"))

    def requirements(self, kind, **variables):
        return self.call_backend(f"get_requires_for_build_{kind}()", **variables).stdout.splitlines()[-1]

    def test_default_compiles_and_leaves_nothing_for_a_later_build(self):
        self.assertEqual(self.build(), ["relay/_compiled__mypyc", "relay/first", "relay/second"])
        self.assertNotIn("-none-any", self.wheel.name)
        self.assertEqual(list((self.project / "relay").glob("*.so")), [])

        (self.project / "relay/second.py").write_text("FOUR: str = 4\n")
        self.assertEqual(self.build(), [])
        self.assertIn("relay is not compiled", self.result.stderr)

    def test_closure_that_is_made_while_another_is_freed_keeps_its_variables(self):
        (self.project / "relay/second.py").write_text(CLOSURE)
        self.build(RELAY_COMPILE="1")
        installation = self.project / "installation"
        shutil.unpack_archive(self.wheel, installation, "zip")
        command = [sys.executable, "-c", ENCLOSE_WHILE_FREEING]
        result = subprocess.run(command, cwd=installation, capture_output=True, text=True, timeout=60)
        self.assertEqual(result.stdout, "('kept', True)\n", result.stderr)

    def test_refusal_gives_a_pure_wheel(self):
        self.assertEqual(self.build(RELAY_COMPILE="0"), [])
        self.assertIn("-none-any", self.wheel.name)

    def test_wheel_is_pure_without_a_compiler(self):
        self.assertEqual(self.build(CC="no-such-compiler"), [])
        self.assertIn("-none-any", self.wheel.name)

    def test_demand_without_a_compiler_fails_with_the_remedy(self):
        result = self.call_backend("build_wheel('dist')", CC="false", RELAY_COMPILE="1")
        self.assertEqual(result.returncode, 1)
        self.assertIn("install a C compiler and Python's headers", result.stderr)

    def test_demand_fails_if_mypyc_does(self):
        (self.project / "relay/second.py").write_text("FOUR: str = 4\n")
        result = self.call_backend("build_wheel('dist')", RELAY_COMPILE="1")
        self.assertEqual(result.returncode, 1)
        self.assertIn("relay/second.py:1: error", result.stdout)

    def test_one_failed_library_leaves_all_out(self):
        compiler = self.project / "cc"
        compiler.write_text(FAILING_COMPILER)
        compiler.chmod(0o755)
        self.assertEqual(self.build(CC=str(compiler)), [])
        self.assertIn("relay/second.c", self.result.stderr)

    def test_other_values_are_refused(self):
        result = self.call_backend("build_wheel('dist')", RELAY_COMPILE="yes")
        self.assertIn("RELAY_COMPILE must be 0 or 1, not 'yes'", result.stderr)

    def test_editable_installation_is_never_compiled(self):
        self.assertEqual(self.build("build_editable", RELAY_COMPILE="1"), [])
        self.assertEqual(list(self.project.rglob("*.so")), [])

    def test_only_a_compiling_build_downloads_mypy(self):
        self.assertIn("'mypy==", self.requirements("wheel", RELAY_COMPILE="1"))
        self.assertEqual(self.requirements("wheel", RELAY_COMPILE="0"), "[]")
        self.assertEqual(self.requirements("editable", RELAY_COMPILE="1"), "[]")
