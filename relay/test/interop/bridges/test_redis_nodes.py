"""Tests for two unclustered nodes that share a real Redis, including when Redis is stopped, killed or restarted."""

from __future__ import annotations

import asyncio
import json
import re
import signal
import sys
import urllib.error
import urllib.request
from functools import partial
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import Client, connect
from relay.client.events import Event
from relay.errors import Unavailable
from relay.test.support.go_module import with_module_path
from relay.test.support.paths import DOCS, PACKAGE, ROOT
from relay.test.support.polling import TIMEOUT_S, until, until_response, when_available
from relay.test.support.requirements import require
from relay.test.support.servers import forking
from relay.test.support.servers.node_process import NodeProcess, running
from relay.test.support.servers.redis_process import RedisProcess, sharing

QUEUE_BYTES_MAX = 65_536
GO_TIMEOUT_S = 600
"""Generous, because a first run also compiles Go's standard library."""
PRINT_MARKS_JS = """
const { connect } = await import(process.argv[1]);
const client = await connect(process.argv[2], { user: "dan" });
const values = await client.lastValues("*");
const members = await client.presence("room");
const status = await client.presence({ user: "bob" });
console.log(JSON.stringify([values.stale, members.unsure, status.unsure]));
await client.close();
"""
PRINT_MARKS_GO = """
package main

import (
    "context"
    "fmt"
    "os"

    "relay.invalid/relay"
)

func main() {
    ctx := context.Background()
    client, err := relay.Connect(ctx, os.Args[1], relay.User("dan"))
    if err != nil {
        panic(err)
    }
    defer client.Close()
    members, membersErr := client.Presence(ctx, "room")
    status, statusErr := client.UserPresence(ctx, "bob")
    fmt.Println(members.Unsure, membersErr, status.Unsure, statusErr)
}
"""


class Reader:
    """Records the offset and value of each event."""

    def __init__(self) -> None:
        self.events: list[tuple[int | None, Any]] = []

    def __call__(self, event: Event) -> None:
        self.events.append((event.offset, event.value))


class SharedRedisTests(SynchronousTestCase):
    def test_messages_cross_nodes_despite_redis_faults(self):
        """The nodes use the ACL from the manual. The steps share them, because they are slow to start."""
        self.javascript = require("node")
        self.go = require("go", "checkout")
        page = (DOCS / "integrations/redis.md").read_text()
        (user,) = re.findall(r"^ACL SETUSER (relay .*)$", page, re.MULTILINE)
        login = {"username": "relay", "password": "PASSWORD"}
        config = {
            "api": {"this_machine": "read"},
            "redis": login | {"silent_s": 3.0, "messages": {"queue_bytes_max": QUEUE_BYTES_MAX}},
            "channels": [{"pattern": "kept.*", "history": {"kind": "redis"}}],
        }
        with sharing(2, config, "--user", *user.split()) as (self.redis, self.nodes):
            asyncio.run(self.scenario())

    def test_patterns_find_the_last_values_that_a_node_has_missed(self):
        """The steps share the node, which runs alone because nothing but Redis may supply the values."""
        config = {"channels": [{"pattern": "kept.*", "history": {"kind": "redis"}}]}
        with sharing(1, config) as (self.redis, self.nodes):
            asyncio.run(self.check_values_after_restart(self.nodes[0]))
            asyncio.run(self.check_values_after_outage(self.nodes[0]))

    async def check_values_after_restart(self, node: NodeProcess) -> None:
        async with await connect(node.tcp) as ann:
            await ann.publish("kept.1", "value", flags=["retained"])
            await ann.publish("kept.1", "not retained")
            await ann.publish("kept.2", "cleared", flags=["retained"])
            await ann.publish("kept.2", b"", flags=["retained"])
            await ann.publish("kept.3", "not retained")
        node.stop()
        node.start()

        async with await connect(node.tcp) as bob:
            reader = Reader()
            await bob.subscribe("kept.*", reader, retained=True)
            await until_response(lambda: bob.last_values("kept.*"), lambda values: not values.stale)
            values = await bob.last_values("kept.*")
            self.assertEqual([(event.name, event.value) for event in values], [("kept.1", "value")])
            await until(lambda: reader.events)
            self.assertEqual(reader.events, [(1, "value")])

    async def check_values_after_outage(self, node: NodeProcess) -> None:
        """Redis comes back without its data, so the value is removed."""
        async with await connect(node.tcp) as bob:
            bodies: list[bytes] = []
            await bob.subscribe("kept.*", lambda event: bodies.append(event.body), retained=True)
            await until(lambda: bodies)
            self.redis.end(signal.SIGKILL)
            await asyncio.to_thread(self.redis.start)
            await until(lambda: bodies[-1] == b"", "the removal")
            self.assertEqual(list(await bob.last_values("kept.*")), [])

    def test_node_that_never_connected_is_unready(self):
        """A wrong password is named by /readyz, until it is corrected on the server."""
        redis = RedisProcess().start()
        self.addCleanup(redis.close)

        def readiness():
            try:
                with urllib.request.urlopen(f"{node.page}readyz", timeout=10) as answer:
                    return answer.status, ""
            except urllib.error.HTTPError as error:
                return error.code, error.read().decode()

        with running({"redis": {"address": redis.address, "username": "relay", "password": "hunter2"}}) as node:
            node.wait_until(lambda: "WRONGPASS" in readiness()[1])
            self.assertEqual(readiness()[0], 503)
            self.assertNotIn("hunter2", readiness()[1] + node.log)
            redis.call("ACL", "SETUSER", "relay", "on", ">hunter2", "~*", "&*", "+@all")
            node.wait_until(lambda: readiness()[0] == 200)

    async def scenario(self) -> None:
        first, second = self.nodes
        async with (
            await connect(first.tcp, user="ann") as ann,
            await connect(second.tcp, user="bob") as bob,
            await connect(first.tcp, user="eve") as eve,
        ):
            self.assertIn("nodes-by-redis", ann.welcome.features)
            await self.check_messaging(ann, bob)
            await self.check_shared_history(ann, bob, eve)
            await self.check_redis_outages(ann, bob, eve)
            await self.check_lost_history(ann, bob)

    async def check_messaging(self, ann: Client, bob: Client) -> None:
        events: list[Any] = []
        pushes: list[Any] = []
        bob.on_push("**", lambda push: pushes.append((push.name, push.value)))
        ann.on_push("**", lambda push: pushes.append((push.name, push.value)))
        await bob.subscribe("room", lambda event: events.append(event.value))
        # Once a subscription is confirmed, the other node already knows it.
        published = await ann.publish("room", "hello")
        assert published is not None
        self.assertEqual((published.reached, published.unsure), (1, 0))
        await until(lambda: events)
        self.assertEqual(events, ["hello"])
        self.assertEqual((await ann.push("note", "to bob", user="bob")).reached, 1)
        await ann.push("all", "to all", all=True)
        await until(lambda: len(pushes) == 3)
        self.assertEqual(sorted(pushes), [("all", "to all"), ("all", "to all"), ("note", "to bob")])
        await ann.subscribe("room", lambda event: None)
        for client in (ann, bob):
            presence = await client.presence("room")
            self.assertEqual(sorted(member.user for member in presence.members), ["ann", "bob"])
        status = await ann.online("bob")
        self.assertEqual((status.online, status.unsure, (await ann.last_values("*")).stale), (True, 0, False))
        await bob.register("add", lambda pull: sum(pull.value))
        self.assertEqual((await ann.pull("add", [1, 2])).value, 3)

    async def check_shared_history(self, ann: Client, bob: Client, eve: Client) -> None:
        """All clients see the same order and offsets, and can resume on either node."""
        remote = Reader()
        local = Reader()
        await bob.subscribe("kept.1", remote)
        await eve.subscribe("kept.1", local)
        publishing = [client.publish("kept.1", f"{at} {n}") for n in range(100) for at, client in enumerate((ann, bob))]
        answers = [answer for answer in await asyncio.gather(*publishing) if answer is not None]
        self.assertEqual(sorted(answer.offset or 0 for answer in answers), list(range(1, 201)))
        await until(lambda: len(local.events) == len(remote.events) == 200)
        self.assertEqual([offset for offset, _ in local.events], list(range(1, 201)))
        self.assertEqual(local.events, remote.events)
        for at in ("0", "1"):  # in the order of each publisher
            self.assertEqual([text for _, text in local.events if text[0] == at], [f"{at} {n}" for n in range(100)])
        for node in self.nodes:
            async with await connect(node.tcp) as late:
                missed = Reader()
                subscription = await late.subscribe("kept.1", missed, since=(190, answers[0].epoch or ""))
                self.assertIs(subscription.recovered, True)
                await until(partial(self.has_received, missed, 10))
                self.assertEqual(missed.events, local.events[190:])

    def has_received(self, reader: Reader, events: int) -> bool:
        return len(reader.events) == events

    async def check_lost_history(self, ann: Client, bob: Client) -> None:
        """Publishing fails while Redis is down, and a Redis that has lost its data starts a new epoch."""
        before = await when_available(lambda: ann.publish("kept.1", "before"), may_repeat=True)
        assert before is not None
        self.redis.end(signal.SIGKILL)
        with self.assertRaises(Unavailable):
            await ann.publish("kept.1", "lost")
        problem = 'relay_problems{kind="redis"}'
        await until(lambda: self.nodes[0].metrics().get(problem))
        self.assertEqual(self.nodes[0].metrics()["relay_ready"], 1)  # it can still serve its own clients
        await asyncio.to_thread(self.redis.start)
        after = await when_available(lambda: ann.publish("kept.1", "after"), may_repeat=True)
        assert after is not None
        self.assertEqual(after.offset, 1)
        await until(lambda: not self.nodes[0].metrics().get(problem))
        self.assertNotEqual(after.epoch, before.epoch)
        await when_available(lambda: bob.history("kept.1"), may_repeat=True)
        async with await connect(self.nodes[1].tcp) as late:
            subscription = await late.subscribe("kept.1", since=(before.offset or 0, before.epoch or ""))
            self.assertIs(subscription.recovered, False)

    async def check_redis_outages(self, ann: Client, bob: Client, eve: Client) -> None:
        """Pause, kill and restart Redis while Ann keeps publishing."""
        remote: list[int] = []
        local: list[int] = []
        await bob.subscribe("load", lambda event: remote.append(event.value["number"]))
        await eve.subscribe("load", lambda event: local.append(event.value["number"]))
        sessions = [client.welcome.session for client in (ann, bob, eve)]
        last = 0
        reached: list[int] = []

        async def publish() -> None:
            nonlocal last
            while True:
                last += 1
                await ann.publish("load", {"number": last, "padding": "x" * 1000})

        publishing = asyncio.ensure_future(publish())
        try:
            await until(lambda: len(remote) > 20)
            for fault in (self.pause_redis, self.kill_redis, self.restart_redis):
                await fault(local)
                reached.append(last)
                await until(lambda: remote and remote[-1] > reached[-1])
        finally:
            publishing.cancel()
        self.assertEqual([client.welcome.session for client in (ann, bob, eve)], sessions)
        for received in (remote, local):
            self.assertEqual(received, sorted(set(received)))  # in order, and once
        self.assertEqual(local, list(range(1, local[-1] + 1)))  # and without a gap on the node itself

    async def check_during_outage(self, local: list[int]) -> None:
        """Check that local delivery continues, and that the send queue stays bounded."""
        before = len(local)
        await until(lambda: len(local) > before + 100)
        figures = await asyncio.to_thread(self.nodes[0].metrics)
        waiting = [value for name, value in figures.items() if name.startswith("relay_cluster_messages_waiting")]
        self.assertTrue(waiting)
        self.assertLessEqual(max(waiting), QUEUE_BYTES_MAX + 2000)

    async def pause_redis(self, local: list[int]) -> None:
        self.redis.send(signal.SIGSTOP)
        await self.check_during_outage(local)
        self.redis.send(signal.SIGCONT)

    async def kill_redis(self, local: list[int]) -> None:
        self.redis.end(signal.SIGKILL)
        await self.check_during_outage(local)
        async with await connect(self.nodes[0].tcp, user="dan") as dan:
            await until_response(lambda: dan.presence("room"), lambda presence: presence.unsure)
            await until_response(lambda: dan.online("bob"), lambda status: status.unsure)
            await until_response(lambda: dan.last_values("*"), lambda values: values.stale)
        await asyncio.to_thread(self.check_marks, self.nodes[0])
        await asyncio.to_thread(self.redis.start)

    def check_marks(self, node: NodeProcess) -> None:
        """Check that ``stale`` and ``unsure`` reach the other users of a node that is cut off."""
        self.check_marks_in_javascript(node)
        self.check_marks_in_go(node)
        self.check_marks_in_http_api(node)
        self.check_marks_in_commands(node)

    def check_marks_in_javascript(self, node: NodeProcess) -> None:
        module = (PACKAGE / "client/browser/relay.js").as_uri()
        command = [self.javascript, "--input-type=module", "--eval", PRINT_MARKS_JS, module, node.websocket]
        result = forking.run(command, timeout=TIMEOUT_S, check=True)
        self.assertEqual(json.loads(result.stdout), [True, 1, 1])

    def check_marks_in_go(self, node: NodeProcess) -> None:
        program = node.folder / "main.go"
        program.write_text(with_module_path(PRINT_MARKS_GO, ROOT))
        result = forking.run([self.go, "run", program, node.tcp], cwd=ROOT / "clients/go", timeout=GO_TIMEOUT_S)
        self.assertEqual(result.stdout, "1 <nil> 1 <nil>\n", result.stderr)

    def check_marks_in_http_api(self, node: NodeProcess) -> None:
        def get(operation: str) -> Any:
            with urllib.request.urlopen(f"{node.page}api/v1/{operation}", timeout=TIMEOUT_S) as response:
                return json.load(response)

        self.assertIs(get("retained.list")["stale"], True)
        self.assertEqual(get("channel.presence?channel=room")["unsure"], 1)

    def check_marks_in_commands(self, node: NodeProcess) -> None:
        def warnings_of(*words: str) -> str:
            command = [sys.executable, "-m", "relay", *words, "--url", node.tcp, "--user", "dan"]
            return forking.run(command, timeout=TIMEOUT_S, check=True).stderr

        self.assertIn("may be out of date", warnings_of("last", "*"))
        self.assertIn("leaves out 1 node", warnings_of("presence", "room"))
        self.assertIn("leaves out 1 node", warnings_of("presence", "--of", "bob"))

    async def restart_redis(self, local: list[int]) -> None:
        self.redis.end(signal.SIGTERM)
        await asyncio.to_thread(self.redis.start)
