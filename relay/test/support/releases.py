"""The released versions of relay, and their sources and installations from the repository's history."""

import fcntl
import functools
import os
import subprocess
import venv
import zlib

from relay.test.campaigns import upgrade
from relay.test.support.installing import UNCOMPILED_BUILD, scratch_directory
from relay.test.support.paths import BENCH, LIBRARIES

RELEASES = (
    "5983718",
    "f7e17f4",
    "74fe0f7d",
    "d7422b0b",
    "021dae59",
    "0ee5e3be",
    "bcab778b",
    "ad32bd94e",
    "31ce14d84",
    "43d07bcbd",
    "b4b15d04a",
)
"""The commit of each release, oldest first. The Go client came with the third."""


@functools.cache
def sources_of(commit):
    """Return a directory with the files of a commit."""
    directory = scratch_directory() / commit
    upgrade.extract(commit, directory)
    return directory


@functools.cache
def previous_python(commit):
    """Return the interpreter of an installation of a release. Safe across processes.

    The installation borrows the dependencies of this environment, and is kept for later runs.
    """
    libraries = str(LIBRARIES)
    folder = BENCH / ".build" / "releases" / f"{commit}-{zlib.crc32(libraries.encode()):08x}"
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "done").exists():
            _install(commit, folder / "venv", libraries)
            (folder / "done").touch()
    return str(folder / "venv/bin/python")


def _install(commit, environment, libraries):
    venv.create(environment, clear=True, symlinks=True)
    python = environment / "bin/python"
    [site_packages] = environment.glob("lib/*/site-packages")
    # This comes after the release in sys.path. Python ignores the .pth files in it, such as that of the checkout.
    (site_packages / "dependencies.pth").write_text(libraries)
    twistd = python.with_name("twistd")
    twistd.write_text(f"#!{python}\nfrom twisted.scripts.twistd import run\nrun()\n")
    twistd.chmod(0o755)

    options = ["--quiet", "--no-deps", "--no-build-isolation", "--no-compile", "--ignore-installed"]
    command = [python, "-m", "pip", "install", *options, sources_of(commit)]
    variables = UNCOMPILED_BUILD | {"CFLAGS": "-O0 -g0"}  # Up to 1.1, relay had C extensions.
    subprocess.run(command, cwd=environment, env=os.environ | variables, check=True)
