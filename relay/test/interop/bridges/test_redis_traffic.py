"""Counts what a node with ``store.kind: redis`` sends to a real Redis, and tests what it still notices while idle."""

import asyncio
import time

from twisted.internet import reactor
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.config import LastValues
from relay.config.store import Store
from relay.errors import Unavailable
from relay.interfaces.records import LastValue, QueuePut
from relay.redis.state.idle_schedule import IdleSchedule
from relay.redis.state.last_values import RedisLastValues
from relay.redis.state.queues import EXPIRED_GRACE_MS, RedisQueues
from relay.redis.state.roster import Roster
from relay.test.support.fixtures.redis import RedisTestCase
from relay.test.support.servers.redis_process import sharing

CONFIG = {"store": {"kind": "redis"}, "channels": [{"pattern": "kept", "history": {"kind": "durable"}}]}
PUBLICATIONS = 100
WINDOW_S = 3
WINDOWS_MAX = 10
INTERVAL_S = 1000


def read_traffic(redis):
    """Return the number of commands, including those in scripts, and of bytes that Redis has received."""
    statistics = redis.info("INFO", "stats")
    return int(statistics["total_commands_processed"]), int(statistics["total_net_input_bytes"])


class TrafficTests(SynchronousTestCase):
    def setUp(self):
        self.redis, (self.node,) = self.enterContext(sharing(1, CONFIG))

    def request(self, action):
        async def connect_and_act():
            async with await connect(self.node.tcp, user="ann") as client:
                return await action(client)

        return asyncio.run(asyncio.wait_for(connect_and_act(), 60))

    def test_publication_takes_at_most_a_kilobyte(self):
        async def publish(client):
            await client.publish("kept", "first")
            _, before = read_traffic(self.redis)
            for _ in range(PUBLICATIONS):
                await client.publish("kept", "x" * 100)
            return read_traffic(self.redis)[1] - before

        # Polls that happen to run meanwhile can only add to a round.
        self.assertLessEqual(min(self.request(publish) for _ in range(5)), 1000 * PUBLICATIONS)

    def test_idle_node_sends_at_most_40_commands_and_5_kilobytes_a_second(self):
        self.request(lambda client: client.enqueue("jobs", "waiting", ttl_ms=3_600_000))
        self.request(lambda client: client.publish("kept", "value", flags=["retained"], ttl_ms=3_600_000))

        rates = []
        for _ in range(WINDOWS_MAX):  # The node polls until the roster has settled.
            started_s, before = time.monotonic(), read_traffic(self.redis)
            time.sleep(WINDOW_S)
            after, elapsed_s = read_traffic(self.redis), time.monotonic() - started_s
            commands, size = ((end - start) / elapsed_s for start, end in zip(before, after, strict=True))
            rates.append((commands, size))
            if commands <= 40 and size <= 5000:
                return
        self.fail(f"commands and bytes per second: {rates}")


class IdleScheduleTests(RedisTestCase):
    async def setUp(self):
        self.redis = self.server()
        self.client = await self.connected(self.redis.address, silent_s=60)
        self.clock = Clock()
        self.roster = await self.join(1)
        self.schedule = IdleSchedule(self.roster, lambda: self.client.replication_id(""), self.clock, INTERVAL_S)
        self.clock.advance(30)
        await self.roster.refresh()
        self.clock.advance(30)
        await self.is_checked()

    async def join(self, node):
        roster = Roster(self.client, "relay:0", f"holder{node}", node, self.clock if node == 1 else reactor)
        await roster.refresh()
        return roster

    async def is_checked(self, has_work=False):
        checks = []

        async def check():
            checks.append(True)

        await self.schedule.run_if_due(check, has_work=has_work)
        return bool(checks)

    async def test_idle_keys_are_checked_once_per_interval(self):
        self.clock.advance(INTERVAL_S - 1)
        self.assertFalse(await self.is_checked())
        self.clock.advance(1)
        self.assertEqual([await self.is_checked() for _ in range(2)], [True, False])

    async def test_keys_with_work_are_checked(self):
        self.assertTrue(await self.is_checked(has_work=True))

    async def test_keys_are_checked_until_the_roster_has_settled(self):
        await self.join(2)
        await self.roster.refresh()
        self.clock.advance(59)
        self.assertEqual([await self.is_checked() for _ in range(2)], [True, True])
        self.clock.advance(1)
        self.assertEqual([await self.is_checked() for _ in range(2)], [True, False])

    async def test_keys_are_checked_on_a_new_primary(self):
        await self.crash(self.redis, self.client)
        self.assertEqual([await self.is_checked() for _ in range(2)], [True, False])

    async def test_failed_check_is_repeated(self):
        async def fail():
            raise Unavailable("down")

        with self.assertRaises(Unavailable):
            await self.schedule.run_if_due(fail, has_work=True)
        self.assertTrue(await self.is_checked())


class DueTimeTests(RedisTestCase):
    async def setUp(self):
        client = await self.connected(self.server().address)
        self.now_ms = 1_000_000
        self.values = RedisLastValues(client, "relay:0", LastValues, lambda: self.now_ms)
        self.queues = RedisQueues(client, "relay:0", Store(), lambda: self.now_ms, partitions=1)
        (self.partition,) = self.queues.partitions
        await self.partition.acquire()

    def put(self, **fields):
        self.queues.put([QueuePut("r", "q", b"x", self.now_ms, **fields)], list)

    def write_value(self):
        return self.values.write([LastValue("r", "c", b"x", self.now_ms, expires_ms=self.now_ms + 500)])

    def assert_due_after(self, delay_ms, is_due):
        self.now_ms += delay_ms - 1
        self.assertFalse(is_due())
        self.now_ms += 1
        self.assertTrue(is_due())

    async def test_partition_is_due_when_a_job_may_be_deleted(self):
        self.put(expires_ms=self.now_ms + 500)
        await self.queues.trim(self.partition)
        self.assert_due_after(500 + EXPIRED_GRACE_MS, lambda: self.queues.is_trim_due(self.partition))

    async def test_partition_is_due_when_an_idempotency_key_expires(self):
        self.put(key="k", key_until_ms=self.now_ms + 500)
        await self.queues.trim(self.partition)
        self.assert_due_after(500, lambda: self.queues.is_trim_due(self.partition))

    async def test_partition_is_due_after_a_write_during_the_check(self):
        trimming = Deferred.fromCoroutine(self.queues.trim(self.partition))
        self.put()
        await trimming
        self.assertTrue(self.queues.is_trim_due(self.partition))

    async def test_last_values_are_due_when_one_expires(self):
        await self.write_value()
        await self.values.sweep()
        self.assert_due_after(500, self.values.is_sweep_due)

    async def test_last_values_are_due_after_a_write_during_the_sweep(self):
        await gatherResults([Deferred.fromCoroutine(step) for step in (self.values.sweep(), self.write_value())])
        self.assertTrue(self.values.is_sweep_due())
