"""Tests the waits for a real Redis's pub/sub connection."""

import gc

from twisted.internet import reactor

from relay.redis.shard_subscriber import ShardSubscriber
from relay.test.support.fixtures.redis import RedisTestCase

TOPIC = b"relay:topic"


class CancellationTests(RedisTestCase):
    """A session's migration cancels its wait if Redis is slow to answer."""

    async def setUp(self):
        client = await self.connected(self.server().address)
        connection = client.connect("", lambda protocol: None, lambda: None, lambda channel, content: None)
        connection.start()
        self.addCleanup(connection.stop)
        await self.until(lambda: connection.protocol)

        self.shards = ShardSubscriber(client, lambda *message: None, lambda *change: None, reactor)
        self.shards.share_connection(connection)
        self.shards.add(TOPIC)

    async def assert_cancels_quietly(self, start_waiting):
        waiting = start_waiting()
        waiting.cancel()
        self.failureResultOf(waiting)

        # An unhandled failure is logged only once its Deferred has been collected.
        del waiting
        await self.shards.drain()
        gc.collect()
        self.assertEqual(self.flushLoggedErrors(), [])

    async def test_flush(self):
        await self.assert_cancels_quietly(self.shards.flush)

    async def test_drain(self):
        await self.assert_cancels_quietly(self.shards.drain)

    async def test_drain_of_one_shard(self):
        await self.assert_cancels_quietly(lambda: self.shards.drain_shard_of(TOPIC))
