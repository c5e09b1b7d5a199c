"""Runs a PostgreSQL server on a loopback port."""

import os
import shutil
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

import psycopg

from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.conda import conda_prefix
from relay.test.support.servers.server_process import ServerProcess
from relay.util.ports import free_port


class PostgresProcess(ServerProcess):
    """A new database cluster whose superuser needs no password. ``package`` selects a version from conda-forge."""

    def __init__(self, package=None):
        self._programs = conda_prefix(package) / "bin" if package else Path(require("postgres")).resolve().parent
        super().__init__("postgres")
        self.port = free_port()
        self.dsn = f"postgresql://postgres@127.0.0.1:{self.port}/postgres"
        self._tls_options = []
        self.user = None
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
            self.user = "nobody"
            shutil.chown(self.folder, self.user)
            if package:  # That user may have no access to the checkout.
                self._programs = shutil.copytree(self._programs.parent, self.folder / "conda", symlinks=True) / "bin"

    def start(self):
        """Start the server, with the data of its previous run if there was one, and wait until it responds."""
        if not (self.folder / "data").exists():
            options = ["--username=postgres", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync"]
            command = [self._programs / "initdb", *options, "data"]
            subprocess.run(command, cwd=self.folder, user=self.user, check=True, stdout=subprocess.DEVNULL)

        options = [f"--port={self.port}", "--listen_addresses=127.0.0.1", "--unix_socket_directories="]
        self.spawn([self._programs / "postgres", "-D", "data", *options, *self._tls_options], user=self.user)
        self.wait_until(self._accepts_connections)
        return self

    def offer_tls(self, certificate, key):
        """Make the server offer TLS from its next start on. The arguments are in PEM."""
        file = self.folder / "server.pem"
        file.write_bytes(certificate + key)
        file.chmod(0o600)
        if self.user:
            shutil.chown(file, self.user)
        self._tls_options = ["--ssl=on", f"--ssl_cert_file={file}", f"--ssl_key_file={file}"]

    def connect(self):
        """Return a new connection in autocommit mode."""
        return psycopg.connect(self.dsn, autocommit=True)

    def run(self, program, *arguments, input=None):
        """Run one of this version's programs, such as ``pg_dump``, and return its output."""
        command = [self._programs / program, *arguments]
        return subprocess.run(command, input=input, stdout=subprocess.PIPE, check=True).stdout

    def kill(self):
        """Kill all of the server's processes."""
        self.send(signal.SIGSTOP)  # It must not fork while its children are being listed.
        children = self.child_pids()
        for pid in children:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        # They stay as zombies while their parent is stopped. A new server cannot start before they have all exited.
        wait_until(lambda: all(map(_has_exited, children)), "PostgreSQL's processes to exit")
        super().kill()

    def copy_to_replica(self):
        """Make a replica of the running server, which gets none of its later transactions."""
        options = ["--dbname", self.dsn, "--checkpoint=fast", "--no-sync", "--pgdata=replica"]
        subprocess.run([self._programs / "pg_basebackup", *options], cwd=self.folder, user=self.user, check=True)
        (self.folder / "replica" / "standby.signal").touch()

    def promote_replica(self):
        """Kill the server, and let its replica take over at the same address."""
        self.kill()
        shutil.rmtree(self.folder / "data")
        (self.folder / "replica").rename(self.folder / "data")
        self.start()
        with self.connect() as connection:
            connection.execute("SELECT pg_promote()")

    def close(self):
        self.end(signal.SIGQUIT)  # Unlike SIGKILL, this frees the shared memory.
        shutil.rmtree(self.folder, ignore_errors=True)

    def _accepts_connections(self):
        try:
            self.connect().close()
        except psycopg.OperationalError:
            return False
        return True


def _has_exited(pid):
    try:
        return "zombie" in Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError:
        return True
