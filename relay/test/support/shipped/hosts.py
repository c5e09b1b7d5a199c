"""A machine for the steps of ``relay production``: a network namespace, and a directory in place of its root.

It has no systemd and no user ``relay``, so the test runs the unit's command itself when ``install.sh`` asks for it.
"""

import re
import subprocess
import sys
from pathlib import Path

from relay.test.support.servers.node_process import inherited
from relay.test.support.servers.server_process import ServerProcess, is_listening

SYSTEM_COMMANDS = """
useradd() { :; }
chown() { :; }
runuser() { shift 3; "$@"; }
systemctl() { if [ "$1" = restart ]; then echo restart; read -r restarted; fi; }
"""


class Host(ServerProcess):
    """One host, whose process is its node."""

    wait_s = 120.0

    def __init__(self, network, number):
        super().__init__("host")
        self._network = network
        self.number = number
        network.add(number)
        self.address = network.address(number)
        (self.folder / "etc/systemd/system").mkdir(parents=True)
        self._environment = inherited() | {"RELAY_DATA": self._relocate("/var/lib/relay")}

    def install(self, command):
        """Run a printed command that copies and starts the project. Return its status and its lines of output."""
        pack, unpack, script, number = re.fullmatch(r"(.*) \| ssh \S+ '(.*) && sh (\S+) (\d+)'", command).groups()
        subprocess.run(["sh", "-ec", f"{pack} | ({self._relocate(unpack)})"], check=True)

        text = SYSTEM_COMMANDS + self._relocate((self.folder / "etc/relay-next" / script).read_text())
        arguments = self._network.inside(self.number, ["sh", "-c", text, script, number])
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        lines = []
        with subprocess.Popen(arguments, env=self._environment, text=True, **pipes) as shell:
            for line in shell.stdout:
                if line == "restart\n":
                    self.restart()
                    print(file=shell.stdin, flush=True)
                else:
                    lines.append(line.rstrip().replace(str(self.folder), ""))
        return shell.returncode, lines

    def restart(self):
        """Stop the node if it runs, start the installed unit's command, and wait until the admin port is open."""
        self.end()
        unit = self._relocate((self.folder / "etc/systemd/system/relay.service").read_text())
        command = re.search(r"^ExecStart=(.*)", unit, re.MULTILINE)[1].split()
        environment = self._environment | dict(re.findall(r"^Environment=(\w+)=(.*)", unit, re.MULTILINE))
        with self._network.entered(self.number):
            self.launch(self._network.inside(self.number, command), lambda: is_listening(9080), environment)

    def _relocate(self, text):
        text = re.sub(r"/etc/(relay|systemd)|/var/(lib|log)/relay", lambda match: f"{self.folder}{match[0]}", text)
        return text.replace("/opt/relay/bin", str(Path(sys.executable).parent))
