"""Tests that subscribers of shared histories receive consecutive offsets through leader changes and migrations."""

from __future__ import annotations

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config import ChannelRule, Config
from relay.config.history import ChannelHistory
from relay.core.sessions.migration.messages import EXACT_S
from relay.test.sim.travellers import ReconnectingClient
from relay.test.support.clusters.whole_cluster import WholeCluster
from relay.test.support.fixtures.mqtt import MqttNode, subscribe
from relay.wire import kinds

CONFIG = Config(
    channels=(
        ChannelRule(pattern="memory", history=ChannelHistory(messages_max=100)),
        ChannelRule(pattern="durable", history=ChannelHistory(kind="durable", messages_max=100)),
        ChannelRule(pattern="short", history=ChannelHistory(messages_max=2)),
    )
)


class ContinuityCase(SynchronousTestCase):
    """Ann subscribes on the node ``third``, which does not lead the channel's group."""

    pattern = ""

    def begin(self, name):
        self.name = name
        self.all = WholeCluster(self.mktemp(), CONFIG)
        self.addCleanup(self.all.close)
        for node in self.all.cores:
            self.all.share_histories(node)
        (self.leader,) = self.all.until(lambda: [node for node in self.all.cores if self.group(node).leading])
        self.second, self.third = self.all.cores.keys() - {self.leader}

        self.anns_node = self.third
        self.ann = ReconnectingClient("ann", lambda: self.all.cores[self.anns_node])
        self.ann.connect()
        self.got = []

    def group(self, node):
        return self.all.slots.nodes[node].slots.group_for("default", self.name).group

    def subscribe(self):
        self.ann.ask(kinds.SUBSCRIBE, self.pattern or self.name)
        self.all.until(lambda: list(self.ann.read()))

    def publish(self, node, count):
        publisher = self.all.messages.connect(node)
        for _ in range(count):
            publisher.send(kinds.PUBLISH, self.name, b"x")
        self.all.until(lambda: len(publisher.inbox) == count)
        self.assertEqual({message.kind for message in publisher.inbox}, {kinds.REPLY})

    def offsets(self):
        self.all.run(0.2)
        self.got += self.ann.read()
        return [message.get(kinds.OFFSET) for message in self.got if message.kind == kinds.EVENT]

    def move(self, node):
        self.offsets()
        self.ann.drop().disconnect()
        self.anns_node = node
        self.ann.connect()
        self.all.until(lambda: self.got.extend(self.ann.read()) or self.ann.is_connected)

    def overtake(self):
        """Publish 1, then 2 to 4 on a stalled link, and then 5 through a new leader."""
        self.subscribe()
        self.publish(self.leader, 1)
        self.assertEqual(self.offsets(), [1])
        self.change_leader_during_a_stall()

    def change_leader_during_a_stall(self):
        link = self.all.messages.transports[self.leader]
        link.held.add(self.third)
        self.publish(self.leader, 3)

        self.group(self.leader).transfer(self.second, lambda result, error: None)
        self.all.until(lambda: self.group(self.second).leading)
        self.publish(self.second, 1)
        self.all.run(0.1)

        link.held.clear()
        link.carry(self.third)

    def lag(self, node):
        """Keep the Raft log from reaching ``node``, and publish 2 and 3 meanwhile."""
        self.begin("durable")
        self.subscribe()
        self.publish(self.leader, 1)
        self.all.run(0.2)
        for other in self.all.cores.keys() - {node()}:
            self.all.slots.groups.cut(node(), other)
        self.publish(self.leader, 2)


class ContinuityTests(ContinuityCase):
    def test_new_leader_overtakes_the_old_one(self):
        """The gap is read from the history, and the old leader's late events are dropped."""
        self.begin("memory")
        self.overtake()
        self.assertEqual(self.offsets(), [1, 2, 3, 4, 5])

    def test_gap_that_cannot_be_filled(self):
        """The client is told to reconnect if the history no longer has what it missed."""
        self.begin("short")
        self.overtake()
        self.assertEqual(self.offsets(), [1])
        self.assertTrue(msgspec.json.decode(self.got[-1].body)["reconnect"])

    def test_new_epoch_after_subscribing(self):
        """A subscriber receives the first offsets of a new epoch, although it subscribed at a higher offset."""
        self.begin("memory")
        self.publish(self.leader, 5)
        self.subscribe()
        self.all.kill(self.leader)
        self.publish(self.second, 2)
        self.assertEqual(self.offsets(), [1, 2])

    def test_migration_from_a_lagging_node(self):
        """The session receives what its old node had not yet delivered."""
        self.lag(lambda: self.third)
        self.move(self.second)
        self.assertEqual(self.offsets(), [1, 2, 3])

    def test_migration_to_a_lagging_node(self):
        """The session does not receive again what its old node had delivered."""
        self.lag(lambda: self.second)
        self.move(self.second)
        self.all.join(self.second)
        self.publish(self.leader, 1)
        self.all.run(2.0)
        self.assertEqual(self.offsets(), [1, 2, 3, 4])

    def time_move(self, node):
        """Migrate Ann's session, and return how many simulated seconds it took."""
        clock = self.all.cores[node].hub.clock
        started_s = clock.seconds()
        self.move(node)
        return clock.seconds() - started_s

    def test_lagging_new_node_does_not_delay_the_migration(self):
        self.lag(lambda: self.second)
        self.assertLess(self.time_move(self.second), 0.5)

    def test_lagging_old_node_does_not_refuse_the_migration(self):
        self.lag(lambda: self.third)
        self.assertLess(self.time_move(self.second), EXACT_S)


class PatternTests(ContinuityCase):
    pattern = "*"

    def has_notice(self):
        self.all.run(0.5)
        self.offsets()
        self.assertNotIn(kinds.GOODBYE, [message.kind for message in self.got])
        return any(message.get(kinds.SKIPPED) for message in self.got)

    def subscribe_device(self):
        device = MqttNode(core=self.all.cores[self.third]).client("device")
        self.all.until(device.receive)
        device.send_raw(subscribe(1, "+", options=1))
        self.all.until(device.receive)
        return device

    def test_jump_is_left_to_a_client_that_sees_it(self):
        self.begin("memory")
        self.overtake()
        self.assertFalse(self.has_notice())
        self.assertEqual(self.offsets(), [1, 5])

    def test_jump_ends_a_session_whose_protocol_has_no_offsets(self):
        self.begin("memory")
        device = self.subscribe_device()
        self.overtake()
        self.all.run(0.5)
        self.assertTrue(device.ended)

    def test_overtaken_first_publications_are_reported(self):
        self.begin("memory")
        self.subscribe()
        self.all.run(0.1)
        self.change_leader_during_a_stall()
        self.assertTrue(self.has_notice())

    def test_publications_between_two_subscriptions_are_no_gap(self):
        self.begin("memory")
        self.subscribe()
        self.publish(self.leader, 1)
        self.ann.ask(kinds.UNSUBSCRIBE, self.pattern)
        self.all.run(0.2)
        self.publish(self.leader, 2)
        device = self.subscribe_device()

        self.publish(self.leader, 1)
        self.all.run(0.5)
        self.assertEqual((len(device.receive()), device.ended), (1, False))

    def rebuild(self):
        slot = self.all.slots.nodes[self.third].slots.group_for("default", self.name)
        slot.store.mark_damaged("is damaged")
        self.publish(self.leader, 1)
        self.all.until(lambda: not slot.store.damage)

    def test_rebuild_is_reported(self):
        self.begin("durable")
        self.subscribe()
        self.rebuild()
        self.assertTrue(self.has_notice())

    def test_rebuild_spares_a_pattern_without_durable_channels(self):
        self.pattern = "plain.*"
        self.begin("durable")
        self.subscribe()
        self.rebuild()
        self.assertFalse(self.has_notice())

    def test_absent_client_first_gets_what_was_waiting(self):
        self.begin("durable")
        self.subscribe()
        self.ann.drop().disconnect()
        self.publish(self.leader, 1)
        self.all.run(0.2)
        self.rebuild()
        self.all.run(1)

        self.ann.connect()
        self.assertTrue(self.has_notice())
        self.assertEqual(self.offsets(), [1])

    def test_migration_from_a_lagging_node_is_reported(self):
        self.lag(lambda: self.third)
        self.move(self.second)
        self.assertTrue(self.has_notice())

    def test_ordinary_migration_is_no_gap(self):
        self.begin("durable")
        self.subscribe()
        self.move(self.second)
        self.assertFalse(self.has_notice())
