"""Crosses each way in which a node's process ends with each kind of unfinished work, both finite and endless.

Three properties must hold: ``stop`` runs once, after ``start``; accepted work finishes before ``stop``; and every exit
is bounded, and runs the same clean-up. ``unit/node/test_stop_sequence`` checks the times with a simulated clock.
"""

import json
import signal
import socket
import sys
import time
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures import unfinished_work
from relay.test.support.fixtures.unfinished_work import THREAD_KINDS
from relay.test.support.polling import wait_until
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.server_process import is_listening

SHORT_DEADLINE_S = 2
LONG_DEADLINE_S = 600
"""A node that waited needlessly would fail the test."""
SLACK_S = 8
"""What a busy machine may add to a deadline. Without the deadline, the work would get far longer."""
CALL = {"kind": "pull", "name": "work.slow", "seq": 1}
JOB = {"kind": "push", "name": "job", "queue": "jobs"}


def is_alive(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


def multiprocessing_children(pid):
    children = [child for path in Path(f"/proc/{pid}/task").glob("*/children") for child in path.read_text().split()]
    commands = {int(child): Path(f"/proc/{child}/cmdline").read_text() for child in children}
    return [child for child, command in commands.items() if "finish-threads" not in command]


class EndingCase(SynchronousTestCase):
    def start(self, *plugins, stop_max_s, workers=1, reload=False):
        settings = {
            "workers": workers,
            "handlers": {"plugins": [f"{unfinished_work.__name__}:{plugin}" for plugin in plugins]},
            "timing": {
                "stop_max_s": stop_max_s,
                "drain_s": 0,
                "close_timeout_s": 0.2,
                "handover_max_s": LONG_DEADLINE_S,
            },
            "limits": {"deadline_s_default": 300},
        }
        node = self.node = NodeProcess(settings)
        self.addCleanup(node.close)
        (node.folder / "journals").mkdir()
        if reload:
            node.inside = lambda command: [sys.executable, "-m", "relay", "run", "--reload", command[-1]]
        if "Failing" in plugins:
            node.ready = lambda: is_listening(node.stream)
        node.start()

    def touch(self, name):
        (self.node.folder / name).touch()

    def journals(self):
        """Return the events of each process, by its ID."""
        return {int(path.name): path.read_text().splitlines() for path in (self.node.folder / "journals").iterdir()}

    def count(self, event):
        return sum(events.count(event) for events in self.journals().values())

    def wait_for(self, event, count=1):
        wait_until(lambda: self.count(event) >= count, lambda: f"{event} in {self.journals()}\n{self.node.log}")

    def send(self, *frames):
        """Log in without resumption, send ``frames``, and keep the connection open."""
        connection = socket.create_connection(("127.0.0.1", self.node.stream), timeout=60)
        self.addCleanup(connection.close)
        connection.sendall(b'{"kind":"hello"}\n')
        connection.recv(4096)
        for frame in frames:
            connection.sendall(json.dumps(frame).encode() + b"\n")

    def wait_for_exit(self, status):
        wait_until(lambda: not self.node.running, lambda: self.node.log)
        self.assertEqual(self.node.process.returncode, status, self.node.log)

    def assert_stores_were_closed(self):
        self.assertEqual(list((self.node.folder / "data").glob("*-wal")), [])


class UnfinishedWork:
    """The tests for one way of ending, which ``end`` begins and ``wait_for_end`` awaits."""

    workers = 1
    reload = False
    plugins = ("Busy",)
    tasks = ("call", "job", "singleton", "hook")
    """The work that must end before ``stop``, in the order in which the test lets it."""

    def begin_work(self, stop_max_s):
        self.start(*self.plugins, stop_max_s=stop_max_s, workers=self.workers, reload=self.reload)
        for event in ("started", *(f"{kind} began" for kind in THREAD_KINDS)):
            self.wait_for(event, self.workers)
        self.send(JOB, CALL)
        self.wait_for("call began")
        self.wait_for("job began")
        if "singleton" in self.tasks:
            self.wait_for("singleton began")
        self.send()  # This idle client is disconnected at once, which calls the hook.
        self.touch("later-run")

    def assert_cleaned_up_once(self):
        for events in self.journals().values():
            lifecycle = [event for event in events if event in ("started", "stop", "atexit")]
            self.assertEqual(lifecycle, ["started", "stop", "atexit"], self.node.log)

    def test_finite_work_finishes(self):
        self.begin_work(LONG_DEADLINE_S)
        self.end()
        self.node.wait_until(lambda: self.has_begun_to_end() or self.count("stop"))
        for kind in self.tasks:
            self.wait_for(f"{kind} began")
            time.sleep(0.2)  # Give the node time to go on too early.
            self.touch(f"finish-{kind}")
        self.wait_for("stop", self.workers)
        time.sleep(0.3)  # Give the process time to end too early.
        self.touch("finish-threads")
        self.wait_for_end()

        self.assert_cleaned_up_once()
        before_stop = [event for events in self.journals().values() for event in events[: events.index("stop")]]
        for kind in self.tasks:
            self.assertEqual(before_stop.count(f"{kind} ended"), self.count(f"{kind} began"), kind)
        for kind in THREAD_KINDS:
            self.assertEqual(self.count(f"{kind} ended"), self.workers, kind)
        self.assertNotIn("in time", self.node.log)

    def test_endless_work_is_left_behind(self):
        self.begin_work(SHORT_DEADLINE_S)
        children = {child for pid in self.journals() for child in multiprocessing_children(pid)}
        self.end()
        self.node.wait_until(lambda: self.has_begun_to_end() or self.count("stop"))
        began_s = time.monotonic()
        self.wait_for("atexit", self.workers)
        # A restart first waits for the work that has begun, for less than another deadline.
        self.assertLess(time.monotonic() - began_s, 2 * SHORT_DEADLINE_S + SLACK_S)
        self.wait_for_end()

        self.assert_cleaned_up_once()
        self.assertIn("Thread reporter:", self.node.log)
        self.assertIn("in work_in_thread", self.node.log)
        wait_until(lambda: not any(map(is_alive, children)), "the child processes to end")

    def has_begun_to_end(self):
        return "draining" in self.node.log


class StopTests(UnfinishedWork, EndingCase):
    def end(self):
        self.node.signal(signal.SIGTERM)

    def wait_for_end(self):
        self.wait_for_exit(0)
        self.assert_stores_were_closed()


class RestartTests(UnfinishedWork, EndingCase):
    def end(self):
        self.node.signal(signal.SIGUSR2)

    def wait_for_end(self):
        self.node.wait_until(lambda: self.node.log.count(" is running (pid ") == 2 and self.node.ready())


class RestartWithWorkersTests(RestartTests):
    workers = 2


class ReloadTests(RestartTests):
    reload = True

    def end(self):
        self.node.file.write_text(self.node.file.read_text() + "\n")


class FailedStartTests(UnfinishedWork, EndingCase):
    """A node that cannot start does not drain, because the failed plugin may be the one that checks permissions."""

    plugins = ("Busy", "Failing")
    tasks = ()

    def end(self):
        self.touch("fail")

    def wait_for_end(self):
        self.wait_for_exit(1)
        self.assert_stores_were_closed()


class SlowReportTests(EndingCase):
    def test_report_of_unfinished_threads_takes_no_time_from_atexit_handlers(self):
        self.start("Busy", "SlowReport", stop_max_s=SHORT_DEADLINE_S)
        self.wait_for("started")
        self.node.signal()
        self.wait_for_exit(0)
        self.assertIn("Thread reporter:", self.node.log)
        self.assertEqual(self.count("atexit"), 1)  # This handler runs after the slow one.


class WithoutDeadlineTests(EndingCase):
    def test_threads_are_left_behind_in_the_end(self):
        self.start("Busy", "ShortLimits", stop_max_s=None)
        self.wait_for("started")
        self.touch("finish-singleton")
        self.node.signal()
        self.wait_for_exit(0)
        self.assertIn("Thread reporter:", self.node.log)
        self.assertEqual(self.count("atexit"), 1)

    def test_child_process_is_killed_in_the_end(self):
        self.start("EndlessChild", "ShortLimits", stop_max_s=None)
        self.wait_for("process began")
        self.node.signal()
        self.wait_for_exit(0)
        self.assertIn("child processes have not ended in time", self.node.log)

    def test_atexit_handler_is_not_cut_short(self):
        self.start("Idle", "SlowExit", "ShortLimits", stop_max_s=None)
        self.node.signal()
        self.wait_for_exit(0)
        self.assertEqual(self.count("atexit"), 1)  # This handler runs after the slow one.
        self.assertNotIn("in time", self.node.log)

    def test_stop_hook_of_a_worker_is_not_cut_short(self):
        self.start("Idle", "ShortLimits", stop_max_s=None, workers=2)
        (self.node.folder / "block-in-stop").write_text("2.5")
        self.node.signal()
        self.wait_for_exit(0)
        self.assertEqual((self.count("stop ended"), self.count("atexit")), (2, 2))


class BlockedLoopTests(EndingCase):
    def block(self, procedure):
        self.send({"kind": "pull", "name": procedure, "seq": 1})
        self.wait_for("blocking")

    def send_two_signals(self):
        self.node.signal(signal.SIGTERM)
        self.node.signal(signal.SIGINT)

    def test_deadline_interrupts_a_blocking_stop_hook(self):
        self.start("Idle", stop_max_s=1)
        (self.node.folder / "block-in-stop").write_text("3600")
        self.node.signal()
        self.wait_for_exit(0)
        self.assertIn("StopOverdue", self.node.log)
        self.assertEqual(self.count("atexit"), 1)
        self.assert_stores_were_closed()

    def test_deadline_cuts_an_atexit_handler_short(self):
        self.start("Idle", "SlowExit", stop_max_s=1)
        self.node.signal()
        self.wait_for_exit(0)
        self.assertIn("the process has not ended in time", self.node.log)

    def test_second_signal_interrupts_a_blocking_handler(self):
        self.start("Idle", stop_max_s=None)
        self.block("work.block")
        self.send_two_signals()
        self.wait_for_exit(0)
        self.assertEqual(self.count("stop"), 1)
        self.assert_stores_were_closed()

    def test_second_signal_ends_a_node_that_is_blocked_in_a_library(self):
        self.start("Idle", stop_max_s=None)
        self.block("work.block_in_c")
        self.send_two_signals()
        self.wait_for_exit(1)
        self.assertIn("in block_in_c", self.node.log)
