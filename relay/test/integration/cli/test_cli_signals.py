"""The commands that start children must not leave them behind when a signal arrives."""

import contextlib
import os
import signal
import subprocess
import sys

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.polling import wait_until
from relay.test.support.servers.node_process import NodeProcess, inherited

RELAY = [sys.executable, "-m", "relay"]
CHILD = ["sh", "-c", "echo $$ > pid.new; mv pid.new pid; exec sleep 120"]
WITHOUT_CORE_FILE = ["sh", "-c", 'ulimit -c 0; exec "$@"', "sh"]


def is_alive(pid):
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, 0)
        return True
    return False


def restore_default_signals():
    """Undo what ``nohup``, or a shell's ``&``, has done to the process that runs the tests."""
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        signal.signal(number, signal.SIG_DFL)


class SignalTests(SynchronousTestCase):
    def setUp(self):
        self.node = NodeProcess({"queues": [{"pattern": "jobs", "deliveries_max": 1}]})
        self.addCleanup(self.node.close)
        self.node.start()
        self.errors = self.node.folder / "errors"

    def start(self, *words, prefix=()):
        with self.errors.open("ab") as errors:
            process = subprocess.Popen(
                [*prefix, *RELAY, *words],
                env=inherited() | {"RELAY_URL": self.node.tcp},
                cwd=self.node.folder,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=errors,
                process_group=0,
                preexec_fn=restore_default_signals,
            )
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process

    def wait_for_child(self):
        path = self.node.folder / "pid"
        wait_until(path.exists, self.errors.read_text)
        pid = int(path.read_text())
        path.unlink()
        self.addCleanup(lambda: is_alive(pid) and os.kill(pid, signal.SIGKILL))
        return pid

    def assert_signal_ends_both(self, process, number):
        child = self.wait_for_child()
        process.send_signal(number)
        self.assertEqual((process.wait(60), is_alive(child)), (-number, False))

    def test_lock_ends_its_command_and_is_released(self):
        # Each holder can start only if the last one has released the lock.
        for number in (signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1):
            holder = self.start("raft", "lock", "backup", "--ttl=600", "--", *CHILD, prefix=WITHOUT_CORE_FILE)
            self.assert_signal_ends_both(holder, number)

    def test_lock_goes_on_under_nohup_and_is_not_suspended(self):
        holder = self.start("raft", "lock", "backup", "--", *CHILD, prefix=["nohup"])
        child = self.wait_for_child()
        for number in (signal.SIGHUP, signal.SIGTTIN, signal.SIGTTOU, signal.SIGTSTP):
            holder.send_signal(number)
        wait_until(lambda: "cannot be suspended" in self.errors.read_text())
        os.kill(child, signal.SIGKILL)
        self.assertEqual(holder.wait(60), 128 + signal.SIGKILL)

    def test_consumer_ends_its_command_and_releases_its_job(self):
        self.assertEqual(self.start("queue", "enqueue", "jobs", "1").wait(60), 0)
        self.assert_signal_ends_both(self.start("queue", "consume", "jobs", "--timeout=2", "--", *CHILD), signal.SIGHUP)
        self.assertEqual(self.start("queue", "consume", "jobs", "--count=1").wait(60), 0)

    def test_provider_ends_its_command(self):
        provider = self.start("serve", "slow", "--timeout=2", "--", *CHILD)
        wait_until(lambda: "answering slow" in self.errors.read_text())
        self.start("call", "slow", "--timeout=60")
        self.assert_signal_ends_both(provider, signal.SIGHUP)
