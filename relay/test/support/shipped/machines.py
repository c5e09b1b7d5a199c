"""Debian machines for the steps of ``relay production``, with real systemd, SSH, sudo, nginx and certbot.

::

    laptop 198.18.0.100 ─┬─ host1 198.18.0.1
                         ├─ host2 198.18.0.2, and so on
                         └─ the certificate authority and DNS, 198.18.0.101

They reach nothing else, so they come with this machine's packages, and with relay in ``/opt/relay``.
``machine_boot.py`` explains how they are kept apart. To try the manual on four empty hosts, run this as root::

    python -m relay.test.support.shipped.machines 4
"""

import argparse
import contextlib
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

from relay.test.support.faults.network import Network
from relay.test.support.paths import LIBRARIES, ROOT
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.server_process import ServerProcess
from relay.test.support.shipped import machine_boot
from relay.test.support.shipped.authority import Authority

SITE_NAME = "chat.example.org"
"""Resolves to the first host."""
LAPTOP = 100
AUTHORITY = 101
OPERATOR = "ann"
"""The user on the laptop."""
SUDO_USER = "deploy"
"""The user on each host who may use sudo without a password."""
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
PYTHON = Path(sys.executable).resolve()
COMMAND_TIMEOUT_S = 900
BOOT_TIMEOUT_S = 180

LAUNCHER = """\
#!/opt/relay/bin/python
import sys
from importlib.metadata import distribution

sys.exit(distribution("relay-messaging").entry_points["relay"].load()())
"""
SSH_CONFIG = """\
StrictHostKeyChecking accept-new
LogLevel ERROR
"""
CERTBOT_CONFIG = """\
server = {url}
agree-tos = true
register-unsafely-without-email = true
"""


class Machine:
    """One machine, which starts to boot at once. Its disk lasts until ``close``.

    Args:
        shares: Maps directories of the machine to those of the real one that they show, read-only.
    """

    def __init__(self, network, number, name, shares):
        self._network = network
        self.number = number
        self.name = name
        self.address = network.address(number)
        network.add(number)
        network.add_ipv6(number)

        self._power = ServerProcess("machine")
        disk = self._power.folder / "disk"
        disk.mkdir()
        command = ["unshare", "--mount", sys.executable, "-I", machine_boot.__file__, str(disk), name]
        command += [f"{outside}:{inside}" for inside, outside in shares.items()]
        with self._power.log_file.open("wb") as log:
            # In a session of its own, it survives Ctrl-C for long enough to clean up.
            self._power.process = subprocess.Popen(
                network.inside(number, command),
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                env={"PATH": PATH},
                start_new_session=True,
                umask=0o022,
            )

    def wait_for_boot(self):
        def has_booted():
            assert self._power.running, self._power.log
            return self._find_init() and self.attempt("systemctl is-system-running").stdout == "running\n"

        def describe():
            return f"{self.name} to boot:\n{self.attempt('systemctl --failed; journalctl -n 50').stdout}"

        wait_until(has_booted, describe, timeout_s=BOOT_TIMEOUT_S, interval_s=0.1)

    def inside(self, argv, user="root"):
        """Return a command line that runs ``argv`` on the machine, in the user's home directory."""
        init = self._find_init()
        assert init, f"{self.name} is off"
        home = "/root" if user == "root" else f"/home/{user}"
        enter = ["nsenter", f"--target={init}", "--mount", "--pid", "--net", "--uts", "--ipc", "--cgroup"]
        become = [*machine_boot.DROP_CAPABILITIES, f"--reuid={user}", f"--regid={user}", "--init-groups"]
        environment = ["env", "-i", f"--chdir={home}", f"HOME={home}", f"USER={user}", f"PATH={PATH}", "LANG=C.UTF-8"]
        return [*enter, *become, *environment, *argv]

    def attempt(self, script, user="root", stdin=""):
        """Run a shell script until its first failure. Return a ``CompletedProcess`` with all output in ``stdout``."""
        command = self.inside(["sh", "-ec", script], user)
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.run(command, input=stdin, text=True, timeout=COMMAND_TIMEOUT_S, check=False, **output)

    def run(self, script, user="root", stdin=""):
        """Run a shell script that must succeed, and return its output."""
        result = self.attempt(script, user, stdin)
        assert result.returncode == 0, f"on {self.name}, {script} exited with {result.returncode}:\n{result.stdout}"
        return result.stdout

    def write(self, path, text, user="root"):
        self.run(f"mkdir -p {shlex.quote(os.path.dirname(path))}; cat > {shlex.quote(path)}", user, text)

    def install_relay(self, version="current", python=PYTHON):
        """Put the ``current`` or the ``previous`` relay into ``/opt/relay``. A running node keeps its version."""
        self.run(f"rm -f /opt/relay/bin/python*; {python} -m venv --without-pip /opt/relay")
        site_packages = self.run("/opt/relay/bin/python -c 'import site; print(site.getsitepackages()[0])'").strip()
        self.write(f"{site_packages}/relay.pth", f"/usr/lib/relay/{version}\n/usr/lib/relay/libraries\n")
        self.write("/opt/relay/bin/relay", LAUNCHER)
        self.run("chmod +x /opt/relay/bin/relay")

    def reboot(self):
        """Shut down in order, and wait until the enabled services have started again."""
        old_init = self._find_init()
        self.attempt("systemctl reboot")  # The shutdown can kill this command.
        wait_until(
            lambda: self._find_init() not in (None, old_init), f"{self.name} to reboot", timeout_s=BOOT_TIMEOUT_S
        )
        self.wait_for_boot()

    def close(self):
        """Lose the machine and its disk. Its peers are not told, because it leaves the network first."""
        if self._power.process.stdin.closed:
            return
        try:
            self._network.remove(self.number)
        finally:
            self._power.process.stdin.close()
            self._power.process.wait(BOOT_TIMEOUT_S)
            self._power.close()

    def _find_init(self):
        """Return the ID of the machine's systemd, or None. Until that runs, its namespaces show the real disk."""
        for child in machine_boot.children_of(self._power.pid):
            for pid in machine_boot.children_of(child):
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    if Path(f"/proc/{pid}/comm").read_text() == "systemd\n":
                        return pid
        return None


class Machines:
    """The operator's laptop, a certificate authority, and the hosts that are added to them.

    Args:
        previous_python: The interpreter of an earlier release, which the machines can then install.
    """

    def __init__(self, previous_python=None):
        require("machines", "checkout", "unprivileged-python", "sshd", "sudo", "nginx", "certbot", "pebble", "curl")
        # The originals may be in a home directory, which the unit hides from the node.
        self._shares = {"/usr/lib/relay/current": ROOT, "/usr/lib/relay/libraries": LIBRARIES}
        # A machine starts with an empty /opt, where a Python that is not the distribution's often is.
        python_home = Path(sys.base_prefix).resolve()
        if not python_home.is_relative_to("/usr"):
            self._shares[python_home] = python_home
        if previous_python:
            [self._shares["/usr/lib/relay/previous"]] = Path(previous_python).parents[1].glob("lib/*/site-packages")

        with contextlib.ExitStack() as self._stack:
            self.network = self._own(Network())
            self.authority = self._own(Authority(self.network, AUTHORITY))
            self.authority.point(SITE_NAME, 1)
            self.laptop = self._start(LAPTOP, "laptop")
            self.laptop.run(f"useradd --create-home --shell /bin/bash {OPERATOR}")
            self.laptop.run("ln -sf /opt/relay/bin/relay /usr/local/bin/relay")
            self.laptop.write(".ssh/config", SSH_CONFIG, OPERATOR)
            self._key = self.laptop.run("ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519; cat .ssh/*.pub", OPERATOR)
            self._stack = self._stack.pop_all()

    def add_host(self, number):
        """Boot an empty host. The operator can log in as root and as ``SUDO_USER``, by its address or its name."""
        host = self._start(number, f"host{number}")
        host.run(f"useradd --create-home --shell /bin/bash {SUDO_USER}")
        host.write("/etc/sudoers.d/deploy", f"{SUDO_USER} ALL=(ALL) NOPASSWD: ALL\n")
        for user in ("root", SUDO_USER):
            host.write(".ssh/authorized_keys", self._key, user)
        host.write("/etc/letsencrypt/cli.ini", CERTBOT_CONFIG.format(url=self.authority.directory_url))
        # Installing Debian's package would have done this.
        host.run("systemctl enable --now nginx")

        alias = f"Host {host.name}\n    HostName {host.address}\n"
        self.laptop.run(f"cat >> .ssh/config; ssh-keygen -R {host.address} || true", OPERATOR, alias)
        return host

    def close(self):
        self._stack.close()

    def _own(self, resource):
        return self._stack.enter_context(contextlib.closing(resource))

    def _start(self, number, name):
        machine = self._own(Machine(self.network, number, name, self._shares))
        machine.wait_for_boot()
        machine.write("/etc/resolv.conf", f"nameserver {self.authority.address}\n")
        machine.write("/etc/ssl/certs/ca-certificates.crt", self.authority.certificates)
        machine.install_relay()
        return machine


def main():
    parser = argparse.ArgumentParser(description="Run empty hosts and an operator's laptop until interrupted.")
    parser.add_argument("hosts", type=int, choices=range(1, 10), help="the number of hosts")
    count = parser.parse_args().hosts
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit())

    with contextlib.closing(Machines()) as machines, contextlib.closing(ServerProcess("laptop")) as scratch:
        for number in range(1, count + 1):
            host = machines.add_host(number)
            print(f"{host.name} has the address {host.address}.")
        shell = scratch.folder / "shell"
        shell.write_text(f'#!/bin/sh\nexec {shlex.join(machines.laptop.inside(["bash"], OPERATOR))} "$@"\n')
        shell.chmod(0o755)
        print(
            f"{SITE_NAME} points at host1, and certbot gets its certificates from a local authority.",
            "There is no Internet. Skip apt-get and pip: the packages and /opt/relay are already installed.",
            f"From the laptop, ssh reaches each host by its name or address, as root or as {SUDO_USER}, who has sudo.",
            "A host comes back after `systemctl reboot`, and is lost for good after `systemctl poweroff`.",
            "Both commands complain that logind is masked, and work nonetheless.",
            f"For a shell on the laptop, run {shell}, which also takes -c COMMAND.",
            f"To delete all the machines, press Ctrl-C or run: kill {os.getpid()}",
            sep="\n",
            flush=True,
        )
        signal.pause()


if __name__ == "__main__":
    main()
