"""Tests for broker sources and sinks, using a scripted broker and a core with a fake clock."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any
from unittest.mock import Mock

import msgspec
import yaml
from twisted.internet.defer import Deferred, fail
from twisted.internet.task import deferLater
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer
from zope.interface.verify import verifyObject

from relay import errors
from relay.bridges.brokers.dead_letters import DeadLetterQueue
from relay.bridges.brokers.feeds import OutboxFeed, QueueFeed
from relay.bridges.brokers.from_broker import RecordImporter
from relay.bridges.brokers.interfaces import (
    KINDS,
    BrokerError,
    BrokerRecord,
    ConnectionParams,
    IReader,
    IWriter,
    RecordRejection,
)
from relay.bridges.brokers.reconnect import ReceiveBuffer, Wakeup
from relay.bridges.brokers.sink import Feed, Sink
from relay.bridges.brokers.source import Source
from relay.bridges.brokers.to_broker import RecordExporter
from relay.bridges.outbox.fair_share import sender_of
from relay.bridges.outbox.outbox import DurableOutbox
from relay.config import ChannelRule, Config, bridges
from relay.config.history import ChannelHistory
from relay.config.queues import QueueRule
from relay.core.channels.channels import without_storing
from relay.core.lifecycle_events import MESSAGES_DROPPED, LifecycleEvent
from relay.core.metrics import DeliveryCounts
from relay.core.queues.registry import SINKS
from relay.node.checks.config import problems
from relay.test.support.clusters.queue_cluster import Cluster
from relay.test.support.fixtures.queue import QueueCore
from relay.test.support.paths import DOCS
from relay.test.support.requirements import require
from relay.wire import kinds
from relay.wire.audience import USER, Audience, AudienceList
from relay.wire.message import Message


@implementer(IReader, IWriter)
class FakeBroker:
    """Acts as a broker's module and as its connections.

    ``refuse`` decides which records are rejected. All operations fail while ``away`` is set.
    """

    def __init__(self, core: QueueCore) -> None:
        self.arrivals = ReceiveBuffer(core.clock, 10)
        self.committed: list[str] = []
        self.written: list[BrokerRecord] = []
        self.refuse: Callable[[BrokerRecord], RecordRejection | None] = lambda record: None
        self.away = self.silent = False
        self.blocked = ""
        self.unblocked = Deferred()
        self.opened = 0
        self.Reader = self.Writer = lambda site, config: self

    async def open(self) -> None:
        self.opened += 1
        await self.write([])

    async def close(self) -> None:
        pass

    async def read(self) -> list[BrokerRecord]:
        return await self.arrivals.read()

    async def done(self, records: Sequence[BrokerRecord]) -> None:
        if self.away:
            raise BrokerError("away")
        self.committed += [record.id for record in records]

    async def write(self, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        if self.silent:
            await Deferred()
        if self.blocked and records:
            await self.unblocked
        if self.away:
            raise BrokerError("away")
        refusals = [self.refuse(record) for record in records]
        self.written += [record for record, refusal in zip(records, refusals, strict=True) if refusal is None]
        return refusals

    def values(self) -> list[bytes]:
        return [record.value for record in self.written]


class BridgeHarness:
    """Connects one source or sink to a core."""

    def __init__(self, core: QueueCore | None = None, kind: Any = "kafka") -> None:
        self.core = core or QueueCore()
        self.broker = FakeBroker(self.core)
        self.bridge = bridges.Bridge(kind=kind, servers=("127.0.0.1:1",))
        self.site = ConnectionParams(self.core.clock, self.bridge, "r", "n1")
        self.counts = DeliveryCounts()
        self.guest = self.core.connect("ann")

    def source(self, **settings: Any) -> BridgeHarness:
        core = self.core
        config = bridges.Source(name="r", topic="t", **settings)
        intake = RecordImporter(config, 0, KINDS[self.bridge.kind], core.hub, core.node, core.router)
        source = Source(config, self.site, self.broker, intake.deliver, DeadLetterQueue(config, core.hub, core.queues))
        self.counts = source.counts
        self.retry_reason = source.retry_reason
        source.startService()
        return self

    def sink(self, **settings: Any) -> BridgeHarness:
        core = self.core
        config = bridges.Sink(name="r", **settings)
        wakeup = Wakeup(self.core.clock)
        outgoing = RecordExporter(config, self.bridge, 0, core.hub)
        feed: Feed = QueueFeed(config, core.queues, outgoing, 10.0, self.counts, wakeup.set)
        if config.channel:
            outbox = DurableOutbox(
                config,
                core.queue_store,
                core.hub.wheel,
                now_ms=lambda: int(core.hub.unix_time() * 1000),
                random=lambda: 1,
                later=partial(core.clock.callLater, 0),
                counts=self.counts,
                changed=wakeup.set,
                losses=core.hub.losses,
                prefix=SINKS,
                client_percent=config.client_percent,
            )
            feed = outbox_feed = OutboxFeed(outbox)
            outbox.start()

            def published(realm: str, event: Message) -> None:
                if record := outgoing.convert_publication(realm, event):
                    outbox_feed.add(record, int(core.hub.unix_time() * 1000), sender_of(event))

            core.router.channels.shared_subscriptions.tap(published)
        dead_letters = DeadLetterQueue(config, core.hub, core.queues) if config.channel else None
        Sink(config, self.site, self.broker, feed, wakeup, self.counts, dead_letters).startService()
        return self

    def receive_records(self, *records: BrokerRecord) -> None:
        for record in records:
            self.broker.arrivals.add(record)
        self.core.turn()

    def dead_letters(self) -> list[Message]:
        worker = self.core.worker("undeliverable.r")
        self.core.turn()
        return worker.receive(kinds.PUSH)

    @property
    def reported_losses(self) -> int:
        return self.core.hub.losses.counts["undeliverable"]

    def publish(self, channel: str, *bodies: bytes, **more: Any) -> None:
        for body in bodies:
            self.guest.send(kinds.PUBLISH, channel, body, **more)
        self.core.turn()


def bodies(guest: Any, kind: int = kinds.PUSH) -> list[bytes]:
    return [message.body for message in guest.receive(kind)]


class SourceTests(SynchronousTestCase):
    def test_record_is_committed_only_after_storing(self):
        rule = ChannelRule(pattern="kept", history=ChannelHistory(kind="durable"))
        harness = BridgeHarness(QueueCore(config=Config(channels=(rule,)))).source(channel="kept")
        verifyObject(IReader, harness.broker)
        harness.receive_records(BrokerRecord("t", b"a", id="t/0/0"))
        self.assertEqual(harness.broker.committed, [])
        harness.core.store()
        self.assertEqual(harness.broker.committed, ["t/0/0"])

    def test_redelivered_record_is_queued_once(self):
        """A different record with the same ID is not a duplicate."""
        core = QueueCore()
        worker = core.worker()
        BridgeHarness(core).source(queue="jobs").receive_records(BrokerRecord("t", b"a", id="1"))
        BridgeHarness(core).source(queue="jobs").receive_records(
            BrokerRecord("t", b"a", id="1"), BrokerRecord("t", b"b", id="1")
        )
        core.turn()
        self.assertEqual(bodies(worker), [b"a", b"b"])

    def test_redelivery_is_deduplicated_without_history(self):
        harness = BridgeHarness().source(channel="plain")
        harness.guest.send(kinds.SUBSCRIBE, "plain")
        for _ in range(2):
            harness.receive_records(BrokerRecord("t", b"a", id="1"))
        self.assertEqual((bodies(harness.guest, kinds.EVENT), harness.broker.committed), ([b"a"], ["1", "1"]))

    def test_full_queue_holds_back_records(self):
        harness = BridgeHarness(QueueCore(QueueRule(pattern="jobs", messages_max=1))).source(queue="jobs")
        harness.receive_records(BrokerRecord("t", b"a", id="1"), BrokerRecord("t", b"b", id="2"))
        harness.core.pass_time(20)
        self.assertEqual((harness.broker.committed, harness.counts.waiting), (["1"], 1))

        worker = harness.core.worker()
        worker.send(kinds.ACK, "jobs", offset=worker.receive(kinds.PUSH)[0].get(kinds.OFFSET))
        harness.core.pass_time(6)
        self.assertEqual((harness.broker.committed, bodies(worker)), (["1", "2"], [b"b"]))

    def fill_queue_by_bytes(self, last_key):
        """Return a source whose second record does not fit into the queue, although its third would."""
        harness = BridgeHarness(QueueCore(QueueRule(pattern="jobs", bytes_max=3000))).source(queue="jobs")
        harness.receive_records(
            BrokerRecord("t", b"a" * 2000, "k", id="1"),
            BrokerRecord("t", b"b" * 2000, "k", id="2"),
            BrokerRecord("t", b"c", last_key, id="3"),
        )
        harness.core.pass_time(20)
        return harness

    def test_record_does_not_overtake_a_waiting_one_with_its_key(self):
        harness = self.fill_queue_by_bytes(last_key="k")
        self.assertEqual(harness.broker.committed, ["1"])

        worker = harness.core.worker()
        worker.send(kinds.ACK, "jobs", offset=worker.receive(kinds.PUSH)[0].get(kinds.OFFSET))
        harness.core.pass_time(6)
        self.assertEqual(harness.broker.committed, ["1", "2", "3"])

    def test_record_with_another_key_is_not_held_back(self):
        self.assertEqual(self.fill_queue_by_bytes(last_key="other").broker.committed, ["1", "3"])

    def test_retry_waits_for_the_outcome_of_the_previous_record_with_its_key(self):
        attempts = []

        def refuse_later(importer, record, keyed):
            attempts.append(record.id)
            return deferLater(harness.core.clock, 0.01, lambda: fail(errors.Unavailable("the store is away")))

        self.patch(RecordImporter, "deliver", refuse_later)
        harness = BridgeHarness().source(queue="jobs")
        harness.receive_records(BrokerRecord("t", b"a", "k", id="1"), BrokerRecord("t", b"b", "k", id="2"))
        harness.core.pass_time(20)
        self.assertEqual((attempts[:4], attempts.count("2")), (["1", "2", "1", "1"], 1))

    def test_retry_has_a_reason_until_it_succeeds(self):
        harness = BridgeHarness(QueueCore(QueueRule(pattern="jobs", messages_max=1))).source(queue="jobs")
        harness.receive_records(BrokerRecord("t", b"a", id="1"), BrokerRecord("t", b"b", id="2"))
        harness.core.pass_time(20)
        self.assertIn("messages_max", harness.retry_reason())

        worker = harness.core.worker()
        worker.send(kinds.ACK, "jobs", offset=worker.receive(kinds.PUSH)[0].get(kinds.OFFSET))
        harness.core.pass_time(6)
        self.assertEqual(harness.retry_reason(), "")

    def test_keys_and_topics_map_to_names(self):
        """A key always becomes one segment, and a topic keeps its levels."""
        harness = BridgeHarness(kind="mqtt").source(channel="{topic}.{key}")
        harness.guest.send(kinds.SUBSCRIBE, "**")
        harness.receive_records(BrokerRecord("a/b.c", b"", "x.*"), BrokerRecord("$SYS/x", b"", "k"))
        self.assertEqual(
            [message.name for message in harness.guest.receive(kinds.EVENT)], ["a.b%2Ec.x%2E%2A", "%24SYS.x.k"]
        )

    def test_poison_record_is_kept_and_committed(self):
        """The records have a reserved name, no key, invalid JSON, and too many bytes."""
        harness = BridgeHarness().source(queue="{key}", codec="json")
        large = b'"' + b"x" * (1 << 20) + b'"'
        harness.receive_records(
            BrokerRecord("t", b"1", "$inbox"),
            BrokerRecord("t", b"1"),
            BrokerRecord("t", b"{", "q"),
            BrokerRecord("t", large, "q"),
        )
        self.assertEqual((len(harness.broker.committed), harness.counts.dropped["dead"]), (4, 4))
        self.assertEqual([letter.body for letter in harness.dead_letters()], [b"1", b"1", b"{", large[: 1 << 20]])
        self.assertEqual(harness.reported_losses, 1)  # The large one is cut short.

    def test_dead_letter_says_where_it_came_from(self):
        harness = BridgeHarness().source(queue="q", codec="json")
        harness.receive_records(BrokerRecord("t", b"{", "k", {"shop": "berlin"}, id="7"))
        [letter] = harness.dead_letters()
        metadata = letter.get(kinds.METADATA)
        self.assertIn("json body", metadata.pop("dead.reason"))
        self.assertEqual(metadata, {"shop": "berlin", "dead.topic": "t", "dead.key": "k", "dead.id": "7"})

    def test_record_with_too_many_headers_is_kept_without_them(self):
        harness = BridgeHarness().source(queue="q")
        harness.receive_records(BrokerRecord("t", b"a", headers={"large": "x" * 100_000}))
        self.assertEqual([letter.body for letter in harness.dead_letters()], [b"a"])

    def test_poison_record_waits_for_the_store(self):
        harness = BridgeHarness().source(channel="{key}")
        put = harness.core.queues.put
        harness.core.queues.put = Mock(side_effect=errors.Unavailable())
        harness.receive_records(BrokerRecord("t", b"a", id="1"))
        self.assertEqual(harness.broker.committed, [])
        harness.core.queues.put = put
        harness.core.pass_time(6)
        self.assertEqual((harness.broker.committed, len(harness.dead_letters())), (["1"], 1))

    def test_full_dead_letter_queue_does_not_block_the_source(self):
        core = QueueCore(QueueRule(pattern="undeliverable.*", messages_max=1))
        harness = BridgeHarness(core).source(channel="{key}")
        harness.receive_records(BrokerRecord("t", b"a", id="1"), BrokerRecord("t", b"b", id="2"))
        self.assertEqual((harness.broker.committed, harness.reported_losses), (["1", "2"], 1))

    def test_poison_record_is_dropped_on_request(self):
        harness = BridgeHarness().source(channel="{key}", keep_undeliverable=False)
        harness.receive_records(BrokerRecord("t", b"a", id="1"))
        self.assertEqual((harness.broker.committed, harness.dead_letters(), harness.reported_losses), (["1"], [], 1))

    def test_source_waits_for_missing_dead_letter_topic(self):
        """The source waits for the dead-letter topic on the same connection, and acknowledges the other records."""
        harness = BridgeHarness().source(channel="{key}", dead_topic="dead")
        readers = []
        harness.broker.Reader = lambda site, config: readers.append(site)
        harness.broker.refuse = lambda record: RecordRejection("no such topic")

        harness.receive_records(BrokerRecord("t", b"a", id="1"), BrokerRecord("t", b"b", "k", id="2"))
        harness.core.pass_time(20)
        harness.broker.away = True
        harness.core.pass_time(20)
        self.assertEqual((harness.broker.committed, harness.counts.waiting, readers), (["2"], 1, []))

        harness.broker.refuse = lambda record: None
        harness.broker.away = False
        harness.core.pass_time(6)
        self.assertEqual((harness.broker.committed, harness.broker.values()), (["2", "1"], [b"a"]))

    def test_own_dead_letter_is_not_read_again(self):
        """A source whose wildcard matches its dead-letter topic does not dead-letter the same message forever."""
        harness = BridgeHarness().source(channel="{key}", dead_topic="dead", own=True)
        harness.receive_records(BrokerRecord("t", b"a", id="1"))
        harness.receive_records(msgspec.structs.replace(harness.broker.written[0], id="2"))
        self.assertEqual((harness.broker.committed, harness.broker.values()), (["1", "2"], [b"a"]))

    def test_record_that_the_dead_topic_rejects_is_kept(self):
        harness = BridgeHarness().source(channel="{key}", dead_topic="dead")
        harness.broker.refuse = lambda record: RecordRejection("too large", is_permanent=True)
        harness.receive_records(BrokerRecord("t", b"a", id="1"))
        self.assertEqual((harness.broker.committed, len(harness.dead_letters())), (["1"], 1))

    def test_failed_store_is_not_acknowledged(self):
        for error in (errors.Unavailable(), errors.DeadlineExceeded(), errors.InternalError()):
            harness = BridgeHarness()
            outcomes = [None, *[error] * 30]

            def take(record, keyed, outcomes=outcomes):
                outcome = outcomes.pop()
                return outcome and fail(outcome)

            Source(bridges.Source(name="r", topic="t"), harness.site, harness.broker, take, None).startService()
            harness.receive_records(BrokerRecord("t", b"a", id="1"))
            harness.core.pass_time(20)
            self.assertEqual(harness.broker.committed, [])
            harness.core.pass_time(150)
            self.assertEqual((harness.broker.committed, outcomes), (["1"], []))

    def test_batch_finishes_before_reconnect(self):
        """A batch is finished before the source reconnects, so a full queue costs at most one redelivery."""
        harness = BridgeHarness(QueueCore(QueueRule(pattern="jobs", messages_max=1))).source(queue="jobs")
        harness.core.turn()
        harness.broker.away = True
        harness.receive_records(BrokerRecord("t", b"a"), BrokerRecord("t", b"b"))
        harness.core.pass_time(60)
        harness.broker.away = False
        self.assertEqual(harness.broker.opened, 1)

        worker = harness.core.worker()
        worker.send(kinds.ACK, "jobs", offset=worker.receive(kinds.PUSH)[0].get(kinds.OFFSET))
        harness.core.pass_time(7)
        self.assertEqual((harness.broker.opened, bodies(worker)), (2, [b"b"]))

    def test_record_that_triggers_a_bug(self):
        """A record whose conversion raises an unexpected exception becomes a dead letter and blocks no other."""
        harness = BridgeHarness()
        config = bridges.Source(name="r", topic="t", dead_topic="dead")
        dead_letters = DeadLetterQueue(config, harness.core.hub, harness.core.queues)
        source = Source(
            config, harness.site, harness.broker, lambda record, _: int(record.value) and None, dead_letters
        )
        source.startService()
        harness.receive_records(BrokerRecord("t", b"odd", id="1"), BrokerRecord("t", b"1", id="2"))
        self.assertEqual((harness.broker.committed, harness.broker.values()), (["2", "1"], [b"odd"]))
        self.assertEqual(len(self.flushLoggedErrors(ValueError)), 1)

    def test_unacknowledged_flood_is_bounded(self):
        arrivals = ReceiveBuffer(QueueCore().clock, 2)
        for _ in range(2 * ReceiveBuffer.WAITING_BATCHES_MAX + 1):
            arrivals.add(BrokerRecord("t", b""))
        self.assertRaises(BrokerError, arrivals.check)


class SinkTests(SynchronousTestCase):
    def test_publication_that_skips_the_history_is_exported_unless_it_is_restricted(self):
        rule = ChannelRule(pattern="a", history=ChannelHistory())
        harness = BridgeHarness(QueueCore(config=Config(channels=(rule,)))).sink(channel="a")
        only_ann = Audience((AudienceList(USER, True, frozenset(("ann",))),))
        for body, fields in ((b"restricted", {kinds.AUDIENCE: only_ann}), (b"public", None)):
            harness.guest.connection.receive(without_storing(rule, Message(kinds.PUBLISH, "a", body, fields=fields)))
        harness.core.pass_time(1)
        self.assertEqual(harness.broker.values(), [b"public"])

    def test_outbox_is_bounded_during_outage(self):
        harness = BridgeHarness().sink(channel="a", pending_max=3)
        harness.broker.away = True
        harness.publish("a", b"1", b"2", b"3", b"4")
        harness.core.pass_time(30)

        harness.broker.away = False
        harness.core.pass_time(6)
        self.assertEqual((harness.broker.values(), dict(harness.counts.dropped)), ([b"1", b"2", b"3"], {"full": 1}))

    def test_one_user_cannot_fill_outbox(self):
        for limit in ({"pending_max": 10}, {"pending_bytes_max": 110_000, "client_percent": 80}):
            harness = BridgeHarness().sink(channel="a", **limit)
            harness.broker.away = True
            for user in ("ann", "ann", "bob"):
                harness.guest = harness.core.connect(user)
                harness.publish("a", *[user.encode().ljust(10_000)] * 12)

            harness.broker.away = False
            harness.core.pass_time(6)
            harness.guest = harness.core.connect("ann")
            harness.publish("a", b"ann")
            harness.core.pass_time(1)
            self.assertEqual([value.strip() for value in harness.broker.values()], [*[b"ann"] * 9, b"bob", b"ann"])

    def test_silent_broker_gets_reconnect_and_resend(self):
        harness = BridgeHarness().sink(channel="a")
        harness.broker.silent = True
        harness.publish("a", b"1")
        harness.broker.silent = False
        harness.core.pass_time(11)
        self.assertEqual((harness.broker.values(), harness.broker.opened, harness.counts.waiting), ([b"1"], 2, 0))

    def test_retry_preserves_order_per_key(self):
        """Later records with the rejected record's key are sent again after it. Other keys are not delayed."""
        harness = BridgeHarness().sink(channel="*", topic="t")
        harness.broker.refuse = lambda record: RecordRejection("full") if record.value == b"1" else None
        harness.guest.send(kinds.PUBLISH, "b", b"b")
        harness.publish("a", b"1", b"2")
        harness.core.pass_time(3)
        harness.publish("b", b"c")

        harness.broker.refuse = lambda record: None
        harness.core.pass_time(6)
        self.assertEqual(harness.broker.values(), [b"b", b"2", b"c", b"1", b"2"])

    def test_record_is_dropped_after_attempt_limit(self):
        harness = BridgeHarness().sink(channel="a", attempts_max=3)
        harness.broker.refuse = lambda record: RecordRejection("no such topic")
        harness.publish("a", b"1")
        harness.core.pass_time(3)
        self.assertEqual((harness.counts.waiting, dict(harness.counts.dropped)), (0, {"attempts": 1}))
        self.assertEqual(harness.reported_losses, 1)

    def test_record_that_the_broker_can_never_take_is_kept(self):
        for dead_topic in ("", "dead"):
            harness = BridgeHarness().sink(channel="a", dead_topic=dead_topic)
            harness.broker.refuse = lambda record: RecordRejection("too large", is_permanent=True)
            harness.publish("a", b"1")
            harness.core.pass_time(1)
            self.assertEqual(([letter.body for letter in harness.dead_letters()], harness.counts.waiting), ([b"1"], 0))

    def test_publication_that_a_full_outbox_drops_is_reported(self):
        harness = BridgeHarness().sink(channel="a", pending_max=1, client_percent=100)
        harness.publish("a", b"1", b"2")
        self.assertEqual(harness.reported_losses, 1)

    def test_lost_report_of_a_loss_is_not_reported(self):
        harness = BridgeHarness().sink(channel="a", pending_max=1, client_percent=100)
        harness.publish("a", b"1", msgspec.json.encode(LifecycleEvent(MESSAGES_DROPPED, "default", 0)))
        self.assertEqual(harness.reported_losses, 0)

    def test_clients_cannot_control_or_bypass_broker(self):
        """Clients cannot reach the broker's own topics, set its control headers, forge a user, or skip the sink."""
        harness = BridgeHarness(kind="nats").sink(channel="**", dead_topic="dead")
        harness.publish("%24JS.API.STREAM.DELETE.all", b"")
        forged = {"Nats-Rollup": "all", "CC": "x", "Relay-User": "eve", "a": "b\r\nc: d", "bridge.from": "0:a%20b"}
        harness.publish("a b", b"", metadata=forged | {"fine": "yes"})
        dead, sent = harness.broker.written
        self.assertEqual((dead.topic, sent.topic), ("dead", "a%20b"))
        self.assertEqual(set(sent.headers), {"fine", "relay-id", "relay-origin", "relay-name", "relay-user"})

    def test_outage_costs_queue_no_delivery_attempts(self):
        harness = BridgeHarness(QueueCore(QueueRule(pattern="jobs", deliveries_max=2))).sink(queue="jobs")
        for failure in ("silent", "away"):
            setattr(harness.broker, failure, True)
            harness.core.put(harness.core.connect(), body=failure.encode())
            harness.core.pass_time(70)
            setattr(harness.broker, failure, False)
            harness.core.pass_time(16)
        queue = harness.core.queues.registry.get("default", "jobs")
        self.assertEqual((harness.broker.values(), queue.waiting, queue.dead), ([b"silent", b"away"], 0, 0))

    def test_blocked_write_keeps_its_lease(self):
        harness = BridgeHarness(QueueCore(QueueRule(pattern="jobs", deliveries_max=1))).sink(queue="jobs")
        harness.broker.blocked = "low on memory"
        harness.core.put(harness.guest, body=b"1")
        harness.core.pass_time(200)

        harness.broker.blocked = ""
        harness.broker.unblocked.callback(None)
        harness.core.pass_time(1)
        queue = harness.core.queues.registry.get("default", "jobs")
        self.assertEqual((harness.broker.values(), harness.broker.opened, queue.waiting, queue.dead), ([b"1"], 1, 0, 0))

    def test_rejected_message_is_dead_lettered(self):
        harness = BridgeHarness().sink(queue="jobs")
        harness.broker.refuse = lambda record: RecordRejection("too large", is_permanent=True)
        harness.core.put(harness.guest)
        harness.core.pass_time(1)
        self.assertEqual(harness.core.queues.registry.get("default", "jobs").dead, 1)

    def test_queue_leader_sends_to_broker(self):
        cluster = Cluster(2)
        one, two = (BridgeHarness(node.core).sink(queue="jobs") for node in cluster.nodes.values())
        two.core.put(two.guest, body=b"1")
        two.core.pass_time(2)
        cluster.lead(2)
        one.core.put(one.guest, body=b"2")
        two.core.pass_time(3)
        self.assertEqual((one.broker.values(), two.broker.values()), ([b"1"], [b"2"]))


class CheckTests(SynchronousTestCase):
    def test_documented_samples_are_valid(self):
        require("checkout")
        text = "".join((DOCS / page).read_text("utf-8") for page in ("integrations/brokers.md", "reference/bridges.md"))
        samples = re.findall(r"^```yaml\n((?:bridges|bus):.*?)^```", text, re.MULTILINE | re.DOTALL)
        self.assertGreaterEqual(len(samples), 6)
        for sample in samples:
            reported = problems(msgspec.convert(yaml.safe_load(sample), Config))
            self.assertEqual([line for line in reported if "cannot be read" not in line], [])

    def test_postgres_errors_name_their_path(self):
        source = {"name": "a", "topic": "outbox"}
        postgres = {"kind": "postgres", "dsn": "dbname=shop", "sources": [source]}
        for changes, expected in (
            ({"dsn": ""}, "dsn: expected a libpq connection string"),
            ({"dsn": "mysql://shop"}, "dsn: expected a libpq connection string"),
            ({"tls": {}}, "tls: does not apply to postgres; put it in dsn"),
            ({"sinks": [{"name": "b", "queue": "q"}]}, "sinks: does not apply"),
            ({"sources": [source | {"channel": "c"}]}, "sources[0].channel: does not apply"),
            ({"sources": [source | {"topic": "a b"}]}, "topic: expected TABLE or SCHEMA.TABLE"),
        ):
            [reported] = problems(msgspec.convert({"bridges": [postgres | changes]}, Config))
            self.assertIn(expected, reported)

    def test_errors_name_their_path(self):
        kafka = {"kind": "kafka", "servers": ["127.0.0.1:1"]}
        source = {"name": "a", "topic": "t", "queue": "q"}
        sink = {"name": "a", "queue": "q"}
        for more, expected in (
            ({}, "at least one source or sink"),
            ({"sinks": [sink], "servers": []}, "servers: give at least one"),
            ({"sources": [source], "sinks": [sink]}, "sinks[0].name: 'a' is the name of bridges[0].sources[0] too"),
            ({"sources": [source | {"user": "u"}]}, "exactly one of channel, queue, user"),
            ({"sources": [source | {"queue": "{kye}"}]}, "queue: {kye} is not one of {topic}, {key}"),
            ({"sources": [source | {"queue": "{key"}]}, "unmatched brace"),
            ({"sources": [source | {"queue": "$inbox.{key}"}]}, "reserved"),
            ({"sources": [source | {"dead_topic": "t"}]}, "must differ from the source's topic"),
            ({"sources": [source | {"realm": "*"}]}, "realm: '*' is a pattern"),
            ({"sinks": [sink | {"exchange": "x"}]}, "exchange: applies only to rabbitmq, not to kafka"),
            ({"sinks": [{"name": "a", "events": {"born": "t"}}]}, "'born' is not one of"),
            ({"sinks": [sink], "servers": ["nowhere"]}, "servers[0]: expected HOST:PORT"),
            ({"sinks": [sink], "options": {"ackz": "1"}}, "No such configuration property"),
            ({"sinks": [sink], "tls": {"first": True}}, "tls.first: applies only to nats"),
            ({"sinks": [sink], "kind": "nats", "credentials": "/none/a.creds"}, "/none/a.creds cannot be read"),
            ({"sinks": [sink], "kind": "nats", "credentials": __file__}, "has no user NKey seed"),
            ({"sources": [source | {"queue_type": "quorum"}], "kind": "rabbitmq"}, "applies only with an exchange"),
            ({"sinks": [sink], "tls": {"ca": "/none/ca.pem"}}, "tls.ca: /none/ca.pem cannot be read"),
        ):
            reported = problems(msgspec.convert({"bridges": [kafka | more]}, Config))
            self.assertEqual([expected in problem for problem in reported], [True], reported)
        self.assertIn("bus: cannot be combined", problems(msgspec.convert({"bus": kafka, "redis": {}}, Config))[0])
