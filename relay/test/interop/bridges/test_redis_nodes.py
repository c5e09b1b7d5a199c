"""Tests for two unclustered nodes that share a real Redis, including when Redis is stopped, killed or restarted."""

from __future__ import annotations

import asyncio
import re
import signal
import urllib.error
import urllib.request
from functools import partial
from typing import Any, TypeVar

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import Client, connect
from relay.client.events import Event
from relay.errors import Unavailable
from relay.test.support.paths import DOCS
from relay.test.support.polling import until, when_available
from relay.test.support.servers.node_process import running
from relay.test.support.servers.redis_process import RedisProcess, sharing

WAIT_S = 60.0
QUEUE_BYTES_MAX = 65_536
T = TypeVar("T")


class Reader:
    """Writes down offsets and values of a channel's events."""

    def __init__(self) -> None:
        self.got: list[tuple[int | None, Any]] = []

    def __call__(self, event: Event) -> None:
        self.got.append((event.offset, event.value))


class SharedRedisTests(SynchronousTestCase):
    """Real processes; one start for all, as it takes most of the time."""

    def test_messages_cross_nodes_despite_redis_faults(self):
        """What one client says reaches those on the other node, and Redis may fail. The nodes may do there what the
        documentation says, and no more."""
        page = (DOCS / "integrations/redis.md").read_text()
        (user,) = re.findall(r"^ACL SETUSER (relay .*)$", page, re.MULTILINE)
        login = {"username": "relay", "password": "PASSWORD"}
        config = {
            "redis": login | {"silent_s": 3.0, "messages": {"queue_bytes_max": QUEUE_BYTES_MAX}},
            "channels": [{"pattern": "kept.*", "history": {"kind": "redis"}}],
        }
        with sharing(2, config, "--user", *user.split()) as (self.redis, self.nodes):
            asyncio.run(self.scenario())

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
        """Everything, in turn."""
        first, second = self.nodes
        async with (
            await connect(first.tcp, user="ann") as ann,
            await connect(second.tcp, user="bob") as bob,
            await connect(first.tcp, user="eve") as eve,
        ):
            self.assertIn("nodes-by-redis", ann.welcome.features)
            await self.see_each_other(ann, bob)
            await self.share_history(ann, bob, eve)
            await self.outlive_redis(ann, bob, eve)
            await self.lose_history(ann, bob)

    async def see_each_other(self, ann: Client, bob: Client) -> None:
        """Publish, push, broadcast, presence, procedures."""
        events: list[Any] = []
        pushes: list[Any] = []
        bob.on_push("**", lambda push: pushes.append((push.name, push.value)))
        ann.on_push("**", lambda push: pushes.append((push.name, push.value)))
        await bob.subscribe("room", lambda event: events.append(event.value))
        # Who has the answer to its subscribe is reached from the other node at once.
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
            found = await client.presence("room")
            self.assertEqual(sorted(each.user for each in found.members), ["ann", "bob"])
        self.assertTrue((await ann.online("bob")).online)
        await bob.register("add", lambda pull: sum(pull.value))
        self.assertEqual((await ann.pull("add", [1, 2])).value, 3)

    async def share_history(self, ann: Client, bob: Client, eve: Client) -> None:
        """One order and one offset for all; who goes on from a position may do so on either node."""
        far, near = Reader(), Reader()
        await bob.subscribe("kept.1", far)
        await eve.subscribe("kept.1", near)
        publishing = [each.publish("kept.1", f"{at} {n}") for n in range(100) for at, each in enumerate((ann, bob))]
        answers = [each for each in await asyncio.gather(*publishing) if each is not None]
        self.assertEqual(sorted(each.offset or 0 for each in answers), list(range(1, 201)))
        await until(lambda: len(near.got) == len(far.got) == 200)
        self.assertEqual([offset for offset, _ in near.got], list(range(1, 201)))
        self.assertEqual(near.got, far.got)
        for at in ("0", "1"):  # in the order of each publisher
            self.assertEqual([text for _, text in near.got if text[0] == at], [f"{at} {n}" for n in range(100)])
        for node in self.nodes:
            async with await connect(node.tcp) as late:
                missed = Reader()
                subscription = await late.subscribe("kept.1", missed, since=(190, answers[0].epoch or ""))
                self.assertIs(subscription.recovered, True)
                await until(partial(self.has, missed, 10))
                self.assertEqual(missed.got, near.got[190:])

    def has(self, reader: Reader, events: int) -> bool:
        """Whether so many came."""
        return len(reader.got) == events

    async def lose_history(self, ann: Client, bob: Client) -> None:
        """Nothing is taken that Redis does not take; one without its data begins anew, and says so."""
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

    async def outlive_redis(self, ann: Client, bob: Client, eve: Client) -> None:
        """While ann publishes without end, Redis stops, dies and is started again."""
        far: list[int] = []
        near: list[int] = []
        await bob.subscribe("load", lambda event: far.append(event.value["number"]))
        await eve.subscribe("load", lambda event: near.append(event.value["number"]))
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
            await until(lambda: len(far) > 20)
            for fault in (self.stopped, self.killed, self.restarted):
                await fault(near)
                reached.append(last)
                await until(lambda: far and far[-1] > reached[-1])
        finally:
            publishing.cancel()
        self.assertEqual([client.welcome.session for client in (ann, bob, eve)], sessions)
        for got in (far, near):
            self.assertEqual(got, sorted(set(got)))  # in order, and once
        self.assertEqual(near, list(range(1, near[-1] + 1)))  # and without a gap on the node itself

    async def meanwhile(self, near: list[int]) -> None:
        """The node's own clients go on, and what waits is bounded."""
        before = len(near)
        await until(lambda: len(near) > before + 100)
        figures = await asyncio.to_thread(self.nodes[0].metrics)
        waiting = [value for name, value in figures.items() if name.startswith("relay_cluster_messages_waiting")]
        self.assertTrue(waiting)
        self.assertLessEqual(max(waiting), QUEUE_BYTES_MAX + 2000)

    async def stopped(self, near: list[int]) -> None:
        """SIGSTOP: it takes everything and answers nothing."""
        self.redis.send(signal.SIGSTOP)
        await self.meanwhile(near)
        self.redis.send(signal.SIGCONT)

    async def killed(self, near: list[int]) -> None:
        """SIGKILL, and some time without any."""
        self.redis.end(signal.SIGKILL)
        await self.meanwhile(near)
        await asyncio.to_thread(self.redis.start)

    async def restarted(self, near: list[int]) -> None:
        """As its package does with an update."""
        self.redis.end(signal.SIGTERM)
        await asyncio.to_thread(self.redis.start)
