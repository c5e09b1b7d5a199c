"""Runs the store contract tests for histories and last-seen times against a real Redis."""

from __future__ import annotations

import os
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from relay.config.store import Store
from relay.interfaces.records import HistoryAppend, HistoryQuery, Retention
from relay.redis import history_catalog
from relay.redis.connection import NotSent
from relay.redis.history import RedisHistory
from relay.redis.presence import RedisPresence
from relay.store.memory.store import MemoryStore
from relay.test.support.fixtures.redis import RedisTestCase
from relay.test.support.fixtures.redis_acls import ACL, LOGIN
from relay.test.support.models.store_contract import LogContract, OrderContract
from relay.test.support.models.store_contract_queues import PresenceContract
from relay.test.support.polling import until_twisted
from relay.test.support.servers.redis_cluster import RedisClusterProcesses

TEST_RIGHTS = ("~test:*", "&test:*", "+flushall", "+expire", "+ttl")


class Shared:
    """The store object that the contract tests expect."""

    def __init__(self, history: RedisHistory, presence: RedisPresence) -> None:
        self.history = history
        self.presence = presence


class RedisTests(LogContract, OrderContract, PresenceContract, RedisTestCase):
    async def setUp(self) -> None:
        """Connect in advance, so that ``store`` need not wait."""
        super().setUp()
        self.client = await self.connected(self.server("--user", *ACL.split(), *TEST_RIGHTS).address, **LOGIN)
        self.connection = self.client.entry

    def store(self, channel_idle_s: float = 1000.0, users_max: int = 1000, **settings: Any) -> Shared:
        history = RedisHistory(self.client, "test", int(channel_idle_s * 1000), lambda: self.now_ms, os.urandom)
        return Shared(history, RedisPresence(self.client, "test", users_max, None))

    async def store_and_rejected_publication(self):
        store = self.store()
        store.history.full_realms = frozenset({"r"})
        return store, self.publication()

    async def test_presence_without_redis(self) -> None:
        """The node's own store also records last-seen times."""
        own = MemoryStore(Store(), lambda: self.now_ms, os.urandom).presence
        presence = RedisPresence(self.client, "test", 9, own)
        presence.seen([("r", "u", 5)])
        await self.connection.execute("FLUSHALL")
        times: list[Any] = []
        presence.last_seen("r", "u", times.append)
        await self.connection.execute("PING")
        self.connection.abort()
        presence.last_seen("r", "u", times.append)
        await until_twisted(reactor, lambda: len(times) >= 2)
        self.assertEqual(times, [5, 5])

    async def count_stored_after_each(self, store, count, frame):
        lengths = []
        for _ in range(count):
            append = HistoryAppend("r", "c", frame, self.now_ms, Retention(messages_max=8))
            await self.ask(store, store.history.append, [append])
            lengths.append(await self.connection.execute("XLEN", "test:h:r\0c\0s"))
        return lengths

    async def test_small_publications_are_trimmed_together_but_never_read(self):
        store = self.store()
        self.assertEqual((await self.count_stored_after_each(store, 13, b"x"))[7:], [8, 9, 10, 8, 9, 10])
        page = await self.ask(store, store.history.read, HistoryQuery("r", "c", limit=20))
        self.assertEqual([row.offset for row in page.publications], list(range(6, 14)))

    async def test_large_publications_are_trimmed_at_once(self):
        self.assertEqual(max(await self.count_stored_after_each(self.store(), 10, b"x" * 20_000)), 8)

    async def test_runs_get_consecutive_offsets_and_are_trimmed(self):
        store = self.store()
        frames = [b"%03d" % number for number in range(1, 301)]
        retention = Retention(bytes_max=6)
        runs = [
            HistoryAppend("r", "c", first, self.now_ms, retention, more=more)
            for first, *more in (frames[:200], frames[200:])
        ]
        await self.ask(store, store.history.append, runs)

        self.assertEqual([run.offset for run in runs], [1, 201])
        page = await self.ask(store, store.history.read, HistoryQuery("r", "c", limit=10))
        self.assertEqual([(row.offset, row.frame) for row in page.publications], [(299, b"299"), (300, b"300")])

    async def test_damaged_channel_does_not_damage_others_in_its_batch(self):
        store = self.store()
        await self.connection.execute("SET", "test:h:r\0damaged", "not a hash")
        batch = [self.publication(), self.publication(channel="damaged")]
        await self.ask(store, store.history.append, batch)
        self.assertIsNone(batch[0].error)
        self.assertIn("WRONGTYPE", str(batch[1].error))
        self.assertEqual(await self.append(store, self.publication()), [2])

    async def test_argument_with_a_lone_surrogate_is_not_sent(self):
        with self.assertRaises(NotSent):
            await self.connection.execute("GET", "\ud800")

    def settled(self, store: Shared) -> Any:
        """Wait for all earlier commands. A read follows the appends that are waiting, and Redis answers in order."""
        return self.read(store.history, "unused").addCallback(lambda _: self.connection.execute("PING"))

    async def trimmed(self, store: Shared) -> None:
        """Do nothing, because reads trim the history."""


class CatalogTests(RedisTestCase):
    channels = frozenset(f"room.{number}" for number in range(20))

    async def create_channels(self, server):
        client = await self.connected(server.address)
        self.clock = Clock()
        self.store = self.history(client)
        self.catalog = history_catalog.RedisHistoryCatalog(
            client, "relay:0", self.store, channels_max=100, clock=self.clock
        )
        for channel in self.channels:
            await self.stored(self.store, channel)

    async def list_names(self, realm="r"):
        page = Deferred()
        self.catalog.names(realm, "", page.callback)
        names, _ = await page
        return set(names)

    async def test_channels_of_all_shards_are_listed_and_counted(self):
        cluster = RedisClusterProcesses(shards=2, replicas=False)
        self.addCleanup(cluster.close)
        await self.create_channels(cluster.start().primaries[0])
        self.assertEqual(await self.list_names(), self.channels)
        self.assertEqual(await self.list_names("other"), set())

        counts = Deferred()
        self.catalog.counts("r", [*self.channels, "unused"], counts.callback)
        self.assertEqual(await counts, dict.fromkeys(self.channels, 1))

    async def test_cluster_rejects_a_publication_that_depends_on_another(self):
        cluster = RedisClusterProcesses(shards=1, replicas=False)
        self.addCleanup(cluster.close)
        await self.create_channels(cluster.start().primaries[0])
        self.assertFalse(self.store.keeps_order)

        batch = [HistoryAppend("r", "c", b"x", 1, Retention(), _follows=follows) for follows in (False, True)]
        stored = Deferred()
        self.store.append(batch, stored.callback)
        self.assertEqual([append.offset for append in await stored], [1, 0])
        self.assertTrue(batch[1].error.temporary)

    async def test_long_scan_is_reused_for_a_while(self):
        self.patch(history_catalog, "KEYS_PER_STEP", 2)
        await self.create_channels(self.server())
        await self.list_names()
        await self.stored(self.store, "new")
        self.assertEqual(await self.list_names(), self.channels)
        self.clock.advance(10)
        self.assertIn("new", await self.list_names())

    async def test_acl_without_scan_lists_nothing(self):
        server = self.server()
        server.call("ACL", "SETUSER", "default", "-scan")
        await self.create_channels(server)
        self.assertEqual(await self.list_names(), set())
        self.assertIn("+scan", self.catalog.omission)

    async def test_scan_that_stops_at_the_limit_says_so(self):
        self.patch(history_catalog, "KEYS_PER_STEP", 2)
        await self.create_channels(self.server())
        self.catalog._channels_max = 3
        await self.list_names()
        self.assertIn("store.channels_max", self.catalog.omission)
