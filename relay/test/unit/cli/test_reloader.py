"""Tests for ``relay run --reload``, with a stand-in for the node that only imports a plugin and waits."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli import reloader
from relay.cli.server import run
from relay.test.support.polling import wait_until

SUPERVISOR = """
import sys
from relay.cli import reloader

reloader.POLL_S = 0.02
reloader.STOP_S_MAX = float(sys.argv[1])
reloader.Supervisor([sys.executable, "node.py"], "relay.yaml").run()
"""

NODE = """
import os, signal, subprocess, sys, time
from relay.cli.reloader import connect_to_supervisor
from relay.node.process.reload_supervisor import announce_stop_deadline

sys.dont_write_bytecode = False

def stop(*_):
    print("draining", flush=True)
    if "stubborn" not in config:
        sys.exit()

connect_to_supervisor()
config = open("relay.yaml").read()
signal.signal(signal.SIGTERM, stop)
if "invalid" in config:
    sys.exit("relay.yaml:1: there is no such setting")
if "deadline" in config:
    announce_stop_deadline(0.1)
if "worker" in config:
    subprocess.Popen(["sleep", "600"])
import shop
print("running", shop.VERSION, config, flush=True)
while True:
    time.sleep(0.02)
"""


class SupervisorTests(SynchronousTestCase):
    def setUp(self):
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir()
        self.output = ""
        self.write("node.py", NODE)
        self.write("shop.py", "from prices import VERSION")
        self.write("prices.py", "VERSION = 1")

    def write(self, name, text):
        (self.folder / "saving").write_text(text)
        (self.folder / "saving").replace(self.folder / name)

    def start(self, config="first", stop_s=600, until="running 1"):
        self.write("relay.yaml", config)
        self.supervisor = subprocess.Popen(
            [sys.executable, "-c", SUPERVISOR, str(stop_s)],
            cwd=self.folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        os.set_blocking(self.supervisor.stdout.fileno(), False)
        self.addCleanup(self.clean_up)
        self.wait_for(until)

    def clean_up(self):
        self.supervisor.send_signal(signal.SIGINT)
        self.supervisor.send_signal(signal.SIGTERM)
        self.supervisor.wait(60)
        self.supervisor.stdout.close()

    def read(self):
        """Collect the output, and return whether it has ended. Every process that was started holds it open."""
        data = self.supervisor.stdout.read()
        self.output += (data or b"").decode()
        return data == b""

    def wait_for(self, text):
        def has_appeared():
            self.read()
            return text in self.output

        wait_until(has_appeared, lambda: f"{text!r} in {self.output!r}")
        self.output = self.output.partition(text)[2]

    def assert_all_processes_end(self):
        wait_until(self.read, "every process to end")

    def test_changed_configuration(self):
        self.start()
        self.write("relay.yaml", "second")
        self.wait_for("relay.yaml changed; restarting\ndraining\nrunning 1 second")

    def test_changed_module_with_the_same_size_and_second(self):
        self.start()
        status = (self.folder / "prices.py").stat()
        (self.folder / "saving").write_text("VERSION = 2")
        os.utime(self.folder / "saving", ns=(status.st_atime_ns, status.st_mtime_ns))
        (self.folder / "saving").replace(self.folder / "prices.py")
        self.wait_for("running 2")

    def test_other_files_are_ignored(self):
        self.start()
        self.write("another.py", "")
        self.write("prices.py", "VERSION = 22")
        self.wait_for("relay: prices.py changed")

    def test_syntax_error_is_shown_and_can_be_corrected(self):
        self.write("prices.py", "VERSION = (")
        self.start(until="SyntaxError")
        self.wait_for("exited with status 1; waiting for a change")
        self.write("prices.py", "VERSION = 22")
        self.wait_for("running 22")

    def test_invalid_configuration_is_shown_and_can_be_corrected(self):
        self.start("invalid", until="there is no such setting\nrelay: the node exited")
        self.write("relay.yaml", "second")
        self.wait_for("running 1 second")

    def test_missing_module_can_be_created(self):
        (self.folder / "prices.py").unlink()
        self.start(until="waiting for a change")
        self.write("prices.py", "VERSION = 3")
        self.wait_for("running 3")

    def test_missing_module_can_be_created_in_a_subpackage(self):
        (self.folder / "app" / "services").mkdir(parents=True)
        self.write("prices.py", "from app.services.tax import VERSION")
        self.start(until="waiting for a change")
        self.write("app/services/tax.py", "VERSION = 3")
        self.wait_for("running 3")

    def test_sighup_restarts(self):
        self.start()
        self.supervisor.send_signal(signal.SIGHUP)
        self.wait_for("running 1")

    def test_ctrl_c_stops_the_node_gracefully(self):
        self.start("worker")
        os.killpg(self.supervisor.pid, signal.SIGINT)
        self.assert_all_processes_end()
        self.assertEqual((self.supervisor.wait(60), self.output.split()), (0, ["worker", "draining"]))

    def test_sigterm_while_waiting_for_a_change(self):
        self.start("invalid", until="waiting for a change")
        self.supervisor.terminate()
        self.assertEqual(self.supervisor.wait(60), 0)

    def test_node_that_does_not_stop_is_killed(self):
        self.start("stubborn worker", stop_s=0.1)
        self.supervisor.terminate()
        self.assert_all_processes_end()
        self.assertIn("killing it", self.output)

    def test_node_gets_the_time_that_its_deadline_needs(self):
        self.start("stubborn deadline", stop_s=0.1)
        self.supervisor.terminate()
        self.wait_for("draining")
        time.sleep(0.5)  # Give the supervisor time to kill it too early.
        self.assertFalse(self.read(), self.output)

    def test_second_signal_kills_the_node(self):
        self.start("stubborn")
        self.supervisor.terminate()
        self.wait_for("draining")
        self.supervisor.terminate()
        self.assert_all_processes_end()

    def test_node_stops_if_the_supervisor_is_killed(self):
        self.start()
        self.supervisor.kill()
        self.assert_all_processes_end()


class CommandTests(SynchronousTestCase):
    def supervised(self, *arguments):
        """Return the arguments of the child's ``relay run``, and the watched configuration file."""
        created = []
        self.patch(reloader.Supervisor, "run", lambda supervisor: created.append(supervisor))
        CliRunner().invoke(run, ["--reload", *arguments], catch_exceptions=False)
        command = created[0]._command
        return command[command.index("run") + 1 :], created[0]._config_file

    def test_child_gets_the_other_options(self):
        self.assertEqual(
            self.supervised("-c", "shop.yaml", "--port", "9000", "--no-banner"),
            (["--config", "shop.yaml", "--port=9000", "--no-banner"], "shop.yaml"),
        )

    def test_default_file_is_watched_before_it_exists(self):
        self.assertEqual(self.supervised(), (["--banner"], "relay.yaml"))
