"""Tests for everything that relay stores in Redis, on a real Redis Cluster whose slots migrate one step at a time."""

from __future__ import annotations

import os
import re
from functools import partial

from twisted.internet import reactor
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.endpoints import HostnameEndpoint

from relay.compat.due.locator import Locator
from relay.config.auth import EVERYTHING
from relay.config.due import DueLocator
from relay.config.redis import RedisUsers
from relay.core.auth.grant import Grant, identity_of
from relay.errors import Unavailable
from relay.redis.cluster import slot_of
from relay.redis.presence import RedisPresence
from relay.redis.transport import RedisTransport, cluster_prefix
from relay.redis.users import RedisUserDirectory
from relay.test.support.fixtures.redis import RedisTestCase
from relay.test.support.paths import DOCS
from relay.test.support.scenarios.redis_links import RecordingReceiver
from relay.test.support.servers.redis_cluster import Migration, RedisClusterProcesses
from relay.util.ports import free_port


class Memberships(set):
    def __init__(self):
        super().__init__()
        self.unread_users = set()

    def join(self, realm, user, channel, role):
        self.add((user, channel))


class ClusterTests(RedisTestCase):
    """One test runs all checks, because forming a cluster takes seconds."""

    valkey = False

    async def test_everything_works_in_a_cluster(self):
        page = (DOCS / "integrations/redis.md").read_text()
        (user,) = re.findall(r"^ACL SETUSER (relay .*)$", page, re.MULTILINE)
        self.cluster = RedisClusterProcesses(
            "--user",
            *user.split(),
            "~cable-user-*",
            shards=2,
            replicas=False,
            valkey=self.valkey,
            node_timeout_ms=60_000,
        )
        self.addCleanup(self.cluster.close)
        self.cluster.start()
        self.seed = f"127.0.0.1:{self.cluster.primaries[0].port}"
        self.client = await self.join(silent_s=60)
        self.log = self.history(self.client)
        self.slots_match_the_server()
        await self.channels_are_spread()
        await self.history_waits_for_a_migration()
        await self.abandoned_migration_fails_only_its_slot()
        await self.flushed_scripts_are_sent_again()
        await self.presence_follows_ask()
        await self.links_follow_their_slot()
        await self.users_are_read_from_all_shards()
        await self.locator_works()
        await self.lost_shard_fails_only_its_channels()

    def join(self, **settings):
        """Connect through a seed, because ``address`` is down."""
        address = f"tcp:127.0.0.1:{free_port()}"
        return self.connected(address, seeds=(self.seed,), username="relay", password="PASSWORD", **settings)

    def slot(self, channel):
        return slot_of(f"{{{self.log.partition('r', channel)}}}")

    def write(self, command, key, *words):
        return self.cluster.primaries[self.cluster.shard_of(slot_of(key))].call(command, key, *words)

    def rejected(self, server, code):
        return int(server.info().get(f"errorstat_{code}", "count=0").partition("=")[2])

    def slots_match_the_server(self):
        for key in ("", "plain", "a{b}c", "a{}{b}", "{{b}}", "a{b", "a}b{c}", "räume\0s"):
            self.assertEqual(slot_of(key), self.cluster.primaries[0].call("CLUSTER", "KEYSLOT", key), key)

    async def channels_are_spread(self):
        """Braces in channel names do not matter, and batches complete in order although shards reply in any."""
        names = [f"{{same}}.{number}" for number in range(100)]
        order = []
        await gatherResults([self.publish(self.log, name).addCallback(order.append) for name in names])
        self.assertEqual(
            [(record.channel, record.offset, record.error) for record in order], [(n, 1, None) for n in names]
        )
        for server in self.cluster.primaries:
            self.assertGreater(server.call("DBSIZE"), 60)
        before = await self.read(self.log, names[0])
        purged = Deferred()
        self.log.purge("r", names[0], purged.callback)
        self.assertIsNone(await purged)
        after = await self.read(self.log, names[0])
        self.assertEqual((before.last, after.last), (1, 0))
        self.assertGreater(after.forgotten, before.forgotten)

    async def history_waits_for_a_migration(self):
        """Publications keep their order while a channel's keys are on the source, on both servers, and moved."""
        await self.stored(self.log, "moving", b"0")
        migration = Migration(self.cluster, self.slot("moving"))
        pending = []
        for _ in range(3):
            goal = self.rejected(migration.target, "TRYAGAIN") + 2
            pending += [self.publish(self.log, "moving", b"%d" % (len(pending) + n)) for n in range(1, 11)]
            await self.until(lambda goal=goal: self.rejected(migration.target, "TRYAGAIN") >= goal)
            self.assertFalse(any(publication.called for publication in pending))
            migration.move_keys(1)
        migration.finish()
        self.assertEqual([record.offset for record in await gatherResults(pending)], list(range(2, 32)))
        page = await self.read(self.log, "moving")
        self.assertEqual(
            [publication.frame for publication in page.publications], [b"%d" % number for number in range(31)]
        )

    async def abandoned_migration_fails_only_its_slot(self):
        log = self.history(await self.join(silent_s=1))
        migration = Migration(self.cluster, self.slot("stuck"))
        error = (await self.publish(log, "stuck")).error
        self.assertEqual((type(error), error.outcome), (Unavailable, "not_done"))
        self.assertIn("--cluster fix", log.rejection)
        before = self.rejected(migration.target, "TRYAGAIN")
        self.assertIsInstance((await self.publish(log, "stuck")).error, Unavailable)
        self.assertEqual(self.rejected(migration.target, "TRYAGAIN"), before + 1)  # it did not wait again
        await self.stored(log, "other")
        migration.finish()
        self.assertEqual((await self.stored(log, "stuck")).offset, 1)

    async def flushed_scripts_are_sent_again(self):
        for server in self.cluster.primaries:
            server.call("SCRIPT", "FLUSH")
        records = await gatherResults([self.publish(self.log, "flushed") for _ in range(5)])
        self.assertEqual([record.offset for record in records], [1, 2, 3, 4, 5])

    async def presence_follows_ask(self):
        presence = RedisPresence(self.client, "relay:0", 10, None)
        times = []
        migration = Migration(self.cluster, slot_of("relay:0:seen:r"))
        presence.seen([("r", "ann", 5)])
        presence.last_seen("r", "ann", times.append)
        await self.until(lambda: times)
        self.assertEqual(migration.target.call("CLUSTER", "COUNTKEYSINSLOT", migration.slot), 1)
        migration.finish()
        presence.last_seen("r", "ann", times.append)
        await self.until(lambda: len(times) == 2)
        self.assertEqual(times, [5, 5])

    async def links_follow_their_slot(self):
        key = cluster_prefix("relay:0")
        nodes = []
        for number in (1, 2):
            connect = partial(self.client.connect, key)
            nodes.append(
                (RedisTransport(number, connect, "relay:0", reactor, os.urandom, 10_000, 60), RecordingReceiver())
            )
            nodes[-1][0].set_receiver(nodes[-1][1])
            nodes[-1][0].start()
            self.addCleanup(nodes[-1][0].stop)
        (first, at_first), (_, at_second) = nodes
        await self.until(lambda: first.send(2, 0, b"before") and (1, b"before") in at_second.got)
        ups = at_first.ups
        Migration(self.cluster, slot_of(key)).finish()
        await self.until(lambda: first.send(2, 0, b"after") and (1, b"after") in at_second.got)
        self.assertGreater(at_first.ups, ups)

    async def users_are_read_from_all_shards(self):
        users = [f"user{number}" for number in range(8)]
        joined = Memberships()
        directory = RedisUserDirectory(RedisUsers(follow_s=0.1), self.client, joined, lambda user: True, reactor)
        for user in users:
            self.write("HSET", f"cable-user-join::{user}", "lobby", "member")
            await directory.admit(identity_of(Grant(user, "default"), method="test", permit=EVERYTHING))
            self.write("HSET", f"cable-user-join::{user}", "later", "member")
        self.assertEqual(joined, {(user, "lobby") for user in users})
        directory.start()
        self.addCleanup(directory.stop)
        await self.until(lambda: joined >= {(user, "later") for user in users})

    async def locator_works(self):
        section = DueLocator(address=self.seed, timeout_s=60)
        locator = Locator(section, "gate", partial(HostnameEndpoint, reactor), reactor, lambda *_: None)
        self.write("HSET", "due:locate:locate:user:0:node", "game", "a")
        await locator.bind(0)
        locator.start()
        self.addCleanup(locator.stop)
        await self.until(lambda: locator.nodes[0])
        for uid in range(8):
            self.assertTrue(await locator.bind(uid))
            self.assertEqual(self.write("GET", f"due:locate:locate:user:{uid}:gate"), b"gate")
        for uid, server in enumerate(self.cluster.primaries, 1):
            event = f'{{"uid":{uid},"type":2,"insID":"b","insKind":"node","insName":"game"}}'
            publish = partial(server.call, "PUBLISH", "due:locate:locate:cluster:node:event", event)
            await self.until(lambda uid=uid, publish=publish: publish() >= 0 and locator.nodes[uid] == {"game": "b"})

    async def lost_shard_fails_only_its_channels(self):
        by_shard = {self.cluster.shard_of(self.slot(name)): name for name in map(str, range(20))}
        self.cluster.primaries[1].close()
        await self.until(lambda: f"cluster primary 127.0.0.1:{self.cluster.primaries[1].port}" in self.client.error)
        error = (await self.publish(self.log, by_shard[1])).error
        self.assertEqual((type(error), error.outcome), (Unavailable, "not_done"))
        self.assertIsNone((await self.publish(self.log, by_shard[0])).error)


class ValkeyClusterTests(ClusterTests):
    valkey = True
