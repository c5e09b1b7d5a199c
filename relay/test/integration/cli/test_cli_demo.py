"""Runs ``relay demo`` as a user does, and follows what it prints."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Backend
from relay.errors import RelayError
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import inherited

TIMEOUT_S = 300
LOOPBACK_IN_PROC = "0100007F"


class DemoTests(SynchronousTestCase):
    def setUp(self):
        require("procfs")
        directory = Path(tempfile.mkdtemp(prefix="relay-test-demo-"))
        self.addCleanup(shutil.rmtree, directory, True)
        self.output = directory / "output"
        self.home = directory / "home"
        self.home.mkdir()

        # A node that inherited the second variable would refuse to start.
        environment = inherited() | {"TMPDIR": str(self.home), "RELAY_NO_SUCH__SETTING": "1"}
        with self.output.open("wb") as output:
            self.demo = subprocess.Popen(
                [sys.executable, "-m", "relay", "demo"],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                cwd=self.home,
                env=environment,
            )
        self.addCleanup(self.stop)

    def stop(self):
        self.demo.kill()
        self.demo.communicate(timeout=TIMEOUT_S)
        wait_until(lambda: not self.processes(), "the demo's processes to end")

    def printed(self, pattern):
        """Wait until the demo has printed something that matches ``pattern``, and return the match."""

        def search():
            has_exited = self.demo.poll() is not None
            match = re.search(pattern, self.output.read_text())
            self.assertTrue(match or not has_exited, self.output.read_text())
            return match

        return wait_until(
            search, lambda: f"{pattern} in {self.output.read_text()}", timeout_s=TIMEOUT_S, interval_s=0.1
        )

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

    def eventually(self, condition, what):
        """Wait for ``condition``. A request can fail at any time on a busy machine, where elections are frequent."""
        errors = [None]

        def attempt():
            try:
                return condition()
            except (RelayError, OSError, HTTPException) as error:
                errors.append(error)
                return False

        return wait_until(attempt, lambda: f"{what}; last error: {errors[-1]!r}", timeout_s=TIMEOUT_S, interval_s=0.2)

    def sign_in(self):
        """Exchange the key in the printed link as the console's page does, and return a client of the admin API."""
        url, key = self.printed(r"(http://\S+)/console#(relay_[\w-]+)\n").groups()
        with Backend(url, api_key=key) as visitor:
            login = self.eventually(lambda: visitor.request("login"), "a login")
        return self.enterContext(Backend(url, api_key=login["key"]))

    def assert_everything_works(self, console):
        def nodes_up():
            return sorted(node["node"] for node in console.request("cluster.show")["nodes"] if node["up"])

        def tunnels():
            return {(tunnel["tunnel"], tunnel["state"]) for tunnel in console.request("tunnel.list")["tunnels"]}

        def tunneled_page():
            with contextlib.closing(HTTPConnection(self.printed(r"curl http://(\S+)/\n")[1], timeout=10)) as connection:
                connection.request("GET", "/")
                return connection.getresponse().read()

        self.eventually(lambda: nodes_up() == ["1", "2", "3"], "three nodes")
        self.eventually(lambda: ("hello", "up") in tunnels(), "the tunnel")
        self.eventually(lambda: b"other end of the tunnel" in tunneled_page(), "the page behind the tunnel")
        self.eventually(lambda: "celsius" in str(console.request("call", name="greenhouse.latest")), "a reading")

    def test_tour(self):
        """The steps share one test, because starting a cluster for each would be slow."""
        self.printed(r" [1-9]\d* calls went over a direct connection")
        console = self.sign_in()
        self.assert_everything_works(console)
        self.assertEqual(self.bound_addresses(), {LOOPBACK_IN_PROC})

        self.printed("Press Enter")
        before = set(self.processes())
        self.demo.stdin.write(b"\n")
        self.demo.stdin.flush()
        killed = self.printed(r"Killed node (\d)")[1]
        self.assertNotEqual(self.printed(r"Node (\d) took over after")[1], killed)
        self.printed(f"Node {killed} is back")
        self.assertEqual(len(before - set(self.processes())), 1)

        acknowledged, received = self.printed(r"Orders: ([1-9]\d*) acknowledged, (\d+) received").groups()
        self.assertEqual(received, acknowledged)
        self.assert_everything_works(self.sign_in())

        self.demo.send_signal(signal.SIGINT)
        self.assertEqual(self.demo.wait(TIMEOUT_S), 0, self.output.read_text())
        self.assertEqual((self.processes(), list(self.home.iterdir())), ([], []))
        self.printed("Stopped the nodes")

    def test_interrupt_during_start_leaves_nothing(self):
        self.printed("Starting three nodes")
        self.demo.send_signal(signal.SIGINT)
        self.assertEqual(self.demo.wait(TIMEOUT_S), 0, self.output.read_text())
        self.assertEqual((self.processes(), list(self.home.iterdir())), ([], []))
