"""Tests on a real Redis for its clock, the sweeper, the bounds on scripts, and restrictive ACLs."""

import base64
import json
import os
from functools import partial
from types import SimpleNamespace

from twisted.internet import reactor
from twisted.logger import capturedLogs, formatEvent

from relay.config import LastValues
from relay.interfaces.records import Retention
from relay.redis.clock import RedisClock
from relay.redis.history import RedisHistory
from relay.redis.history_catalog import RedisHistoryCatalog
from relay.redis.history_expiry import GROUPS, HistoryExpiry
from relay.redis.history_layout import find_layout_conflict
from relay.redis.shard_subscriber import ShardSubscriber
from relay.redis.state.last_values import RedisLastValues
from relay.redis.state.retaining_history import RetainingHistory
from relay.redis.sweeper import Sweeper
from relay.test.support.fixtures.redis import RedisTestCase
from relay.test.support.fixtures.redis_acls import ACL, LOGIN
from relay.test.support.models.store_contract import Contract
from relay.test.support.paths import DATA
from relay.test.support.servers.redis_cluster import RedisClusterProcesses
from relay.test.support.servers.redis_process import RedisProcess
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.message import Message

WITHOUT_INFO = "relay on >PASSWORD ~* &* +@all -@dangerous"
HOUR_S = 3600
IDLE_MS = 10**9
MINUTE_MS = 60_000
MINUTE = Retention(age_ms_max=MINUTE_MS)
CHANNEL_KEY = "relay:0:h:r\0c"
STREAM_KEY = f"{CHANNEL_KEY}\0s"


def frame_with(body):
    return encode_frame(Message(kinds.EVENT, "c", body, fields={kinds.PRIORITY: 1}))


class ClockTests(RedisTestCase):
    async def follow_redis(self, acl):
        """Return the clock of a Redis that is an hour behind."""
        self.redis = RedisProcess("--user", *acl.split())
        self.addCleanup(self.redis.close)
        self.redis.shift_clock(-HOUR_S)
        self.client = self.connecting(self.redis.start().address, **LOGIN)
        clock = RedisClock()
        clock.follow(self.client)
        self.assertFalse(clock.is_trusted())
        await self.until(clock.is_trusted)
        return clock

    async def test_time_is_known_without_the_right_to_call_time(self):
        clock = await self.follow_redis(f"{ACL} -time")
        self.assertEqual(round(clock.skew_s / HOUR_S), 1)

    async def test_time_is_known_without_the_right_to_call_info(self):
        clock = await self.follow_redis(WITHOUT_INFO)
        self.assertEqual(round(clock.skew_s / HOUR_S), 1)

    async def test_system_clock_is_used_without_either_right(self):
        clock = await self.follow_redis(f"{WITHOUT_INFO} -time")
        self.assertEqual(round(clock.skew_s / HOUR_S), 0)

    async def test_time_survives_an_outage(self):
        clock = await self.follow_redis(ACL)
        self.redis.kill()
        await clock.refresh()
        self.assertEqual(round(clock.skew_s / HOUR_S), 1)


class HistoryCase(Contract, RedisTestCase):
    async def open(self, acl=ACL, server=None):
        self.redis = server or self.server("--user", *acl.split())
        client = self.client = await self.connected(self.redis.address, **LOGIN)
        history = RedisHistory(client, "relay:0", IDLE_MS, lambda: self.now_ms, os.urandom)
        catalog = RedisHistoryCatalog(client, "relay:0", history, channels_max=100, clock=reactor)
        self.sweeper = Sweeper(reactor)
        self.expiry = HistoryExpiry(client, history, catalog, self.sweeper, lambda tag: True, reactor)
        return SimpleNamespace(history=history, catalog=catalog)

    def settled(self, store):
        return None

    async def fill(self, store, count, **fields):
        await self.append(store, self.publication(more=[b"x"] * (count - 1), **fields))

    async def sweep_after(self, elapsed_ms):
        self.now_ms += elapsed_ms
        await self.expiry.sweep_due_channels()

    def stored_count(self):
        return self.redis.call("XLEN", STREAM_KEY)


class SweepTests(HistoryCase):
    async def test_each_publication_is_deleted_when_it_expires(self):
        store = await self.open()
        for _ in range(2):
            await self.fill(store, 1, retention=MINUTE)
            await self.sweep_after(MINUTE_MS // 2)
        self.assertEqual(self.stored_count(), 2)
        await self.sweep_after(1)
        self.assertEqual(self.stored_count(), 1)
        await self.sweep_after(MINUTE_MS)
        self.assertEqual(self.redis.call("EXISTS", STREAM_KEY), 0)

    async def test_swept_channel_keeps_its_position(self):
        store = await self.open()
        await self.fill(store, 2, retention=MINUTE)
        before = await self.page(store)
        await self.sweep_after(2 * MINUTE_MS)
        await self.fill(store, 1, retention=MINUTE)
        after = await self.page(store)
        self.assertEqual((after.epoch, after.first, after.last), (before.epoch, 3, 3))

    async def test_swept_channel_is_still_found_by_a_node_that_missed_it(self):
        store = await self.open()
        await self.fill(store, 1, retention=MINUTE)
        await self.sweep_after(2 * MINUTE_MS)
        self.assertEqual([key async for key in store.catalog.find_active(lambda key: 0)], [("r", "c")])

    async def test_last_value_and_then_the_idle_channel_are_deleted(self):
        store = await self.open()
        await self.fill(store, 1, retained=True, expires_ms=self.now_ms + 5)
        await self.sweep_after(5)
        self.assertEqual(self.redis.call("HMGET", CHANNEL_KEY, "l", "rf"), [b"1", None])
        await self.sweep_after(IDLE_MS)
        self.assertEqual(self.redis.call("EXISTS", CHANNEL_KEY, "relay:0:due"), 0)

    async def test_full_redis_is_swept(self):
        await self.fill(await self.open(), 1, retention=MINUTE)
        self.redis.call("CONFIG", "SET", "maxmemory", 1)
        await self.sweep_after(2 * MINUTE_MS)
        self.assertEqual(self.stored_count(), 0)

    async def test_backlog_is_deleted_in_steps(self):
        await self.fill(await self.open(), 2000, retention=MINUTE)
        await self.sweep_after(2 * MINUTE_MS)
        self.assertGreater(self.stored_count(), 1500)
        self.sweeper.poller.start()
        self.addCleanup(self.sweeper.poller.stop)
        await self.until(lambda: self.stored_count() == 0)

    async def test_histories_of_version_0_4_are_found(self):
        await self.open()
        for key, value in json.loads((DATA / "format4/redis.json").read_text("utf-8"))["keys"].items():
            self.redis.call("RESTORE", key.encode("latin-1"), 0, base64.b64decode(value))
        list_streams = partial(self.redis.call, "KEYS", "*\0s")
        streams = list_streams()
        self.now_ms = int(self.redis.call("HGET", streams[0].removesuffix(b"\0s"), "u"))

        await self.expiry.scan_keys()
        self.assertCountEqual(list_streams(), streams)
        await self.sweep_after(IDLE_MS)
        self.assertEqual(list_streams(), [])

    async def scan_for_warnings(self):
        with capturedLogs() as events:
            await self.expiry.scan_keys()
        return [text for text in map(formatEvent, events) if "another kind of Redis" in text]

    async def test_history_from_another_kind_of_redis_is_reported(self):
        await self.fill(await self.open(), 1, retention=MINUTE)
        self.redis.call("RENAME", CHANNEL_KEY, "relay:0:{7}:h:r\0c")
        (warning,) = await self.scan_for_warnings()
        self.assertIn("relay:0:{7}:h:r", warning)

    async def test_own_history_is_not_reported(self):
        await self.fill(await self.open(), 1, retention=MINUTE)
        self.assertEqual(await self.scan_for_warnings(), [])

    async def test_copy_to_another_kind_of_redis_is_a_conflict(self):
        await self.open()
        self.assertEqual([await find_layout_conflict(self.client, "relay:0") for _ in range(2)], ["", ""])
        self.client.entry.requires_hash_tags = True
        self.assertRegex(await find_layout_conflict(self.client, "relay:0"), "on a single server, .* several shards")

    async def test_all_shards_of_a_cluster_are_swept(self):
        cluster = RedisClusterProcesses("--user", *ACL.split(), shards=2, replicas=False)
        self.addCleanup(cluster.close)
        store = await self.open(server=cluster.start().primaries[0])
        await self.append(store, *[self.publication(channel=f"c{n}", retention=MINUTE) for n in range(20)])
        for server in cluster.primaries:
            server.call("DEL", server.call("KEYS", "*:due")[0])

        await self.expiry.scan_keys()
        self.now_ms += 2 * MINUTE_MS
        for _ in range(GROUPS):
            await self.expiry.sweep_due_channels()
        self.assertEqual([server.call("KEYS", "*\0s") for server in cluster.primaries], [[], []])


class KeyExpiryTests(HistoryCase):
    """Only the sweeper deletes a channel, although relay 0.5 has given its keys an expiry."""

    OLD_KEYS = "relay:0:h:default\0rooms.blue", "relay:0:h:default\0rooms.blue\0s"

    async def open_old_data(self):
        """Restore a channel with a last value. The dump lacks the expiries, which ``expire_keys`` sets."""
        store = await self.open()
        for key, value in json.loads((DATA / "format5/redis.json").read_text("utf-8"))["keys"].items():
            self.redis.call("RESTORE", key.encode("latin-1"), 0, base64.b64decode(value))
        self.now_ms = int(self.redis.call("HGET", self.OLD_KEYS[0], "u"))
        self.expire_keys()
        return store

    def expire_keys(self):
        for key in self.OLD_KEYS:
            self.redis.call("EXPIRE", key, HOUR_S)

    def expiring_keys(self, keys=OLD_KEYS):
        return [key for key in keys if self.redis.call("TTL", key) > 0]

    async def test_publication_sets_no_expiry(self):
        await self.fill(await self.open(), 1, retention=MINUTE, retained=True)
        self.assertEqual(self.expiring_keys([CHANNEL_KEY, STREAM_KEY]), [])

    async def test_scan_removes_the_expiry(self):
        await self.open_old_data()
        await self.expiry.scan_keys()
        self.assertEqual(self.expiring_keys(), [])

    async def test_read_removes_the_expiry(self):
        store = await self.open_old_data()
        await self.page(store, "rooms.blue", "default")
        self.assertEqual(self.expiring_keys(), [])

    async def test_publication_removes_the_expiry(self):
        store = await self.open_old_data()
        await self.fill(store, 1, realm="default", channel="rooms.blue")
        self.assertEqual(self.expiring_keys(), [])

    async def test_last_value_outlives_the_idle_time(self):
        store = await self.open_old_data()
        await self.sweep_after(2 * IDLE_MS)
        self.assertEqual(self.expiring_keys(), [])
        self.assertEqual((await self.page(store, "rooms.blue", "default")).retained.offset, 2)

    async def test_empty_channel_is_deleted_after_a_read_has_removed_its_expiry(self):
        store = await self.open()
        await self.fill(store, 1, retention=MINUTE)
        await self.sweep_after(2 * MINUTE_MS)
        # Stored by relay 0.5: this is how its sweeper leaves the channel.
        self.redis.call("DEL", "relay:0:due")
        self.redis.call("HDEL", CHANNEL_KEY, "d")
        self.redis.call("EXPIRE", CHANNEL_KEY, HOUR_S)

        await self.page(store)
        await self.sweep_after(IDLE_MS)
        self.assertEqual(self.redis.call("EXISTS", CHANNEL_KEY), 0)

    async def test_channel_whose_last_value_was_cleared_is_deleted(self):
        store = await self.open()
        await self.append(store, self.publication(frame_with(b""), retention=MINUTE, retained=True))
        await self.sweep_after(2 * MINUTE_MS)
        await self.sweep_after(IDLE_MS)
        self.assertEqual(self.redis.call("EXISTS", CHANNEL_KEY), 0)


class RepeatedLastValueTests(HistoryCase):
    """A repeated publication must not change the copy of the last value, in which patterns find it."""

    async def open(self):
        self.plain = await super().open()
        self.copies = RedisLastValues(self.client, "relay:0", LastValues, lambda: self.now_ms)
        return SimpleNamespace(history=RetainingHistory(self.plain.history, self.copies))

    async def retain(self, store, body, key="", **fields):
        until_ms = self.now_ms + MINUTE_MS
        await self.append(
            store, self.publication(frame_with(body), retained=True, key=key, key_until_ms=until_ms, **fields)
        )

    async def copied(self):
        return (await self.copies.read_page("r", "*")).values

    async def test_cleared_value_does_not_return(self):
        store = await self.open()
        for body, key in ((b"old", "k"), (b"", ""), (b"old", "k")):
            await self.retain(store, body, key)
        self.assertEqual(list(await self.copied()), [])

    async def test_newer_value_is_not_cleared(self):
        store = await self.open()
        for body, key in ((b"", "k"), (b"new", ""), (b"", "k")):
            await self.retain(store, body, key)
        self.assertEqual([value.frame for value in await self.copied()], [frame_with(b"new")])

    async def test_lifetime_is_not_extended(self):
        store = await self.open()
        for lifetime_ms in (1000, 2000):
            await self.retain(store, b"value", "k", expires_ms=self.now_ms + lifetime_ms)
        self.assertEqual([value.expires_ms for value in await self.copied()], [self.now_ms + 1000])

    async def test_copy_that_the_first_attempt_did_not_write_is_made(self):
        store = await self.open()
        await self.retain(self.plain, b"value", "k")
        await self.retain(store, b"value", "k")
        self.assertEqual([value.frame for value in await self.copied()], [frame_with(b"value")])


class BoundTests(HistoryCase):
    def count_calls(self, command):
        statistics = self.redis.info("INFO", "commandstats").get(f"cmdstat_{command}", "calls=0")
        return int(statistics.partition(",")[0].removeprefix("calls="))

    async def test_read_hides_the_expired_publications_that_it_does_not_delete(self):
        store = await self.open()
        await self.fill(store, 2000, retention=MINUTE)
        self.now_ms += 2 * MINUTE_MS
        await self.fill(store, 1, retention=MINUTE)
        self.assertEqual(await self.offsets(store), [2001])
        self.assertEqual((await self.page(store)).first, 2001)
        self.assertGreater(self.stored_count(), 1000)

    async def test_lower_limit_applies_at_once(self):
        store = await self.open()
        await self.fill(store, 2000)
        await self.fill(store, 1, retention=Retention(messages_max=2))
        self.assertEqual(await self.offsets(store), [2000, 2001])

    async def test_trimming_keeps_up_with_a_long_run(self):
        await self.fill(await self.open(), 2000, retention=Retention(messages_max=2))
        self.assertEqual(self.stored_count(), 2)

    async def test_read_by_time_does_not_scan(self):
        store = await self.open()
        await self.fill(store, 2000)
        self.now_ms += 1
        await self.fill(store, 1)
        self.assertEqual(await self.offsets(store, since_ms=self.now_ms), [2001])
        self.assertLess(self.count_calls("xrange"), 20)

    async def test_read_by_time_finds_publications_that_are_out_of_order(self):
        store = await self.open()
        await self.fill(store, 1)
        await self.fill(store, 100, at_ms=self.now_ms - MINUTE_MS)
        self.assertEqual(await self.offsets(store, since_ms=self.now_ms), [1])

    async def test_read_crosses_many_expired_publications_in_steps(self):
        store = await self.open()
        await self.fill(store, 1)
        await self.fill(store, 2000, expires_ms=self.now_ms + 1)
        await self.fill(store, 2)
        self.now_ms += 1
        self.redis.call("CONFIG", "RESETSTAT")
        self.assertEqual(await self.offsets(store, limit=2), [1, 2002])
        self.assertEqual(await self.offsets(store, backwards=True), [2003, 2002, 1])
        self.assertGreater(self.count_calls("eval") + self.count_calls("evalsha"), 6)


class OptionalCommandTests(HistoryCase):
    async def test_histories_work_without_scan_and_time(self):
        store = await self.open(f"{ACL} -scan -time")
        await self.fill(store, 1, retention=MINUTE, key="k", key_until_ms=self.now_ms + 1)
        self.assertEqual(await self.offsets(store), [1])
        await self.expiry.scan_keys()
        await self.sweep_after(2 * MINUTE_MS)
        self.assertEqual(self.stored_count(), 0)

        await self.fill(store, 1100)
        self.assertIsNone(await self.ask(store, store.history.purge, "r", "c"))
        self.assertEqual(self.stored_count(), 0)


class LossTests(HistoryCase):
    async def test_restart_changes_the_epoch_without_info(self):
        store = await self.open(WITHOUT_INFO)
        await self.fill(store, 1)
        before = await self.page(store)
        self.redis.call("SAVE")
        await self.crash(self.redis, self.client)
        after = await self.page(store)
        self.assertEqual(after.last, 1)
        self.assertNotEqual(after.epoch, before.epoch)

    async def test_nodes_agree_on_the_epoch_without_info(self):
        first = await self.open(WITHOUT_INFO)
        second = await self.open(server=self.redis)
        await self.fill(first, 1)
        epochs = {(await self.page(store)).epoch for store in (second, first, second)}
        self.assertEqual(len(epochs), 1)

    async def test_evicted_publications_do_not_count_against_the_size_limit(self):
        store = await self.open()
        await self.fill(store, 3, retention=Retention(bytes_max=3))
        self.redis.call("DEL", STREAM_KEY)
        await self.fill(store, 1, retention=Retention(bytes_max=3))
        self.assertEqual(await self.offsets(store), [4])

    async def test_subscribing_works_while_redis_cannot_save(self):
        await self.open()
        connection = self.client.connect("", lambda protocol: None, lambda: None, lambda channel, content: None)
        connection.start()
        self.addCleanup(connection.stop)
        await self.until(lambda: connection.protocol)
        (self.redis.folder / "dump.rdb").mkdir()
        self.redis.call("CONFIG", "SET", "save", "3600 1")
        self.redis.call("BGSAVE")
        await self.until(lambda: self.redis.ask("PING").startswith(b"-MISCONF"))

        changes = []
        shards = ShardSubscriber(self.client, lambda *message: None, lambda *change: changes.append(change), reactor)
        shards.share_connection(connection)
        shards.add(b"relay:topic")
        await shards.flush()
        self.assertEqual(changes, [(True, {b"relay:topic"})])
