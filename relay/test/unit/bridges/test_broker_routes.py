"""Tests for broker sources and sinks, using a scripted broker and a core with a fake clock."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import msgspec
import yaml
from twisted.internet.defer import Deferred, fail
from twisted.logger import formatEvent, globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer
from zope.interface.verify import verifyObject

from relay import errors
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
from relay.core.metrics import DeliveryCounts
from relay.core.queues.registry import SINKS
from relay.node.checks.config import problems
from relay.test.support.clusters.queue_cluster import Cluster
from relay.test.support.fixtures.queue import QueueCore
from relay.test.support.paths import DOCS
from relay.wire import kinds
from relay.wire.message import Message


@implementer(IReader, IWriter)
class Broker:
    """A broker's module, and each of its connections. ``refuse`` judges records; ``away``: nothing works."""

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
        self.committed += [each.id for each in records]

    async def write(self, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        if self.silent:
            await Deferred()
        if self.blocked and records:
            await self.unblocked
        if self.away:
            raise BrokerError("away")
        refusals = [self.refuse(each) for each in records]
        self.written += [each for each, refusal in zip(records, refusals, strict=True) if refusal is None]
        return refusals

    def values(self) -> list[bytes]:
        """Of what it has taken."""
        return [each.value for each in self.written]


class World:
    """One source or one sink at a core."""

    def __init__(self, core: QueueCore | None = None, kind: Any = "kafka") -> None:
        self.core = core or QueueCore()
        self.broker = Broker(self.core)
        self.bridge = bridges.Bridge(kind=kind, servers=("127.0.0.1:1",))
        self.site = ConnectionParams(self.core.clock, self.bridge, "r", "n1")
        self.counts = DeliveryCounts()
        self.guest = self.core.guest("ann")

    def source(self, **settings: Any) -> World:
        """With a source."""
        core, config = self.core, bridges.Source(name="r", topic="t", **settings)
        intake = RecordImporter(config, 0, KINDS[self.bridge.kind], core.hub, core.node, core.queues)
        source = Source(config, self.site, self.broker, intake.deliver)
        self.counts = source.counts
        source.startService()
        return self

    def sink(self, **settings: Any) -> World:
        """With a sink."""
        core, config, bell = self.core, bridges.Sink(name="r", **settings), Wakeup(self.core.clock)
        outgoing = RecordExporter(config, self.bridge, 0, core.hub)
        feed: Feed = QueueFeed(config, core.queues, outgoing, 10.0, self.counts, bell.set)
        if config.channel:
            outbox = DurableOutbox(
                config,
                core.queue_store,
                core.hub.wheel,
                now_ms=lambda: int(core.hub.wall() * 1000),
                random=lambda: 1,
                later=partial(core.clock.callLater, 0),
                counts=self.counts,
                changed=bell.set,
                prefix=SINKS,
                client_percent=config.client_percent,
            )
            feed = kept = OutboxFeed(outbox)
            outbox.start()

            def published(realm: str, event: Message) -> None:
                if record := outgoing.published(realm, event):
                    kept.add(record, int(core.hub.wall() * 1000), sender_of(event))

            core.router.channels.groups.tap(published)
        Sink(config, self.site, self.broker, feed, bell, self.counts).startService()
        return self

    def comes(self, *records: BrokerRecord) -> None:
        """From the broker."""
        for each in records:
            self.broker.arrivals.add(each)
        self.core.turn()

    def publish(self, channel: str, *bodies: bytes, **more: Any) -> None:
        """By a client."""
        for each in bodies:
            self.guest.send(kinds.PUBLISH, channel, each, **more)
        self.core.turn()


def bodies(guest: Any, kind: int = kinds.PUSH) -> list[bytes]:
    """Of what has come."""
    return [each.body for each in guest.take(kind)]


class SourceTests(SynchronousTestCase):
    """From the broker."""

    def test_record_is_committed_only_after_storing(self):
        """The broker hears that a record is done only when the history has it."""
        rule = ChannelRule(pattern="kept", history=ChannelHistory(kind="durable"))
        world = World(QueueCore(config=Config(channels=(rule,)))).source(channel="kept")
        verifyObject(IReader, world.broker)
        world.comes(BrokerRecord("t", b"a", id="t/0/0"))
        self.assertEqual(world.broker.committed, [])
        world.core.store()
        self.assertEqual(world.broker.committed, ["t/0/0"])

    def test_redelivered_record_is_queued_once(self):
        """A record that comes again, also to another life of the source, is in the queue once; another one under the
        same id is not taken for it."""
        core = QueueCore()
        worker = core.worker()
        World(core).source(queue="jobs").comes(BrokerRecord("t", b"a", id="1"))
        World(core).source(queue="jobs").comes(BrokerRecord("t", b"a", id="1"), BrokerRecord("t", b"b", id="1"))
        core.turn()
        self.assertEqual(bodies(worker), [b"a", b"b"])

    def test_redelivery_is_deduplicated_without_history(self):
        """The last batches are remembered."""
        world = World().source(channel="plain")
        world.guest.send(kinds.SUBSCRIBE, "plain")
        for _ in range(2):
            world.comes(BrokerRecord("t", b"a", id="1"))
        self.assertEqual((bodies(world.guest, kinds.EVENT), world.broker.committed), ([b"a"], ["1", "1"]))

    def test_full_queue_holds_back_records(self):
        """The source acknowledges what the queue has stored, and holds the rest until there is room."""
        world = World(QueueCore(QueueRule(pattern="jobs", messages_max=1))).source(queue="jobs")
        world.comes(BrokerRecord("t", b"a", id="1"), BrokerRecord("t", b"b", id="2"))
        world.core.pass_time(20)
        self.assertEqual((world.broker.committed, world.counts.waiting), (["1"], 1))
        worker = world.core.worker()
        worker.send(kinds.ACK, "jobs", offset=worker.take(kinds.PUSH)[0].get(kinds.OFFSET))
        world.core.pass_time(6)
        self.assertEqual((world.broker.committed, bodies(worker)), (["1", "2"], [b"b"]))

    def test_keys_and_topics_map_to_names(self):
        """A key is one segment, whatever it holds; a topic keeps its own."""
        world = World(kind="mqtt").source(channel="{topic}.{key}")
        world.guest.send(kinds.SUBSCRIBE, "**")
        world.comes(BrokerRecord("a/b.c", b"", "x.*"), BrokerRecord("$SYS/x", b"", "k"))
        self.assertEqual([each.name for each in world.guest.take(kinds.EVENT)], ["a.b%2Ec.x%2E%2A", "%24SYS.x.k"])

    def test_poison_record_is_counted_and_committed(self):
        """What can never be passed on is counted and committed: a name of the server's, no key, no JSON, too much."""
        world = World().source(queue="{key}", codec="json")
        large = b'"' + b"x" * (1 << 20) + b'"'
        world.comes(
            BrokerRecord("t", b"1", "$inbox"),
            BrokerRecord("t", b"1"),
            BrokerRecord("t", b"{", "q"),
            BrokerRecord("t", large, "q"),
        )
        self.assertEqual((len(world.broker.committed), world.counts.dropped["refused"]), (4, 4))

    def test_source_waits_for_missing_dead_letter_topic(self):
        """The source waits for the dead-letter topic on the same connection, and acknowledges the other records."""
        world = World().source(channel="{key}", dead_topic="dead")
        readers = []
        world.broker.Reader = lambda site, config: readers.append(site)
        world.broker.refuse = lambda record: RecordRejection("no such topic")
        world.comes(BrokerRecord("t", b"a", id="1"), BrokerRecord("t", b"b", "k", id="2"))
        world.core.pass_time(20)
        world.broker.away = True
        world.core.pass_time(20)
        self.assertEqual((world.broker.committed, world.counts.waiting, readers), (["2"], 1, []))
        world.broker.refuse, world.broker.away = lambda record: None, False
        world.core.pass_time(6)
        self.assertEqual((world.broker.committed, world.broker.values()), (["2", "1"], [b"a"]))

    def test_own_dead_letter_is_not_read_again(self):
        """A source whose wildcard matches its dead-letter topic does not dead-letter the same message forever."""
        world = World().source(channel="{key}", dead_topic="dead", own=True)
        world.comes(BrokerRecord("t", b"a", id="1"))
        world.comes(msgspec.structs.replace(world.broker.written[0], id="2"))
        self.assertEqual((world.broker.committed, world.broker.values()), (["1", "2"], [b"a"]))

    def test_rejected_dead_letter_is_logged(self):
        """The log says that a message was dropped if the dead-letter topic can never accept it."""
        events = []
        globalLogPublisher.addObserver(events.append)
        self.addCleanup(globalLogPublisher.removeObserver, events.append)
        world = World().source(channel="{key}", dead_topic="dead")
        world.broker.refuse = lambda record: RecordRejection("too large", final=True)
        world.comes(BrokerRecord("t", b"a", id="1"))
        self.assertEqual((world.broker.committed, world.counts.dropped["refused"]), (["1"], 1))
        self.assertIn("is dropped, because dead_topic dead rejected it: too large", formatEvent(events[-1]))

    def test_failed_store_is_not_acknowledged(self):
        """A temporary error and an unknown outcome are retried, and nothing is acknowledged meanwhile."""
        for error in (errors.Unavailable(), errors.DeadlineExceeded(), errors.InternalError()):
            world = World()
            outcomes = [None, *[error] * 30]

            def take(record, keyed, outcomes=outcomes):
                outcome = outcomes.pop()
                return outcome and fail(outcome)

            Source(bridges.Source(name="r", topic="t"), world.site, world.broker, take).startService()
            world.comes(BrokerRecord("t", b"a", id="1"))
            world.core.pass_time(20)
            self.assertEqual(world.broker.committed, [])
            world.core.pass_time(150)
            self.assertEqual((world.broker.committed, outcomes), (["1"], []))

    def test_batch_finishes_before_reconnect(self):
        """A batch is finished before the source reconnects, so a full queue costs at most one redelivery."""
        world = World(QueueCore(QueueRule(pattern="jobs", messages_max=1))).source(queue="jobs")
        world.core.turn()
        world.broker.away = True
        world.comes(BrokerRecord("t", b"a"), BrokerRecord("t", b"b"))
        world.core.pass_time(60)
        world.broker.away = False
        self.assertEqual(world.broker.opened, 1)
        worker = world.core.worker()
        worker.send(kinds.ACK, "jobs", offset=worker.take(kinds.PUSH)[0].get(kinds.OFFSET))
        world.core.pass_time(7)
        self.assertEqual((world.broker.opened, bodies(worker)), (2, [b"b"]))

    def test_record_that_triggers_a_bug(self):
        """A record whose conversion raises an unexpected exception becomes a dead letter and blocks no other."""
        world = World()
        config = bridges.Source(name="r", topic="t", dead_topic="dead")
        Source(config, world.site, world.broker, lambda record, keyed: int(record.value) and None).startService()
        world.comes(BrokerRecord("t", b"odd", id="1"), BrokerRecord("t", b"1", id="2"))
        self.assertEqual((world.broker.committed, world.broker.values()), (["2", "1"], [b"odd"]))
        self.assertEqual(len(self.flushLoggedErrors(ValueError)), 1)

    def test_unacknowledged_flood_is_bounded(self):
        """What a broker sends without waiting for acknowledgements is bounded."""
        arrivals = ReceiveBuffer(QueueCore().clock, 2)
        for _ in range(2 * ReceiveBuffer.WAITING_BATCHES_MAX + 1):
            arrivals.add(BrokerRecord("t", b""))
        self.assertRaises(BrokerError, arrivals.check)


class SinkTests(SynchronousTestCase):
    """To the broker."""

    def test_outbox_is_bounded_during_outage(self):
        """While the broker is away the outbox takes what its limit allows, and counts the rest."""
        world = World().sink(channel="a", pending_max=3)
        world.broker.away = True
        world.publish("a", b"1", b"2", b"3", b"4")
        world.core.pass_time(30)
        world.broker.away = False
        world.core.pass_time(6)
        self.assertEqual((world.broker.values(), dict(world.counts.dropped)), ([b"1", b"2", b"3"], {"full": 1}))

    def test_one_user_cannot_fill_outbox(self):
        """A user that floods, by any of its sessions, leaves room for others, in messages and in bytes; it has its
        share again when its messages have left."""
        for limit in ({"pending_max": 10}, {"pending_bytes_max": 110_000, "client_percent": 80}):
            world = World().sink(channel="a", **limit)
            world.broker.away = True
            for user in ("ann", "ann", "bob"):
                world.guest = world.core.guest(user)
                world.publish("a", *[user.encode().ljust(10_000)] * 12)
            world.broker.away = False
            world.core.pass_time(6)
            world.guest = world.core.guest("ann")
            world.publish("a", b"ann")
            world.core.pass_time(1)
            self.assertEqual([each.strip() for each in world.broker.values()], [*[b"ann"] * 9, b"bob", b"ann"])

    def test_silent_broker_gets_reconnect_and_resend(self):
        """A broker that does not answer gets another connection, and the same records under the same ids."""
        world = World().sink(channel="a")
        world.broker.silent = True
        world.publish("a", b"1")
        world.broker.silent = False
        world.core.pass_time(11)
        self.assertEqual((world.broker.values(), world.broker.opened, world.counts.waiting), ([b"1"], 2, 0))

    def test_retry_preserves_order_per_key(self):
        """Behind a record that has to wait those of its key come again; other keys go on."""
        world = World().sink(channel="*", topic="t")
        world.broker.refuse = lambda record: RecordRejection("full") if record.value == b"1" else None
        world.guest.send(kinds.PUBLISH, "b", b"b")
        world.publish("a", b"1", b"2")
        world.core.pass_time(3)
        world.publish("b", b"c")
        world.broker.refuse = lambda record: None
        world.core.pass_time(6)
        self.assertEqual(world.broker.values(), [b"b", b"2", b"c", b"1", b"2"])

    def test_record_is_dropped_after_attempt_limit(self):
        """With a limit, a record that is refused again and again is dropped."""
        world = World().sink(channel="a", attempts_max=3)
        world.broker.refuse = lambda record: RecordRejection("no such topic")
        world.publish("a", b"1")
        world.core.pass_time(3)
        self.assertEqual((world.counts.waiting, dict(world.counts.dropped)), (0, {"attempts": 1}))

    def test_clients_cannot_control_or_bypass_broker(self):
        """They reach none of the broker's own topics, give it no orders by headers, pass for nobody else, and do not
        keep their messages from it."""
        world = World(kind="nats").sink(channel="**", dead_topic="dead")
        world.publish("%24JS.API.STREAM.DELETE.all", b"")
        sly = {"Nats-Rollup": "all", "CC": "x", "Relay-User": "eve", "a": "b\r\nc: d", "bridge.from": "0:a%20b"}
        world.publish("a b", b"", metadata=sly | {"fine": "yes"})
        dead, sent = world.broker.written
        self.assertEqual((dead.topic, sent.topic), ("dead", "a%20b"))
        self.assertEqual(set(sent.headers), {"fine", "relay-id", "relay-origin", "relay-name", "relay-user"})

    def test_outage_costs_queue_no_delivery_attempts(self):
        """An outage of any length costs a queue's message no delivery; it is acknowledged when the broker has it."""
        world = World(QueueCore(QueueRule(pattern="jobs", deliveries_max=2))).sink(queue="jobs")
        for failure in ("silent", "away"):
            setattr(world.broker, failure, True)
            world.core.put(world.core.guest(), body=failure.encode())
            world.core.pass_time(70)
            setattr(world.broker, failure, False)
            world.core.pass_time(16)
        queue = world.core.queues.registry.get("default", "jobs")
        self.assertEqual((world.broker.values(), queue.waiting, queue.dead), ([b"silent", b"away"], 0, 0))

    def test_blocked_write_keeps_its_lease(self):
        """A blocked write neither times out nor loses its lease, however long it takes."""
        world = World(QueueCore(QueueRule(pattern="jobs", deliveries_max=1))).sink(queue="jobs")
        world.broker.blocked = "low on memory"
        world.core.put(world.guest, body=b"1")
        world.core.pass_time(200)
        world.broker.blocked = ""
        world.broker.unblocked.callback(None)
        world.core.pass_time(1)
        queue = world.core.queues.registry.get("default", "jobs")
        self.assertEqual((world.broker.values(), world.broker.opened, queue.waiting, queue.dead), ([b"1"], 1, 0, 0))

    def test_rejected_message_is_dead_lettered(self):
        """What the broker will never take is a dead letter of the queue."""
        world = World().sink(queue="jobs")
        world.broker.refuse = lambda record: RecordRejection("too large", final=True)
        world.core.put(world.guest)
        world.core.pass_time(1)
        self.assertEqual(world.core.queues.registry.get("default", "jobs").dead, 1)

    def test_queue_leader_sends_to_broker(self):
        """The node that leads the queue sends it."""
        cluster = Cluster(2)
        one, two = (World(each.core).sink(queue="jobs") for each in cluster.nodes.values())
        two.core.put(two.guest, body=b"1")
        two.core.pass_time(2)
        cluster.lead(2)
        one.core.put(one.guest, body=b"2")
        two.core.pass_time(3)
        self.assertEqual((one.broker.values(), two.broker.values()), ([b"1"], [b"2"]))


class CheckTests(SynchronousTestCase):
    """Mistakes in the configuration are found before the start."""

    def test_documented_samples_are_valid(self):
        """Its samples have none but the files that are not on this machine."""
        page = (DOCS / "integrations/brokers.md").read_text("utf-8")
        samples = re.findall(r"^```yaml\n((?:bridges|bus):.*?)^```", page, re.MULTILINE | re.DOTALL)
        self.assertGreaterEqual(len(samples), 6)
        for each in samples:
            found = problems(msgspec.convert(yaml.safe_load(each), Config))
            self.assertEqual([line for line in found if "cannot be read" not in line], [])

    def test_errors_name_their_path(self):
        """Each is told with its path."""
        kafka = {"kind": "kafka", "servers": ["127.0.0.1:1"]}
        source, sink = {"name": "a", "topic": "t", "queue": "q"}, {"name": "a", "queue": "q"}
        for more, said in (
            ({}, "at least one source or sink"),
            ({"sources": [source], "sinks": [sink]}, "sinks[0].name: 'a' is the name of bridges[0].sources[0] too"),
            ({"sources": [source | {"user": "u"}]}, "exactly one of channel, queue, user"),
            ({"sources": [source | {"queue": "{kye}"}]}, "queue: {kye} is not one of {topic}, {key}"),
            ({"sources": [source | {"queue": "{key"}]}, "unmatched brace"),
            ({"sources": [source | {"queue": "$inbox.{key}"}]}, "reserved"),
            ({"sources": [source | {"dead_topic": "t"}]}, "must differ from the source's topic"),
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
            found = problems(msgspec.convert({"bridges": [kafka | more]}, Config))
            self.assertEqual([said in each for each in found], [True], found)
        self.assertIn("bus: cannot be combined", problems(msgspec.convert({"bus": kafka, "redis": {}}, Config))[0])
