"""Runs a Python for Windows under Wine, with relay from this checkout.

The Python, relay's dependencies and Wine's own files are downloaded or created on first use, and kept in
``bench/.build``.
"""

from __future__ import annotations

import atexit
import fcntl
import functools
import hashlib
import os
import pty
import shutil
import subprocess
import sys
import termios
import threading
import tomllib
import tty
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from packaging.requirements import Requirement

from relay.test.support.paths import BENCH, ROOT
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.conda import conda_prefix

PYTHON_VERSION = "3.14"
WINDOWS_MARKERS = {"sys_platform": "win32", "platform_system": "Windows", "python_version": PYTHON_VERSION}
EXTRAS = ("quic", "grpc")
DIRECTORY = BENCH / ".build" / "wine"
TIMEOUT_S = 480
"""The first start of a node compiles its dependencies, which takes minutes under Wine on a busy machine."""
RANDOM_LIBRARY = "LIBRARY bcryptprimitives\nEXPORTS\nProcessPrng=advapi32.SystemFunction036\n"
"""Defines a DLL that Wine 8 lacks, and from which extensions written in Rust get random numbers."""


def windows_path(path):
    """Return the name under which a Windows program finds ``path``."""
    return "Z:" + str(Path(path).absolute()).replace("/", "\\")


def windows_requirements():
    """Return the dependencies that pip would install on Windows."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    lines = [*project["dependencies"], *(line for extra in EXTRAS for line in project["optional-dependencies"][extra])]
    needed = [line for line in lines if not (marker := Requirement(line).marker) or marker.evaluate(WINDOWS_MARKERS)]
    # pip evaluates markers for the system that it runs on, so it would miss that click needs colorama.
    return [*(line.partition(";")[0] for line in needed), "colorama"]


class WindowsProcess:
    """A running program. ``output`` is what it has printed so far."""

    def __init__(self, command, **options):
        # Under Wine 8, Python does not start if its output is a file.
        self.popen = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, **options
        )
        self.output = ""
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        with self.popen.stdout as lines:
            for line in lines:
                self.output += line.decode("utf-8", "backslashreplace").replace("\r\n", "\n")

    def wait(self):
        """Close the program's input, wait until it has ended, and return its exit status."""
        self.popen.stdin.close()
        try:
            self.popen.wait(TIMEOUT_S)
        finally:
            self.popen.kill()
        self._reader.join(TIMEOUT_S)
        return self.popen.returncode

    def kill(self):
        self.popen.kill()
        self.wait()


class TerminalProcess:
    """A running program in a terminal, which Wine presents as a console. ``output`` includes escape sequences."""

    def __init__(self, command, **options):
        self._terminal, device = pty.openpty()
        termios.tcsetwinsize(device, (24, 120))
        self.popen = subprocess.Popen(
            command, stdin=device, stdout=device, stderr=device, start_new_session=True, **options
        )
        os.close(device)
        self.output = ""
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self):
        # Reading fails once the program and Wine's console have ended.
        with open(self._terminal, "rb", buffering=0) as terminal, suppress(OSError):
            while data := terminal.read(4096):
                self.output += data.decode("utf-8", "backslashreplace")

    def type(self, keys):
        # Wine makes the terminal raw when the program first reads. Until then, Enter would become a line feed.
        wait_until(lambda: not termios.tcgetattr(self._terminal)[tty.LFLAG] & termios.ICANON, timeout_s=TIMEOUT_S)
        os.write(self._terminal, keys.encode())

    def wait(self):
        """Wait until the program has ended, and return its exit status."""
        return self.popen.wait(TIMEOUT_S)

    def kill(self):
        self.popen.kill()
        self.wait()


class WindowsPython:
    """Starts Python under Wine. Other test processes wait until this one has exited, because it then stops Wine."""

    def __init__(self):
        self._wine = require("wine", "mingw-ld", "micromamba", "checkout")
        DIRECTORY.mkdir(parents=True, exist_ok=True)
        self._lock = os.open(DIRECTORY / "lock", os.O_RDWR | os.O_CREAT)
        fcntl.flock(self._lock, fcntl.LOCK_EX)
        self._environment = {
            **{name: os.environ[name] for name in ("PATH", "HOME") if name in os.environ},
            "LC_ALL": "C.UTF-8",
            "WINEPREFIX": str(DIRECTORY / "prefix"),
            "WINEDEBUG": "-all",
            # Do not offer .NET, a browser or menus. Nor WMI, whose use by ``platform`` crashes under Wine 8.
            "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe,wbemprox=",
        }

        with ThreadPoolExecutor() as threads:
            steps = [threads.submit(step) for step in (_install_python, _install_packages, self._start_wine)]
        self._home, packages, _ = (step.result() for step in steps)
        self._environment["WINEPATH"] = f"{windows_path(self._home)};{windows_path(self._home / 'Library' / 'bin')}"
        self._environment["PYTHONPATH"] = f"{windows_path(ROOT)};{windows_path(packages)}"

    def start(self, *arguments, cwd, process_class=WindowsProcess):
        """Start ``python.exe`` with ``arguments``, and return its process."""
        command = [self._wine, self._home / "python.exe", "-u", *map(str, arguments)]
        return process_class(command, cwd=cwd, env=self._environment)

    def _start_wine(self):
        """Start Wine's background processes, which would otherwise inherit the first program's pipe and keep it."""
        (DIRECTORY / "prefix").mkdir(exist_ok=True)
        options = {"env": self._environment, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        run = functools.partial(subprocess.run, stdin=subprocess.DEVNULL, timeout=TIMEOUT_S, **options)
        run(["wineserver", "--kill"])  # One is left if the previous test process was killed.
        run(["wineserver", "--persistent"], check=True)
        atexit.register(run, ["wineserver", "--kill"])
        run([self._wine, "winecfg", "-v", "win10"], check=True)


@functools.cache
def windows_python():
    """Return this process's ``WindowsPython``, or skip the test if a program is missing."""
    return WindowsPython()


def _install_python():
    home = conda_prefix(f"python={PYTHON_VERSION}", platform="win-64")
    definition = home / "bcryptprimitives.def"
    definition.write_text(RANDOM_LIBRARY, "ascii")
    _run("ld", "-m", "i386pep", "--shared", "--entry=0", "-o", definition.with_suffix(".dll"), definition)
    return home


def _install_packages():
    requirements = windows_requirements()
    target = DIRECTORY / f"packages-{hashlib.sha256(repr(requirements).encode()).hexdigest()[:12]}"
    if not (target / "done").exists():
        for old in DIRECTORY.glob("packages-*"):
            shutil.rmtree(old)
        platform = ["--platform=win_amd64", f"--python-version={PYTHON_VERSION}", "--only-binary=:all:"]
        _run(sys.executable, "-m", "pip", "install", "--no-compile", f"--target={target}", *platform, *requirements)
        (target / "done").touch()
    return target


def _run(*command):
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if result.returncode:
        raise RuntimeError(f"{command} failed:\n{result.stderr[-4000:]}")
