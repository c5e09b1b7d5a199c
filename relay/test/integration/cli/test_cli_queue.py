"""Tests for ``relay queue``, run as a process against a node over real sockets."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import sys
import tempfile
from typing import Any

from click.testing import CliRunner
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.utils import getProcessOutputAndValue
from twisted.trial.unittest import TestCase

from relay.cli.main import cli
from relay.test.support.servers.cli_process import Command
from relay.test.support.servers.client_node import ClientNode


class QueueTests(TestCase):
    timeout = 90

    def setUp(self) -> Deferred[None]:  # type: ignore[override]  # trial waits for it
        folder = tempfile.mkdtemp(prefix="relay")
        self.addCleanup(shutil.rmtree, folder)
        self.node = ClientNode(reactor, folder)
        self.addCleanup(lambda: Deferred.fromCoroutine(self.node.stop()))
        return Deferred.fromCoroutine(self.node.start())

    def start_command(self, *words: str, user: str = "", stdin: bytes = b"") -> Command:
        more = ["--user", user] if user else []
        command = Command("queue", words[0], "--url", self.node.url("tcp"), *more, *words[1:], stdin=stdin)

        async def stop() -> None:
            if not command.ended.called:
                command.process.kill()
                await command.ended

        self.addCleanup(lambda: Deferred.fromCoroutine(stop()))
        return command

    async def output(self, *words: str, status: int = 0, **more: Any) -> str:
        """Run a command, check its exit status, and return its standard output, or its standard error if it fails."""
        command = self.start_command(*words, **more)
        self.assertEqual(await command.ended, status, command.err.decode())
        return (command.err if status else command.out).decode()

    def test_purge_needs_either_a_queue_or_a_pattern(self) -> None:
        for words in ([], ["jobs", "--pattern", "*"], ["jobs", "--search", "a"]):
            result = CliRunner().invoke(cli, ["queue", "purge", "--url", self.node.url("tcp"), *words])
            self.assertEqual(result.exit_code, 2, words)

    async def test_messages_are_put_shown_paused_and_taken(self) -> None:
        self.assertEqual(
            await self.output("enqueue", "jobs", "one", "--name", "job", user="ann"), "stored in jobs as 1\n"
        )
        out = await self.output("enqueue", "jobs", "--lines", "--priority", "0", "--json", stdin=b"two\n3")
        self.assertEqual([json.loads(line)["offset"] for line in out.splitlines()], [2, 3])
        for before in ("", " before, with the same key"):
            out = await self.output("enqueue", "news", "hi", "--to", "bob", "--once", "k", "--meta", "a=b", user="ann")
            self.assertEqual(out, f"stored in the inbox of bob as 1{before}\n")
        out = await self.output("peek", "jobs", "--limit", "2")
        self.assertEqual(
            out.splitlines(), ["1  job  <ann>  one", "2  jobs  <>  two  [priority 0]", "there are more: --after 2"]
        )
        self.assertIn("waiting    3\n", await self.output("info", "jobs"))
        self.assertEqual(json.loads(await self.output("pause", "jobs", "--json")), {"paused": True})
        await self.output("resume", "jobs")
        took = await self.output("consume", "jobs", "--count", "3", "--credits", "1")
        self.assertEqual(sorted(line.split()[-1] for line in took.splitlines()), ["3", "one", "two"])
        inbox = json.loads(await self.output("consume", "$inbox", "--count", "1", "--json", user="bob"))
        self.assertEqual(inbox["value"], "hi")
        self.assertEqual(inbox["name"], "news")
        self.assertEqual(inbox["metadata"], {"a": "b"})
        self.assertIn("waiting    0\n", await self.output("info", "$inbox", user="bob"))

    async def test_delayed_job_is_counted(self) -> None:
        await self.output("enqueue", "later", "one", "--in", "1h")
        self.assertIn("delayed    1 of the 1 waiting\n", await self.output("info", "later"))

    async def test_exit_status_settles_and_dead_letters_are_managed(self) -> None:
        for value in ("good", "bad"):
            await self.output("enqueue", "quick.work", value)
        work = self.start_command("consume", "quick.work", "--", "grep", "-q", "good")
        await work.wait_for_output(b"2 (2 deliveries)  quick.work")
        while "dead       1" not in await self.output("info", "quick.work"):
            pass
        work.process.send_signal(signal.SIGINT)
        self.assertEqual(await work.ended, 0)
        self.assertIn("  bad  [deliveries 2; status 1, delivery 2]", await self.output("dead", "quick.work"))
        refused = await self.output("requeue", "quick.work", status=2)
        self.assertIn("Error: give either --offset or --all", refused)
        self.assertIn("not in the range", await self.output("enqueue", "quick.work", "1", "--in", "inf", status=2))
        self.assertEqual(await self.output("requeue", "quick.work", "--offset", "2"), "requeued   1\n")
        await self.output("requeue", "quick.work", "--offset", "2", status=1)
        self.assertEqual(await self.output("remove", "quick.work", "--all"), "removed    0\n")
        self.assertEqual(await self.output("purge", "quick.work"), "removed    1\n")
        await self.output("info", "quick.work", user="limited", status=4)

    async def test_unwritten_messages_are_not_acknowledged(self) -> None:
        """The output goes to a full disk, and then to a reader that exits after one line."""
        await self.output("enqueue", "jobs", "--lines", stdin=b"".join(b"order %d\n" % number for number in range(20)))
        words = [sys.executable, "-m", "relay", "queue", "consume", "--url", self.node.url("tcp"), "jobs"]
        for line, status, message, waiting in (
            (f"{shlex.join(words)} > /dev/full", 1, "relay: cannot write to the standard output: No space left", 20),
            (f"{shlex.join(words)} | head -1", 0, "order 0", 19),
        ):
            out, err, exit_status = await getProcessOutputAndValue(
                "/bin/bash", ["-o", "pipefail", "-c", line], os.environ
            )
            self.assertEqual(exit_status, status, err.decode())
            self.assertIn(message, (out + err).decode())
            self.assertNotIn("Traceback", err.decode())
            self.assertIn(f"waiting    {waiting}\n", await self.output("info", "jobs"))

    def test_every_command_has_help(self) -> None:
        result = CliRunner().invoke(cli, ["queue", "--help"])
        self.assertEqual(result.exit_code, 0)
        for name in (
            "enqueue",
            "consume",
            "info",
            "peek",
            "dead-letters",
            "pause",
            "resume",
            "purge",
            "requeue",
            "remove",
        ):
            self.assertRegex(result.output, rf"\n  {name} +\S")
