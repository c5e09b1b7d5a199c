"""``bin/run`` and ``bin/test`` install the tested versions, also into an unfinished or a user's ``.venv``."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import ROOT

INSTALLING = "pip install was called"

# The real venv module runs, but not ensurepip, which takes seconds. Debian packages that module separately.
PYTHON = f"""\
#!/bin/sh
[ "$1 $2" = "-m venv" ] || exec "{sys.executable}" "$@"
"{sys.executable}" -m venv --without-pip "$3"
exit "$VENV_STATUS"
"""
OLD_PYTHON = """\
#!/bin/sh
[ "$1" = --version ] && echo Python 3.11.2
"""
ENSUREPIP = f"""\
import pathlib, sysconfig
pip = pathlib.Path(sysconfig.get_path("purelib"), "pip.py")
pip.write_text("import sys\\nif 'install' in sys.argv: raise SystemExit('{INSTALLING}')")
"""
# The real pip lists the configuration. Installing uv copies the script below.
SUCCESSFUL_PIP = f"""\
import os, shutil, sys
targets = [word.removeprefix("--target=") for word in sys.argv if word.startswith("--target=")]
if "config" in sys.argv:
    os.execv({sys.executable!r}, [{sys.executable!r}, "-Pm", "pip", *sys.argv[1:]])
elif targets:
    shutil.copytree("uv", f"{{targets[0]}}/bin")
elif "install" in sys.argv:
    print("installed with pip", os.environ["PIP_CONSTRAINT"])
"""
SUCCESSFUL_UV = """\
#!/bin/sh
echo "installed with uv from [$UV_DEFAULT_INDEX$UV_INDEX]" "$@"
"""


class ScriptTests:
    script = ""

    def setUp(self):
        self.clone = Path(tempfile.mkdtemp(prefix="relay-venv-"))
        self.addCleanup(shutil.rmtree, self.clone)
        shutil.copytree(ROOT / "bin", self.clone / "bin")
        for name in ("pyproject.toml", "setup.py"):
            self.write(name, "")
        self.write("constraints.txt", "")
        self.write("python", PYTHON).chmod(0o755)
        self.write("ensurepip.py", ENSUREPIP)
        self.write("uv/uv", SUCCESSFUL_UV).chmod(0o755)
        self.variables = {name: value for name, value in os.environ.items() if not name.startswith("PIP_")}
        self.variables |= {"PIP_CONFIG_FILE": os.devnull, "PYTHON": str(self.clone / "python")}

    def write(self, name, text):
        path = self.clone / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def run_script(self, venv_status=0):
        variables = {"VENV_STATUS": str(venv_status), "TMPDIR": str(self.clone)}
        result = subprocess.run(
            [self.clone / "bin" / self.script],
            env=self.variables | variables,
            capture_output=True,
            text=True,
            timeout=120,
        )
        return result.stdout + result.stderr

    def make_venv_without_pip(self):
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", self.clone / ".venv"], check=True)

    def test_failed_creation_is_finished_by_the_next_run(self):
        self.assertIn(f"install python3.{sys.version_info.minor}-venv", self.run_script(venv_status=1))
        output = self.run_script()
        self.assertIn("creating .venv", output)
        self.assertIn(INSTALLING, output)

    def test_old_interpreter_is_refused_before_anything_is_created(self):
        self.write("python", OLD_PYTHON)
        self.assertIn("needs Python 3.14 or newer", self.run_script())
        self.assertFalse((self.clone / ".venv").exists())

    def test_newer_interpreter_is_found_beside_an_old_python3(self):
        self.write("path/python3", OLD_PYTHON).chmod(0o755)
        self.write("path/python3.15", PYTHON).chmod(0o755)
        self.variables |= {"PYTHON": "", "PATH": f"{self.clone / 'path'}:{os.environ['PATH']}"}
        self.assertIn(INSTALLING, self.run_script())

    def test_environment_with_an_old_interpreter_is_refused_and_kept(self):
        python = self.write(".venv/bin/python", OLD_PYTHON)
        python.chmod(0o755)
        self.assertIn(".venv has Python 3.11.2; delete", self.run_script())
        self.assertEqual(python.read_text(), OLD_PYTHON)

    def test_users_environment_gets_pip_and_is_not_created_again(self):
        self.make_venv_without_pip()
        output = self.run_script()
        self.assertNotIn("creating .venv", output)
        self.assertIn(INSTALLING, output)

    def test_environment_that_cannot_get_pip_names_the_remedy(self):
        self.make_venv_without_pip()
        self.write("ensurepip.py", "raise SystemExit(1)")
        self.assertIn("uv pip install pip", self.run_script())

    def install(self):
        self.write("pip.py", SUCCESSFUL_PIP)
        return self.run_script()

    def test_tested_versions_are_installed(self):
        self.assertRegex(self.install(), "installed with uv .* --constraints=constraints.txt")

    def test_uv_is_given_the_index_in_the_configuration_of_pip(self):
        configuration = "[global]\nindex-url = http://127.0.0.1/all\n[install]\nindex-url = http://127.0.0.1/mirror\n"
        self.variables["PIP_CONFIG_FILE"] = str(self.write("pip.conf", configuration))
        self.variables["UV_INDEX"] = "http://127.0.0.1/other"
        self.assertIn("installed with uv from [http://127.0.0.1/mirror]", self.install())

    def test_index_of_a_quiet_pip_is_respected(self):
        configuration = "[global]\nquiet = 1\nindex-url = http://127.0.0.1/mirror\n"
        self.variables["PIP_CONFIG_FILE"] = str(self.write("pip.conf", configuration))
        self.assertIn("installed with uv from [http://127.0.0.1/mirror]", self.install())

    def test_pip_installs_if_uv_cannot_be_given_one_of_its_settings(self):
        self.variables["PIP_EXTRA_INDEX_URL"] = "http://127.0.0.1/private"
        output = self.install()
        self.assertIn("installed with pip constraints.txt", output)
        self.assertNotIn("installed with uv", output)

    def test_pip_installs_if_uv_fails(self):
        self.write("uv/uv", "#!/bin/sh\nexit 1\n")
        self.assertIn("installed with pip constraints.txt", self.install())

    def test_unchanged_clone_is_not_installed_again(self):
        self.install()
        self.assertNotIn("installed with", self.run_script())

    def test_changed_constraints_are_installed(self):
        self.install()
        constraints = self.write("constraints.txt", "attrs==26.1.0")
        later = constraints.stat().st_mtime + 10
        os.utime(constraints, (later, later))
        self.assertIn("installed with", self.run_script())

    def test_users_files_survive_a_failed_creation(self):
        package = self.write(".venv/lib/mine.py", "")
        self.run_script(venv_status=1)
        self.assertTrue(package.exists())


class RunTests(ScriptTests, SynchronousTestCase):
    script = "run"


class TestCommandTests(ScriptTests, SynchronousTestCase):
    script = "test"
