"""A machine for the steps of ``relay production``: a network namespace, and a directory in place of its root.

It has no systemd and no user ``relay``, so the test runs the unit's command itself when ``install.sh`` asks for it.
"""

import contextlib
import re
import socket
import subprocess
import sys
from pathlib import Path

from relay.test.support.polling import wait_until
from relay.test.support.servers.node_process import inherited
from relay.test.support.servers.server_process import ServerProcess

SYSTEM_COMMANDS = """
useradd() { :; }
chown() { :; }
runuser() { shift 3; "$@"; }
journalctl() { :; }
alias systemd-run=:
systemctl() { [ "$1" != restart ] || { echo restart; read -r status; return "$status"; }; }
"""
UNPACK = "rm -rf /etc/relay-next && mkdir /etc/relay-next && cd /etc/relay-next && tar -xof -"
"""What an operator's own script runs on each host before ``install.sh``."""


class Host(ServerProcess):
    """One host, whose process is its node.

    Attributes:
        python: The interpreter of the installation that stands for ``/opt/relay``.
    """

    wait_s = 120.0

    def __init__(self, network, number, python=sys.executable):
        super().__init__("host")
        self.python = python
        self._network = network
        self.number = number
        network.add(number)
        self.address = network.address(number)
        (self.folder / "etc/systemd/system").mkdir(parents=True)
        self._environment = inherited() | {"RELAY_DATA": self._relocate("/var/lib/relay")}

    def install(self, *options):
        """Copy and start the project in the working directory. Return the status and the lines of output."""
        subprocess.run(["sh", "-ec", f"tar -cf - -X production/exclude . | ({self._relocate(UNPACK)})"], check=True)

        text = SYSTEM_COMMANDS + self._relocate((self.folder / "etc/relay-next/production/install.sh").read_text())
        arguments = self._network.inside(self.number, ["sh", "-c", text, "install.sh", str(self.number), *options])
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        lines = []
        with subprocess.Popen(arguments, env=self._environment, text=True, **pipes) as shell:
            for line in shell.stdout:
                if line == "restart\n":
                    print(0 if self.restart() else 1, file=shell.stdin, flush=True)
                else:
                    lines.append(line.rstrip().replace(str(self.folder), ""))
        return shell.returncode, lines

    def restart(self):
        """Stop the node if it runs, and start the installed unit's command. Return whether it has started."""
        self.end()
        unit = self._relocate((self.folder / "etc/systemd/system/relay.service").read_text())
        command = re.search(r"^ExecStart=(.*)", unit, re.MULTILINE)[1].split()
        environment = self._environment | dict(re.findall(r"^Environment=(\w+)=(.*)", unit, re.MULTILINE))
        path = self.folder / "notify"
        path.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications:
            notifications.bind(str(path))
            notifications.settimeout(0.1)
            self.spawn(self._network.inside(self.number, command), environment | {"NOTIFY_SOCKET": str(path)})

            def has_started_or_ended():
                with contextlib.suppress(TimeoutError):
                    return b"READY=1" in notifications.recv(4096)
                return not self.running

            wait_until(has_started_or_ended, lambda: self.log, timeout_s=self.wait_s)
        return self.running

    def _relocate(self, text):
        text = re.sub(r"/etc/(relay|systemd)|/var/(lib|log)/relay", lambda match: f"{self.folder}{match[0]}", text)
        return text.replace("/opt/relay/bin", str(Path(self.python).parent))
