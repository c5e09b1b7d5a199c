"""Tests for clustered queues when the leader is on another node or changes."""

from __future__ import annotations

from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from relay.admin.monitoring.rejection_log import RejectionLog
from relay.config.queues import QueueRule
from relay.core.queues.cluster.failover import CLAIMS_S
from relay.test.support.clusters.queue_case import QueueClusterCase
from relay.test.support.clusters.queue_cluster import Cluster, take_over
from relay.wire import kinds


class NodeTests(QueueClusterCase):
    def test_put_and_consume_work_on_any_node(self):
        ann, bob = self.connect(2, "ann"), self.connect(3, "bob")
        self.consume(bob)
        self.assertEqual([reply.get(kinds.OFFSET) for reply in self.put(ann, b"1", b"2")], [1, 2])
        self.assertEqual(self.deliveries(bob), [(1, b"1", 1), (2, b"2", 1)])
        self.assertEqual(self.ack(bob, 1).kind, kinds.REPLY)
        self.assertEqual(self.ack(bob, 1).kind, kinds.ERROR)
        self.assertEqual(self.waiting(1), 1)

    def test_lease_survives_leader_change(self):
        ann, bob, eve = self.connect(2, "ann"), self.connect(3, "bob"), self.connect(2, "eve")
        self.consume(bob, 2)
        self.put(ann, b"1", b"2", b"3")
        self.assertEqual(len(self.deliveries(bob)), 2)

        self.cluster.lead(2)
        self.consume(eve)
        self.cluster.run(CLAIMS_S + 0.1)
        self.assertEqual((self.deliveries(bob), self.deliveries(eve)), ([], [(3, b"3", 1)]))
        self.assertEqual([self.ack(bob, offset).kind for offset in (1, 2)], [kinds.REPLY] * 2)
        self.assertEqual(self.ack(eve, 3).kind, kinds.REPLY)
        self.assertEqual(self.waiting(2), 0)

        self.put(ann, b"4", b"5", b"6")
        self.assertEqual(len(self.deliveries(bob) + self.deliveries(eve)), 3)

    def test_leader_changes_before_an_answer(self):
        """An acknowledgement that the previous leader accepted is still answered."""
        ann, bob = self.connect(2, "ann"), self.connect(3, "bob")
        self.consume(bob)
        self.put(ann, b"1")
        self.assertEqual(len(self.deliveries(bob)), 1)
        bob.receive()

        stored = self.patch(self.cluster.store, "settle", lambda batch, done: None)
        acked = bob.send(kinds.ACK, "jobs", offset=1)
        self.cluster.run()
        stored.restore()
        self.assertEqual(bob.inbox, [])

        self.cluster.lead(2)
        self.cluster.run(CLAIMS_S + 0.2)
        self.assertEqual(bob.reply_to(acked).kind, kinds.REPLY)
        self.assertEqual(self.waiting(2), 0)

    def test_requests_complete_once_after_leader_dies(self):
        ann, bob = self.connect(2, "ann"), self.connect(3, "bob")
        self.consume(bob, 1)
        self.put(ann, b"1")
        self.assertEqual(self.deliveries(bob), [(1, b"1", 1)])
        ann.receive()
        bob.receive()

        self.cluster.mute.add(1)  # the message is stored, the answer is lost
        seq = ann.send(kinds.PUSH, "job", b"2", queue="jobs")
        self.cluster.run()
        self.cluster.kill(1)
        acked = bob.send(kinds.ACK, "jobs", offset=1)
        self.cluster.run(0.5)
        self.assertEqual([*ann.inbox, *bob.inbox], [])

        self.cluster.lead(3)
        self.cluster.run(CLAIMS_S + 0.2)
        self.assertEqual(bob.reply_to(acked).kind, kinds.REPLY, bob.reply_to(acked))
        stored = ann.reply_to(seq)
        self.assertEqual((stored.kind, stored.get(kinds.OFFSET), stored.get(kinds.REPEATED)), (kinds.REPLY, 2, None))
        self.assertEqual(self.deliveries(bob), [(2, b"2", 1)])

    def test_reelected_leader_regains_consumers(self):
        ann, bob = self.connect(2, "ann"), self.connect(3, "bob")
        self.consume(bob, 2)
        self.put(ann, b"1")
        self.assertEqual(len(self.deliveries(bob)), 1)

        leadership = self.cluster.nodes[1].leadership
        leadership.hand_over(lambda realm, name: True)
        self.cluster.store.states(partial(take_over, self.cluster.nodes[1]))
        self.cluster.run(CLAIMS_S + 0.2)
        self.put(ann, b"2")
        self.assertEqual(self.deliveries(bob), [(2, b"2", 1)])
        self.assertEqual([self.ack(bob, offset).kind for offset in (1, 2)], [kinds.REPLY] * 2)

    def test_request_without_leader_fails_as_not_done(self):
        self.cluster.lead(0)
        ann = self.connect(2, "ann")
        seq = ann.send(kinds.PUSH, "job", b"1", queue="jobs")
        self.cluster.run(11)
        refused = ann.reply_to(seq)
        self.assertEqual((refused.kind, refused.get(kinds.OUTCOME)), (kinds.ERROR, "not_done"))

    def test_unconsume_works_without_leader(self):
        ann, bob = self.connect(1, "ann"), self.connect(3, "bob")
        self.consume(bob)
        self.cluster.lead(0)
        self.cluster.run()
        seq = bob.send(kinds.UNCONSUME, "jobs")
        self.assertEqual(bob.reply_to(seq).kind, kinds.REPLY)

        self.cluster.lead(2)
        self.put(ann, b"1")
        self.cluster.run(2)
        self.assertEqual(self.deliveries(bob), [])

    def test_dead_nodes_messages_are_redelivered(self):
        ann, bob, eve = self.connect(1, "ann"), self.connect(3, "bob"), self.connect(2, "eve")
        self.consume(bob)
        self.put(ann, b"1")
        self.consume(eve)

        self.cluster.kill(3)
        self.cluster.run(1)
        self.assertEqual(self.deliveries(eve), [])
        self.cluster.run(2)
        self.assertEqual(self.deliveries(eve), [(1, b"1", 2)])

    def test_inbox_is_same_on_all_nodes(self):
        ann, bob = self.connect(2, "ann"), self.connect(3, "bob")
        seq = ann.send(kinds.PUSH, "note", b"hello", user="bob", level=1)
        self.cluster.run()
        self.assertEqual(ann.reply_to(seq).get(kinds.OFFSET), 1)
        bob.send(kinds.CONSUME, "$inbox")
        self.cluster.run()
        self.assertEqual(self.deliveries(bob), [(1, b"hello", 1)])


class RemoteRefusalTests(SynchronousTestCase):
    def test_ack_of_unheld_message_is_refused(self):
        cluster = Cluster(2, QueueRule(pattern="**"), leader=1)
        refusals = RejectionLog(lambda: 0.0, 10)
        cluster.nodes[1].core.hub.on_refused = refusals.request
        guest = cluster.nodes[2].core.connect("ann")
        guest.send(kinds.CONSUME, "jobs")
        cluster.run()
        seq = guest.send(kinds.ACK, "jobs", offset=7)
        cluster.run()
        self.assertEqual((guest.reply_to(seq).kind, [refusal.user for refusal in refusals]), (kinds.ERROR, ["ann"]))


class LateAcknowledgementTests(SynchronousTestCase):
    """The store completes a write after the queue has moved to another leader."""

    def test_late_ack_prevents_redelivery(self):
        cluster = Cluster(2, QueueRule(pattern="**"), leader=1)
        guest = cluster.nodes[1].core.connect("ann")
        guest.send(kinds.CONSUME, "jobs")
        guest.send(kinds.PUSH, "job", b"x", queue="jobs")
        cluster.run(0.1)
        (got,) = guest.receive(kinds.PUSH)

        seq = guest.send(kinds.ACK, "jobs", offset=got.get(kinds.OFFSET))
        cluster.lead(0)
        cluster.run(0.1)
        cluster.lead(2)
        cluster.run(2.0)
        self.assertEqual((guest.reply_to(seq).kind, guest.receive(kinds.PUSH)), (kinds.REPLY, []))
