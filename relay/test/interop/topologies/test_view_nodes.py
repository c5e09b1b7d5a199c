"""Tests views of last values on real nodes of each deployment. The fault campaign has further faults."""

import asyncio
import signal
import time
from contextlib import AsyncExitStack
from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.errors import Denied
from relay.test.support.fixtures.redis_acls import ACL, LOGIN
from relay.test.support.fixtures.token import SECRET, sign
from relay.test.support.polling import until, when_available
from relay.test.support.requirements import require
from relay.test.support.scenarios.workers import WORKERS, connect_to_each_worker
from relay.test.support.servers.cluster_processes import cluster
from relay.test.support.servers.node_process import NodeProcess, running
from relay.test.support.servers.redis_cluster import RedisClusterProcesses
from relay.test.support.servers.redis_process import RedisProcess

CHANNELS = [{"pattern": f"{kind}.*", "history": {"kind": kind}} for kind in ("memory", "durable")]
FAMILIES = ("plain", "memory", "durable")


def in_each_family(**values):
    return {f"{family}.{name}": value for family in FAMILIES for name, value in values.items()}


async def retain(client, changes):
    publications = [partial(client.publish, name, value, flags=("retained",)) for name, value in changes.items()]
    await asyncio.gather(*(when_available(publish, may_repeat=True) for publish in publications))


async def until_shown(view, expected, is_current=True):
    def state():
        return {name: event.value for name, event in view.items()}, view.is_current

    await until(lambda: state() == (expected, is_current), lambda: f"{expected}, not {state()} ({view.stale_reason})")


async def follow_changes(writer, viewers):
    """Check a view of each viewer through some changes, and return the views."""
    await retain(writer, in_each_family(kept=1, replaced=1, removed=1))
    views = [await viewer.last_values_view("*.*") for viewer in viewers]
    for view in views:
        await until_shown(view, in_each_family(kept=1, replaced=1, removed=1))
    await retain(writer, in_each_family(replaced=2, removed=b""))
    for view in views:
        await until_shown(view, in_each_family(kept=1, replaced=2))
    return views


class NodeTests(SynchronousTestCase):
    def test_every_worker_has_a_current_view(self):
        async def scenario(node):
            async with AsyncExitStack() as stack:
                clients = await connect_to_each_worker(stack, node.tcp)
                await follow_changes(clients[0], clients)

        with running({"workers": WORKERS, "channels": CHANNELS}) as node:
            asyncio.run(scenario(node))

    def test_view_renews_its_token_through_failures_until_that_is_refused(self):
        calls = []

        def fetch_token():
            calls.append(time.time())
            if len(calls) in (1, 3):
                raise OSError("the back end is down")
            channel = "private.a" if len(calls) < 5 else "another"
            return sign({"sub": "ann", "channel": channel, "exp": int(time.time()) + 3})

        async def scenario(node):
            login = sign({"sub": "ann", "permissions": {"publish": ["**"]}, "exp": int(time.time()) + 600})
            async with await connect(node.tcp, token=login) as client:
                await retain(client, {"private.a": 1})
                view = await client.last_values_view("private.a", lambda view, channels: None, token=fetch_token)
                self.assertEqual(list(view), ["private.a"])
                await until(lambda: view.error)
                self.assertEqual((type(view.error), len(view), len(calls)), (Denied, 0, 5))

        with running({"auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET, "leeway_s": 0}]}}) as node:
            asyncio.run(scenario(node))


class ClusterTests(SynchronousTestCase):
    def test_view_is_right_or_says_that_it_may_not_be(self):
        """The steps share one cluster, because starting it takes most of the time."""

        async def scenario(nodes):
            async with await connect(nodes.url(1)) as writer, await connect(nodes.url(3)) as viewer:
                (view,) = await follow_changes(writer, [viewer])
                await self.pause_until_stale(view, nodes.nodes[1], nodes.nodes[2])
                await until_shown(view, in_each_family(kept=1, replaced=2))

                await self.pause_until_stale(view, nodes.nodes[3], meanwhile=retain(writer, {"plain.kept": 2}))
                await until_shown(view, in_each_family(kept=1, replaced=2) | {"plain.kept": 2})

        with cluster(channels=CHANNELS) as nodes:
            asyncio.run(scenario(nodes))

    async def pause_until_stale(self, view, *nodes, meanwhile=None):
        for node in nodes:
            node.send(signal.SIGSTOP)
        try:
            await until_shown(view, in_each_family(kept=1, replaced=2), is_current=False)
            if meanwhile is not None:
                await meanwhile
        finally:
            for node in nodes:
                node.send(signal.SIGCONT)


class RedisTests(SynchronousTestCase):
    def setUp(self):
        require("redis-server")

    def start(self, server):
        self.addCleanup(server.close)
        server.start()
        return server

    def node_on(self, redis, store_kind="redis", **settings):
        section = {"address": redis.address, **settings}
        return NodeProcess({"redis": section, "store": {"kind": store_kind}, "channels": CHANNELS})

    def test_view_is_current_on_redis_cluster_with_the_documented_permissions(self):
        shards = RedisClusterProcesses("--user", *ACL.split(), shards=2, replicas=False, node_timeout_ms=60_000)
        self.start(shards)
        first, second = (self.start(self.node_on(shards.primaries[0], **LOGIN)) for _ in range(2))

        async def scenario():
            async with await connect(first.tcp) as writer, await connect(second.tcp) as viewer:
                await retain(writer, {"plain.kept": 0})
                self.assertEqual([key for shard in shards.primaries for key in self.lists_in(shard)], [])
                await follow_changes(writer, [viewer])
                lifetimes = [shard.call("PTTL", key) for shard in shards.primaries for key in self.lists_in(shard)]
                self.assertGreater(min(lifetimes), 0)

        asyncio.run(scenario())

    def lists_in(self, server):
        return server.call("KEYS", "*}:changes") + server.call("KEYS", "*}:followed")

    def test_view_follows_redis_back_to_an_earlier_state(self):
        redis = self.start(RedisProcess())
        node = self.start(self.node_on(redis))

        async def scenario():
            async with await connect(node.tcp) as client:
                (view,) = await follow_changes(client, [client])
                redis.call("SAVE")
                await retain(client, {"plain.lost": 1})
                await until(lambda: "plain.lost" in view)
                redis.kill()
                await until(lambda: not view.is_current)
                redis.start()
                await until_shown(view, in_each_family(kept=1, replaced=2))

        asyncio.run(scenario())

    def test_nodes_that_share_no_store_say_so(self):
        node = self.start(self.node_on(self.start(RedisProcess()), "sqlite"))

        async def scenario():
            async with await connect(node.tcp) as client:
                view = await client.last_values_view("*.*")
                self.assertIn("share no store", view.stale_reason)

        asyncio.run(scenario())
