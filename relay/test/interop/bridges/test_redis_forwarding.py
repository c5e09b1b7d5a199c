"""Tests on a real Redis for the script that looks names up and publishes the frames for their receivers."""

import os
from functools import partial

from twisted.internet import reactor

from relay.core.internode.lookups import LinkedPeer, Listings
from relay.internode.interest import CHANNEL, HERE, WATCHED
from relay.redis.state.name_table import FORWARDING_BIT_MAX, RedisNameTable
from relay.redis.transport import RedisTransport
from relay.test.support.fixtures.redis import RedisTestCase
from relay.test.support.scenarios.redis_links import RecordingReceiver

NAMES = "relay:0"
ONE, TWO, NOBODY = ((CHANNEL, "r", name) for name in ("one", "two", "nobody"))
PEERS = [LinkedPeer(2, b"process2", 0b01), LinkedPeer(3, b"process3", 0b10)]


class ForwardingTests(RedisTestCase):
    """Node 1 sends. Node 2 has receivers of ONE. Node 3 has receivers of TWO, and only watchers of ONE."""

    async def setUp(self):
        self.redis = self.server()
        self.client = await self.connected(self.redis.address, silent_s=60)
        self.links, self.receivers, tables = {}, {}, {}
        for node, names in {1: {}, 2: {ONE: HERE}, 3: {ONE: WATCHED, TWO: HERE}}.items():
            connect = partial(self.client.connect, "links")
            links = self.links[node] = RedisTransport(node, connect, NAMES, reactor, os.urandom, 100_000, silent_s=60)
            self.receivers[node] = RecordingReceiver()
            links.set_receiver(self.receivers[node])
            links.start()
            self.addCleanup(links.stop)

            tables[node] = RedisNameTable(self.client, NAMES, b"process%d" % node, reactor, links)
            (partition,) = tables[node].partitions
            await partition.begin_rewrite()
            await partition.access(list(names), bytes(names.values()), Listings())
            partition.end_rewrite()
        self.table = tables[1]
        await self.until(lambda: self.receivers[1].up == {2, 3})

    def forward(self, *rows, peers=PEERS):
        return self.table.forward(peers, HERE, b">", rows)

    async def frames_of(self, node):
        self.links[1].send(node, 0, b"end")
        await self.until(lambda: (1, b"end") in self.receivers[node].got)
        return [frame for _, frame in self.receivers[node].got]

    async def test_each_peer_gets_its_rows_in_one_frame(self):
        rows = (ONE, 0, b"a"), (TWO, 0, b"b"), (NOBODY, 0, b"c"), (None, 0b01, b"d"), (ONE, 0b10, b"e")
        self.assertEqual(await self.forward(*rows), [0b01, 0b10, 0, 0b01, 0b11])
        self.assertEqual(await self.frames_of(2), [b">ade", b"end"])
        self.assertEqual(await self.frames_of(3), [b">be", b"end"])
        await self.until(lambda: self.links[1].waiting == 0)

    async def test_later_frame_does_not_overtake_a_forgotten_script(self):
        await self.forward((NOBODY, 0, b""))
        self.redis.call("SCRIPT", "FLUSH")
        self.forward((ONE, 0, b"a"))
        self.assertEqual(await self.frames_of(2), [b">a", b"end"])

    async def test_erased_table_rules_no_peer_out(self):
        self.redis.call("FLUSHALL")
        self.assertEqual(await self.forward((NOBODY, 0, b"a"), (None, 0b01, b"b")), [0b11, 0b01])
        self.assertFalse(self.table.has_all_names)

    async def test_table_that_others_may_still_be_rewriting_is_not_used(self):
        self.redis.call("FLUSHALL")
        await self.forward((ONE, 0, b"a"))
        await self.table.partitions[0].begin_rewrite()
        self.assertIsNone(self.forward((ONE, 0, b"b")))

    async def test_table_on_a_new_primary_is_not_used(self):
        self.redis.call("SAVE")
        await self.crash(self.redis, self.client)
        await self.until(lambda: self.receivers[1].up == {2, 3})
        self.assertIsNone(self.forward((ONE, 0, b"a")))

    async def test_frame_without_a_recipient_ends_the_link(self):
        self.links[2].subscriber.stop()
        await self.until(lambda: len(self.redis.call("PUBSUB", "CHANNELS", f"{NAMES}:to:*")) == 2)
        await self.forward((ONE, 0, b"a"), (TWO, 0, b"b"))
        self.assertEqual(self.receivers[1].up, {3})

    async def test_lost_connection_leaves_the_receivers_unknown(self):
        self.redis.kill()
        self.assertIsNone(await self.forward((ONE, 0, b"a")))
        self.assertEqual(self.links[1].waiting, 0)

    def test_peer_without_a_link_through_redis_needs_a_lookup(self):
        self.assertIsNone(self.forward((ONE, 0, b"a"), peers=[*PEERS, LinkedPeer(4, b"process4", 0b100)]))

    async def test_only_bits_that_lua_can_handle_are_accepted(self):
        highest = PEERS[0]._replace(bit=FORWARDING_BIT_MAX)
        self.assertEqual(await self.forward((ONE, 0, b"a"), peers=[highest]), [FORWARDING_BIT_MAX])
        self.assertIsNone(self.forward((ONE, 0, b"a"), peers=[highest._replace(bit=2 * FORWARDING_BIT_MAX)]))
