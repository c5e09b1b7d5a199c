"""Tests for queue consumers: credit, round-robin delivery, leases, redelivery and ordering."""

from __future__ import annotations

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config import Config
from relay.config.queues import QueueLimits
from relay.test.support.clusters.queue_cluster import as_cluster_node
from relay.test.support.fixtures.jobs_queue import JOBS, jobs_core
from relay.test.support.fixtures.queue import QueueCore
from relay.wire import kinds


class DeliveryTests(SynchronousTestCase):
    def make_core(self, **rule_options):
        return jobs_core(**rule_options)

    def setUp(self):
        self.core = self.make_core()
        self.ann = self.core.connect("ann")

    def put(self, *bodies, **more):
        """Enqueue messages, and return their offsets."""
        return [self.core.put(self.ann, body=body, **more).get(kinds.OFFSET) for body in bodies]

    def test_delivery_carries_message_and_settlement_fields(self):
        worker = self.core.worker(lease_ms=2500)
        self.put(b"body", name="job.new", metadata={"k": "v"}, ordering_key="o", ttl_ms=60_000)
        (message,) = worker.receive(kinds.PUSH)
        self.assertEqual((message.name, message.body, message.seq), ("job.new", b"body", 0))
        expected = {
            "queue": "jobs",
            "offset": 1,
            "deliveries": 1,
            "lease_ms": 2500,
            "accepted_at": 10**12,
            "from_user": "ann",
            "metadata": {"k": "v"},
            "ordering_key": "o",
            "ttl_ms": 60_000,
            "from_session": self.ann.connection.session.id,
        }
        self.assertEqual({kinds.FIELDS[key][0]: value for key, value in message.fields.items()}, expected)

    def test_credits_limit_deliveries(self):
        worker = self.core.worker(credits=2)
        self.put(b"1", b"2", b"3", b"4", b"5")
        self.assertEqual([offset for offset, _ in self.core.deliveries(worker)], [1, 2])
        worker.send(kinds.ACK, "jobs", offset=1)
        self.assertEqual([offset for offset, _ in self.core.deliveries(worker)], [3])
        worker.send(kinds.NACK, "jobs", {"delay_ms": 60_000}, offset=2)
        self.assertEqual([offset for offset, _ in self.core.deliveries(worker)], [4])
        worker.send(kinds.CREDIT, "jobs", credits=5)
        self.assertEqual([offset for offset, _ in self.core.deliveries(worker)], [5])
        answer = worker.send(kinds.CONSUME, "jobs", credits=1)
        self.assertEqual(worker.reply_to(answer).fields, {kinds.CREDITS: 1, kinds.LEASE_MS: 10_000})

    def test_consumers_are_served_round_robin(self):
        many, few = self.core.worker(credits=10), self.core.worker(credits=2)
        self.put(*[b"x"] * 6)
        self.assertEqual([offset for offset, _ in self.core.deliveries(many)], [1, 3, 5, 6])
        self.assertEqual([offset for offset, _ in self.core.deliveries(few)], [2, 4])

    def test_messages_wait_for_first_consumer(self):
        self.core = self.make_core(window=8)
        self.ann = self.core.connect("ann")
        self.put(*[b"x"] * 30)
        self.assertIsNone(self.core.queues.registry.find("default", "jobs").window)

        worker = self.core.worker(credits=3)
        self.assertLessEqual(len(self.core.queues.registry.find("default", "jobs").window.entries), 8 + 3)
        seen = []
        for _ in range(30):
            new = [offset for offset, _ in self.core.deliveries(worker)]
            seen += new
            for number in new:
                worker.send(kinds.ACK, "jobs", offset=number, seq=0)
        self.assertEqual(seen, list(range(1, 31)))
        self.assertEqual(self.core.command(self.ann, "info")["waiting"], 0)

    def test_higher_priority_is_delivered_first(self):
        self.core = self.make_core(window=8)
        self.ann = self.core.connect("ann")
        worker = self.core.worker(credits=1)
        self.put(b"first")
        self.put(b"low", priority=2)
        self.put(*[b"x"] * 20)
        (urgent,) = self.put(b"urgent", priority=0)

        self.core.deliveries(worker)
        worker.send(kinds.ACK, "jobs", offset=1)
        self.assertEqual(self.core.deliveries(worker), [(urgent, b"urgent")])
        worker.send(kinds.ACK, "jobs", offset=urgent)
        self.assertEqual(self.core.deliveries(worker), [(3, b"x")])

    def test_ordering_key_blocks_later_messages(self):
        worker = self.core.worker()
        self.put(b"a1", b"a2", ordering_key="a")
        self.put(b"b1", ordering_key="b")
        self.assertEqual([body for _, body in self.core.deliveries(worker)], [b"a1", b"b1"])

        worker.send(kinds.NACK, "jobs", {"delay_ms": 3000}, offset=1)
        self.core.pass_time(2.5)
        self.assertEqual(self.core.deliveries(worker), [])
        self.core.pass_time(1)
        self.assertEqual([body for _, body in self.core.deliveries(worker)], [b"a1"])
        worker.send(kinds.ACK, "jobs", offset=1)
        self.assertEqual([body for _, body in self.core.deliveries(worker)], [b"a2"])

    def test_scheduled_message_waits_for_its_time(self):
        self.core = self.make_core(window=8)
        self.ann = self.core.connect("ann")
        worker = self.core.worker(credits=100)
        now = int(self.core.hub.unix_time() * 1000)
        for n in range(30):
            self.put(b"%d" % n, deliver_at=now + 10_000 - n * 200)
        self.put(b"now")
        self.assertEqual([body for _, body in self.core.deliveries(worker)], [b"now"])

        seen = []
        for _ in range(110):
            self.core.pass_time(0.1)
            for _, body in self.core.deliveries(worker):
                early_ms = now + 10_000 - int(body) * 200 - int(self.core.hub.unix_time() * 1000)
                self.assertLessEqual(early_ms, 0)
                seen.append(int(body))
        self.assertEqual(seen, list(reversed(range(30))))

    def test_expired_message_is_not_delivered(self):
        """The TTL counts from the time when the message is due, and the rule's TTL is the maximum."""
        self.core = self.make_core(ttl_s=5)
        self.ann = self.core.connect("ann")
        self.put(b"1000 ms", ttl_ms=1000)
        self.put(b"rule", ttl_ms=60_000)
        self.put(b"later", deliver_at=int(self.core.hub.unix_time() * 1000) + 6000)

        self.core.pass_time(2)
        worker = self.core.worker(credits=1)
        self.assertEqual(self.core.deliveries(worker), [(2, b"rule")])

        self.put(b"expires in the window", ttl_ms=500)
        self.core.pass_time(5)
        worker.send(kinds.ACK, "jobs", offset=2)
        self.assertEqual(self.core.deliveries(worker), [(3, b"later")])
        worker.send(kinds.ACK, "jobs", offset=3)
        self.core.turn()
        self.assertEqual(self.core.command(self.ann, "info")["waiting"], 0)
        self.assertGreaterEqual(self.core.hub.metrics.queue_expired, 1)

    def test_filters_are_undone(self):
        """A consumer without the filter gets the plain body. A body that cannot be decoded becomes a dead letter."""
        from relay.wire.filters import wrap

        worker = self.core.worker()
        self.put(wrap(b"plain", (kinds.GZIP,)), filters=(kinds.GZIP,))
        self.put(b"no gzip", filters=(kinds.GZIP,))
        self.assertEqual(self.core.deliveries(worker), [(1, b"plain")])
        (dead,) = self.core.command(self.ann, "dead")["messages"]
        self.assertTrue(dead["reason"].startswith("it cannot be delivered: "), dead["reason"])


class AcknowledgementTests(SynchronousTestCase):
    def make_core(self, **rule_options):
        return jobs_core(**rule_options)

    def setUp(self):
        self.core = self.make_core()
        self.ann = self.core.connect("ann")
        self.worker = self.core.worker()

    def put(self, count=1):
        for _ in range(count):
            self.core.put(self.ann)
        return [number for number, _ in self.core.deliveries(self.worker)]

    def answer(self, guest, kind, body=None, **more):
        seq = guest.send(kind, "jobs", body, **more)
        self.core.turn()
        return guest.reply_to(seq)

    def test_ack_is_answered_when_stored(self):
        self.core = QueueCore(JOBS, later=True)
        self.core.later.advance()
        ann = self.core.connect("ann")
        worker = self.core.connect("bob")
        worker.send(kinds.CONSUME, "jobs", credits=5)
        self.core.later.answer()

        ann.send(kinds.PUSH, "job", queue="jobs")
        self.core.turn()
        self.assertEqual(ann.receive(), [])
        self.core.later.advance()
        self.assertEqual([message.kind for message in ann.receive()], [kinds.REPLY])
        self.assertEqual([offset for offset, _ in self.core.deliveries(worker)], [1])

        worker.send(kinds.ACK, "jobs", offset=1)
        self.core.turn()
        self.assertEqual(worker.receive(), [])
        self.core.later.advance()
        self.assertEqual([message.kind for message in worker.receive()], [kinds.REPLY])

    def test_one_ack_settles_several_messages(self):
        self.put(3)
        self.assertEqual(
            msgspec.json.decode(self.answer(self.worker, kinds.ACK, {"offsets": [1, 2, 9]}).body), {"missing": [9]}
        )
        self.assertEqual(self.core.command(self.ann, "info")["waiting"], 1)
        self.assertEqual(self.answer(self.worker, kinds.ACK, {"offsets": [3]}).kind, kinds.REPLY)

    def test_redelivery_backoff_doubles(self):
        self.core = self.make_core(deliveries_max=5)
        self.ann = self.core.connect("ann")
        self.worker = self.core.worker()
        self.put()

        waits = []
        for _ in range(4):
            self.worker.send(kinds.NACK, "jobs", {"reason": "broken"}, offset=1, seq=0)
            nacked_at = self.core.now
            while not self.core.deliveries(self.worker):
                self.core.pass_time(0.05)
            waits.append(round(self.core.now - nacked_at))
        self.assertEqual(waits, [1, 2, 4, 4])

        self.worker.send(kinds.NACK, "jobs", {"reason": "broken"}, offset=1, seq=0)
        self.core.pass_time(20)
        self.assertEqual(self.core.deliveries(self.worker), [])
        (dead,) = self.core.command(self.ann, "dead")["messages"]
        self.assertEqual((dead["deliveries"], dead["reason"]), (5, "broken, delivery 5"))

    def test_expired_lease_causes_redelivery(self):
        self.core = self.make_core(backoff_s_min=0)
        self.ann = self.core.connect("ann")
        self.worker = self.core.worker(credits=1)
        self.assertEqual(self.put(2), [1])
        other = self.core.worker(credits=1)
        self.assertEqual(self.core.deliveries(other), [(2, b"x")])
        other.send(kinds.ACK, "jobs", offset=2, seq=0)

        self.core.pass_time(9.9)
        self.assertEqual(self.core.deliveries(other), [])
        self.core.pass_time(0.2)
        (again,) = other.receive(kinds.PUSH)
        self.assertEqual((again.get(kinds.OFFSET), again.get(kinds.DELIVERIES)), (1, 2))

        self.core.put(self.ann)
        self.assertEqual(self.core.deliveries(self.worker), [])
        late = self.answer(self.worker, kinds.ACK, offset=1)
        self.assertEqual(late.get(kinds.ERROR_CODE), errors.NotFound.code)
        self.assertEqual([offset for offset, _ in self.core.deliveries(self.worker)], [3])

    def test_late_ack_is_accepted_before_redelivery(self):
        self.put()
        self.core.pass_time(10.2)
        self.assertEqual(self.answer(self.worker, kinds.ACK, offset=1).kind, kinds.REPLY)
        self.core.pass_time(5)
        self.assertEqual(self.core.deliveries(self.worker), [])

    def test_released_message_does_not_count_as_attempt(self):
        self.put()
        for _ in range(5):
            self.worker.send(kinds.NACK, "jobs", {"released": True}, offset=1, seq=0)
            self.core.turn()
            (again,) = self.worker.receive(kinds.PUSH)
            self.assertEqual(again.get(kinds.DELIVERIES), 1)

    def test_dead_letter_is_published_with_reason(self):
        self.core = self.make_core(dead_letter="dead.jobs")
        self.ann = self.core.connect("ann")
        self.worker = self.core.worker()
        self.ann.send(kinds.SUBSCRIBE, "dead.jobs")
        self.ann.inbox.clear()
        for metadata in ({"k": "v"}, {"k": "v" * 8100}):
            self.core.put(self.ann, body=b"body", metadata=metadata)
        self.core.turn()

        self.worker.send(kinds.NACK, "jobs", {"offsets": [1, 2], "dead": True, "reason": "bad"})
        self.core.turn()
        one, other = (message for message in self.ann.inbox if message.kind == kinds.EVENT)
        metadata = one.get(kinds.METADATA)
        self.assertEqual((one.name, one.body, metadata.pop("k")), ("dead.jobs", b"body", "v"))
        expected = {"reason": "bad", "queue": "jobs", "offset": "1", "name": "job", "deliveries": "1", "user": "ann"}
        self.assertEqual(metadata, {f"dead.{key}": value for key, value in expected.items()})
        self.assertEqual(other.get(kinds.METADATA)["dead.offset"], "2")

    def test_failed_ack_is_reported_and_redelivered(self):
        self.core = QueueCore(JOBS, later=True)
        self.core.later.advance()
        ann = self.core.connect("ann")
        worker = self.core.connect("bob")
        worker.send(kinds.CONSUME, "jobs", credits=5)
        ann.send(kinds.PUSH, "job", queue="jobs")
        self.answer_all()
        self.assertEqual([offset for offset, _ in self.core.deliveries(worker)], [1])

        self.core.later.error = errors.Full("the disk is full")
        seq = worker.send(kinds.ACK, "jobs", offset=1)
        self.answer_all()
        self.assertEqual(worker.reply_to(seq).get(kinds.ERROR_CODE), errors.Full.code)
        failed = ann.send(kinds.PUSH, "job", queue="jobs")
        self.answer_all()
        self.assertEqual(ann.reply_to(failed).get(kinds.OUTCOME), "not_done")

        self.core.later.error = None
        self.core.pass_time(2)
        self.answer_all()
        self.assertEqual([offset for offset, _ in self.core.deliveries(worker)], [1])
        self.flushLoggedErrors()

    def answer_all(self):
        for _ in range(4):
            self.core.turn()
            self.core.later.advance()
            self.core.later.answer()

    def test_uncounted_nack_uses_no_attempt(self):
        self.put()
        for _ in range(3):
            self.answer(self.worker, kinds.NACK, {"released": True, "delay_ms": 60_000}, offset=1)
            self.core.pass_time(59)
            self.assertEqual(self.core.deliveries(self.worker), [])
            self.core.pass_time(2)
            (message,) = self.worker.receive(kinds.PUSH)
            self.assertEqual(message.get(kinds.DELIVERIES), 1)

    def test_invalid_settlement_has_no_effect(self):
        self.put()
        stranger = self.core.connect("eve")
        for guest, kind, body, more in (
            (stranger, kinds.ACK, None, {"offset": 1}),
            (stranger, kinds.CREDIT, None, {"credits": 1}),
            (stranger, kinds.UNCONSUME, None, {}),
            (self.worker, kinds.ACK, None, {}),
            (self.worker, kinds.ACK, None, {"offset": 7}),
            (self.worker, kinds.NACK, {"delay_ms": -1}, {"offset": 1}),
            (self.worker, kinds.NACK, {"delay_ms": 10**12}, {"offset": 1}),
            (self.worker, kinds.NACK, {"offsets": "all"}, {}),
        ):
            self.assertEqual(self.answer(guest, kind, body, **more).kind, kinds.ERROR, (kind, body))
        self.assertEqual(self.core.command(self.ann, "info")["leased"], 1)


class RestartTests(SynchronousTestCase):
    def test_unsettled_messages_survive_restart(self):
        """Leases are lost, and the delivery counts are those that reached the store."""
        first = jobs_core(backoff_s_min=0)
        ann = first.connect("ann")
        worker = first.worker(credits=2)
        for _ in range(3):
            first.put(ann)
        first.turn()
        worker.send(kinds.NACK, "jobs", {"delay_ms": 1}, offset=1)
        first.turn()
        first.command(ann, "pause", "other")

        second = QueueCore(JOBS, store=first.queue_store)
        second.clock.rightNow = first.now
        bob = second.connect("bob")
        self.assertTrue(second.command(bob, "info", "other")["paused"])
        self.assertEqual(second.command(bob, "info")["waiting"], 3)
        worker = second.worker(credits=5)
        second.pass_time(0.1)
        deliveries = sorted(
            (message.get(kinds.OFFSET), message.get(kinds.DELIVERIES)) for message in worker.receive(kinds.PUSH)
        )
        self.assertEqual(deliveries, [(1, 2), (2, 1), (3, 1)])

    def test_requests_wait_until_the_queues_are_read(self):
        config = Config(queue_limits=QueueLimits(early_max=3))
        early = QueueCore(JOBS, later=True, config=config)
        ann, bob, eve = (early.connect(user) for user in ("ann", "bob", "eve"))
        ann.send(kinds.CONSUME, "jobs", credits=3)
        ann.send(kinds.PUSH, "job", queue="jobs")
        eve.send(kinds.QUEUE_KIND, "jobs", {"op": "info"})
        refused = bob.send(kinds.PUSH, "job", queue="jobs")
        self.assertEqual(bob.reply_to(refused).get(kinds.ERROR_CODE), errors.Unavailable.code)
        ann.send(kinds.PUSH, "told", b"behind it", user="ann", seq=0)
        self.assertEqual(ann.receive(), [])

        for _ in range(4):
            early.later.advance()
            early.later.answer()
            early.turn()
        self.assertEqual([message.kind for message in eve.receive()], [kinds.REPLY])
        self.assertEqual(
            [(message.kind, message.name) for message in ann.receive()],
            [(kinds.REPLY, ""), (kinds.PUSH, "job"), (kinds.REPLY, ""), (kinds.PUSH, "told")],
        )
        self.assertEqual((early.router.sequencer.backlogs, ann.peer.pauses), ({}, set()))


class SharedDelivering(DeliveryTests):
    """The same guarantees hold in a cluster."""

    def make_core(self, **rule_options):
        return as_cluster_node(super().make_core(**rule_options))


class SharedSettling(AcknowledgementTests):
    """The same guarantees hold in a cluster."""

    def make_core(self, **rule_options):
        return as_cluster_node(super().make_core(**rule_options))
