"""Tests that ``relay.testing`` forks its nodes, and that each is still like a newly started process."""

import base64
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir
from pathlib import Path
from unittest import mock

from coverage import CoverageData
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.testing import RelayServer, StartupError
from relay.util import platforms

require("procfs")

PLUGIN = """
import json, os, random, secrets, sys, time
from pathlib import Path
from relay.interfaces import IRelayPlugin, implementer

VERSION = 1
sys.probe_imports = getattr(sys, "probe_imports", 0) + 1
Path(__file__).with_name(f"{os.getpid()}.json").write_text(json.dumps({
    "version": VERSION,
    "imports": sys.probe_imports,
    "environment": dict(os.environ),
    "directory": os.getcwd(),
    "path": sys.path,
    "flags": str(sys.flags),
    "zone": time.tzname[0],
    "files": [os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()],
    "random": [random.random(), secrets.token_hex()],
    "hash": hash("relay"),
    "is_customized": hasattr(sys, "is_customized"),
}))

@implementer(IRelayPlugin)
class Plugin:
    name = "probe"

    def start(self, node):
        print("the probe runs in", os.getpid(), flush=True)
"""
TEST_PROGRAM = """
import os
from relay.testing import RelayServer
with RelayServer() as server:
    print(server.pid, flush=True)
    input()
"""
FORK_AND_START_NODE = """
    server.close()
    if os.fork() == 0:
        with RelayServer() as other:
            print(other.pid, flush=True)
            input()
    else:
        os.wait()
        print("waited", flush=True)
        input()
"""
SETTINGS = {"handlers": {"plugins": ["probe:Plugin"]}}
WAIT_S = 60


def read_stat(pid):
    """Return the fields of proc_pid_stat(5) that follow the command's name."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()


def parent_of(pid):
    return int(read_stat(pid)[1])


def is_running(pid):
    try:
        return read_stat(pid)[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


def is_forked(server):
    return parent_of(server.pid) != os.getpid()


class ProbeTestCase(SynchronousTestCase):
    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory())).resolve()
        self.plugin = self.directory / "probe.py"
        self.plugin.write_text(PLUGIN)
        self.patch(sys, "path", [str(self.directory), *sys.path])

    def report_of(self, server):
        return json.loads((self.directory / f"{server.pid}.json").read_text())

    def probe(self, expects_fork=True, **variables):
        """Run a node, and return what its plugin has seen."""
        with RelayServer(SETTINGS, env=variables) as server:
            self.assertEqual(is_forked(server), expects_fork)
            return self.report_of(server)


class WorkTests(ProbeTestCase):
    def test_second_node_imports_few_modules(self):
        """A new interpreter imports more than a thousand."""
        for _ in range(2):
            with RelayServer(SETTINGS, env={"PYTHONPROFILEIMPORTTIME": "1"}) as server:
                pass
        self.assertIn(server.log.count("import time:"), range(1, 100))

    def test_consecutive_nodes_share_a_fork_server(self):
        fork_servers = set()
        for _ in range(2):
            with RelayServer() as server:
                fork_servers.add(parent_of(parent_of(server.pid)))
        self.assertEqual(len(fork_servers), 1)

    def test_closed_server_holds_no_descriptor(self):
        with RelayServer():
            pass
        before = os.listdir("/proc/self/fd")
        with RelayServer() as server:
            pass
        self.assertIsNone(server.pid)
        self.assertLessEqual(len(os.listdir("/proc/self/fd")), len(before))


class IsolationTests(ProbeTestCase):
    def test_node_sees_what_a_new_interpreter_sees(self):
        self.probe(EARLIER="yes")
        self.enterContext(chdir(self.directory))
        self.enterContext(mock.patch.dict(os.environ, LATER="yes"))
        sys.path += ["", str(self.directory / "absent")]

        with RelayServer(SETTINGS) as server:
            self.assertTrue(is_forked(server))
            forked = self.report_of(server)
            server.stop()
            self.patch(platforms, "HAS_PROCFS", False)
            self.assertFalse(is_forked(server.start()))
            real = self.report_of(server)
        for name in ("environment", "directory", "path", "flags", "imports"):
            self.assertEqual(forked[name], real[name])

    def test_variable_that_the_interpreter_reads(self):
        self.assertEqual([self.probe(TZ=zone)["zone"] for zone in ("AAA1", "BBB2")], ["AAA", "BBB"])

    def test_random_numbers_differ_whatever_the_test_seeds(self):
        self.addCleanup(random.setstate, random.getstate())
        numbers = []
        for _ in range(2):
            random.seed(1)
            numbers += self.probe()["random"]
        self.assertEqual(len(set(numbers)), 4)

    def test_neighbours_and_restarted_nodes_have_different_hash_seeds(self):
        self.enterContext(mock.patch.dict(os.environ))
        os.environ.pop("PYTHONHASHSEED", None)
        with RelayServer(SETTINGS) as first, RelayServer(SETTINGS) as second:
            hashes = {self.report_of(first)["hash"], self.report_of(second)["hash"]}
            first.stop()
            hashes.add(self.report_of(first.start())["hash"])
        self.assertEqual(len(hashes), 3)

    def test_files_of_the_test_are_not_inherited(self):
        with (self.directory / "open").open("w") as file:
            os.set_inheritable(file.fileno(), True)
            files = self.probe(LC_TEST="a new fork server")["files"]
        self.assertNotIn(file.name, files)

    def test_threads_get_their_own_nodes_and_logs(self):
        with ThreadPoolExecutor(2) as pool:
            starts = [pool.submit(self.enterContext, RelayServer(SETTINGS)) for _ in range(2)]
        for start in starts:
            server = start.result()
            self.assertTrue(is_forked(server))
            wait_until(lambda server=server: f"the probe runs in {server.pid}" in server.log)
            self.assertEqual(server.log.count("the probe runs in"), 1)


class ChangedCodeTests(ProbeTestCase):
    def test_next_node_runs_the_changed_plugin(self):
        """Both versions have the same size and time, as they do if a test writes them within a second."""
        self.enterContext(mock.patch.dict(os.environ))
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        # However slow the machine is, this time is not yet long past when the nodes start.
        modified_at = self.plugin.stat().st_mtime + 10 * WAIT_S
        versions = []
        for version in (1, 2):
            self.plugin.write_text(PLUGIN.replace("VERSION = 1", f"VERSION = {version}"))
            os.utime(self.plugin, (modified_at, modified_at))
            versions.append(self.probe()["version"])
        self.assertEqual(versions, [1, 2])

    def test_bytecode_of_an_older_plugin_is_cached(self):
        os.utime(self.plugin, (10**9, 10**9))
        self.probe(PYTHONDONTWRITEBYTECODE="", PYTHONPYCACHEPREFIX="")
        self.assertEqual(len(list(self.directory.glob("__pycache__/probe.*.pyc"))), 1)

    def test_new_sitecustomize_runs(self):
        self.probe()
        (self.directory / "sitecustomize.py").write_text("import sys; sys.is_customized = True")
        self.assertTrue(self.probe(expects_fork=False)["is_customized"])

    def test_changed_replacement_of_a_library(self):
        replacement = self.directory / "base64.py"
        replacement.write_text(Path(base64.__file__).read_text())
        self.probe(LC_TEST=str(self.directory))  # The variable calls for a new fork server.
        os.utime(replacement, (10**9, 10**9))
        self.probe(expects_fork=False, LC_TEST=str(self.directory))

    def test_coverage_measures_the_plugin(self):
        settings = self.directory / "coverage.ini"
        settings.write_text(f"[run]\ndata_file = {self.directory}/measured\ninclude = {self.plugin}")
        self.probe(expects_fork=False, COVERAGE_PROCESS_START=str(settings))
        measured = set()
        for file in self.directory.glob("measured*"):
            data = CoverageData(str(file))
            data.read()
            measured |= data.measured_files()
        self.assertEqual(measured, {str(self.plugin)})


class LifetimeTests(SynchronousTestCase):
    def start_test_process(self, more_code=""):
        """Return a process that runs a node, and the pids of that node, its monitor and its fork server."""
        program = TEST_PROGRAM + more_code
        test = self.enterContext(subprocess.Popen([sys.executable, "-c", program], stdin=-1, stdout=-1, text=True))
        self.addCleanup(test.kill)
        node = int(test.stdout.readline())
        pids = [node, parent_of(node), parent_of(parent_of(node))]
        self.assertEqual(parent_of(pids[-1]), test.pid)
        return test, pids

    def test_fork_server_ends_before_the_test_process(self):
        test, pids = self.start_test_process()
        test.communicate("\n", WAIT_S)
        self.assertFalse(is_running(pids[-1]))

    def test_everything_ends_when_the_test_process_is_killed(self):
        test, pids = self.start_test_process()
        test.kill()
        wait_until(lambda: not any(map(is_running, pids)), "the processes to end")

    def test_forked_child_of_the_test_process_has_its_own_fork_server(self):
        test, pids = self.start_test_process(FORK_AND_START_NODE)
        print(file=test.stdin, flush=True)
        self.assertNotEqual(parent_of(parent_of(int(test.stdout.readline()))), pids[-1])
        print(file=test.stdin, flush=True)
        self.assertEqual(test.stdout.readline(), "waited\n")
        self.assertTrue(is_running(pids[-1]))

    def test_killed_fork_server_is_replaced(self):
        with RelayServer() as server:
            fork_server = parent_of(parent_of(server.pid))
            os.kill(fork_server, signal.SIGKILL)
            wait_until(lambda: not is_running(fork_server))
        with RelayServer() as server:
            self.assertTrue(is_forked(server))

    def test_fork_server_that_does_not_answer(self):
        with RelayServer() as server:
            fork_server = parent_of(parent_of(server.pid))
        os.kill(fork_server, signal.SIGSTOP)
        self.addCleanup(os.kill, fork_server, signal.SIGCONT)
        error = self.assertRaises(StartupError, RelayServer(start_timeout_s=0.1).start)
        self.assertIn("was not ready within 0.1 s", str(error))

    def test_end_of_a_node_whose_process_group_is_killed_is_noticed(self):
        with RelayServer() as server:
            os.killpg(os.getpgid(server.pid), signal.SIGKILL)
            wait_until(lambda: server.pid is None)
