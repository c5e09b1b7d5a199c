"""Tests that ``store_before_ack`` delays an acknowledgement until the outbox has the message's record."""

import json
import os
from functools import partial

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import alsoProvides

from relay.bridges.brokers.feeds import OutboxFeed
from relay.bridges.brokers.recorders import ChannelRecorder
from relay.bridges.brokers.to_broker import RecordExporter
from relay.bridges.outbox.outbox import DurableOutbox
from relay.bridges.webhooks import WebhookDispatcher
from relay.config import ChannelRule, Config
from relay.config.bridges import Bridge, Sink
from relay.config.history import ChannelHistory
from relay.core.metrics import DeliveryCounts
from relay.core.outbox_confirmation import WAIT_S_MAX
from relay.core.outbox_store import ISharedOutboxStore
from relay.errors import Full, Unavailable
from relay.test.support.fakes_app import FakeAgent
from relay.test.support.fixtures.queue import DelayedQueueStore, QueueCore
from relay.test.support.fixtures.webhook import memory, webhook
from relay.wire import kinds

CHANNELS = tuple(ChannelRule(pattern=f"{kind}.*", history=ChannelHistory(kind=kind)) for kind in ("durable", "memory"))


class AcknowledgementCase(SynchronousTestCase):
    def setUp(self):
        self.core = QueueCore(config=Config(channels=CHANNELS))
        self.core.durable.slow = False
        self.store = DelayedQueueStore(memory())
        self.ann = self.core.connect("ann")

    def send(self, kind, name, **fields):
        seq = self.ann.send(kind, name, b"x", **fields)
        self.core.turn()
        return seq

    def outcome_of(self, seq):
        """Return "waiting", "acknowledged", or the error's name and outcome."""
        self.core.turn()
        for reply in self.ann.inbox:
            if reply.seq == seq and reply.kind == kinds.REPLY:
                return "acknowledged"
            if reply.seq == seq and reply.kind == kinds.ERROR:
                return reply.get(kinds.ERROR_NAME), reply.get(kinds.OUTCOME)
        return "waiting"


class SinkTests(AcknowledgementCase):
    def start_sink(self, **settings):
        hub = self.core.hub
        config = Sink(name="out", channel="*.out", **settings)
        self.outbox = DurableOutbox(
            config,
            self.store,
            hub.wheel,
            now_ms=lambda: 0,
            random=lambda: 1,
            later=partial(hub.clock.callLater, 0),
            counts=DeliveryCounts(),
            changed=lambda: None,
            losses=hub.losses,
        )
        self.feed = OutboxFeed(self.outbox)
        exporter = RecordExporter(config, Bridge(kind="nats"), 0, hub)
        recorder = ChannelRecorder(exporter, lambda record, client: self.feed.add(record, 1, client), self.store_record)
        self.core.router.channels.shared_subscriptions.add_recorder(recorder)
        self.outbox.start()
        self.store.answer()

    def store_record(self, record, client):
        stored = Deferred()
        self.feed.add(record, 1, client, stored)
        return stored

    def publish(self, channel="durable.out", **fields):
        return self.send(kinds.PUBLISH, channel, **fields)

    def stored_records(self):
        self.store.advance()
        return self.feed.next_batch()

    def test_acknowledgement_waits_for_the_outbox(self):
        self.start_sink()
        seq = self.publish()
        self.assertEqual(self.outcome_of(seq), "waiting")
        self.assertEqual(len(self.stored_records()), 1)
        self.assertEqual(self.outcome_of(seq), "acknowledged")

    def test_subscribers_do_not_wait(self):
        self.start_sink()
        bob = self.core.connect("bob")
        bob.send(kinds.SUBSCRIBE, "durable.out")
        self.core.turn()
        self.publish()
        self.assertEqual(len(bob.receive(kinds.EVENT)), 1)

    def test_publication_that_is_not_durable_is_forwarded_without_waiting(self):
        self.start_sink()
        outcomes = [self.outcome_of(self.publish(channel)) for channel in ("plain.out", "memory.out")]
        self.assertEqual(outcomes, ["acknowledged"] * 2)
        self.assertEqual([record.topic for record in self.stored_records()], ["plain.out", "memory.out"])

    def test_other_channel_does_not_wait(self):
        self.start_sink()
        self.assertEqual(self.outcome_of(self.publish("durable.other")), "acknowledged")

    def test_repetition_is_recorded_under_the_same_id(self):
        self.start_sink()
        for key in ("a", "a", "b"):
            self.publish(idempotency_key=key)
        first, repeated, other = (record.id for record in self.stored_records())
        self.assertEqual(repeated, first)
        self.assertNotEqual(other, first)

    def test_full_outbox_fails_the_publication(self):
        self.start_sink(pending_max=1)
        self.publish()
        self.assertEqual(self.outcome_of(self.publish()), ("full", "unknown"))

    def test_failed_write_fails_the_publication(self):
        self.start_sink()
        self.store.error = Unavailable("the disk has gone")
        seq = self.publish()
        self.store.advance()
        self.assertEqual(self.outcome_of(seq), ("unavailable", "unknown"))

    def test_stopped_outbox_fails_the_publication(self):
        self.start_sink()
        self.outbox.stop()
        self.assertEqual(self.outcome_of(self.publish()), ("unavailable", "unknown"))

    def test_wait_is_limited(self):
        self.start_sink()
        seq = self.publish()
        self.core.clock.pump([1] * int(WAIT_S_MAX + 1))
        self.store.advance()
        self.assertEqual(self.outcome_of(seq), ("unavailable", "unknown"))

    def test_publication_from_the_node_waits_too(self):
        self.start_sink()
        published = self.core.node.publish("durable.out", b"x")
        self.core.turn()
        self.assertNoResult(published)
        self.store.advance()
        self.assertEqual(self.successResultOf(published), 0)

    def publish_to_shared_store(self):
        """Return the request's number, and the Deferred of the store's flush."""
        flushed = Deferred()
        alsoProvides(self.store, ISharedOutboxStore)
        self.store.offer_orphans = lambda realm, queue, adopt: None
        self.store.flush = lambda: flushed
        self.start_sink()
        seq = self.publish()
        self.store.advance()
        return seq, flushed

    def test_shared_store_is_flushed_first(self):
        seq, flushed = self.publish_to_shared_store()
        self.assertEqual(self.outcome_of(seq), "waiting")
        flushed.callback(None)
        self.assertEqual(self.outcome_of(seq), "acknowledged")

    def test_failed_flush_fails_the_publication(self):
        seq, flushed = self.publish_to_shared_store()
        flushed.errback(Full("Redis is full"))
        self.assertEqual(self.outcome_of(seq), ("full", "unknown"))


class WebhookTests(AcknowledgementCase):
    def setUp(self):
        super().setUp()
        hub = self.core.hub
        self.agent = FakeAgent()
        events = ("offline_message",)
        dispatcher = WebhookDispatcher(
            [webhook(name="waiting", events=events), webhook(name="other", events=events, store_before_ack=False)],
            store=self.store,
            agent=lambda: self.agent,
            clock=hub.clock,
            wheel=hub.wheel,
            unix_time=hub.unix_time,
            random=lambda: 1.0,
            random_bytes=os.urandom,
            metrics=hub.metrics,
            losses=hub.losses,
        )
        hub.on_lifecycle_event = dispatcher.enqueue
        hub.store_lifecycle_event = dispatcher.store_event
        dispatcher.startService()
        self.store.answer()

    def push(self, user="bob", **fields):
        return self.send(kinds.PUSH, "note", user=user, level=1, **fields)

    def test_acknowledgement_waits_for_the_event(self):
        seq = self.push()
        self.assertEqual(self.outcome_of(seq), "waiting")
        self.store.advance()
        self.assertEqual(self.outcome_of(seq), "acknowledged")

    def test_message_for_a_connected_user_waits_only_for_the_receipt(self):
        seq = self.push("ann")
        self.ann.answer_pings()
        self.assertEqual(self.outcome_of(seq), "acknowledged")

    def test_failed_write_fails_the_message(self):
        self.store.error = Full("the disk is full")
        seq = self.push()
        self.store.advance()
        self.assertEqual(self.outcome_of(seq), ("full", "unknown"))

    def test_only_the_waiting_webhook_gets_a_repetition(self):
        self.ann.send(kinds.PUSH, "note", b"x", user="bob", level=1, idempotency_key="a")
        self.push(idempotency_key="a")
        self.store.advance()
        requests = [json.loads(body) for *_, body in self.agent.seen]
        ids = {request["webhook"]: [event["id"] for event in request["events"]] for request in requests}
        self.assertEqual(len(ids["other"]), 1)
        self.assertEqual(ids["waiting"], ids["other"] * 2)
