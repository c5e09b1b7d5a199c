"""The optional programs and system features that tests need, and the packages that provide them.

A test, or a helper that starts a program, calls ``require``, which skips the test if something is missing::

    server = require("mosquitto")

``bin/test`` lists the skipped tests by reason when it ends. Run as a script, this module prints the Debian packages
that are missing, which is how ``.ci/run`` knows what to install. That happens before there is a virtual environment,
so only the standard library may be imported at the top of this file.
"""

from __future__ import annotations

import functools
import glob
import importlib.util
import os
import re
import shutil
import socket
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Callable
from typing import NamedTuple
from unittest import SkipTest

SYSTEM_PYTHON = "/usr/bin/python3"
PYTHON_PACKAGE = f"python{sysconfig.get_python_version()}"
EXTRA_DIRECTORIES = ("/usr/sbin", "/sbin", "/usr/local/go/bin")
"""Searched after ``PATH``. Debian installs servers where only root's ``PATH`` finds them."""
PROBE_TIMEOUT_S = 120


class Requirement(NamedTuple):
    """Something that a machine may lack.

    Attributes:
        label: What to call it in the list of skipped tests.
        locate: Returns its path (or True, if it has none) when it is available, and a false value otherwise.
        packages: The Debian packages that provide it, separated by spaces.
        hint: How to get it when installing those packages is not enough.
        after: The requirements that have to be met before ``locate`` can be called.
    """

    label: str
    locate: Callable[[], object]
    packages: str = ""
    hint: str = ""
    after: tuple[str, ...] = ()

    @property
    def reason(self) -> str:
        """The message of a test that is skipped for lack of this."""
        remedies = [self.packages and f"apt install {self.packages}", self.hint]
        return f"needs {self.label}: {'; '.join(filter(None, remedies))}"


def _which(*names):
    """Return the path of the first program, provided that all of them are installed."""
    search_path = os.pathsep.join([os.environ.get("PATH", os.defpath), *EXTRA_DIRECTORIES])
    paths = [shutil.which(name, path=search_path) for name in names]
    return paths[0] if all(paths) else None


def _program(name, packages, *companions, label="", hint="", after=()):
    return Requirement(label or name, lambda: _which(name, *companions), packages, hint, after)


def _file(label, path, packages="", hint="", after=()):
    return Requirement(label, lambda: os.path.exists(path) and path, packages, hint, after)


def _output(*command):
    """Return what a command prints, or None if it is not installed or fails."""
    program = _which(command[0])
    if program is None:
        return None
    done = subprocess.run(
        [program, *command[1:]], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=PROBE_TIMEOUT_S
    )
    return done.stdout if done.returncode == 0 else None


def _version_at_least(minimum, *command):
    """Return the path of a program if the version that ``command`` prints is ``minimum`` or later."""
    found = re.search(r"(\d+)\.(\d+)", _output(*command) or "")
    return found and (int(found[1]), int(found[2])) >= minimum and _which(command[0])


def _postgres():
    """Return the path of the PostgreSQL server, which Debian keeps off ``PATH``."""
    return _which("postgres", "initdb") or max(glob.glob("/usr/lib/postgresql/*/bin/postgres"), default=None)


def _libnice():
    return _output(SYSTEM_PYTHON, "-c", "import gi; gi.require_version('Nice', '0.1')") is not None and SYSTEM_PYTHON


def _strace():
    """Return the path of strace if it may inject faults, which many containers forbid."""
    probe = ("strace", "-q", "-o", os.devnull, "-e", "inject=fsync:error=EIO", "true")
    return _output(*probe) is not None and _which("strace")


def _can_mount():
    with tempfile.TemporaryDirectory() as directory:
        return _output("mount", "-t", "tmpfs", "tmpfs", directory) is not None and _output("umount", directory) == ""


def _can_create_namespaces():
    from relay.test.support.faults.network import can_create_network

    return can_create_network()


def _can_boot_machines():
    with tempfile.TemporaryDirectory() as directory:
        mount = ("unshare", "--mount", "mount", "-t")
        overlay = _output(*mount, "overlay", "-o", "lowerdir=/usr:/etc", "overlay", directory)
        hierarchy = _output(*mount, "cgroup", "-o", f"none,name=relay-probe-{os.getpid()}", "cgroup", directory)
    return overlay is not None and hierarchy is not None


def _has_unprivileged_python():
    """Return whether a user other than root can run this Python, which is not so if it is in root's home."""
    if os.geteuid() != 0:
        return True
    try:
        return subprocess.run([sys._base_executable, "-c", ""], user="nobody", cwd="/").returncode == 0
    except PermissionError:
        return False


def _has_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


def _is_checkout():
    from relay.test.support.paths import ROOT

    return (ROOT / "docs").is_dir() and (ROOT / "setup.py").is_file()


def _has_history():
    from relay.test.support.paths import ROOT

    return (ROOT / ".git").exists() and not (ROOT / ".git" / "shallow").exists()


REQUIREMENTS = {
    # Compilers and language runtimes.
    "cc": _program("cc", "gcc libc6-dev", label="a C compiler"),
    "python-headers": _file(
        "Python's C headers",
        os.path.join(sysconfig.get_path("include"), "Python.h"),
        f"{PYTHON_PACKAGE}-dev",
        after=("cc",),
    ),
    "go": Requirement(
        "Go 1.27 or later", lambda: _version_at_least((1, 27), "go", "version"), hint="see go.dev/doc/install"
    ),
    "java": _program("java", "default-jre-headless", label="Java"),
    "node": Requirement(
        "Node.js 26 or later", lambda: _version_at_least((26, 0), "node", "--version"), hint="see nodejs.org/download"
    ),
    "npm": _program("npm", "", hint="it comes with Node.js", after=("node",)),
    "uvloop": Requirement("uvloop", lambda: importlib.util.find_spec("uvloop"), hint="pip install uvloop"),
    "wine": _program("wine", "wine wine64", "wineserver", label="Wine"),
    "mingw-ld": Requirement(
        "a linker for Windows DLLs", lambda: "i386pep" in (_output("ld", "-V") or "") and _which("ld"), "binutils"
    ),
    # Browsers.
    "chromium": _program("chromium", "chromium chromium-driver fonts-dejavu-core", "chromedriver", label="Chromium"),
    "chromedriver": _program("chromedriver", "chromium-driver", after=("chromium",)),
    "firefox": _program("firefox-esr", "firefox-esr", label="Firefox"),
    # Brokers and service registries.
    "redis-server": _program("redis-server", "redis-server", label="Redis"),
    "postgres": Requirement("PostgreSQL", _postgres, "postgresql"),
    "pgbouncer": _program("pgbouncer", "pgbouncer", label="PgBouncer"),
    "mosquitto": _program("mosquitto", "mosquitto", "mosquitto_passwd", label="Mosquitto"),
    "mvn": _program("mvn", "maven", label="Maven, to download Kafka", after=("java",)),
    "etcd": _program("etcd", "etcd-server"),
    "zookeeper": _file("ZooKeeper", "/usr/share/java/zookeeper.jar", "libzookeeper-java", after=("java",)),
    "micromamba": _program("micromamba", "", label="micromamba, to download servers", hint="see mamba.readthedocs.io"),
    # Forward and reverse proxies.
    "tinyproxy": _program("tinyproxy", "tinyproxy-bin", label="Tinyproxy"),
    "caddy": _program("caddy", "caddy", label="Caddy"),
    "haproxy": _program("haproxy", "haproxy", label="HAProxy"),
    "nginx": _program("nginx", "nginx-light"),
    # Other projects' clients.
    "git": _program("git", "git"),
    "curl": _program("curl", "curl"),
    "kcptun": _program("kcptun-server", "kcptun", "kcptun-client", label="kcptun"),
    "libnice": Requirement("libnice", _libnice, "python3-gi gir1.2-nice-0.1"),
    "mosquitto-clients": _program("mosquitto_sub", "mosquitto-clients", "mosquitto_pub", label="Mosquitto's clients"),
    "turnutils_uclient": _program("turnutils_uclient", "coturn", label="coturn"),
    # Tools that check the examples of production deployments.
    "tar": _program("tar", "tar"),
    "logrotate": _program("logrotate", "logrotate"),
    "prometheus": _program("prometheus", "prometheus"),
    "promtool": _program("promtool", "prometheus"),
    "systemd-analyze": _program("systemd-analyze", "systemd"),
    "systemd-socket-activate": _program("systemd-socket-activate", "systemd"),
    "sshd": _program("sshd", "openssh-server openssh-client", "ssh", "ssh-keygen"),
    "sudo": _program("sudo", "sudo"),
    "dbus": _program("dbus-daemon", "dbus", label="D-Bus"),
    "certbot": _file(
        "certbot for nginx", "/usr/lib/python3/dist-packages/certbot_nginx", "certbot python3-certbot-nginx"
    ),
    "pebble": _program("pebble", "pebble", label="Pebble"),
    "pebble-challtestsrv": _program("pebble-challtestsrv", "pebble", label="Pebble's DNS server"),
    "machines": Requirement(
        "overlay file systems and named cgroup hierarchies",
        _can_boot_machines,
        hint="run as root on a kernel with overlayfs and cgroup v1, outside any cgroup namespace",
        after=("namespaces", "mount", "ipv6", "systemd-analyze", "dbus"),
    ),
    # Fault injection.
    "unshare": _program("unshare", "util-linux"),
    "prlimit": _program("prlimit", "util-linux"),
    "strace": Requirement("strace, and permission to trace processes", _strace, "strace"),
    "network-tools": _program("ip", "iproute2 nftables util-linux", "nft", "nsenter", "tc", label="ip, tc and nft"),
    "namespaces": Requirement(
        "network namespaces", _can_create_namespaces, hint="run as root with CAP_SYS_ADMIN", after=("network-tools",)
    ),
    "mount": Requirement("permission to mount a tmpfs", _can_mount, hint="run as root with CAP_SYS_ADMIN"),
    # The system and the source tree.
    "root": Requirement("root privileges", lambda: os.geteuid() == 0, hint="run as root"),
    "unprivileged-python": Requirement(
        "a Python that every user may run", _has_unprivileged_python, hint="create .venv with a Python outside /root"
    ),
    "ipv6": Requirement("IPv6", _has_ipv6, hint="add ::1 to the loopback interface"),
    "ca-certificates": _file("Debian's CA certificates", "/etc/ssl/certs/ca-certificates.crt", "ca-certificates"),
    "procfs": _file("/proc", "/proc/self/stat", hint="run on Linux"),
    "dev-full": _file("/dev/full", "/dev/full", hint="run on Linux"),
    "history": Requirement("relay's Git history", _has_history, hint="use a clone that is not shallow", after=("git",)),
    "checkout": Requirement("relay's repository", _is_checkout, hint="in a clone, use bin/test or pip install -e ."),
}


@functools.cache
def find(name):
    """Return the path of a requirement (or another true value, if it has no path), or None if it is not met."""
    requirement = REQUIREMENTS[name]
    return (all(map(find, requirement.after)) and requirement.locate()) or None


def missing(*names):
    """Return a message about the first requirement that is not met, or "" if all of them are."""
    for name in names:
        if find(name) is None:
            return missing(*REQUIREMENTS[name].after) or REQUIREMENTS[name].reason
    return ""


def require(*names):
    """Skip the current test unless all the requirements are met. Return the path of the first one."""
    if reason := missing(*names):
        raise SkipTest(reason)
    return find(names[0])


def missing_packages():
    """Return the Debian packages that would provide the programs that are not installed."""
    wanted = [each.packages for each in REQUIREMENTS.values() if each.packages and not each.locate()]
    return sorted(set(" ".join(wanted).split()))


if __name__ == "__main__":
    print(*missing_packages())
