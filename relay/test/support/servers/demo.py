"""Runs ``relay demo`` as a user does, and follows what it prints."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from relay.test.support.polling import wait_until
from relay.test.support.servers.node_process import inherited

TIMEOUT_S = 300


class Demo:
    """A running demo, whose temporary files are in ``home``.

    Args:
        relay: The command that runs relay.
        user: The ``pwd`` entry of the user as whom it runs, or None for the current one.
    """

    def __init__(self, relay=(sys.executable, "-m", "relay"), user=None):
        self._directory = Path(tempfile.mkdtemp(prefix="relay-test-demo-"))
        self._output = self._directory / "output"
        self.home = self._directory / "home"
        self.home.mkdir()
        identity = {}
        if user is not None:
            self._directory.chmod(0o755)
            os.chown(self.home, user.pw_uid, user.pw_gid)
            identity = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": ()}

        # A node that inherited the last variable would refuse to start.
        environment = inherited() | {"HOME": str(self.home), "TMPDIR": str(self.home), "RELAY_NO_SUCH__SETTING": "1"}
        environment.pop("PYTHONPATH", None)
        environment.pop("PYTHONDONTWRITEBYTECODE", None)  # Each node would compile an installed wheel again.
        with self._output.open("wb") as output:
            self.process = subprocess.Popen(
                [*relay, "demo"],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                cwd=self.home,
                env=environment,
                **identity,
            )

    @property
    def output(self):
        """What the demo has printed so far."""
        return self._output.read_text()

    def printed(self, pattern):
        """Wait until the demo has printed something that matches ``pattern``, and return the match."""

        def search():
            has_exited = self.process.poll() is not None
            match = re.search(pattern, self.output)
            assert match or not has_exited, self.output
            return match

        return wait_until(search, lambda: f"{pattern} in {self.output}", timeout_s=TIMEOUT_S, interval_s=0.1)

    def console_link(self):
        """Wait for the link that signs in to the console, and return it."""
        return self.printed(r"(http://\S+/console#relay_[\w-]+)\n")[1]

    def press_enter(self):
        """Make the demo kill the leader and bring it back."""
        self.printed("Press Enter")
        self.process.stdin.write(b"\n")
        self.process.stdin.flush()

    def interrupt(self):
        """Press Ctrl-C, and return the exit status."""
        self.process.send_signal(signal.SIGINT)
        return self.process.wait(TIMEOUT_S)

    def processes(self):
        """Return the directories in /proc of the demo and of all processes that have inherited its environment."""
        marker = os.fsencode(f"TMPDIR={self.home}")
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):  # The process has ended, or belongs to another user.
                if marker in (process / "environ").read_bytes().split(b"\0"):
                    found.append(process)
        return found

    def bound_addresses(self):
        """Return the local addresses of the demo's TCP and UDP sockets, in the notation of /proc."""
        targets = set()
        for process in self.processes():
            for descriptor in (process / "fd").iterdir():
                with contextlib.suppress(FileNotFoundError):  # It has just been closed.
                    targets.add(os.readlink(descriptor))

        addresses = set()
        for table in Path("/proc/net").glob("[tu][cd]p*"):
            for line in table.read_text().splitlines()[1:]:
                columns = line.split()
                if f"socket:[{columns[9]}]" in targets:
                    addresses.add(columns[1].partition(":")[0])
        return addresses

    def close(self):
        """Kill the demo if it is still running, and delete its files."""
        self.process.kill()
        self.process.communicate(timeout=TIMEOUT_S)
        wait_until(lambda: not self.processes(), "the demo's processes to end")
        shutil.rmtree(self._directory, ignore_errors=True)
