"""Tests on a real Redis that subscribers learn of publications which were purged while their node was cut off."""

import os

from twisted.internet import reactor
from twisted.internet.defer import Deferred

from relay.config import ChannelRule, Config
from relay.config.history import ChannelHistory
from relay.interfaces.records import HistoryAppend, Publication, Retention
from relay.node.redis.missed_channels import MissedChannels
from relay.redis.history import RedisHistory
from relay.redis.history_catalog import RedisHistoryCatalog
from relay.redis.history_subscriber import RedisHistorySubscriber
from relay.test.support.clusters.reachability import count_notices
from relay.test.support.fixtures.queue import QueueCore
from relay.test.support.fixtures.redis import RedisTestCase
from relay.test.support.fixtures.redis_acls import ACL, LOGIN
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.message import Message

REALM = "default"
IDLE_MS = 10**9
RETENTION = Retention(age_ms_max=60_000)
FRAME = encode_frame(Message(kinds.EVENT, "kept.a", b"news"))


class PurgeTests(RedisTestCase):
    async def follow(self, name):
        """Subscribe a client to ``name``, on a node that has connected to Redis."""
        core = QueueCore(config=Config(channels=(ChannelRule(pattern="kept.*", history=ChannelHistory()),)))
        self.ann = core.connect("ann")
        self.ann.send(kinds.SUBSCRIBE, name)
        self.core = core
        self.now_ms = int(core.hub.unix_time() * 1000) + 1

        self.redis = self.server("--user", *ACL.split())
        client = await self.connected(self.redis.address, **LOGIN)
        self.history = RedisHistory(client, "relay:0", IDLE_MS, lambda: self.now_ms, os.urandom)
        catalog = RedisHistoryCatalog(client, "relay:0", self.history, channels_max=100, clock=reactor)
        self.missed = MissedChannels(core.hub, catalog, lambda: self.subscriber)
        self.subscriber = RedisHistorySubscriber(
            self.history, lambda *_: None, list, reactor, lambda: self.now_ms, subscribers=self.missed
        )
        await self.reconnect()

    async def reconnect(self):
        self.now_ms += 1
        self.subscriber.set_subscribed(False)
        self.subscriber.set_subscribed(True)
        await self.until(lambda: self.subscriber.is_live)
        await self.missed._search()
        self.core.clock.advance(0)

    async def publish(self, is_received):
        self.now_ms += 1
        stored = Deferred()
        self.history.append([HistoryAppend(REALM, "kept.a", FRAME, self.now_ms, RETENTION)], stored.callback)
        (append,) = await stored
        if is_received:
            publication = Publication(append.offset, append.at_ms, 0, append.frame)
            self.subscriber.publication_received(REALM, "kept.a", append.epoch, publication)

    async def purge(self):
        purged = Deferred()
        self.history.purge(REALM, "kept.a", purged.callback)
        self.assertIsNone(await purged)

    async def test_loss_in_a_known_channel_is_reported_once(self):
        await self.follow("kept.a")
        await self.publish(is_received=True)
        await self.publish(is_received=False)
        await self.purge()
        await self.reconnect()
        await self.reconnect()
        self.core.pass_time(1)
        self.assertEqual(count_notices(self.ann), 1)

    async def test_later_publication_does_not_hide_the_loss(self):
        await self.follow("kept.a")
        await self.publish(is_received=True)
        await self.publish(is_received=False)
        await self.purge()
        await self.publish(is_received=False)
        await self.reconnect()
        self.assertEqual(count_notices(self.ann), 1)

    async def test_loss_in_a_new_channel_is_reported_to_a_pattern(self):
        await self.follow("kept.*")
        await self.publish(is_received=False)
        await self.purge()
        await self.reconnect()
        self.assertEqual(count_notices(self.ann), 1)

    async def test_purge_of_what_was_delivered_is_no_loss(self):
        await self.follow("kept.*")
        await self.publish(is_received=True)
        await self.purge()
        await self.reconnect()
        self.assertEqual(count_notices(self.ann), 0)

    async def delete_as_idle(self):
        self.now_ms += 2 * IDLE_MS
        await self.history.sweep(0)
        self.assertEqual(self.redis.call("KEYS", "*kept.a*"), [])

    async def test_loss_in_a_channel_that_was_deleted_as_idle_is_reported_to_a_pattern(self):
        await self.follow("kept.*")
        await self.publish(is_received=False)
        await self.delete_as_idle()
        await self.reconnect()
        self.assertEqual(count_notices(self.ann), 1)

    async def test_idle_channel_that_was_delivered_is_no_loss(self):
        await self.follow("kept.*")
        await self.publish(is_received=True)
        await self.delete_as_idle()
        await self.reconnect()
        self.assertEqual(count_notices(self.ann), 0)

    def fill_list_of_purges(self):
        self.now_ms += 1
        pairs = [(self.now_ms, f"relay:0:h:{REALM}\0other.{number}") for number in range(4096)]
        self.redis.call("ZADD", "relay:0:purged", *(word for pair in pairs for word in pair))

    async def test_more_purges_than_redis_remembers_are_reported_to_a_pattern(self):
        await self.follow("kept.*")
        await self.publish(is_received=False)
        self.fill_list_of_purges()
        await self.purge()
        await self.reconnect()
        self.assertEqual(count_notices(self.ann), 1)

    async def test_many_purges_long_before_the_outage_are_no_loss(self):
        await self.follow("kept.*")
        self.fill_list_of_purges()
        self.core.pass_time(1)
        self.now_ms += 1000
        await self.missed._search()
        await self.reconnect()
        self.assertEqual(count_notices(self.ann), 0)
