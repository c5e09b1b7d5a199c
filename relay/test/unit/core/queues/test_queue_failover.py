"""Tests that a consumer's lease and acknowledgement remain valid when the queue's leader changes."""

from __future__ import annotations

from functools import partial
from typing import Any

from msgspec import structs
from twisted.trial.unittest import SynchronousTestCase

from relay.config.queues import QueueRule
from relay.core.queues import migration
from relay.core.queues.cluster.failover import CLAIMS_S
from relay.core.queues.cluster.leader import PROXY_GRACE_S
from relay.core.queues.cluster.requests import ACCEPT_TIMEOUT_S, RESPONSE_TIMEOUT_S
from relay.core.rpc.pending_calls import error_of
from relay.errors import Full, Unavailable
from relay.interfaces.records import ACKED, QueuePut, QueueSettlement
from relay.test.support.clusters.queue_case import QueueClusterCase
from relay.test.support.clusters.queue_cluster import Cluster, take_over
from relay.test.support.clusters.slot_cluster import NOW_MS, SlotCluster
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.repetitions.census import Census
from relay.wire import kinds

PAST_CLAIMS_S = CLAIMS_S + 0.3


class FailoverTests(QueueClusterCase):
    """Node 1 leads at first. Ann enqueues on node 2, and Bob consumes on node 3."""

    def setUp(self) -> None:
        self.cluster = Cluster(3, QueueRule(pattern="**", backoff_s_min=0.0, window=4))
        self.ann = self.connect(2, "ann")
        self.bob = self.connect(3, "bob")

    def hold(self, count: int = 1, credits: int = 10) -> None:
        """Deliver ``count`` messages to Bob, who leaves them unacknowledged."""
        self.consume(self.bob, credits)
        self.put(self.ann, *[b"%d" % (number + 1) for number in range(count)])
        self.assertEqual(len(self.deliveries(self.bob)), count)

    def stored(self) -> list[int]:
        """Return the offsets of the messages in the store."""
        pages: list[Any] = []
        self.cluster.store.load("default", "jobs", 0, 100, False, pages.append)
        self.cluster.run(0.5)
        return [message.number for message in pages[0]]

    def answers(self, guest: FakeClient, *seqs: int) -> list[int]:
        """Wait for the claim period to end, and return the kinds of the replies."""
        self.cluster.run(PAST_CLAIMS_S)
        return [guest.reply_to(seq).kind for seq in seqs]

    def defer_store_calls(self, name: str) -> list[Any]:
        """Defer calls to a store method. Return a list of functions that perform them."""
        deferred: list[Any] = []
        original = getattr(self.cluster.store, name)
        self.patch(self.cluster.store, name, lambda *arguments: deferred.append(partial(original, *arguments)))
        return deferred

    def test_acknowledged_before_it_is_read(self):
        """The acknowledgement arrives before the new leader has read the message."""
        self.hold()
        self.cluster.delay_reads(lambda: 0.1)
        self.cluster.kill(1)
        seq = self.bob.send(kinds.ACK, "jobs", offset=1)
        self.cluster.lead(2)
        self.assertEqual(self.answers(self.bob, seq), [kinds.REPLY])
        self.assertEqual((self.deliveries(self.bob), self.stored()), ([], []))

    def test_session_of_a_lost_node_leaves_no_cycle(self):
        with Census(caches=()) as census:
            self.consume(self.bob)
            self.cluster.kill(3)
            self.cluster.run(PROXY_GRACE_S + 1)
            self.assertEqual(census.collect_cycles(), set())

    def test_idle_queue_does_not_keep_former_consumers(self):
        self.consume(self.bob)
        with Census(caches=()) as census:
            for _ in range(10):
                self.consume(self.ann)
                self.ann.send(kinds.UNCONSUME, "jobs")
                self.cluster.run()
            self.assertLessEqual(census.count()["SessionConsumer"], 1)
        self.put(self.ann, b"1")
        self.assertEqual(self.deliveries(self.bob), [(1, b"1", 1)])

    def test_lease_beyond_read_window_survives(self):
        eve = self.connect(1, "eve")
        self.consume(eve, 20)
        self.put(self.ann, *[b"x"] * 20)
        self.hold(3, 3)

        self.cluster.kill(1)
        self.cluster.lead(2)
        renewed = self.bob.send(kinds.RENEW, "jobs", offset=21)
        seqs = [self.bob.send(kinds.ACK, "jobs", offset=22), self.bob.send(kinds.NACK, "jobs", offset=23)]
        self.assertEqual(self.answers(self.bob, *seqs), [kinds.REPLY] * 2)
        self.assertEqual((self.bob.reply_to(renewed).body, self.stored()[-2:]), (b"", [21, 23]))

    def test_ack_waits_until_store_is_readable(self):
        self.hold()
        self.cluster.kill(1)
        failing = self.patch(self.cluster.store, "load", lambda *arguments: arguments[-1](Unavailable("busy")))
        seq = self.bob.send(kinds.ACK, "jobs", offset=1)
        self.cluster.lead(2)
        self.cluster.run(0.2)

        failing.restore()
        self.cluster.run(1.0)
        self.assertEqual((self.answers(self.bob, seq), self.stored()), ([kinds.REPLY], []))

    def test_lease_survives_two_leader_changes(self):
        self.hold()
        self.cluster.delay_reads(lambda: 0.1)
        self.cluster.kill(1)
        seq = self.bob.send(kinds.ACK, "jobs", offset=1)
        self.cluster.lead(2)
        self.cluster.run(0.05)
        self.cluster.lead(3)
        self.assertEqual((self.answers(self.bob, seq), self.stored()), ([kinds.REPLY], []))

    def test_old_leaders_late_delivery_is_not_duplicated(self):
        self.consume(self.bob)
        self.cluster.slow[1] = []
        self.connect(1, "eve").send(kinds.PUSH, "job", b"1", queue="jobs")
        self.cluster.run()

        self.cluster.lead(2)
        self.cluster.run(0.1)
        del self.cluster.slow[1][1:]  # it dies before it can say that it leads no more
        self.cluster.arrive(1)
        self.cluster.run(PAST_CLAIMS_S)
        self.assertEqual(self.deliveries(self.bob), [(1, b"1", 1)])
        self.assertEqual((self.ack(self.bob, 1).kind, self.stored()), (kinds.REPLY, []))

    def test_delivery_lost_with_a_link(self):
        """It is redelivered when the link returns, without waiting for the lease or using a credit."""
        self.consume(self.bob, 1)
        self.cluster.mute.add(1)
        self.connect(1, "eve").send(kinds.PUSH, "job", b"1", queue="jobs")
        self.cluster.run()

        self.cluster.mute.clear()
        self.cluster.nodes[1].host.lost(3)
        self.cluster.nodes[3].clients.lost(1)
        self.cluster.run(0.2)
        self.assertEqual(self.deliveries(self.bob), [(1, b"1", 1)])

    def test_requests_do_not_wait_for_silent_leader(self):
        self.hold()
        self.cluster.slow[1] = []
        seq = self.bob.send(kinds.ACK, "jobs", offset=1)
        put = self.ann.send(kinds.PUSH, "job", b"2", queue="jobs")
        self.cluster.run()
        self.cluster.lead(2)
        self.assertEqual(self.answers(self.bob, seq), [kinds.REPLY])
        self.assertEqual((self.ann.reply_to(put).get(kinds.OFFSET), self.stored()), (2, [2]))

    def test_both_acks_count_after_late_claim(self):
        """Bob's node claims its leases too late, so Eve gets the same messages."""
        eve = self.connect(2, "eve")
        self.hold(2)
        self.cluster.believed[3] = 0
        self.cluster.lead(2)
        self.consume(eve)
        self.cluster.run(PAST_CLAIMS_S)
        self.assertEqual(len(self.deliveries(eve)), 2)

        self.cluster.believed.clear()
        self.cluster.nodes[3].clients.schedule_check()
        self.cluster.run(0.2)
        acks = ((self.bob, 1), (eve, 1), (eve, 2), (self.bob, 2))
        self.assertEqual([self.ack(*ack).kind for ack in acks], [kinds.REPLY] * 4)
        self.assertEqual((self.stored(), self.ack(self.bob, 1).kind), ([], kinds.ERROR))

    def test_stall_does_not_shorten_claim_period(self):
        eve = self.connect(2, "eve")
        self.hold()
        self.cluster.believed[3] = 0
        self.cluster.lead(2)
        self.consume(eve)
        self.cluster.clock.advance(5.0)

        self.cluster.believed.clear()
        self.cluster.nodes[3].clients.schedule_check()
        self.cluster.run(PAST_CLAIMS_S)
        self.assertEqual((self.deliveries(eve), self.deliveries(self.bob)), ([], []))

    def test_asked_again_while_it_is_stored(self):
        """A retransmitted acknowledgement is not answered until the first one is stored."""
        self.hold()
        settles = self.defer_store_calls("settle")
        seq = self.bob.send(kinds.ACK, "jobs", offset=1)
        self.cluster.run()
        self.cluster.nodes[3].clients.lost(1)
        self.cluster.run(0.3)
        self.assertEqual([reply for reply in self.bob.inbox if reply.seq == seq], [])

        settles.pop()()
        self.assertEqual((self.answers(self.bob, seq), settles), ([kinds.REPLY], []))

    def test_redelivery_before_nack_reply_is_held(self):
        self.hold()
        self.bob.send(kinds.NACK, "jobs", offset=1)
        self.cluster.run(0.2)
        self.assertEqual(self.deliveries(self.bob), [(1, b"1", 2)])
        self.cluster.lead(2)
        self.cluster.run(0.1)
        self.assertEqual((self.ack(self.bob, 1).kind, self.stored()), (kinds.REPLY, []))

    def test_stopped_consumer_settles_at_new_leader(self):
        self.hold()
        self.bob.send(kinds.UNCONSUME, "jobs")
        self.cluster.run()

        self.cluster.lead(2)
        self.put(self.ann, b"2")
        self.cluster.run(PAST_CLAIMS_S)
        self.assertEqual((self.ack(self.bob, 1).kind, self.deliveries(self.bob), self.stored()), (kinds.REPLY, [], [2]))
        self.assertEqual(self.cluster.nodes[2].core.queues.hosted.sessions, {})

    def test_settled_while_it_is_read(self):
        """The old leader's acknowledgement is stored while the new leader is reading the message."""
        self.put(self.ann, b"1")
        self.cluster.delay_reads(lambda: 0.1)
        self.cluster.lead(2)
        self.consume(self.bob)
        settle = QueueSettlement("default", "jobs", 1, ACKED, 1)
        self.cluster.store.settle([settle], None)
        self.cluster.nodes[2].leadership.on_late_settlement(settle)
        self.cluster.run(PAST_CLAIMS_S)
        self.assertEqual(self.deliveries(self.bob), [])

    def test_put_of_an_earlier_leadership(self):
        """The put is stored only after its node has lost and regained the leadership."""
        self.consume(self.bob)
        puts = self.defer_store_calls("put")
        self.ann.send(kinds.PUSH, "job", b"1", queue="jobs")
        self.cluster.run()

        self.cluster.nodes[1].leadership.hand_over(lambda realm, name: True)
        self.cluster.store.states(partial(take_over, self.cluster.nodes[1]))
        self.cluster.run(PAST_CLAIMS_S)
        puts.pop()()
        self.cluster.run()
        self.assertEqual(self.deliveries(self.bob), [(1, b"1", 1)])

    def test_retried_puts_keep_their_order(self):
        self.consume(self.bob)
        self.ann.send(kinds.PUSH, "job", b"1", queue="jobs")
        self.ann.send(kinds.PUSH, "job", b"2", queue="jobs")
        self.cluster.kill(1)
        self.cluster.lead(3)
        self.put(self.ann, b"3", b"4")
        self.cluster.run(PAST_CLAIMS_S)
        self.assertEqual([body for _, body, _ in self.deliveries(self.bob)], [b"1", b"2", b"3", b"4"])

    def test_order_at_a_leader_that_begins(self):
        """A node that is just taking over rejects the first put, but would accept the second."""
        self.consume(self.bob)
        self.cluster.lead(0)
        self.cluster.believed[2] = 3
        self.cluster.run()
        self.ann.send(kinds.PUSH, "job", b"1", queue="jobs")
        self.cluster.clock.callLater(0, self.cluster.lead, 3)
        self.put(self.ann, b"2")
        self.cluster.run(PAST_CLAIMS_S)
        self.assertEqual([body for _, body, _ in self.deliveries(self.bob)], [b"1", b"2"])

    def overtaking_put(self, recover) -> None:
        """Send a put that fails, and a second one after ``recover()`` but before the failure is known. Check both."""
        self.cluster.slow[1] = []
        seqs = [self.ann.send(kinds.PUSH, "job", b"1", queue="jobs")]
        self.cluster.run()
        recover()
        seqs.append(self.ann.send(kinds.PUSH, "job", b"2", queue="jobs"))
        self.cluster.run()
        self.cluster.arrive(1)
        self.cluster.run(0.5)
        self.assertEqual([self.ann.reply_to(seq).get(kinds.OFFSET) for seq in seqs], [1, 2])

    def test_order_when_the_leader_is_reelected_unnoticed(self):
        """The leader rejects a put while it is out of office, and gets the next one after it is back."""
        self.cluster.leader = 0
        self.cluster.believed[2] = 1
        self.overtaking_put(partial(setattr, self.cluster, "leader", 1))

    def test_order_when_the_former_leader_returns(self):
        """The second put is still at a successor that has stalled when the third could go to the first leader."""
        self.cluster.slow.update({1: [], 3: []})
        seqs = [self.ann.send(kinds.PUSH, "job", b"1", queue="jobs")]
        self.cluster.run()
        self.cluster.believed[2] = 3
        seqs.append(self.ann.send(kinds.PUSH, "job", b"2", queue="jobs"))
        self.cluster.arrive(1)
        self.cluster.run()

        self.cluster.believed[2] = 1
        seqs.append(self.ann.send(kinds.PUSH, "job", b"3", queue="jobs"))
        self.cluster.run()
        self.cluster.arrive(3)
        self.cluster.run(0.5)
        self.assertEqual([self.ann.reply_to(seq).get(kinds.OFFSET) for seq in seqs], [1, 2, 3])

    def test_order_when_the_store_is_briefly_unavailable(self):
        """The leader's store fails one put, and has recovered when the next one arrives."""

        def fail(batch, done):
            for put in batch:
                put.error = Unavailable("no majority")
            done(batch)

        self.overtaking_put(self.patch(self.cluster.store, "put", fail).restore)

    def test_put_again_into_a_full_queue(self):
        """The old leader stored the put, so the outcome must not be "not_done" when the retry finds no space."""
        self.cluster = Cluster(3, QueueRule(pattern="**", messages_max=1))
        ann = self.connect(2, "ann")
        self.cluster.mute.add(1)
        seq = ann.send(kinds.PUSH, "job", b"1", queue="jobs")
        self.cluster.run()
        self.cluster.kill(1)
        self.cluster.lead(3)
        self.cluster.run(11)
        self.assertEqual(ann.reply_to(seq).get(kinds.OUTCOME), "unknown")

    def retry_into_small_queue(self, *bodies: bytes) -> list[Any]:
        """Retry puts at a new leader whose queue holds only one large message, drain it, and return the answers."""
        self.cluster = Cluster(3, QueueRule(pattern="**", bytes_max=3000))
        ann = self.connect(2, "ann")
        self.bob = self.connect(3, "bob")
        seqs = [ann.send(kinds.PUSH, "job", body, queue="jobs") for body in bodies]
        self.cluster.kill(1)
        self.cluster.lead(3)
        self.cluster.run(PAST_CLAIMS_S)
        self.consume(self.bob)
        self.assertEqual(self.ack(self.bob, 1).kind, kinds.REPLY)
        self.cluster.run(0.5)
        self.assertEqual(self.cluster.nodes[2].clients.requests._orders, {})
        return [ann.reply_to(seq) for seq in seqs]

    def test_retried_put_is_not_stored_after_a_later_one(self):
        """The second put does not fit but the third does. The second then fails, although there is space later."""
        answers = self.retry_into_small_queue(b"1" * 2000, b"2" * 2000, b"3")
        self.assertEqual([body[:1] for _, body, _ in self.deliveries(self.bob)], [b"1", b"3"])
        self.assertEqual([reply.kind for reply in answers], [kinds.REPLY, kinds.ERROR, kinds.REPLY])
        self.assertIsInstance(error_of(answers[1]), Full)
        self.assertEqual(answers[1].get(kinds.OUTCOME), "unknown")

    def test_retried_put_waits_for_space_unless_overtaken(self):
        answers = self.retry_into_small_queue(b"1" * 2000, b"2" * 2000)
        self.assertEqual([reply.get(kinds.OFFSET) for reply in answers], [1, 2])

    def test_read_before_it_is_reported(self):
        """A read finds the message before the store has confirmed the put. It is delivered only once."""
        reports: list[Any] = []
        put = self.cluster.store.put
        self.patch(self.cluster.store, "put", lambda batch, done: put(batch, lambda _: reports.append((done, batch))))
        self.ann.send(kinds.PUSH, "job", b"1", queue="jobs")
        self.cluster.run()
        self.consume(self.bob)
        self.assertEqual((self.deliveries(self.bob), self.ack(self.bob, 1).kind), ([(1, b"1", 1)], kinds.REPLY))

        done, batch = reports.pop()
        done(batch)
        self.cluster.run()
        self.assertEqual(self.deliveries(self.bob), [])

    def test_added_credits_survive_leader_change(self):
        self.consume(self.bob, 0)
        self.bob.send(kinds.CREDIT, "jobs", credits=2)
        self.cluster.run()
        self.cluster.lead(2)
        self.put(self.ann, b"1", b"2", b"3")
        self.cluster.run(PAST_CLAIMS_S)
        self.assertEqual(len(self.deliveries(self.bob)), 2)

    def test_ack_without_leader_times_out(self):
        self.hold()
        self.cluster.kill(1)
        self.cluster.run(2.0)
        seq = self.bob.send(kinds.ACK, "jobs", offset=1)
        self.cluster.run(ACCEPT_TIMEOUT_S + 1.2)
        self.assertEqual(self.bob.reply_to(seq).get(kinds.OUTCOME), "not_done")

        self.cluster.lead(2)
        self.cluster.run(PAST_CLAIMS_S)
        self.assertEqual([number for number, _, _ in self.deliveries(self.bob)], [1])

    def test_unanswered_request_times_out(self):
        self.cluster.mute.add(1)
        seq = self.ann.send(kinds.PUSH, "job", b"1", queue="jobs")
        self.cluster.run(RESPONSE_TIMEOUT_S + 1.5)
        self.assertEqual(self.ann.reply_to(seq).get(kinds.OUTCOME), "unknown")

    def test_forwarded_puts_count_against_pending_bytes(self):
        hub = self.cluster.nodes[2].core.hub
        limits = structs.replace(hub.config.queue_limits, pending_bytes_max=2500)
        self.patch(hub, "config", structs.replace(hub.config, queue_limits=limits))
        for _ in range(2):
            answers = self.put(self.ann, *[bytes(1000)] * 3)
            self.assertEqual([reply.kind for reply in answers], [kinds.REPLY, kinds.REPLY, kinds.ERROR])

    def test_reply_to_earlier_incarnation_is_ignored(self):
        self.cluster.slow[1] = []
        self.ann.send(kinds.PUSH, "job", b"1", queue="jobs")
        self.cluster.run()

        self.cluster.kill(2)
        self.cluster.begin(2)
        self.defer_store_calls("put")
        ann = self.connect(2, "ann")
        ann.receive()
        ann.send(kinds.PUSH, "job", b"2", queue="jobs")
        self.cluster.arrive(1)
        self.cluster.run()
        self.assertEqual(ann.receive(), [])

    def move(self) -> FakeClient:
        """Migrate Bob's consumer to node 2, keeping its session ID."""
        new_bob = self.connect(2, "bob")
        old = self.cluster.nodes[3]
        new = self.cluster.nodes[2]
        (session,) = old.core.hub.sessions.values()
        moved = next(candidate for candidate in new.core.hub.sessions.values() if candidate.user == "bob")
        moved.sender = session.sender
        del old.core.hub.sessions[session.id]
        new.core.hub.sessions[session.id] = moved
        migration.import_consumers(new.clients, moved, migration.export_consumers(old.clients, session))
        return new_bob

    def test_moves_between_two_attempts(self):
        """The old node was still looking for a leader, and must not reclaim the consumer."""
        self.consume(self.bob)
        self.cluster.believed[3] = 0
        self.cluster.nodes[3].clients.schedule_check()
        self.cluster.run()

        bob = self.move()
        self.cluster.believed.clear()
        self.cluster.run(0.3)
        self.put(self.ann, b"1")
        self.assertEqual(self.deliveries(bob), [(1, b"1", 1)])

    def test_moves_before_its_consume_arrives(self):
        """The old node's consume request reaches the leader after the new node's."""
        self.consume(self.bob)
        late: list[Any] = []

        def carry(*arguments: Any) -> bool:
            late.append(arguments)
            return True

        carrying = self.patch(self.cluster, "carry", carry)
        self.cluster.nodes[3].clients.lost(1)
        self.cluster.run()
        carrying.restore()

        bob = self.move()
        self.cluster.run()
        self.cluster.carry(*late.pop())
        self.cluster.run(0.3)
        self.put(self.ann, b"1")
        self.assertEqual(self.deliveries(bob), [(1, b"1", 1)])

    def test_acknowledgement_holds_a_move(self):
        """A pending acknowledgement blocks a migration, but a consumer that is looking for a leader does not."""
        self.hold()
        node = self.cluster.nodes[3]
        (session,) = node.core.hub.sessions.values()
        self.cluster.kill(1)
        self.cluster.run()
        self.assertFalse(node.clients.requests.has_pending(session))

        self.bob.send(kinds.ACK, "jobs", offset=1)
        self.assertTrue(node.clients.requests.has_pending(session))

        self.cluster.lead(2)
        self.cluster.run(0.3)
        self.assertFalse(node.clients.requests.has_pending(session))


class FailedAckTests(QueueClusterCase):
    """Bob has one credit and holds the first of two jobs, when his node is cut off from the leader."""

    def setUp(self) -> None:
        self.cluster = Cluster(3, QueueRule(pattern="**", backoff_s_min=0.0))
        self.bob = self.connect(3, "bob")
        self.consume(self.bob, credits=1)
        self.put(self.connect(2, "ann"), b"1", b"2")
        self.deliveries(self.bob)
        self.cluster.dead.add(3)

    def assert_failed_ack_frees_the_credit(self) -> None:
        seq = self.bob.send(kinds.ACK, "jobs", offset=1)
        self.cluster.run(ACCEPT_TIMEOUT_S + 1.2)
        self.assertIsInstance(error_of(self.bob.reply_to(seq)), Unavailable)
        self.cluster.dead.remove(3)
        self.cluster.run(2)
        self.assertEqual([offset for offset, _, _ in self.deliveries(self.bob)], [1])

    def test_while_the_consumer_is_registered(self) -> None:
        self.assert_failed_ack_frees_the_credit()

    def test_while_a_registration_claims_the_job(self) -> None:
        self.cluster.nodes[3].clients.lost(1)
        self.cluster.run(ACCEPT_TIMEOUT_S / 2)  # The second registration then begins before the ack fails.
        self.assert_failed_ack_frees_the_credit()


class SeveralGroupsTests(SynchronousTestCase):
    def test_puts_complete_in_order_across_groups(self):
        cluster = SlotCluster(self.mktemp())
        self.addCleanup(cluster.close)
        other = next(name for name in "bcdefgh" if cluster.slot(1, name) is not cluster.slot(1, "a"))
        slow: Any = cluster.slot(1, other).store
        slow.held = True
        reported: list[QueuePut] = []
        cluster.nodes[1].queues.put([QueuePut("r", name, b"1", NOW_MS) for name in ("a", other)], reported.extend)
        cluster.nodes[1].queues.put([QueuePut("r", "a", b"2", NOW_MS)], reported.extend)
        cluster.groups.run(0.2)
        slow.held = False
        slow.run_once()
        self.assertEqual([put.frame for put in reported if put.queue == "a"], [b"1", b"2"])

    def test_rejected_put_does_not_wait_for_another_group(self):
        """The leader learns of a temporary rejection at once, before it can accept a later put to that queue."""
        cluster = SlotCluster(self.mktemp())
        self.addCleanup(cluster.close)
        other = next(name for name in "bcdefgh" if cluster.slot(1, name) is not cluster.slot(1, "a"))
        self.patch(cluster.slot(1, "a").supervisor, "write_refusal", lambda: "the replica is being rebuilt")
        reported: list[QueuePut] = []
        cluster.nodes[1].queues.put([QueuePut("r", name, b"1", NOW_MS) for name in ("a", other)], reported.extend)
        self.assertEqual([put.queue for put in reported], ["a"])
        cluster.groups.run(0.2)
        self.assertEqual([(put.queue, put.error is None) for put in reported], [("a", False), (other, True)])
