"""Tests for the scripts and subscriptions that select the entries of a session journal, on a real Redis."""

import weakref
from itertools import product

from twisted.internet import reactor
from twisted.internet.defer import Deferred

from relay.core.journal.entries import JOURNAL_REALM, decode_entry, journal_channel
from relay.interfaces.records import HistoryAppend, Retention
from relay.redis.history_feed import HistoryFeed
from relay.redis.history_subscriber import RedisHistorySubscriber
from relay.redis.state import journal_feed
from relay.test.support.fixtures.redis import RedisTestCase, now_ms
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.message import Message
from relay.wire.names import matches

NAMES = ["a", *(".".join(segments) for length in (2, 3) for segments in product(("a", "{é}", ""), repeat=length))]
PATTERNS = ["a", "a.", "*", "**", "a.*", "a.**", "*.a", "*.*.a", "*.{é}.**", "a.*.{é}", ".*.a", "*.a.*"]


class IdleReceiver:
    def entry_stored(self, epoch, entry):
        pass

    def feed_interrupted(self):
        pass


class JournalFeedTests(RedisTestCase):
    async def setUp(self):
        self.redis = self.server()
        self.store = self.history(await self.connected(self.redis.address, silent_s=60))
        self.received = []
        self.is_interrupted = False
        self.feed = await self.open_feed(self.redis)

    async def open_feed(self, server, receiver=None):
        """Return a feed whose subscriptions are on ``server``."""
        client = await self.connected(server.address, silent_s=60)
        subscriber = RedisHistorySubscriber(self.store, self.fail, lambda published: (), reactor, now_ms)
        history_feed = HistoryFeed(client, self.store, subscriber, reactor)
        connection = client.connect(
            "",
            up=lambda protocol: history_feed.shards.share_connection(connection),
            down=lambda: history_feed.shards.share_connection(None),
            message=lambda topic, content: None,
        )
        connection.start()
        self.addCleanup(connection.stop)
        await self.until(lambda: connection.protocol is not None)
        return journal_feed.RedisJournalFeed(self.store, history_feed, "r", receiver or self)

    def entry_stored(self, epoch, entry):
        self.received.append(decode_entry(entry).name)

    def feed_interrupted(self):
        self.is_interrupted = True

    def append(self, *names, messages_max=0):
        frames = [encode_frame(Message(kinds.EVENT, name)) for name in names]
        retention = Retention(messages_max=messages_max)
        batch = [HistoryAppend(JOURNAL_REALM, journal_channel("r"), frame, now_ms(), retention) for frame in frames]
        stored = Deferred()
        self.store.append(batch, stored.callback)
        return stored

    async def test_only_matching_entries_are_sent(self):
        for pattern in PATTERNS:
            self.received.clear()
            self.feed.follow(pattern)
            await self.feed.find_end()
            await self.append(*NAMES)
            await self.feed.find_end()
            self.assertEqual(self.received, [name for name in NAMES if matches(pattern, name)], pattern)
            self.feed.unfollow(pattern)

    async def test_pattern_outlives_another_with_the_same_beginning(self):
        self.feed.follow("*.a")
        self.feed.follow("*.b")
        self.feed.unfollow("*.a")
        await self.feed.find_end()
        await self.append("x.a", "x.b")
        await self.feed.find_end()
        self.assertEqual(self.received, ["x.b"])

    async def test_feed_does_not_keep_the_receiver_that_owns_it(self):
        receiver = IdleReceiver()
        receiver_ref = weakref.ref(receiver)
        feed = await self.open_feed(self.redis, receiver)
        feed.close()
        del receiver
        await self.append("a")
        self.assertIsNone(receiver_ref())
        feed.subscription_changed(b"late", is_subscribed=False)

    async def test_search_finds_only_matching_entries(self):
        await self.append(*NAMES)
        for pattern in PATTERNS:
            page = await self.feed.search([pattern], after=0, last_offset=len(NAMES))
            names = [decode_entry(entry).name for entry in page.entries]
            self.assertEqual(names, [name for name in NAMES if matches(pattern, name)], pattern)

    async def test_search_stops_after_a_page(self):
        self.patch(journal_feed, "PAGE_BYTES", 1)
        await self.append("a", "b", "a")
        page = await self.feed.search(["a"], after=1, last_offset=3)
        self.assertEqual((page.entries, page.end.offset), ([], 2))

    async def test_search_does_not_skip_trimmed_entries(self):
        await self.append("a", "a", "a", messages_max=2)
        self.assertIsNone(await self.feed.search(["a"], after=0, last_offset=3))
        self.assertIsNotNone(await self.feed.search(["a"], after=1, last_offset=3))

    async def test_end_counts_the_bytes_of_trimmed_entries(self):
        batch = await self.append("a", "b", "c", messages_max=1)
        end = await self.feed.find_end()
        self.assertEqual(end.position, (batch[-1].epoch, 3, batch[-1].at_ms))
        self.assertEqual(end.written_bytes, sum(len(append.frame) for append in batch))

    async def test_lost_connection_interrupts_the_feed(self):
        await self.feed.find_end()
        self.redis.call("CLIENT", "KILL", "TYPE", "pubsub")
        self.assertIsNone(await self.feed.find_end())
        self.assertTrue(self.is_interrupted)

    async def test_subscriptions_on_a_former_primary_do_not_count(self):
        feed = await self.open_feed(self.server())
        self.assertIsNone(await feed.find_end())
