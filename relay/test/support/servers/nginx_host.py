"""A machine with Debian's own configuration of nginx, in network and mount namespaces of its own.

It has no systemd. A stand-in for ``systemctl`` does what Debian's unit does to reload nginx.
"""

import contextlib
import os
import shutil
import ssl
import subprocess
from pathlib import Path

from relay.bench.certificates import make_certificate
from relay.cli.production.nginx_steps import nginx_steps
from relay.cli.production.site import Site
from relay.test.support.faults.network import Network
from relay.test.support.requirements import require
from relay.test.support.servers.server_process import ServerProcess, is_listening

NAME = "chat.example.org"
SYSTEMD_OPEN_FILES = 1024
"""The soft limit with which systemd starts a service."""
SYSTEMCTL = """#!/bin/sh
case "$*" in
    "reload nginx") exec nginx -s reload ;;
    "show nginx") echo "LimitNOFILESoft=$UNIT_OPEN_FILES" ;;
    *) exit 1 ;;
esac
"""
MOUNT_AND_RUN = """set -e
mount --bind etc /etc/nginx
mount --bind log /var/log/nginx
mount --bind lib /var/lib/nginx
mount --bind run /run
exec "$@"
"""


class NginxHost(ServerProcess):
    """The machine, and its nginx. The calling thread is on its network until ``close``.

    Attributes:
        etc: The directory that is ``/etc/nginx`` there.
        certificate: The certificate of ``NAME``. It is in ``folder`` with its key, under certbot's names.
        environment: The variables of its commands.
    """

    def __init__(self):
        nginx = require("nginx", "namespaces", "mount", "unshare", "prlimit")
        super().__init__("nginx")
        self.folder.chmod(0o755)  # The workers run as www-data.
        self.etc = Path(shutil.copytree("/etc/nginx", self.folder / "etc", symlinks=True))
        for name in ("bin", "log", "lib", "run"):
            (self.folder / name).mkdir()
        certificate, key = make_certificate(str(self.folder), NAME)
        self.certificate = Path(certificate).rename(self.folder / "fullchain.pem")
        Path(key).rename(self.folder / "privkey.pem")
        self.add_program("systemctl", SYSTEMCTL)
        search_path = os.pathsep.join([str(self.folder / "bin"), os.path.dirname(nginx), os.environ["PATH"]])
        self.environment = {**os.environ, "PATH": search_path, "UNIT_OPEN_FILES": str(SYSTEMD_OPEN_FILES)}

        self._stack = contextlib.ExitStack()
        network = self._stack.enter_context(contextlib.closing(Network()))
        network.add(1)
        self._stack.enter_context(network.entered(1))

    def add_program(self, name, script):
        """Put a script before the machine's own program of that name."""
        file = self.folder / "bin" / name
        file.write_text(script)
        file.chmod(0o755)

    def start(self):
        """Start nginx with the limit that systemd would give it."""
        command = self._inside("prlimit", f"--nofile={SYSTEMD_OPEN_FILES}:", "nginx", "-g", "daemon off;")
        self.launch(command, lambda: is_listening(80) and self.child_pids(), self.environment)

    def run(self, command):
        """Run a line of shell in ``folder``, and return the completed process."""
        arguments = self._inside("sh", "-c", command)
        return subprocess.run(arguments, cwd=self.folder, env=self.environment, capture_output=True, text=True)

    def reload_with(self, command):
        """Run a line of shell that must succeed and reload nginx, and wait until only the new workers are left."""
        old_workers = set(self.child_pids())
        result = self.run(command)
        assert result.returncode == 0, result.stderr
        self.wait_until(lambda: old_workers.isdisjoint(self.child_pids()))

    def raise_limits(self, name=NAME):
        """Run the printed step that raises nginx's limits."""
        _, (_, *commands), _ = nginx_steps(Site(name=name))
        self.reload_with(" && ".join(f"{{ {command}; }}" for command in commands))

    def edit_main_file(self, old, new):
        file = self.etc / "nginx.conf"
        assert old in file.read_text(), old
        file.write_text(file.read_text().replace(old, new))

    def tls_context(self):
        """Return the context for a client that trusts ``certificate``, at any address."""
        context = ssl.create_default_context(cafile=self.certificate)
        context.check_hostname = False
        return context

    def close(self):
        self.end()  # SIGKILL would leave nginx's workers running.
        self._stack.close()
        super().close()

    def _inside(self, *command):
        return ["unshare", "--mount", "sh", "-c", MOUNT_AND_RUN, "sh", *command]
