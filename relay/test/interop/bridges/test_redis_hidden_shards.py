"""Tests for a sharded database behind one address, which refuses keys of several slots but denies being a cluster."""

import asyncio

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.test.support.faults.rewriting_proxy import RewritingProxy
from relay.test.support.polling import until_response
from relay.test.support.servers.node_process import WAIT_S, NodeProcess, merged
from relay.test.support.servers.redis_cluster import RedisClusterProcesses

HISTORIES = {"channels": [{"pattern": "room.*", "history": {"kind": "redis"}}]}


class HiddenShardTests(SynchronousTestCase):
    def setUp(self):
        cluster = RedisClusterProcesses(shards=1, replicas=False)
        self.addCleanup(cluster.close)
        (self.redis,) = cluster.start().primaries
        self.proxy = RewritingProxy(self.redis.port, b"cluster_enabled:1", b"cluster_enabled:0")
        self.addCleanup(self.proxy.close)

    def start_node(self, config):
        node = NodeProcess(merged({"redis": {"address": f"tcp:127.0.0.1:{self.proxy.port}"}}, config))
        self.addCleanup(node.close)
        node.start()
        node.wait_until(lambda: node.metrics()["relay_ready"])
        return node

    def history_keys(self):
        return [key for key in self.redis.call("KEYS", "*") if b"h:default\0room." in key]

    async def publish_and_read(self, first, second):
        async with await connect(first.tcp, user="ann") as ann, await connect(second.tcp, user="bob") as bob:
            events = await bob.subscribe("room.1")
            await ann.publish("room.1", "hello")
            event = await asyncio.wait_for(anext(events), WAIT_S)
            self.assertEqual(event.value, "hello")

            stored = await ann.subscribe("room.1", last=1)
            event = await asyncio.wait_for(anext(stored), WAIT_S)
            self.assertEqual(event.value, "hello")

    def check_histories(self, config, key_prefix):
        asyncio.run(self.publish_and_read(self.start_node(config), self.start_node(config)))
        self.assertEqual({key.partition(b"h:")[0] for key in self.history_keys()}, {key_prefix})

    def test_shared_history(self):
        self.check_histories(HISTORIES, b"relay:0:{0}:")

    def test_history_of_the_redis_store(self):
        self.check_histories(HISTORIES | {"store": {"kind": "redis"}}, b"relay:0:{0}:")

    def test_prefix_with_a_hash_tag_keeps_its_keys(self):
        """Redis accepts the usual keys if the prefix has a hash tag, so stored histories are under them."""
        self.check_histories(HISTORIES | {"redis": {"prefix": "{relay}"}}, b"{relay}:0:")

    def test_channels_of_several_users_are_polled(self):
        node = self.start_node({"redis": {"users": {"follow_s": 0.1}}})
        asyncio.run(self.join_after_login(node))

    async def join_after_login(self, node):
        async with await connect(node.tcp, user="ann") as ann, await connect(node.tcp, user="bob"):
            self.redis.call("HSET", "cable-user-join::bob", "lobby", "member")
            await until_response(lambda: ann.presence("lobby"), lambda presence: presence.members)
