"""Tests for the client core's queue consumers: consuming, acknowledging, new sessions and closing."""

from __future__ import annotations

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.client.protocol import effects
from relay.test.support.fixtures.client import ClientHarness
from relay.wire import kinds
from relay.wire.message import Message


def delivery(offset, queue="jobs"):
    """Build a queue message as the server sends it to a consumer."""
    return Message(kinds.PUSH, "job", b"x", fields={kinds.QUEUE: queue, kinds.OFFSET: offset, kinds.DELIVERIES: 1})


class ConsumerTests(SynchronousTestCase):
    def setUp(self):
        self.bench = ClientHarness().start()
        self.consumers = self.bench.core.consumers

    def consume(self, queue="jobs"):
        """Start consuming ``queue``, confirm it, and return the consumer's entry."""
        entry = self.consumers.join(queue, "listener", {kinds.CREDITS: 3}, self.bench.now)
        request = self.bench.last(kinds.CONSUME)
        self.assertEqual((request.name, request.fields), (queue, {kinds.CREDITS: 3}))
        self.bench.deliver(Message(kinds.REPLY, seq=request.seq))
        self.assertEqual(self.bench.result("listener").kind, kinds.REPLY)
        self.bench.clear()
        return entry

    def test_delivery_goes_to_consumer_or_is_returned(self):
        self.consume()
        self.bench.deliver(delivery(1), delivery(2, "other"))
        self.assertEqual(self.bench.delivered(), [(("listener",), b"x")])
        nack = self.bench.last(kinds.NACK)
        self.assertEqual(
            (nack.name, nack.fields, msgspec.json.decode(nack.body)), ("other", {kinds.OFFSET: 2}, {"released": True})
        )

    def acknowledge_in_new_session(self, entry):
        self.bench.lose()
        self.bench.reconnect()
        self.consumers.settle(entry, 0, Message(kinds.ACK, "jobs"), "ack", self.bench.now)
        return self.bench.result("ack")

    def test_stopped_consumer_settles_nothing_in_a_new_session(self):
        entry = self.consume()
        self.consumers.leave(entry, None, self.bench.now)
        self.assertIsInstance(self.acknowledge_in_new_session(entry), errors.NotFound)

    def test_closing_client_settles_nothing_in_a_new_session(self):
        entry = self.consume()
        self.consumers.busy = 1
        self.bench.core.close(self.bench.now)
        self.assertIsInstance(self.acknowledge_in_new_session(entry), errors.NotFound)

    def test_queue_is_consumed_once_per_client(self):
        self.consume()
        self.assertRaises(errors.ConfigError, self.consumers.join, "jobs", "again", {}, self.bench.now)

        self.consumers.join("other", "refused", {}, self.bench.now)
        fields = {kinds.ERROR_CODE: errors.Denied.code, kinds.OUTCOME: "not_done"}
        self.bench.deliver(Message(kinds.ERROR, seq=self.bench.last(kinds.CONSUME).seq, fields=fields))
        self.assertIsInstance(self.bench.result("refused"), errors.Denied)
        self.consumers.join("other", "again", {}, self.bench.now)

    def test_consume_times_out_and_notifies_server(self):
        self.consumers.join("jobs", "late", {}, self.bench.now)
        self.bench.now += 31
        self.bench.core.timer(self.bench.now)
        self.assertEqual(self.bench.result("late").outcome, "unknown")
        self.assertEqual(self.bench.last(kinds.UNCONSUME).name, "jobs")

    def start_new_session(self):
        """Lose the connection, and reconnect with a new session."""
        bench = self.bench
        bench.core.link.lost(bench.core.link.attempt, "test", bench.now)
        bench.now += 1
        bench.core.timer(bench.now)
        bench.clear()
        bench.accept()

    def test_new_session_consumes_again(self):
        """Messages that were delivered to the old session can no longer be acknowledged."""
        entry = self.consume()
        old_generation = entry.generation
        self.bench.deliver(delivery(1))
        self.start_new_session()
        self.assertEqual(self.bench.last(kinds.CONSUME).fields, {kinds.CREDITS: 3})

        self.bench.clear()
        ack = Message(kinds.ACK, "jobs", fields={kinds.OFFSET: 1})
        self.consumers.settle(entry, old_generation, ack, "waiter", self.bench.now)
        self.consumers.settle(entry, old_generation, ack, None, self.bench.now)
        self.assertIsInstance(self.bench.result("waiter"), errors.NotFound)
        self.assertNotIn("ack", self.bench.sent_kinds())

        self.consumers.settle(entry, entry.generation, ack, None, self.bench.now)
        self.assertEqual(self.bench.sent_kinds()[-1], "ack")

    def test_temporary_rejection_is_retried(self):
        self.consume()
        self.start_new_session()
        for code, temporary in ((errors.Unavailable.code, True), (errors.Denied.code, False)):
            seq = self.bench.last(kinds.CONSUME).seq
            fields = {kinds.ERROR_CODE: code, kinds.OUTCOME: "not_done"}
            if temporary:
                fields[kinds.TEMPORARY] = True
            self.bench.deliver(Message(kinds.ERROR, seq=seq, fields=fields))
            self.bench.now += 1.1
            self.bench.core.timer(self.bench.now)
            self.assertEqual(self.bench.last(kinds.CONSUME).seq != seq, temporary)

        (ended,) = self.bench.effects_of(effects.Ended)
        self.assertIsInstance(ended.error, errors.Denied)

    def test_close_waits_for_handlers(self):
        entry = self.consume()
        self.bench.deliver(delivery(1))
        self.consumers.busy += 1

        self.bench.core.close(self.bench.now)
        unconsume = self.bench.last(kinds.UNCONSUME)
        self.bench.deliver(Message(kinds.REPLY, seq=unconsume.seq))
        self.assertEqual(self.bench.effects_of(effects.Closed), [])

        ack = Message(kinds.ACK, "jobs", fields={kinds.OFFSET: 1})
        self.consumers.settle(entry, entry.generation, ack, None, self.bench.now)
        self.consumers.busy -= 1
        sent = len([message for message in self.bench.sent if message.kind >= kinds.SESSION_KIND_MIN]) + 1
        self.bench.deliver(Message(kinds.PONG, fields={kinds.RECEIVED: sent}))
        self.assertEqual(len(self.bench.effects_of(effects.Closed)), 1)
        self.assertEqual([effect.listener for effect in self.bench.effects_of(effects.Ended)], ["listener"])
        self.assertRaises(errors.ConnectionClosed, self.consumers.join, "jobs", "late", {}, self.bench.now)
