"""Tests for the client commands, run as processes against a node over real sockets."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import sys
import tempfile
from functools import partial
from pathlib import Path

from click.testing import CliRunner
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.utils import getProcessOutputAndValue
from twisted.trial import unittest

from relay import errors
from relay.cli.client_status import http_base_url, samples
from relay.cli.exit_codes import exit_status
from relay.cli.main import cli
from relay.client import tx
from relay.client.protocol.connection import CannotConnect
from relay.config.queues import PushRule
from relay.errors import ConfigError
from relay.test.support.polling import until_twisted
from relay.test.support.servers.cli_process import Command
from relay.test.support.servers.client_node import ClientNode

FULL = "relay: cannot write to the standard output: No space left on device"


def is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


class CommandTests(unittest.TestCase):
    timeout = 60

    def setUp(self) -> Deferred[None]:  # type: ignore[override]  # trial waits for it
        folder = tempfile.mkdtemp(prefix="relay")
        self.addCleanup(shutil.rmtree, folder)
        self.node = ClientNode(reactor, folder, pushes=(PushRule(pattern="news", inbox="away"),))
        self.addCleanup(lambda: Deferred.fromCoroutine(self.node.stop()))
        return Deferred.fromCoroutine(self.node.start())

    def start_command(self, *words: str, user: str = "", stdin: bytes = b"") -> Command:
        url = self.node.url("ws" if words[0] == "status" else "tcp")
        more = ["--user", user] if user else []
        command = Command(words[0], "--url", url, *more, *words[1:], stdin=stdin)

        async def stop() -> None:
            if not command.ended.called:
                command.process.kill()
                await command.ended

        self.addCleanup(lambda: Deferred.fromCoroutine(stop()))
        return command

    async def output(self, *words: str, user: str = "", stdin: bytes = b"", status: int = 0) -> str:
        """Run a command, check its exit status, and return its standard output, or its standard error if it fails."""
        command = self.start_command(*words, user=user, stdin=stdin)
        exit_status = await command.ended
        self.assertEqual(exit_status, status, command.err.decode())
        return (command.err if status else command.out).decode()

    async def test_history_is_read_and_replayed(self) -> None:
        for number in range(5):
            out = await self.output("pub", "lobby", str(number), "--json", user="ann")
        epoch = json.loads(out)["epoch"]
        again = [await self.output("pub", "lobby", "5", "--json", "--once", "k") for _ in range(2)]
        self.assertEqual([json.loads(output)["offset"] for output in again], [6, 6])
        lines = (await self.output("history", "lobby", "--last", "3")).splitlines()
        self.assertEqual([line.split()[0] for line in lines], ["4", "5", "6"])
        self.assertIn("<ann>  4", lines[1])
        lines = (await self.output("history", "lobby", "--after", "1", "--limit", "2", "--json")).splitlines()
        self.assertEqual([json.loads(line)["value"] for line in lines], ["1", "2"])
        out = await self.output("sub", "lobby", "--last", "2", "--count", "2", "--json")
        self.assertEqual([json.loads(line)["offset"] for line in out.splitlines()], [5, 6])
        out = await self.output("sub", "lobby", "--since", f"4:{epoch}", "--count", "2", "--json")
        self.assertEqual([json.loads(line)["offset"] for line in out.splitlines()], [5, 6])
        self.assertIn("OFFSET:EPOCH", await self.output("sub", "lobby", "--since", "x", status=2))
        self.assertIn("exactly one", await self.output("sub", "a", "b", "--since", "1:e", status=2))
        self.assertIn(
            "--last cannot be combined", await self.output("history", "lobby", "--last", "1", "--after", "1", status=2)
        )
        self.assertIn("keeps no history", await self.output("history", "other", status=1))

    async def test_last_values_are_read_and_cleared(self) -> None:
        for number in range(3):
            await self.output("pub", f"pos.{number}", str(number), "--retain", user="ann")
        await self.output("pub", "pos.1", "", "--retain")
        lines = (await self.output("last", "pos.*")).splitlines()
        self.assertEqual([line.split()[0] for line in lines], ["pos.0", "pos.2"])
        self.assertRegex(lines[1], r"^pos\.2  20\d\d-\d\d-\d\dT[\d:.]+\+00:00  <ann>  2$")
        (line,) = (await self.output("last", "pos.*", "--after", "pos.0", "--json")).splitlines()
        last_value = json.loads(line)
        self.assertEqual(last_value["channel"], "pos.2")
        self.assertEqual(last_value["value"], "2")
        self.assertEqual(last_value["user"], "ann")
        self.assertEqual(await self.output("last", "other.*"), "")
        out = await self.output("sub", "pos.*", "--retained", "--count", "2", "--json")
        self.assertEqual({json.loads(line)["name"] for line in out.splitlines()}, {"pos.0", "pos.2"})

    async def test_sub_prints_what_pub_publishes(self) -> None:
        people = self.start_command("sub", "room.*", "--count", "3", user="bob")
        machine = self.start_command("sub", "room.*", "--count", "3", "--json")
        await people.wait_for_output(b"listening as bob")
        await until_twisted(
            reactor, lambda: sum(bool(session.subscriptions) for session in self.node.hub.sessions.values()) >= 2
        )
        out = await self.output("pub", "room.1", "hello", "--meta", "a=b", user="ann")
        self.assertEqual(out, "published to room.1, 2 sessions reached\n")
        out = await self.output("pub", "room.2", '{"a": 1}', "--codec", "json", "--json")
        self.assertEqual(json.loads(out), {"channel": "room.2", "reached": 2})
        await self.output("pub", "room.3", "-", stdin=b"\xff\xfe")
        self.assertEqual((await people.ended, await machine.ended), (0, 0))
        lines = people.out.decode().splitlines()
        self.assertEqual(lines[0], "room.1  <ann>  hello")
        self.assertRegex(lines[1], r'^room\.2  <.{1,8}>  {"a": 1}$')
        self.assertTrue(lines[2].endswith("(2 bytes)"))
        events = [json.loads(line) for line in machine.out.splitlines()]
        self.assertEqual(
            [(event["name"], event["codec"]) for event in events],
            [("room.1", "text"), ("room.2", "json"), ("room.3", "raw")],
        )
        self.assertEqual([event["value"] for event in events], ["hello", {"a": 1}, {"base64": "//4="}])
        self.assertEqual((events[0]["user"], events[0]["metadata"]), ("ann", {"a": "b"}))

    async def test_pub_publishes_each_input_line(self) -> None:
        sub = self.start_command("sub", "c", "--count", "3")
        await sub.wait_for_output(b"listening")
        out = await self.output("pub", "c", "--lines", stdin=b"one\ntwo\nthree")
        self.assertEqual(out.count("1 session reached"), 3)
        await sub.ended
        self.assertEqual([line.split()[-1] for line in sub.out.decode().splitlines()], ["one", "two", "three"])

    async def test_serve_answers_calls_with_shell_command(self) -> None:
        serve = self.start_command("serve", "upper", 'tr a-z A-Z; test -z "$RELAY_FROM_METADATA" || true', user="bob")
        exact = self.start_command("serve", "fail", "--", "sh", "-c", "echo $RELAY_FROM_USER is wrong >&2; exit 3")
        await serve.wait_for_output(b"answering upper")
        await exact.wait_for_output(b"answering fail")
        self.assertEqual(await self.output("call", "upper", "hello", "--stream"), "HELLO\n")
        out = await self.output("call", "upper", "-", "--json", stdin=b"abc")
        self.assertEqual(json.loads(out), {"value": "ABC", "codec": "text", "metadata": {}})
        err = await self.output("call", "fail", "x", "--json", user="ann", status=1)
        self.assertEqual(
            json.loads(err),
            {"error": "application", "code": 1000, "message": "ann is wrong", "temporary": False, "outcome": "unknown"},
        )
        serve.process.terminate()
        self.assertEqual(await serve.ended, 0)
        self.assertIn("upper  <", serve.out.decode())

    async def test_trace_passes_between_commands(self) -> None:
        serve = self.start_command("serve", "where", "echo $TRACEPARENT $TRACESTATE")
        await serve.wait_for_output(b"answering")
        trace = f"00-{'1' * 32}-{'2' * 16}-00"
        self.patch(os, "environ", {**os.environ, "TRACEPARENT": trace, "TRACESTATE": "a=1"})
        self.assertEqual((await self.output("call", "where")).strip(), f"{trace} a=1")
        self.patch(os, "environ", {**os.environ, "TRACEPARENT": "x"})
        self.assertEqual((await self.output("call", "where")).strip(), "")

    async def test_caller_deadline_stops_served_command(self) -> None:
        """The deadline also kills the processes that the command started."""
        mark = f"{self.node.folder}/mark"
        serve = self.start_command("serve", "slow", f"echo $$ > {mark}; sleep 600")
        await serve.wait_for_output(b"answering")
        err = await self.output("call", "slow", "--timeout", "5", status=5)
        # The node's deadline, the provider's or the caller's can expire first.
        self.assertRegex(err, "^relay: deadline(|: the provider did not answer in time|: no answer in time)\n$")
        pid = int(Path(mark).read_text())  # noqa: ASYNC240 - a test may wait for a file of two bytes
        await until_twisted(reactor, lambda: not is_running(pid))
        serve.process.send_signal(signal.SIGINT)
        self.assertEqual(await serve.ended, 0)

    async def test_push_reports_recipients_or_fails(self) -> None:
        sub = self.start_command("sub", "--pushes", "note.*", "--count", "1", user="bob")
        await sub.wait_for_output(b"listening as bob")
        out = await self.output("push", "note.x", "hi", "--to", "bob", user="ann")
        self.assertEqual(out, "1 of 1 session reached\n")
        await sub.ended
        self.assertEqual(sub.out.decode(), "note.x  <ann>  hi\n")
        err = await self.output("push", "note.x", "hi", "--to", "nobody", status=1)
        self.assertIn("relay: ", err)
        out = await self.output("push", "news", "hi", "--to", "bob", user="ann")
        self.assertEqual(out, "stored in the inbox of bob as 1\n")

    async def test_presence_shows_members_and_counts(self) -> None:
        sub = self.start_command("sub", "room.1", user="bob")
        await sub.wait_for_output(b"listening as bob")
        out = await self.output("presence", "room.1", user="ann")
        self.assertRegex(out, r"^bob  since \d{4}-\d\d-\d\d \d\d:\d\d:\d\d\S+  \S+\n$")
        (member,) = [json.loads(line) for line in (await self.output("presence", "room.1", "--json")).splitlines()]
        self.assertEqual(member["user"], "bob")
        self.assertEqual(await self.output("presence", "room.1", "--count"), "1\n")
        self.assertEqual(await self.output("presence", "--of", "bob"), "online, 1 session\n")
        self.assertEqual(await self.output("presence", "--of", "eve"), "never seen\n")
        presence = json.loads(await self.output("presence", "--of", "eve", "--json"))
        self.assertEqual(presence, {"user": "eve", "online": False, "sessions": 0, "last_seen": 0})
        await self.output("presence", "room.1", "--of", "bob", status=2)
        await self.output("presence", status=2)

    async def test_sub_shows_joins_and_leaves(self) -> None:
        sub = self.start_command("sub", "room.*", "--presence", "--count", "4")
        await sub.wait_for_output(b"listening")
        other = self.start_command("sub", "room.1", "--count", "1", user="bob")
        await other.wait_for_output(b"listening")
        await self.output("pub", "room.1", "x", user="bob")
        self.assertEqual(await sub.ended, 0)
        self.assertEqual([line.split()[-1] for line in sub.out.decode().splitlines()][:2], ["occupied", "joined"])

    async def test_each_failure_has_its_exit_status(self) -> None:
        for words, user, status, text in (
            (("pub", "c", "x", "--url", "http://nowhere"), "", 2, "must begin with tcp://"),
            (("sub", "closed"), "limited", 4, "relay: denied: no permission `subscribe` for channel closed; allowed: "),
            (("pub", "c", "x", "--token", "bad"), "tokened", 4, "the token is not good"),
            (("call", "nobody.there"), "", 1, "relay: no provider is registered for procedure nobody.there"),
            (("sub", "c", "--count", "1", "--for", "0.1"), "", 5, "0 of 1 messages"),
        ):
            err = await self.output(*words, user=user, status=status)
            self.assertIn(text, err)
            self.assertNotIn("Traceback", err)
        command = Command("pub", "c", "x", "--url", "tcp://127.0.0.1:1")
        self.assertEqual(await command.ended, 3)
        self.assertEqual(
            command.err.decode().splitlines(),
            [
                "relay: unavailable: cannot connect to tcp://127.0.0.1:1: Connection refused; "
                "is the node running, and is this its port?"
            ],
        )

    async def test_sub_misses_nothing_across_reconnect(self) -> None:
        sub = self.start_command("sub", "c", "--count", "2", user="bob")
        await sub.wait_for_output(b"listening")
        self.node.break_connections("bob")
        await self.output("pub", "c", "one")
        await sub.wait_for_output(b"connected again, nothing was missed")
        await self.output("pub", "c", "two")
        self.assertEqual(await sub.ended, 0)
        self.assertEqual([line.split()[-1] for line in sub.out.decode().splitlines()], ["one", "two"])

    async def test_closed_pipe_ends_sub_cleanly(self) -> None:
        """This is what happens in ``relay sub

        head -1``.
        """
        sub = self.start_command("sub", "c")
        await sub.wait_for_output(b"listening")
        sub.close_stdout()
        await self.output("pub", "c", "one")
        self.assertEqual(await sub.ended, 0, sub.err)
        self.assertNotIn(b"Traceback", sub.err)

    async def test_unwritable_output_fails_with_one_line(self) -> None:
        """The caller of ``serve`` still gets its response."""
        program = shlex.join([sys.executable, "-m", "relay"])
        url = self.node.url("tcp")
        serve = f"{program} serve --url {url} --count 1 up 'tr a-z A-Z' > /dev/full"
        served = getProcessOutputAndValue("/bin/sh", ["-c", serve], os.environ)
        client = await tx.connect(reactor, url)
        while True:
            try:
                answer = await client.pull("up", "hello")
                break
            except errors.NoProvider:
                pass
        self.assertEqual(answer.value, "HELLO")
        sub = getProcessOutputAndValue("/bin/sh", ["-c", f"{program} sub --url {url} c > /dev/full"], os.environ)
        while not getattr(await client.publish("c", "one"), "reached", 0):
            pass
        await client.close()
        for _, err, status in (await served, await sub):
            lines = err.decode().splitlines()
            self.assertEqual((lines[-1], status), (FULL, 1), lines)

    async def test_status_reports_health_and_metrics(self) -> None:
        session = await tx.connect(reactor, self.node.url("tcp"))
        out = await self.output("status")
        self.assertRegex(out, r"^http://127\.0\.0\.1:\d+ is ready\n")
        self.assertRegex(out, r"sessions +1\n")
        facts = json.loads(await self.output("status", "--json"))
        self.assertEqual(facts["healthy"], True)
        self.assertEqual(facts["ready"], True)
        self.assertEqual(facts["metrics"]["relay_sessions"], 1.0)
        await session.close()
        command = Command("status", "--url", "http://127.0.0.1:1")
        self.assertEqual(await command.ended, 3)
        self.assertEqual(
            command.err.decode(),
            "relay: unavailable: cannot reach http://127.0.0.1:1/healthz: Connection refused; "
            "is the node running, and is this its port?\n",
        )

    async def test_ctrl_c_exits_without_traceback(self) -> None:
        """An interrupted subscriber exits with 0, and an interrupted call with 130."""
        for words, status in ((("sub", "c"), 0), (("call", "wait", "--to", "bob"), 130)):
            bob = await tx.connect(reactor, self.node.url("tcp"), user="bob")
            called: Deferred[None] = Deferred()
            bob.on_pull("wait", partial(never_reply, called))
            command = self.start_command(*words)
            await (command.wait_for_output(b"listening") if words[0] == "sub" else called)
            command.process.send_signal(signal.SIGINT)
            self.assertEqual(await command.ended, status)
            self.assertNotIn(b"Traceback", command.err)
            await bob.close()


def never_reply(called: Deferred[None], pull: object) -> Deferred[None]:
    called.callback(None)
    return Deferred()


class UsageTests(unittest.TestCase):
    def test_wrong_usage_ends_with_2(self) -> None:
        for name, words, text in (
            ("sub", [], "PATTERN"),
            ("push", ["note"], "--to"),
            ("push", ["note", "--to", "a", "--all"], "one of"),
            ("pub", [], "CHANNEL"),
            ("serve", ["p"], "COMMAND"),
            ("call", ["p", "--timeout", "0"], "timeout"),
            ("call", ["p", "--timeout", "nan"], "finite"),
            ("sub", ["c", "--for", "inf"], "finite"),
            ("serve", ["p", "x", "--policy", "best"], "policy"),
        ):
            result = CliRunner().invoke(cli, [name, *words])
            self.assertEqual(result.exit_code, 2)
            self.assertIn(text, result.output)

    def test_metadata_must_be_pairs(self) -> None:
        result = CliRunner().invoke(cli, ["publish", "c", "x", "--meta", "nothing"])
        self.assertEqual(result.exit_code, 2)
        self.assertIn("relay: configuration: --meta nothing: KEY=VALUE expected", result.output)

    def test_every_error_has_its_status(self) -> None:
        for error, status in (
            (errors.Denied(), 4),
            (errors.Expired(), 4),
            (errors.Refused(), 4),
            (errors.Unauthenticated(), 4),
            (errors.DeadlineExceeded(), 5),
            (errors.ConfigError(), 2),
            (CannotConnect(), 3),
            (errors.Full(), 1),
            (errors.ApplicationError(), 1),
        ):
            self.assertEqual(exit_status(error), status)


class StatusTests(unittest.TestCase):
    def test_page_address_is_derived_from_url(self) -> None:
        for url, page in {
            "http://h:81/x": "http://h:81",
            "https://h": "https://h",
            "ws://h:82/ws": "http://h:82",
            "tcp://h:8000": "http://h:8000",
            "tls://[::1]:1": "https://[::1]:1",
            "tcp://h": "http://h:8080",
        }.items():
            self.assertEqual(http_base_url(url), page)
        self.assertRaises(ConfigError, http_base_url, "unix:/x")

    def test_metrics_are_summed_over_labels(self) -> None:
        text = '# HELP a b\na{x="1"} 2\na{x="2"} 3.5\nb 1e3\nc nonsense\n'
        self.assertEqual(samples(text), {"a": 5.5, "b": 1000.0})

    def test_page_of_another_server_has_no_metrics(self) -> None:
        for text in ("<!doctype html>\n<p>hello</p>", '{"status": "ok"}', "ok", "a{b} 1", "a{", "# TYPE a", "{"):
            self.assertEqual(samples(text), {}, text)
