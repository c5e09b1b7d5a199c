"""Tests for ``relay raft lock``, ``election`` and ``watch``, with real commands and a store in memory."""

import io
import json
import os
import subprocess
import sys
import time
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.cli import raft_run
from relay.cli.raft_locks_run import run_under_lock, show_election
from relay.test.support.fixtures.coordination import CoordinationCase, OnAsyncio

WRITE_TOKEN = "import os, sys; open(sys.argv[1], 'w').write(os.environ['FENCING_TOKEN']); sys.exit(7)"
IGNORE_SIGTERM = """
import os, signal, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
open(sys.argv[1], 'w').write(str(os.getpid()))
time.sleep(120)
"""
HOLDER = """
import asyncio, sys, types
from relay.cli.raft_locks_run import _run_process
lock = types.SimpleNamespace(token=types.SimpleNamespace(term=1, index=1))
async def hold():
    running = asyncio.create_task(_run_process(sys.argv[1:], lock, 2))
    await asyncio.to_thread(input)
    await asyncio.sleep(0.1)
    print("holding", flush=True)
    await running
asyncio.run(hold())
"""
STUBBORN_FAMILY = "trap '' TERM; sleep 100 & echo started; wait; echo survived"


class KilledHolderTests(SynchronousTestCase):
    def test_command_and_its_child_end_with_their_holder(self):
        arguments = [sys.executable, "-c", HOLDER, "sh", "-c", STUBBORN_FAMILY]
        with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as holder:
            try:
                self.assertEqual(holder.stdout.readline(), b"started\n")
                holder.stdin.write(b"\n")
                self.assertEqual(holder.stdout.readline(), b"holding\n")
            finally:
                holder.kill()
            # The output ends only when all processes that share it have gone.
            self.assertEqual(holder.communicate(timeout=60)[0], b"")


class CommandTests(OnAsyncio, CoordinationCase):
    def setUp(self):
        super().setUp()
        self.file = Path(self.mktemp())
        self.file.touch()
        self.output = io.StringIO()
        self.patch(sys, "stdout", self.output)
        self.patch(sys, "stderr", self.output)

    def lock(self, *command):
        options = {"name": "job", "command": command, "ttl_s": 2, "wait_s": None, "as_json": False, "group": "default"}
        return self.start(run_under_lock(self.client, options))

    def wait_for_process(self, condition):
        """Let both real and fake time pass."""
        deadline = time.monotonic() + 60
        while not condition():
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.005)
            self.pass_time(0.02)

    def show(self, as_json=False):
        return self.wait(
            show_election(self.other, {"name": "job", "watch": False, "as_json": as_json, "group": "default"})
        )

    def test_command_gets_the_token_and_gives_the_status(self):
        running = self.lock(sys.executable, "-c", WRITE_TOKEN, str(self.file))
        self.wait_for_process(lambda: running.called)
        self.assertEqual(self.result_of(running), 7)
        self.assertRegex(self.file.read_text(), rf"^{self.cluster.term}:\d+$")

    def test_command_is_killed_if_the_lock_is_lost(self):
        running = self.lock(sys.executable, "-c", IGNORE_SIGTERM, str(self.file))
        self.wait_for_process(self.file.read_text)
        self.cluster.cut.add(2)
        self.wait_for_process(lambda: running.called)
        self.assertEqual(self.result_of(running), 6)
        self.assertRaises(ProcessLookupError, os.kill, int(self.file.read_text()), 0)
        self.assertIn("the lock 'job' was lost", self.output.getvalue())

    def test_missing_command(self):
        self.assertEqual(self.result_of(self.lock(self.mktemp())), 127)

    def test_election_without_a_leader_fails(self):
        self.assertEqual((self.show(), self.output.getvalue()), (1, "job has no leader\n"))

    def test_election_shows_the_leader(self):
        lock = self.client.election("job").campaign("ann")

        async def lead():
            async with lock:
                await self.sleep(1000)

        self.start(lead())
        self.until(lambda: lock.held)
        self.assertEqual(self.show(as_json=True), 0)
        leader = json.loads(self.output.getvalue())["leader"]
        self.assertEqual((leader["value"], tuple(leader["token"])), ("ann", lock.token))

    def test_watched_election_shows_a_later_leader(self):
        async def lead():
            async with self.client.election("job").campaign("ann"):
                await self.sleep(1000)

        self.start(show_election(self.other, {"name": "job", "watch": True, "as_json": False, "group": "default"}))
        self.until(lambda: "job has no leader" in self.output.getvalue())
        self.start(lead())
        self.until(lambda: "ann" in self.output.getvalue())

    def watch(self, client, count, as_json=False):
        options = {"prefix": "", "revision": 0, "count": count, "as_json": as_json, "group": "default"}
        watching = self.start(raft_run._watch(client, options))
        self.pass_time(0.1)
        return watching

    def test_watch_moves_to_a_node_that_has_a_majority(self):
        watching = self.watch(self.connect(2, 1), count=2)
        self.wait(self.other.keys.put("a", "before"))
        self.cluster.cut.add(2)
        self.wait(self.other.keys.put("a", "after"))
        self.assertEqual(self.result_of(watching, within_s=10), 0)
        self.assertEqual(
            self.output.getvalue(), "relay: watching from revision 1\n1\tput\ta\tbefore\n2\tput\ta\tafter\n"
        )

    def test_watch_prints_the_json_of_the_procedure(self):
        watching = self.watch(self.client, count=3, as_json=True)
        lease = self.wait(self.other.call("$raft.lease_grant", {"ttl_s": 60})).value["lease"]
        self.wait(self.other.keys.put("a", "", lease=lease))
        self.wait(self.other.keys.put("a", b"\xff"))
        self.wait(self.other.keys.delete("a"))
        self.result_of(watching)

        async def read_procedure():
            async with self.other.call_stream("$raft.watch", {"revision": 1}) as replies:
                await anext(replies)
                return (await anext(replies)).value["events"]

        self.assertEqual(self.output.getvalue().splitlines(), list(map(json.dumps, self.wait(read_procedure()))))
