"""Runs one table of the ways in which a job can end against every kind of consumer.

Each cell has a queue of its own, so the cells of a test run at once. A queue allows two attempts.
"""

import os
import subprocess
import sys
import tempfile
import time
from itertools import product
from pathlib import Path
from typing import NamedTuple

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import JS
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import WAIT_S
from relay.test.tools.check_vectors import BROWSER_MODULE
from relay.testing import RelayServer

CONSUMERS = "relay.test.support.job_endings"
PLUGINS = ("twisted_plugin", "asyncio_plugin")
WORKERS = ("run_thread", "run_coroutine", "serve_thread", "serve_coroutine")
PROCESSES = ("asyncio_client", "twisted_client", *WORKERS, "javascript")
ALL = (*PLUGINS, *PROCESSES)


class Outcome(NamedTuple):
    """What the handler has seen, and what the follower sees."""

    events: str
    state: str
    attempts: int
    result: object = None
    message: str = ""


RUNNING = Outcome("run 1", "running", 1)
BY_THE_HANDLER = {
    "result": Outcome("run 1", "done", 1, result=42),
    "oversized_result": Outcome("run 1", "dead", 1),
    "error": Outcome("run 1, run 2", "dead", 2),
    "unencodable_error": Outcome("run 1, run 2", "dead", 2),
    "unprintable_error": Outcome("run 1, run 2", "dead", 2),
    "failure": Outcome("run 1", "dead", 1),
    "failure_with_message": Outcome("run 1", "dead", 1, message="not a spreadsheet"),
    "delay": Outcome("run 1", "retrying", 1),
    "uncounted_delay": Outcome("run 1", "delayed", 0),
    "excessive_delay": Outcome("run 1, run 2", "dead", 2),
    "time_limit": Outcome("run 1, time limit, run 2, time limit", "dead", 2),
}
BY_A_USER = {
    "cancellation": Outcome("run 1, cancelled", "cancelled", 1),
    "late_cancellation": Outcome("run 1, cancelled", "cancelled", 1),
    "purge": Outcome("run 1, lease lost", "gone", 0),
}
NODE_RESTART_IN_A_PLUGIN = {"node_restart": Outcome("run 1, shutdown, run 2", "running", 2)}
NODE_RESTART = {
    "node_restart": Outcome("run 1", "running", 2),  # The first handler goes on with the second delivery.
    "purge_after_restart": Outcome("run 1, lease lost", "gone", 0),
}
OWN_STOP = {"own_stop": Outcome("run 1, shutdown", "waiting", 1)}
ENDINGS = [*BY_THE_HANDLER, *BY_A_USER, *NODE_RESTART, *OWN_STOP]

SETTINGS = {
    "auth": {"allow_anonymous": True, "anonymous": {"enabled": True}},
    "handlers": {"plugins": [f"{CONSUMERS}:TwistedPlugin", f"{CONSUMERS}:AsyncioPlugin"]},
    # No lease expires, so nothing but the ending itself can move a job on.
    "queues": [{"pattern": "**", "deliveries_max": 2, "lease_s": 600, "backoff_s_min": 0.01}],
    "timing": {"handover_max_s": 0.5},
}


def cells(kinds, table):
    return {f"{kind}.{ending}": table[ending] for kind, ending in product(kinds, table)}


class EndingTests(SynchronousTestCase):
    maxDiff = None

    def setUp(self):
        self.node_js = require("node")
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.events = self.enterContext((self.folder / "events").open("a"))
        self.log = self.enterContext((self.folder / "log").open("a"))
        self.env = {"JOB_EVENTS": self.events.name, "JOB_ENDINGS": " ".join(ENDINGS)}
        self.server = self.enterContext(RelayServer(SETTINGS, env=self.env, start_timeout_s=WAIT_S))
        self.processes = [self.start_consumer(kind) for kind in PROCESSES]
        self.handles = {}

    def start_consumer(self, kind):
        command = [sys.executable, "-m", CONSUMERS, kind]
        if kind == "javascript":
            command = [self.node_js, JS / "job_endings.mjs", BROWSER_MODULE.parent]
        command += [self.server.url, *(f"{kind}.{ending}" for ending in ENDINGS)]
        process = subprocess.Popen(command, env=os.environ | self.env, stdout=self.events, stderr=self.log)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process

    def enqueue(self, queues):
        for queue in queues:
            self.handles[queue] = self.server.backend.enqueue(queue, queue.partition(".")[2], track=True).handle

    def start_jobs(self, queues):
        self.enqueue(queues)
        self.expect(dict.fromkeys(queues, RUNNING))

    def operate(self, operation, kinds, ending):
        for kind in kinds:
            self.server.backend.request(operation, queue=f"{kind}.{ending}")

    def outcome_of(self, queue):
        status = self.server.backend.job_status(self.handles[queue])
        lines = Path(self.events.name).read_text().splitlines()
        events = ", ".join(line.partition(" ")[2] for line in lines if line.startswith(f"{queue} "))
        return Outcome(events, status.state, status.deliveries, status.result, status.message)

    def expect(self, expected):
        """Wait until every cell is as expected, and then look at all of them again."""
        deadline_s = time.monotonic() + 2 * WAIT_S
        for queue, outcome in expected.items():
            while self.outcome_of(queue) != outcome and time.monotonic() < deadline_s:
                time.sleep(0.1)
        found = {queue: self.outcome_of(queue) for queue in expected}
        wrong = {queue: outcome for queue, outcome in found.items() if outcome != expected[queue]}
        self.assertEqual(wrong, {}, Path(self.log.name).read_text()[-2000:])

    def test_every_ending_with_every_consumer(self):
        """The steps share their processes, which take most of the time to start."""
        self.end_by_the_handler()
        self.end_by_a_user()
        self.restart_the_node()
        self.stop_the_consumers()

    def end_by_the_handler(self):
        expected = cells(ALL, BY_THE_HANDLER)
        self.enqueue(expected)
        self.expect(expected)

    def end_by_a_user(self):
        expected = cells(ALL, BY_A_USER)
        self.start_jobs(expected)
        for queue in expected:
            if queue.endswith("cancellation"):
                self.server.backend.cancel_job(self.handles[queue])
        self.operate("queue.purge", ALL, "purge")
        self.expect(expected)

    def restart_the_node(self):
        expected = cells(PLUGINS, NODE_RESTART_IN_A_PLUGIN) | cells(PROCESSES, NODE_RESTART)
        self.start_jobs(expected)
        self.operate("queue.pause", PROCESSES, "purge_after_restart")  # The new sessions must not get these jobs.
        self.server.stop()
        self.server.start()
        self.operate("queue.purge", PROCESSES, "purge_after_restart")
        self.expect(expected)

    def stop_the_consumers(self):
        expected = cells(PROCESSES, OWN_STOP)
        self.start_jobs(expected)
        for process in self.processes:
            process.terminate()
        self.expect(expected)
