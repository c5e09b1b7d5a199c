"""Tests for publications that wait for a real replica. The tests hand the broadcasts to the subscriber themselves."""

import gc
from types import SimpleNamespace

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from relay.core.fan_out import FanOutQueue
from relay.redis import history_confirmer
from relay.redis.history_confirmer import HistoryConfirmer
from relay.redis.history_subscriber import RedisHistorySubscriber
from relay.test.support.fixtures.redis import RedisTestCase, now_ms


class ConfirmerTests(RedisTestCase):
    """Only the channel "a" has a stored session."""

    async def setUp(self):
        self.primary = self.server()
        self.replica = self.server()
        self.replica.follow(self.primary)
        self.store = self.history(await self.connected(self.primary.address, wait_replicas=1, silent_s=2))
        self.writer = self.history(await self.connected(self.primary.address, wait_replicas=0))
        await self.stored(self.store, "ready")

        self.delivered = []
        self.clock = Clock()
        self.fan_out = FanOutQueue(self.clock, SimpleNamespace(delivered=0), (), None)
        self.confirmer = HistoryConfirmer(
            self.store, lambda: self.subscriber, self.fan_out, self.deliver, lambda key: key == ("r", "a"), self.clock
        )
        self.subscriber = RedisHistorySubscriber(
            self.store, self.queue, list, reactor, now_ms, confirmer=self.confirmer
        )
        self.subscriber.set_subscribed(True)

    def deliver(self, realm, channel, epoch, publication):
        self.delivered.append(publication.frame)

    def queue(self, *arguments):
        self.fan_out.run(lambda: self.deliver(*arguments))

    async def broadcast(self, frame, channel="a"):
        await self.stored(self.writer, channel, frame)
        page = await self.read(self.writer, channel)
        self.subscriber.publication_received("r", channel, page.epoch, page.publications[-1])

    async def confirm(self):
        self.clock.advance(0)
        await self.confirmer.drain()
        self.clock.advance(0)

    async def settle(self):
        await self.confirm()
        await self.until(lambda: self.subscriber.is_live)
        self.clock.advance(0)

    async def test_channel_without_a_stored_session_does_not_wait(self):
        await self.broadcast(b"1", "b")
        self.assertEqual(self.delivered, [b"1"])

    async def test_cancelled_wait_logs_no_error(self):
        await self.broadcast(b"1")
        drained = self.confirmer.drain()
        drained.cancel()
        self.failureResultOf(drained)
        del drained
        await self.settle()
        gc.collect()
        self.assertEqual(self.flushLoggedErrors(), [])

    async def test_other_messages_do_not_overtake(self):
        await self.broadcast(b"1")
        await self.broadcast(b"2", "b")
        await self.broadcast(b"3")
        await self.settle()
        self.assertEqual(self.delivered, [b"1", b"2", b"3"])

    async def test_publication_is_delivered_when_the_replica_returns(self):
        await self.stored(self.writer, "a", b"before the subscription")
        self.replica.call("REPLICAOF", "NO", "ONE")
        await self.broadcast(b"1")
        await self.confirm()
        self.assertEqual(self.delivered, [])

        self.replica.follow(self.primary)
        await self.settle()
        self.assertEqual(self.delivered, [b"1"])

    async def test_new_primary_does_not_confirm_a_lost_publication(self):
        self.replica.call("REPLICAOF", "NO", "ONE")
        await self.broadcast(b"lost")
        self.primary.follow(self.replica)
        self.primary.call("REPLICAOF", "NO", "ONE")
        self.replica.follow(self.primary)
        await self.stored(self.store, "a", b"resent")
        await self.settle()
        self.assertEqual(self.delivered, [b"resent"])

    async def test_unconfirmed_page_is_refused(self):
        self.replica.call("REPLICAOF", "NO", "ONE")
        await self.stored(self.writer, "a")
        result = Deferred()
        self.confirmer.confirm_page(("r", "a"), result.callback, await self.read(self.writer, "a"))
        self.assertIn("redis.wait_replicas", str((await result).error))

    async def test_overflow_is_fetched_from_the_history(self):
        self.patch(history_confirmer, "HELD_BYTES_MAX", 1)
        for frame in (b"1", b"2", b"3"):
            await self.broadcast(frame)
        self.assertEqual(self.subscriber.backlog, 1)
        await self.settle()
        self.assertEqual(self.delivered, [b"1", b"2", b"3"])
