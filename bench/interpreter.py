"""Chooses the fastest Python build that can use this installation's packages, to run the servers on.

A build with profile-guided optimisation (Debian's, the official images) is a fifth faster than a plain ``./configure &&
make`` (pyenv's default). Not every build records how it was configured, so each one is timed.
"""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

CHOSEN = "RELAY_BENCH_PYTHON"
"""The environment variable that names an interpreter to use without timing any others."""
QUICKER = 0.95
"""Another build is chosen if it needs less than this fraction of the current one's time."""
WORK = """
import time
class Thing:
    def add(self, table, key): table[key & 255] = (self, str(key))
def once(thing=Thing(), table={}):
    began = time.process_time()
    for key in range(100_000): thing.add(table, key)
    return time.process_time() - began
print(min(once() for _ in range(7)))
"""


def described() -> str:
    """Describe this interpreter's version and build, for a report."""
    where = Path(os.path.realpath(sys.executable))
    if where.parent == Path("/usr/bin"):
        build = f"{platform.freedesktop_os_release().get('NAME', 'the system')}'s build"
    elif "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or ""):
        build = "built with --enable-optimizations"
    else:
        build = "built without --enable-optimizations"
    return f"Python {platform.python_version()} ({build})"


def quickest() -> str:
    """Return the path of this interpreter, or of the system's build of the same version if that is faster."""
    other = shutil.which("python{}.{}".format(*sys.version_info), path="/usr/bin")
    if other is None or os.path.samefile(other, sys.executable):
        return sys.executable
    seconds = [float(subprocess.check_output([each, "-I", "-c", WORK])) for each in (other, sys.executable) * 2]
    return other if min(seconds[::2]) < QUICKER * min(seconds[1::2]) else sys.executable


def go_on_in_quickest(build: Path) -> None:
    """Re-execute this program in a faster interpreter, if there is one, with a virtual environment under ``build``."""
    wanted = os.environ.get(CHOSEN) or quickest()
    os.environ[CHOSEN] = wanted
    if os.path.samefile(wanted, sys.executable):
        return
    home = build / "interpreter"
    subprocess.run([wanted, "-m", "venv", "--clear", "--without-pip", str(home)], check=True)
    packages = Path(sysconfig.get_path("purelib", vars={"base": str(home)}))
    (packages / "relay-bench.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n")
    (home / "bin" / "twistd").symlink_to(Path(sys.executable).with_name("twistd"))
    python = str(home / "bin" / "python")
    os.execv(python, [python, *sys.argv])
