"""Tests that a forked process is like a newly started one, and that a process which would differ is not forked."""

import atexit
import functools
import json
import os
import resource
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest import mock

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support import polling
from relay.test.support.requirements import require
from relay.test.support.servers import forking
from relay.test.support.servers.node_process import WAIT_S, NodeProcess, inherited
from relay.util import fork_client, fork_server

require("procfs")

DESCRIBE_PROCESS = """
import gc, os, signal, sys
print(sys.argv, sys.orig_argv, sys.path, sys.flags, os.getcwd(), os.getpgrp(), sorted(os.environ.items()))
print([signal.getsignal(number) for number in signal.Signals], gc.isenabled(), gc.get_threshold())
print(os.listdir("/proc/self/fd"), repr(sys.stdin.read()), sys.stdout.encoding, sys.stdout.line_buffering)
print("to stderr", file=sys.stderr)
sys.exit(7)
"""
INSPECT_TEMPLATE = """
import gc, json, os, random, runpy, sys
variables, callers = set(), set()

class Environment(dict):
    def __getitem__(self, name):
        variables.add(name)
        return super().__getitem__(name)
    def __contains__(self, name):
        variables.add(name)
        return super().__contains__(name)
    def get(self, name, default=None):
        return self[name] if name in self else default

def record_callers(function):
    def call(*arguments, **options):
        frame = sys._getframe()
        while frame.f_code.co_name != "<module>":
            frame = frame.f_back
        callers.add(frame.f_globals["__name__"])
        return function(*arguments, **options)
    return call

server = runpy.run_path(sys.argv[1])
os.environ = Environment(os.environ)
os.getpid, os.getcwd, os.urandom = map(record_callers, (os.getpid, os.getcwd, os.urandom))
os.register_at_fork = record_callers(os.register_at_fork)
random.Random.seed = record_callers(random.Random.seed)
server["Template"]()
print(json.dumps({
    "variables": sorted(variables), "callers": sorted(callers), "modules": list(sys.modules),
    "threads": len(os.listdir("/proc/self/task")), "descriptors": len(os.listdir("/proc/self/fd")) - 1,
}))
"""


@functools.cache
def shared_server():
    servers = forking.ForkServers(count=1)
    atexit.register(servers.close)
    return servers


@functools.cache
def inspect_template():
    return json.loads(subprocess.check_output([sys.executable, "-P", "-c", INSPECT_TEMPLATE, fork_server.__file__]))


class ForkTestCase(SynchronousTestCase):
    def setUp(self):
        self.enterContext(mock.patch.dict(os.environ, shared_server().environment))
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.output = self.enterContext(tempfile.TemporaryFile())
        self.script = self.directory / "script"
        self.command = [sys.executable, str(self.script), "argument"]
        self.patch(forking, "SCRIPTS", [*forking.SCRIPTS, str(self.script)])
        self.assertEqual(self.fork().wait(WAIT_S), 0)

    def fork(self, program="", **variables):
        self.script.write_text(program)
        return forking.fork(self.command, self.output, self.output, self.directory, inherited() | variables)


class ForkedProcessTests(ForkTestCase):
    def test_process_sees_what_a_new_interpreter_sees(self):
        self.script.write_text(DESCRIBE_PROCESS)
        (self.directory / "plugins").mkdir()
        options = {"cwd": self.directory, "env": inherited() | {"PYTHONPATH": "plugins", "COLOUR": "red"}}
        real = subprocess.run(self.command, stdin=subprocess.DEVNULL, capture_output=True, text=True, **options)
        with mock.patch("subprocess.run", side_effect=AssertionError("not forked")):
            forked = forking.run(self.command, **options)
        self.assertEqual(vars(forked), vars(real))
        self.assertEqual(forked.returncode, 7)

    def test_processes_draw_different_random_numbers(self):
        self.script.write_text("import random; print(random.random())")
        self.assertNotEqual(forking.run(self.command).stdout, forking.run(self.command).stdout)

    def test_fatal_signal_is_the_negative_status(self):
        process = self.fork("import time; time.sleep(300)")
        self.addCleanup(process.kill)
        self.assertRaises(subprocess.TimeoutExpired, process.wait, 0.01)
        process.terminate()
        self.assertEqual(process.wait(WAIT_S), -signal.SIGTERM)

    def test_server_survives_a_client_that_does_not_wait(self):
        pid = self.fork("import time; time.sleep(300)").pid
        os.kill(pid, signal.SIGKILL)
        polling.wait_until(lambda: not Path(f"/proc/{pid}").exists())
        self.assertEqual(self.fork().wait(WAIT_S), 0)

    def test_node_is_forked_and_stops_cleanly(self):
        node = NodeProcess()
        self.addCleanup(node.close)
        self.assertIsInstance(node.start().process, fork_client.ForkedProcess)
        self.assertEqual(node.stop(), 0)


class RealStartTests(ForkTestCase):
    def test_variable_that_is_read_before_the_fork(self):
        self.assertIsNone(self.fork(PYTHONHASHSEED="123"))

    def test_sitecustomize(self):
        (self.directory / "sitecustomize.py").touch()
        self.assertIsNone(self.fork())

    def test_other_copy_of_a_preloaded_package(self):
        (self.directory / "release/relay").mkdir(parents=True)
        (self.directory / "release/relay/__init__.py").touch()
        self.assertIsNone(self.fork(PYTHONPATH="release"))

    def test_other_limit(self):
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.addCleanup(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft - 1, hard))
        self.assertIsNone(self.fork())

    def test_ignored_signal(self):
        self.addCleanup(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, signal.SIG_IGN))
        self.assertIsNone(self.fork())

    def test_server_that_has_exited(self):
        servers = forking.ForkServers(count=1)
        servers.close()
        os.environ.update(servers.environment)
        self.assertIsNone(self.fork())


class TemplateTests(SynchronousTestCase):
    """Importing the preloaded modules fixes nothing that should differ between processes."""

    def test_every_variable_that_imports_read_is_compared(self):
        variables = inspect_template()["variables"]
        self.assertIn("PURE_PYTHON", variables)
        self.assertEqual([name for name in variables if not name.startswith(fork_server.EARLY_VARIABLES)], [])

    def test_relay_keeps_no_pid_directory_random_value_or_fork_hook(self):
        callers = {name for name in inspect_template()["callers"] if name.startswith("relay.")}
        callers.discard("relay.node.process.stdlib_logging")  # It creates a log record only to list the attributes.
        self.assertEqual(callers, set())

    def test_no_thread_or_file_is_shared(self):
        self.assertEqual((inspect_template()["threads"], inspect_template()["descriptors"]), (1, 3))

    def test_modules_whose_presence_matters_are_absent(self):
        names = {"twisted.internet.reactor", "twisted.plugins", "pydantic", "google.protobuf", "relay.test"}
        self.assertEqual(names.intersection(inspect_template()["modules"]), set())
