"""Tests for the node's internal queues and for every queue limit."""

from __future__ import annotations

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config import Config
from relay.config.queues import QueueLimits, QueueRule
from relay.config.store import Store
from relay.core.queues.consumers import Delivery
from relay.core.queues.registry import INBOX
from relay.interfaces.records import QueuePut, QueueSettlement
from relay.test.support.fixtures.queue import QueueCore
from relay.wire import kinds
from relay.wire.message import Message

JOBS = QueueRule(pattern="jobs", lease_s=10, deliveries_max=3, backoff_s_min=1, backoff_s_max=4)


class LocalTests(SynchronousTestCase):
    def test_node_service_uses_queues_without_session(self):
        core = QueueCore()
        deliveries: list[Delivery] = []
        stored: list[QueuePut] = []
        consumer = core.queues.consume("default", "$work", deliveries.append, 2)
        for n in range(3):
            core.queues.put("default", "$work", Message(kinds.PUSH, "w", b"%d" % n), stored.append)
        core.turn()
        self.assertEqual(
            [(delivery.number, delivery.message.body, delivery.deliveries) for delivery in deliveries],
            [(1, b"0", 1), (2, b"1", 1)],
        )
        self.assertEqual([put.number for put in stored], [1, 2, 3])

        settled: list[object] = []
        consumer.ack(1, settled.append)
        consumer.nack(2, 0.0)
        core.turn()
        self.assertEqual(settled, [None])
        self.assertEqual([(delivery.number, delivery.deliveries) for delivery in deliveries[2:]], [(3, 1), (2, 2)])
        self.assertRaises(errors.NotFound, consumer.ack, 1)

        consumer.close()
        core.turn()
        core.queues.consume("default", "$work", deliveries.append, 5)
        core.turn()
        self.assertEqual(sorted(delivery.number for delivery in deliveries[4:]), [2, 3])

        eve = core.connect("eve")
        for kind in (kinds.CONSUME, kinds.QUEUE_KIND):
            self.assertEqual(eve.reply_to(eve.send(kind, "$work", {"op": "info"})).kind, kinds.ERROR)
        self.assertEqual(core.put(eve, "$work").get(kinds.ERROR_CODE), errors.Denied.code)

    def test_failing_local_consumer_gets_redelivery(self):
        core = QueueCore(JOBS)
        calls = []

        def fail(delivery):
            calls.append(delivery.deliveries)
            raise ZeroDivisionError

        core.queues.consume("default", "jobs", fail, 1)
        core.queues.put("default", "jobs", Message(kinds.PUSH, "w"))
        core.pass_time(10)
        self.assertEqual(calls, [1, 2, 3])
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 3)


class LimitTests(SynchronousTestCase):
    def error(self, guest, kind, name="jobs", body=None, **more):
        """Send a request, and return the error code of its reply."""
        seq = guest.send(kind, name, body, **more)
        guest.core.turn()
        return guest.reply_to(seq).get(kinds.ERROR_CODE)

    def core_with_limits(self, *rules, **limits):
        return QueueCore(*(rules or (JOBS,)), config=Config(queue_limits=QueueLimits(**limits)))

    def test_number_of_queues_is_limited(self):
        core = self.core_with_limits(queues_max=2)
        ann = core.connect("ann")
        core.put(ann, "a")
        core.put(ann, "b")
        answer = core.put(ann, "c")
        self.assertEqual((answer.get(kinds.ERROR_CODE), answer.get(kinds.TEMPORARY)), (errors.LimitExceeded.code, True))
        self.assertEqual(self.error(ann, kinds.CONSUME, "c"), errors.LimitExceeded.code)

    def test_inbox_bytes_are_limited_per_user(self):
        core = QueueCore(JOBS, config=Config(store=Store(user_bytes_max=1500)))
        stored: list[QueuePut] = []
        for name in (f"{INBOX}.bob", f"{INBOX}.bob", f"{INBOX}.eve", "jobs", "jobs"):
            core.queues.put("default", name, Message(kinds.PUSH, "w", bytes(1000)), stored.append)
            core.turn()
        errors_found = [type(put.error) for put in stored]
        self.assertEqual(errors_found, [type(None), errors.Full, *[type(None)] * 3])

    def test_consumers_per_session_and_queue_are_limited(self):
        core = self.core_with_limits(QueueRule(pattern="**", consumers_max=1), consumers_max=2)
        ann, bob = core.connect("ann"), core.connect("bob")
        for name in "ab":
            ann.send(kinds.CONSUME, name)
        self.assertEqual(self.error(ann, kinds.CONSUME, "c"), errors.LimitExceeded.code)
        self.assertEqual(self.error(bob, kinds.CONSUME, "a"), errors.LimitExceeded.code)
        self.assertNotIn(("default", "c"), core.queues.registry.queues)

    def test_credits_and_lease_are_capped(self):
        core = self.core_with_limits(credits_max=4)
        ann = core.connect("ann")
        fields = ann.reply_to(ann.send(kinds.CONSUME, "jobs", credits=10, lease_ms=10**9)).fields
        self.assertEqual(fields, {kinds.CREDITS: 4, kinds.LEASE_MS: 3_600_000})
        self.assertEqual(ann.reply_to(ann.send(kinds.CREDIT, "jobs", credits=9)).fields, {kinds.CREDITS: 4})

    def test_pending_writes_are_limited(self):
        for limits, body in (({"pending_max": 2}, b""), ({"pending_bytes_max": 1000}, b"x" * 300)):
            core = QueueCore(JOBS, later=True, config=Config(queue_limits=QueueLimits(**limits)))
            core.later.advance()
            ann = core.connect("ann")
            for _ in range(3):
                ann.send(kinds.PUSH, "job", body, queue="jobs")
            self.assertEqual(
                [message.get(kinds.ERROR_CODE) for message in ann.receive(kinds.ERROR)], [errors.Full.code]
            )

        core = QueueCore(JOBS, later=True, config=Config(queue_limits=QueueLimits(pending_max=2)))
        core.later.advance()
        ann, worker = core.connect("ann"), core.connect("w")
        worker.send(kinds.CONSUME, "jobs", credits=1)
        core.later.answer()
        for _ in range(2):
            for _ in range(2):
                ann.send(kinds.PUSH, "job", queue="jobs")
            core.turn()
            core.later.advance()

        for number in (1, 2):
            self.assertEqual([offset for offset, _ in core.deliveries(worker)], [number])
            worker.send(kinds.ACK, "jobs", offset=number, seq=0)
        self.assertEqual(core.deliveries(worker), [])
        core.later.advance()
        self.assertEqual([offset for offset, _ in core.deliveries(worker)], [3])

    def test_queue_messages_and_bytes_are_limited(self):
        for rule in (QueueRule(pattern="jobs", messages_max=3), QueueRule(pattern="jobs", bytes_max=3 * 180)):
            core = self.core_with_limits(rule)
            ann = core.connect("ann")
            for ttl_ms in (1000, 1000, 60_000):  # If all expired, the queue would be forgotten without a recount.
                self.assertEqual(core.put(ann, ttl_ms=ttl_ms).kind, kinds.REPLY)
            self.assertEqual(core.put(ann).get(kinds.ERROR_CODE), errors.Full.code)

            core.pass_time(12)
            self.assertEqual(core.put(ann).get(kinds.ERROR_CODE), errors.Full.code)
            self.assertEqual(core.put(ann).kind, kinds.REPLY)

    def test_deliveries_wait_at_retry_limit(self):
        core = self.core_with_limits(msgspec.structs.replace(JOBS, retries_max=2))
        ann, worker = core.connect("ann"), core.worker(credits=1)
        for _ in range(3):
            core.put(ann)
        for number in (1, 2):
            self.assertEqual([offset for offset, _ in core.deliveries(worker)], [number])
            worker.send(kinds.NACK, "jobs", {"delay_ms": 3000}, offset=number, seq=0)
        self.assertEqual(core.deliveries(worker), [])
        core.pass_time(3.2)
        self.assertEqual([offset for offset, _ in core.deliveries(worker)], [3])

    def test_window_bytes_limit_reads(self):
        core = self.core_with_limits(QueueRule(pattern="jobs", window=64, window_bytes=1000))
        ann = core.connect("ann")
        for _ in range(20):
            core.put(ann, body=b"x" * 600)
        worker = core.worker(credits=1)
        window = core.queues.registry.find("default", "jobs").window
        for _ in range(5):
            core.put(ann, body=b"x" * 600)
        self.assertEqual(len(core.deliveries(worker)), 1)
        self.assertLessEqual(window.counts[0], 64)

    def test_held_bytes_limit_deliveries(self):
        core = self.core_with_limits(msgspec.structs.replace(JOBS, held_bytes_max=1000))
        ann, worker = core.connect("ann"), core.worker(credits=100)
        for _ in range(4):
            core.put(ann, body=b"x" * 600)
        self.assertEqual([offset for offset, _ in core.deliveries(worker)], [1, 2])

        worker.send(kinds.ACK, "jobs", offset=1, seq=0)
        self.assertEqual([offset for offset, _ in core.deliveries(worker)], [3])
        worker.send(kinds.NACK, "jobs", {"offsets": [2, 3], "delay_ms": 60_000}, seq=0)
        self.assertEqual([offset for offset, _ in core.deliveries(worker)], [4])
        (consumer,) = core.queues.sessions.sessions[worker.connection.session].values()
        worker.send(kinds.ACK, "jobs", offset=4, seq=0)
        self.assertEqual((consumer.held_bytes, consumer.held), (0, {}))

    def test_every_queue_progresses_at_memory_limit(self):
        core = self.core_with_limits(QueueRule(pattern="**"), memory_bytes_max=3000)
        ann = core.connect("ann")
        for name in ("one", "two"):
            for _ in range(8):
                core.put(ann, name, b"x" * 600)

        memory = core.queues.registry.memory
        greedy = core.worker("one", credits=100)
        core.pass_time(1)
        first = [offset for offset, _ in core.deliveries(greedy)]
        self.assertGreaterEqual(memory.bytes, 3000)
        self.assertLess(len(first), 8)

        other = core.worker("two", credits=100)
        seen = []
        for _ in range(8):
            core.pass_time(0.2)
            new = [offset for offset, _ in core.deliveries(other)]
            self.assertEqual(len(new), 1)
            seen += new
            other.send(kinds.ACK, "two", offset=new[0], seq=0)
        self.assertEqual(seen, list(range(1, 9)))

        for _ in range(8):
            for number in first:
                greedy.send(kinds.ACK, "one", offset=number, seq=0)
            core.pass_time(0.5)
            first = [offset for offset, _ in core.deliveries(greedy)]
        core.turn()
        self.assertEqual(memory.bytes, 0)
        core.sessions.end(greedy.connection.session, "test")
        self.assertEqual(memory.bytes, 0)

    def test_reads_are_small(self):
        """The number of messages per read is chosen to fit ``window_bytes``."""
        read_limits: list[int] = []
        core = QueueCore(QueueRule(pattern="jobs", window=64, window_bytes=10_000))
        load = core.queue_store.load

        def recording_load(realm, queue, after, limit, dead, done):
            read_limits.append(limit)
            load(realm, queue, after, limit, dead, done)

        self.patch(core.queue_store, "load", recording_load)
        ann = core.connect("ann")
        for _ in range(40):
            core.put(ann, body=b"x" * 1800)
        core.worker(credits=1)
        self.assertEqual(set(read_limits), {5})
        self.assertEqual(len(core.command(ann, "peek", limit=1000)["messages"]), 40)
        self.assertLessEqual(max(read_limits), 200)

    def test_short_read_is_not_end_of_queue(self):
        core = self.core_with_limits(QueueRule(pattern="jobs", window=64, window_bytes=1 << 26))
        ann = core.connect("ann")
        for number in range(12):
            core.put(ann, body=b"%2d" % number + bytes(1 << 20))
        worker = core.worker(credits=1)
        seen = []
        for _ in range(12):
            for number, body in core.deliveries(worker):
                seen.append(body[:2])
                worker.send(kinds.ACK, "jobs", offset=number, seq=0)
        self.assertEqual(seen, [b"%2d" % number for number in range(12)])

    def test_long_ordering_key_backlog_is_read_linearly(self):
        """Reads must not grow quadratically, and other keys are served in the meantime."""
        core = self.core_with_limits(QueueRule(pattern="jobs", window=16))
        read = []
        load = core.queue_store.load

        def recording_load(realm, queue, after, limit, dead, done):
            def counted(items):
                read.append(len(items))
                done(items)

            load(realm, queue, after, limit, dead, counted)

        self.patch(core.queue_store, "load", recording_load)
        ann = core.connect("ann")
        for number in range(600):
            core.put(ann, body=b"%d" % number, ordering_key="long")
        for number in range(6):
            core.put(ann, body=b"other", ordering_key=f"other{number % 3}")

        worker = core.worker(credits=4)
        seen = []
        while delivered := core.deliveries(worker):
            for number, body in delivered:
                seen.append(body)
                worker.send(kinds.ACK, "jobs", offset=number, seq=0)

        self.assertEqual([body for body in seen if body != b"other"], [b"%d" % number for number in range(600)])
        self.assertEqual(seen[:12].count(b"other"), 6)
        self.assertLess(sum(read), 8 * 600)

    def test_bytes_waiting_for_startup_are_limited(self):
        early = QueueCore(JOBS, later=True, config=Config(queue_limits=QueueLimits(pending_bytes_max=1000)))
        ann = early.connect("ann")
        for _ in range(3):
            ann.send(kinds.PUSH, "job", b"x" * 400, queue="jobs")
        self.assertEqual(
            [message.get(kinds.ERROR_CODE) for message in ann.receive(kinds.ERROR)], [errors.Unavailable.code]
        )

    def test_offsets_per_request_are_limited(self):
        core = self.core_with_limits(offsets_max=2)
        ann, worker = core.connect("ann"), core.worker()
        body = {"offsets": [1, 2, 3]}
        self.assertEqual(self.error(worker, kinds.ACK, "jobs", body), errors.LimitExceeded.code)
        self.assertEqual(self.error(ann, kinds.QUEUE_KIND, "jobs", {"op": "remove", **body}), errors.LimitExceeded.code)

    def test_delay_priority_level_and_key_are_limited(self):
        core = self.core_with_limits(msgspec.structs.replace(JOBS, delay_s_max=10))
        ann = core.connect("ann")
        now = int(core.hub.unix_time() * 1000)
        bad = errors.BadBody.code
        for more, code in (
            ({"deliver_at": now - 10_000}, None),
            ({"deliver_at": 1_790_000_000}, errors.BadBody.code),
            ({"deliver_at": 60_000}, errors.BadBody.code),  # a delay, or a machine that does not know the time
            ({"deliver_at": now + 10_000}, None),
            ({"deliver_at": now + 11_000}, errors.LimitExceeded.code),
            ({"priority": 2}, None),
            ({"priority": 3}, bad),
            ({"level": 3}, bad),
            ({"level": 2}, bad),
            ({"ordering_key": "k" * 255}, None),
            ({"ordering_key": "k" * 256}, bad),
            ({"level": 2, "idempotency_key": "k" * 255}, None),
            ({"idempotency_key": "k" * 256}, bad),
            ({"ttl_ms": 2**64 - 1}, None),
        ):
            self.assertEqual(core.put(ann, **more).get(kinds.ERROR_CODE), code, more)

    def test_settles_of_unknown_are_harmless(self):
        """Acknowledging a message that the store no longer has succeeds."""
        core = self.core_with_limits()
        ann, worker = core.connect("ann"), core.worker()
        core.put(ann)
        core.deliveries(worker)
        core.queue_store.settle([QueueSettlement("default", "jobs", 1, 0)], None)
        seq = worker.send(kinds.ACK, "jobs", offset=1)
        core.turn()
        self.assertEqual(worker.reply_to(seq).kind, kinds.REPLY)
