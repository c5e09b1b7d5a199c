"""Tests for the queue store on real Redis and Valkey servers: the store contract, fencing and lost writes."""

import itertools
import os
from types import SimpleNamespace

from twisted.internet import reactor

from relay.config.store import Store
from relay.core.queues.window import OVERHEAD_BYTES
from relay.errors import Full, NotFound, Unavailable
from relay.interfaces.last_runs import LAST_RUN_KEY
from relay.interfaces.records import ACKED, HistoryAppend, Retention
from relay.redis.history import RedisHistory
from relay.redis.history_catalog import RedisHistoryCatalog
from relay.redis.memory import NO_ROOM
from relay.redis.state.queue_partition import FENCED
from relay.redis.state.queues import RedisQueues
from relay.redis.state.realm_quota import RealmQuota
from relay.redis.state.roster import Roster
from relay.test.support.fixtures.redis_acls import ACL, LOGIN
from relay.test.support.models.store_contract_queues import QueueContract


class RedisQueueScenarios(QueueContract):
    """A mixin for ``RedisTestCase``. The attribute ``valkey`` chooses the server."""

    async def setUp(self):
        super().setUp()
        self.redis = self.server("--user", *ACL.split(), "~test:*", "&test:*", valkey=self.valkey)
        self.client = await self.connected(self.redis.address, silent_s=60, **LOGIN)

    def store(self, **settings):
        queues = RedisQueues(self.client, "test", Store(**settings), lambda: self.now_ms, partitions=1)
        return SimpleNamespace(queues=queues, partition=queues.partitions[0], is_new=True)

    async def ask(self, store, method, *arguments):
        if store.is_new:
            store.is_new = False
            await store.partition.acquire()
        return await super().ask(store, method, *arguments)

    def settled(self, store):
        return self.client.drain().addCallback(lambda _: self.client.execute("", "PING"))

    async def trimmed(self, store):
        await store.queues.trim(store.partition)

    async def put_error(self, store):
        (put,) = await self.ask(store, store.queues.put, [self.message()])
        return put.error

    async def test_key_of_an_earlier_release_becomes_the_last_run(self):
        await self.check_key_of_an_earlier_release()

    async def test_import_keeps_the_latest_run_of_a_schedule(self):
        store = self.store()
        now_s = self.now_ms // 1000
        await self.is_run_stored(store, now_s - 9)
        for due_s in (now_s - 1, now_s - 5):
            await store.queues.import_keys("r", "q", [(f"{LAST_RUN_KEY}nightly", 1, due_s)], self.now_ms + 1)
        self.now_ms += 1000
        await self.trimmed(store)
        self.assertEqual([await self.is_run_stored(store, due_s) for due_s in (now_s - 1, now_s)], [False, True])

    async def fill_realm(self):
        """Fill the realm "r" with a job and two publications. Return the store and a function that measures again."""
        store = self.store()
        store.history = self.history(self.client)
        catalog = RedisHistoryCatalog(self.client, "relay:0", store.history, channels_max=10, clock=reactor)
        roster = Roster(self.client, "test", "holder", 1, reactor)
        bytes_max = 3 * OVERHEAD_BYTES
        quota = RealmQuota(self.client, "test", roster, catalog, store.history, store.queues, bytes_max, reactor)

        async def measure():
            await quota.measure_realms()
            await quota.read_full_realms()

        await self.put(store, self.message())
        for _ in range(2):
            self.assertIsNone(await self.append_error(store))
            await measure()
        return store, measure

    async def append_error(self, store, realm="r", **limits):
        append = HistoryAppend(realm, "c", b"x", self.now_ms, Retention(**limits))
        await self.ask(store, store.history.append, [append])
        return append.error

    async def test_queues_and_histories_share_realm_limit(self):
        """Unlike in the other stores, the limit applies only after a measurement."""
        store, _ = await self.fill_realm()
        self.assertIsInstance(await self.put_error(store), Full)
        self.assertIsInstance(await self.append_error(store), Full)
        self.assertIsNone(await self.append_error(store, realm="other"))

    async def test_full_realm_accepts_channel_that_evicts(self):
        store, _ = await self.fill_realm()
        self.assertIsNone(await self.append_error(store, messages_max=2))

    async def assert_accepts_only_smaller_replacement(self, store):
        batch = [self.message(bytes(size), "results", freed_bytes=1000) for size in (1000, 10)]
        await self.ask(store, store.queues.put, batch)
        self.assertEqual([type(put.error) for put in batch], [Full, type(None)])

    async def test_replacement_needs_room_only_for_its_growth(self):
        store, _ = await self.fill_realm()
        await self.assert_accepts_only_smaller_replacement(store)

    async def test_full_redis_accepts_a_smaller_replacement(self):
        await self.put(self.store(), self.message())
        self.redis.call("CONFIG", "SET", "maxmemory", 1)
        await self.assert_accepts_only_smaller_replacement(self.store())

    def read_memory(self):
        self.client.entry.memory.observe(self.redis.info("INFO", "memory"))

    async def flood(self, write):
        """Leave Redis a few megabytes, and write until relay refuses. Return the store and its ``RealmQuota``."""
        used = int(self.redis.info("INFO", "memory")["used_memory"])
        self.redis.call("CONFIG", "SET", "maxmemory", used + (8 << 20))
        self.read_memory()
        store = self.store()
        store.history = RedisHistory(self.client, "test", 1_000_000, lambda: self.now_ms, os.urandom)
        for number in itertools.count():
            error = await write(store, number)
            if error is not None:
                break
            self.read_memory()
        self.assertEqual(str(error), NO_ROOM)

        catalog = RedisHistoryCatalog(self.client, "test", store.history, channels_max=1000, clock=reactor)
        roster = Roster(self.client, "test", "holder", 1, reactor)
        return store, RealmQuota(self.client, "test", roster, catalog, store.history, store.queues, 0, reactor)

    async def publish_large(self, store, channel, realm="r"):
        append = HistoryAppend(realm, channel, bytes(30_000), self.now_ms, Retention())
        await self.ask(store, store.history.append, [append])
        return append.error

    async def enqueue_large(self, store, queue, **fields):
        (put,) = await self.ask(store, store.queues.put, [self.message(bytes(30_000), queue, **fields)])
        return put.error

    async def test_flooded_channel_is_named_and_leaves_room_for_others(self):
        store, quota = await self.flood(lambda store, _: self.publish_large(store, "flood"))
        self.assertIsNone(await self.publish_large(store, "chat"))
        self.assertIsNone(await self.enqueue_large(store, "jobs"))
        await quota.measure_realms()
        await quota.read_full_realms()
        self.assertEqual(quota.largest[0][1:], ("channel", "r", "flood"))

    async def test_flooded_queue_leaves_room_for_others_and_for_the_end_of_a_job(self):
        store, _ = await self.flood(lambda store, _: self.enqueue_large(store, "flood"))
        self.assertIsNone(await self.enqueue_large(store, "jobs"))
        self.assertIsNone(await self.enqueue_large(store, "flood", freed_bytes=100))

    async def test_largest_realm_is_refused_first_once_it_is_measured(self):
        store, quota = await self.flood(lambda store, number: self.publish_large(store, f"small.{number}"))
        await quota.measure_realms()
        await quota.read_full_realms()
        for number in itertools.count():
            await self.ask(store, store.history.purge, "r", f"small.{number}")
            self.read_memory()
            if await self.publish_large(store, "chat", realm="other") is None:
                break
        await self.ask(store, store.history.purge, "other", "chat")
        self.read_memory()
        self.assertIsInstance(await self.publish_large(store, "chat"), Full)

    async def test_acknowledgement_frees_full_realm(self):
        store, measure = await self.fill_realm()
        await self.settle(store, 1, ACKED)
        await measure()
        self.assertIsNone(await self.put_error(store))

    async def test_damaged_job_is_skipped(self):
        store = self.store()
        job = self.message()
        await self.put(store, job, self.message())
        (key,) = self.redis.call("KEYS", "*waiting-messages:*")
        self.redis.call("HSET", key, job.number, "damaged")
        items = await self.ask(store, store.queues.load, job.realm, job.queue, 0, 1, False)
        self.assertEqual([item.number for item in items], [job.number + 1])

    async def test_damaged_status_fails_no_other_settlement(self):
        store = self.store()
        await self.put(store, self.message(), self.message())
        (key,) = self.redis.call("KEYS", "*waiting-messages:*")
        self.redis.call("HSET", key, "1s", b"\xc1")
        await self.settle(store, 1, ACKED)
        await self.settle(store, 2, ACKED)
        self.assertEqual(self.redis.call("HEXISTS", key, "2"), 0)

    async def lose_key(self, name):
        """Store two messages, delete a key of their partition, and store a third. Return the store, once repaired."""
        store = self.store()
        await self.put(store, self.message(b"1"), self.message(b"2"))
        self.assertEqual(self.redis.call("DEL", f"test:{{q0}}:{name}"), 1)
        await self.put(store, self.message(b"3"))
        await self.repair(store)
        return store

    async def repair(self, store):
        await self.load(store)
        await self.trimmed(store)
        self.assertEqual(store.queues.repaired_count, 1)
        await store.partition.acquire()

    async def test_queue_continues_without_its_lost_messages(self):
        store = await self.lose_key("waiting-messages:r\0q")
        self.assertEqual(await self.numbers(store), [3])
        await self.settle(store, 3, ACKED)
        self.assertEqual(await self.states(store), {})

    async def test_lost_index_is_rebuilt(self):
        store = await self.lose_key("waiting:r\0q")
        self.assertEqual(await self.numbers(store), [1, 2, 3])

    async def test_lost_summary_does_not_let_new_messages_overwrite_old_ones(self):
        store = await self.lose_key("queues")
        self.assertEqual([item.frame for item in await self.load(store)], [b"1", b"2", b"3"])

    async def test_missing_body_costs_one_message(self):
        store = self.store()
        await self.put(store, self.message(), self.message())
        self.redis.call("HDEL", "test:{q0}:waiting-messages:r\0q", 1)
        await self.repair(store)
        self.assertEqual(await self.numbers(store), [2])

    async def count_queues_after(self, store, elapsed_ms):
        self.now_ms += elapsed_ms
        await self.trimmed(store)
        return self.redis.call("HLEN", "test:{q0}:queues")

    async def test_idle_queue_is_deleted_without_reusing_its_numbers(self):
        store = self.store(channel_idle_s=10)
        await self.put(store, self.message())
        await self.settle(store, 1, ACKED)
        self.assertEqual(await self.count_queues_after(store, 9000), 1)
        self.assertEqual(await self.count_queues_after(store, 1000), 0)
        self.assertEqual(await self.put(store, self.message()), [2])

    async def test_idle_time_of_an_earlier_versions_queue_starts_when_it_is_found(self):
        store = self.store(channel_idle_s=10)
        await self.put(store, self.message())
        await self.settle(store, 1, ACKED)
        self.redis.call("ZADD", "test:{q0}:idle", 0, "r\0q")
        self.assertEqual(await self.count_queues_after(store, 60_000), 1)
        self.assertEqual(await self.count_queues_after(store, 10_000), 0)

    async def test_ownership_is_confirmed_only_to_the_current_owner(self):
        former = self.store()
        current = self.store()
        await former.partition.acquire()
        await current.partition.acquire()
        await current.partition.confirm_ownership()
        with self.assertRaises(Unavailable):
            await former.partition.confirm_ownership()

    async def test_former_owner_is_told_that_it_is_fenced(self):
        former = self.store()
        await former.partition.acquire()
        await self.store().partition.acquire()
        with self.assertRaises(Unavailable) as caught:
            await self.trimmed(former)
        self.assertTrue(str(caught.exception).startswith(FENCED), caught.exception)

    async def test_former_owner_cannot_write(self):
        former = self.store()
        current = self.store()
        await self.put(former, self.message())
        await self.put(current, self.message())

        error = (await self.settle(former, 1, ACKED)).error
        self.assertEqual((type(error), error.outcome), (Unavailable, "not_done"))
        self.assertFalse(former.partition.is_owned)
        self.assertEqual(await self.numbers(current), [1, 2])

    async def test_number_of_a_lost_message_is_not_reused(self):
        """Otherwise its consumer's acknowledgement would delete the new message."""
        store = self.store()
        await self.put(store, self.message(b"kept"))
        self.redis.call("SAVE")
        (lost,) = await self.put(store, self.message(b"lost"))
        await self.crash(self.redis, self.client)
        self.assertIsInstance(await self.put_error(store), Unavailable)

        successor = self.store()
        await self.put(successor, self.message(b"new"))
        self.assertIsInstance((await self.settle(successor, lost, ACKED)).error, NotFound)
        items = await self.load(successor)
        self.assertEqual([item.frame for item in items], [b"kept", b"new"])
        self.assertIsNone((await self.settle(successor, items[1].number, ACKED)).error)

    async def test_idle_owner_notices_that_redis_was_erased(self):
        store = self.store()
        await self.put(store, self.message())
        self.redis.call("FLUSHALL")
        with self.assertRaises(Unavailable):
            await self.trimmed(store)
        self.assertEqual(await store.partition.acquire(), [])
        self.assertGreater(await self.put(store, self.message()), [1])

    async def test_full_redis_can_be_drained(self):
        await self.put(self.store(), self.message())
        self.redis.call("CONFIG", "SET", "maxmemory", 1)

        store = self.store()
        error = await self.put_error(store)
        self.assertEqual((type(error), error.temporary), (Full, True))
        self.assertEqual(await self.numbers(store), [1])
        self.assertIsNone((await self.settle(store, 1, ACKED)).error)
        self.assertEqual(await self.numbers(store), [])

    async def test_large_batches_and_pages_keep_their_order(self):
        store = self.store()
        expected = list(range(1, 1201))
        self.assertEqual(await self.put(store, *[self.message() for _ in expected]), expected)
        self.assertEqual(await self.numbers(store, limit=2000), expected)
