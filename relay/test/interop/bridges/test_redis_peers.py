"""Tests for processes that look names up in a real Redis. Links and the clock are simulated."""

import os
from functools import partial

from msgspec import structs
from twisted.internet.defer import Deferred

from relay.config import ChannelHistory, ChannelRule
from relay.core.internode.lookups import process_id_of
from relay.core.lifecycle_subjects import Subject, SubjectFinder
from relay.errors import Unavailable
from relay.internode.interest import PROCESS_KEY, UNLISTED
from relay.internode.lookups.exchange import LookupExchange
from relay.node.redis.history_interest import HistoryInterest
from relay.redis.history_feed import HistoryFeed
from relay.redis.history_subscriber import RedisHistorySubscriber
from relay.redis.state.name_table import RedisNameTable
from relay.redis.transport import RedisTransport
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.clusters.peers_contract import PeersContract
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.redis import RedisTestCase, now_ms
from relay.wire import kinds
from relay.wire.handshake import Resume, Welcome, read


class LookupCluster(MessageCluster):
    def __init__(self, client):
        self.client = client
        self.tables = []
        super().__init__()

    def create_exchange(self, core, node, boot, prefix, *arguments):
        # These links never start, so the table cannot forward, and all frames use the simulated ones.
        links = RedisTransport(node, partial(self.client.connect, "links"), "relay:0", self.clock, os.urandom, 0, 60)
        table = RedisNameTable(self.client, "relay:0", process_id_of(prefix), self.clock, links)
        self.tables.append(table)
        return LookupExchange(table, core.router.presence.deliver_occupancy, node, boot, prefix, *arguments)


class LookupTestCase(RedisTestCase):
    async def create_cluster(self):
        cluster = LookupCluster(await self.connected(self.server().address, silent_s=60))
        for table in cluster.tables:
            [partition] = table.partitions
            await partition.begin_rewrite()
            partition.end_rewrite()
        return cluster

    async def settle(self):
        def is_idle():
            self.cluster.settle()
            return all(exchange.finish_rounds().called for exchange in self.cluster.messages.values())

        await self.until(is_idle)


class LookupPeersTests(PeersContract, LookupTestCase):
    pass


class ReconciliationTests(LookupTestCase):
    """The watcher is on node 1, which is also the only node with webhooks."""

    async def setUp(self):
        self.cluster = await self.create_cluster()
        self.reported = []
        self.cluster.cores[1].hub.on_lifecycle_event = self.reported.append
        self.cluster.settle(1.1)
        self.watcher = await self.enter(1, "watcher")
        for name in ("$user.ann", "room.*"):
            self.watcher.send(kinds.SUBSCRIBE, name, {"presence": True})
        await self.settle()

    async def enter(self, node, user, *channels, **hello):
        client = FakeClient(self.cluster.cores[node])
        client.send(kinds.HELLO, "", {"user": user, **hello}, seq=0)
        await self.settle()
        for channel in channels:
            client.send(kinds.SUBSCRIBE, channel)
        await self.settle()
        return client

    async def reconcile(self):
        self.cluster.settle(2)
        for exchange in self.cluster.messages.values():
            polled = Deferred.fromCoroutine(exchange.reconciler.poll())
            await self.until(lambda polled=polled: self.cluster.settle() or polled.called)
            await polled
            await self.settle()

    async def repair(self):
        self.cluster.join(1)
        await self.settle()
        await self.reconcile()
        await self.reconcile()  # A difference is corrected when it is found for the second time.

    def changes(self):
        events = self.watcher.receive(kinds.OCCUPIED, kinds.VACATED)
        return [(kinds.KINDS[event.kind], event.name) for event in events]

    def occupied_reports(self):
        return [event.channel for event in self.reported if event.event == "occupied"]

    async def test_missed_departure_is_delivered_after_a_migration(self):
        watcher = await self.enter(1, "migrant", features=["resume"])
        [welcome] = [read(message, Welcome) for message in watcher.receive(kinds.WELCOME)]
        watcher.send(kinds.SUBSCRIBE, "room.*", {"presence": True})
        await self.settle()
        ann = await self.enter(3, "ann", "room.1")
        received = len(watcher.receive())

        self.cluster.transports[3].cut(1)
        self.cluster.transports[1].cut(3)
        ann.disconnect()
        await self.settle()
        watcher = await self.enter(2, "migrant", resume=Resume(welcome.session, welcome.secret, received))
        for _ in range(10):
            self.cluster.settle(0.3)
            await self.settle()
        events = watcher.receive(kinds.JOINED, kinds.LEFT, kinds.OCCUPIED, kinds.VACATED)
        self.assertEqual([event.kind for event in events], [kinds.LEFT, kinds.VACATED])

    async def test_missed_arrival_is_delivered(self):
        self.cluster.partition(1)
        await self.enter(2, "ann", "room.1", "unwatched")
        await self.repair()
        self.assertCountEqual(self.changes(), [("occupied", "$user.ann"), ("occupied", "room.1")])

    async def test_members_of_a_missed_channel_are_delivered(self):
        self.cluster.partition(1)
        await self.enter(2, "ann", "room.1")
        await self.repair()
        self.assertEqual([event.name for event in self.watcher.receive(kinds.JOINED)], ["room.1"])

    async def test_search_is_repeated_once_a_returning_peer_has_listed_its_names(self):
        announcer = self.cluster.messages[2].announcer
        self.cluster.partition(1)
        await self.enter(2, "ann", "room.1")
        announcer.set(PROCESS_KEY, UNLISTED, True)

        async def find_nothing(kind):
            yield []

        patch = self.patch(self.cluster.tables[0], "scan", find_nothing)
        await self.repair()
        patch.restore()
        announcer.set(PROCESS_KEY, UNLISTED, False)
        await self.reconcile()
        await self.reconcile()
        self.assertEqual([event.name for event in self.watcher.receive(kinds.JOINED)], ["room.1"])

    async def test_missed_departure_is_delivered(self):
        bob = await self.enter(2, "bob", "room.1")
        self.cluster.partition(1)
        bob.send(kinds.UNSUBSCRIBE, "room.1")
        await self.settle()
        await self.repair()
        self.assertEqual(self.changes(), [("occupied", "room.1"), ("vacated", "room.1")])

    async def test_unchanged_names_cause_no_events(self):
        await self.enter(2, "bob", "room.1")
        await self.reconcile()
        self.cluster.partition(1)
        await self.repair()
        self.assertEqual(self.changes(), [("occupied", "room.1")])

    async def test_channels_of_a_lost_process_are_left_to_the_sweeper(self):
        await self.enter(2, "bob", "room.1")
        self.cluster.partition(2)
        self.cluster.settle(15)
        await self.reconcile()
        await self.reconcile()
        self.assertEqual(self.changes(), [("occupied", "room.1")])

    async def test_report_that_was_lost_with_its_link_is_repeated(self):
        bob = await self.enter(2, "bob")
        patch = self.patch(self.cluster.transports[2], "send", lambda node, lane, frame: True)
        bob.send(kinds.SUBSCRIBE, "room.1")
        await self.settle()
        self.cluster.partition(1)
        patch.restore()
        await self.repair()
        self.assertEqual(self.occupied_reports(), ["room.1"])

    async def test_confirmed_report_is_not_repeated(self):
        await self.enter(2, "bob", "room.1")
        await self.reconcile()
        self.cluster.partition(1)
        await self.repair()
        self.assertEqual(self.occupied_reports(), ["room.1"])

    def isolate_from_running_peers(self):
        self.cluster.messages[1].hosts.live_processes = {table.process for table in self.cluster.tables[1:]}
        self.cluster.partition(1)
        self.cluster.settle(15)

    async def test_members_of_an_unreachable_process_keep_a_channel_occupied(self):
        await self.enter(2, "bob", "room.1")
        eve = await self.enter(1, "eve", "room.1")
        self.isolate_from_running_peers()
        eve.send(kinds.UNSUBSCRIBE, "room.1")
        await self.settle()
        self.assertEqual(self.changes(), [("occupied", "room.1")])

    async def test_isolated_process_declares_nobody_absent(self):
        core = self.cluster.cores[1]
        core.add_collaborators(peer_requests=self.cluster.messages[1].requests)
        self.isolate_from_running_peers()
        with self.assertRaisesRegex(Unavailable, "running node"):
            await SubjectFinder(core.hub, core.router.presence).find_absent({Subject("default", user="bob")})


class HistoryInterestTests(LookupTestCase):
    """A client that was told of its subscription before Redis had it would miss the publications in between."""

    async def setUp(self):
        self.cluster = await self.create_cluster()
        hub = self.cluster.cores[1].hub
        hub.reconfigure(
            structs.replace(hub.config, channels=(ChannelRule(pattern="kept.*", history=ChannelHistory()),))
        )
        history = self.history(self.cluster.client)
        subscriber = RedisHistorySubscriber(history, lambda *_: None, list, hub.clock, now_ms)
        feed = HistoryFeed(self.cluster.client, history, subscriber, hub.clock)
        feed.receives_all = False
        self.subscribed_in_redis = Deferred()
        self.patch(feed.shards, "flush", lambda: self.subscribed_in_redis)

        self.cluster.settle(1.1)
        self.ann, self.bob = (FakeClient(self.cluster.cores[node]) for node in (1, 2))
        for client in (self.ann, self.bob):
            client.send(kinds.HELLO, "", {}, seq=0)
        await self.settle()
        # Without this, the other processes' lack of the same rules would already be a reason to receive everything.
        self.patch(HistoryInterest, "_review_peers", lambda interest: None)
        HistoryInterest(hub, self.cluster.messages[1], feed).review()

    async def test_pattern_is_confirmed_only_when_redis_sends_all_publications(self):
        self.ann.send(kinds.SUBSCRIBE, "kept.*")
        self.cluster.settle()
        for channel in ("first", "second"):
            self.bob.send(kinds.SUBSCRIBE, channel)
            await self.until(lambda: self.cluster.settle() or self.bob.receive(kinds.REPLY))
        self.assertEqual(self.ann.receive(kinds.REPLY), [])

        self.subscribed_in_redis.callback(None)
        await self.until(lambda: self.cluster.settle() or self.ann.receive(kinds.REPLY))
