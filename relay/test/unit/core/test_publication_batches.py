"""Tests that a batch of publications has the same effects as its publications would have one at a time."""

from functools import partial
from types import SimpleNamespace

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.defer import Deferred
from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema.messages import Publish
from relay.config import ChannelHistory, ChannelRule, Config, Limits
from relay.config.store import Store
from relay.core.observers import MessageObserver
from relay.core.publication_counter import PublicationCounter
from relay.interfaces.records import HistoryQuery
from relay.node.bridges.outbox_rows import OutboxExecutor
from relay.store.memory.store import MemoryStore
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.twins import TwinsCase, request_with
from relay.test.support.strategies import runs
from relay.wire import kinds
from relay.wire.message import Message

RULES = (
    ChannelRule(pattern="kept.*", history=ChannelHistory(messages_max=3)),
    ChannelRule(pattern="stamped.*", history=ChannelHistory(retained=True), timestamp=True),
    ChannelRule(pattern="durable.*", history=ChannelHistory(kind="durable")),
)
CHANNELS = ("kept.a", "kept.b", "kept.c", "stamped.a", "durable.a", "news")
CALLER = Caller(name="outbox")
BODY_BYTES_MAX = 1024


class Recorder(MessageObserver):
    def __init__(self):
        self.calls = []

    def accepted(self, session, message):
        self.calls.append(("accepted", message.name))

    def stored(self, event):
        self.calls.append(("stored", event.name))


class RecordingCounter(PublicationCounter):
    def __init__(self, keys):
        super().__init__()
        self._keys = keys

    def add(self, key, count=1):
        self._keys += [key] * count


class Node:
    """A core with the real in-memory store, an outbox's executor, and a subscriber to everything."""

    def __init__(self, channels_max=100, deliveries_per_s_max=0):
        limits = Limits(frame_bytes_max=BODY_BYTES_MAX, realm_deliveries_per_s_max=deliveries_per_s_max)
        core = self.core = Core(Config(channels=RULES, limits=limits))
        store = MemoryStore(Store(channels_max=channels_max), lambda: int(core.hub.unix_time() * 1000), bytes)
        core.memory = store.history
        self.counted = []
        core.hub.metrics.publications = RecordingCounter(self.counted)
        self.refusals = []
        core.hub.on_refused = lambda session, message, error: self.refusals.append(error.label)
        service = SimpleNamespace(hub=core.hub, router=core.router, dispatcher=AdminDispatcher(core.clock))
        self.executor = OutboxExecutor(service, None, CALLER, parser=lambda method, requests, key: requests)
        self.subscriber = core.connect("ann")
        self.subscriber.send(kinds.SUBSCRIBE, "**")
        self.audit = []

    def start(self, requests):
        with capturedLogs() as events:
            outcomes = self.executor.start(self.executor.parse("publish", requests, ""))
            self.core.store()
        self.audit += map(formatEvent, events)
        return [outcome.result if isinstance(outcome, Deferred) else outcome for outcome in outcomes]

    def execute(self, requests, count_max):
        """Execute all requests, offering ``count_max`` at a time, and return the text of each one's error."""
        outcomes = []
        while len(outcomes) < len(requests):
            outcomes += self.start(requests[len(outcomes) :][:count_max])
        return [error and f"{error.label}: {error}" for error in outcomes]

    def events(self):
        return [(event.body, event.get(kinds.OFFSET)) for event in self.subscriber.receive(kinds.EVENT)]

    def effects(self):
        pages = []
        for channel in CHANNELS:
            self.core.memory.read(HistoryQuery("default", channel, limit=10), pages.append)
        metrics = self.core.hub.metrics
        return {
            "events": self.subscriber.receive(kinds.EVENT),
            "histories": pages,
            "keys": list(self.core.memory._keys),
            "durable": [(append.frame, append.key, append.digest) for append in self.core.durable.appended],
            "audit": self.audit,
            "counted": self.counted,
            "refusals": self.refusals,
            "metrics": (metrics.delivered, dict(metrics.errors)),
        }


def row(channel, text, key="", **options):
    return Publish(channel=channel, text=text, idempotency_key=key, **options)


def rows(texts, channel="kept.a"):
    return [row(channel, text, key=text) for text in texts]


VALID_ROWS = st.builds(
    row,
    st.sampled_from(("kept.a",) * 4 + CHANNELS),
    st.sampled_from("abc"),
    st.sampled_from(["", "", "k1", "k2", "k3"]),
    ttl_ms=st.sampled_from([0, 0, 5000]),
    retained=st.booleans(),
)
ODD_ROWS = st.sampled_from(
    [
        row("$reserved", "a"),
        row("kept.*", "a"),
        row("kept.a", "a" * (BODY_BYTES_MAX + 1)),
        row("kept.a", "a", "k" * 256),
        row("kept.a", "a", body=1),
        row("kept.a", "a", metadata={"relay.x": ""}),
        row("durable.a", "a", metadata={"relay.x": ""}),
        row("kept.a", "a", skip_history=True),
    ]
)


class EquivalenceTests(SynchronousTestCase):
    @runs(60)
    @given(
        st.lists(st.one_of(VALID_ROWS, VALID_ROWS, VALID_ROWS, ODD_ROWS), min_size=2, max_size=14),
        st.sampled_from([1, 2, 100]),
        st.sampled_from([0, 0, 3]),
        st.sampled_from([False, False, True]),
    )
    def test_batches_have_the_effects_of_single_publications(
        self, requests, channels_max, deliveries_per_s_max, is_observed
    ):
        results = []
        for count_max in (1, 100):
            node = Node(channels_max, deliveries_per_s_max)
            recorder = Recorder()
            if is_observed:
                node.core.hub.observers.add(recorder)
            outcomes = node.execute(requests, count_max)
            node.core.clock.advance(2)
            node.start([row("news", "This one's line in the audit log counts the suppressed ones.")])
            effects = node.effects()
            # A durable store reports its errors later than a rejection of the next publication is noticed.
            effects["audit"].sort()
            calls = [call for call in recorder.calls if call[1] != "durable.a"]
            results.append({**effects, "outcomes": outcomes, "observed": calls})
        self.assertEqual(*results)


class RejectionTests(SynchronousTestCase):
    def test_rows_after_one_that_does_not_fit_are_not_started(self):
        node = Node(channels_max=1)
        outcomes = node.start([*rows("a"), *rows("b", "kept.b"), *rows("c")])
        self.assertEqual([type(outcome) for outcome in outcomes], [type(None), errors.Full])
        self.assertEqual(node.events(), [(b"a", 1)])

    def test_rows_that_are_not_started_are_not_counted(self):
        node = Node(channels_max=1)
        node.start([*rows("a"), *rows("b", "kept.b"), *rows("c")])
        self.assertEqual(node.counted, [("default", "kept.a"), ("default", "kept.b")])
        self.assertEqual(node.refusals, [])

    def test_row_that_is_too_large_is_rejected(self):
        _, error = Node().start([*rows("a"), row("kept.a", "b" * (BODY_BYTES_MAX + 1))])
        self.assertIsInstance(error, errors.LimitExceeded)

    def test_observer_sees_a_row_with_an_invalid_name(self):
        node = Node()
        recorder = Recorder()
        node.core.hub.observers.add(recorder)
        node.start(rows("a", "kept.*"))
        self.assertEqual(recorder.calls, [("accepted", "kept.*")])

    def test_key_that_is_reused_in_a_batch_is_a_conflict(self):
        _, error = Node().start([row("kept.a", "a", "k"), row("kept.a", "b", "k")])
        self.assertIsInstance(error, errors.Conflict)

    def test_digest_is_the_one_in_existing_stores(self):
        node = Node()
        node.start([Publish(channel="durable.a", body={"a": 1}, idempotency_key="k")])
        self.assertEqual(node.core.durable.appended[0].digest, 4092409831325584724)

    def test_bug_in_one_delivery_fails_only_its_publication(self):
        node = Node()
        node.core.router.channels.shared_subscriptions.tap(lambda realm, event: 1 / (event.body != b"b"))
        outcomes = node.start(rows("abc"))
        self.assertEqual([type(outcome) for outcome in outcomes], [type(None), errors.InternalError, type(None)])
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_bug_in_the_delivery_of_a_batch_of_one_is_not_blamed_on_the_next_row(self):
        node = Node()
        node.core.router.channels.shared_subscriptions.tap(lambda realm, event: 1 / (event.body != b"a"))
        outcomes = node.start([*rows("a"), row("news", "b")])
        self.assertEqual([type(outcome) for outcome in outcomes], [errors.InternalError, type(None)])
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)


class OptionTests(SynchronousTestCase):
    def test_each_option_of_a_row_reaches_the_subscriber(self):
        options = {"metadata": {"a": "b"}, "ttl_ms": 5000, "tags": {"a": "b"}, "conflation_key": "a"}
        node = Node()
        node.start([row("kept.a", "a", key=name, **{name: value}) for name, value in options.items()])
        events = node.subscriber.receive(kinds.EVENT)
        received = {name: event.get(kinds.FIELD_NUMBERS[name]) for name, event in zip(options, events, strict=True)}
        self.assertEqual(received, options)


class PersistentSubscriberTests(SynchronousTestCase):
    def test_next_row_waits_until_the_subscribers_session_is_stored(self):
        node = Node()
        stored = node.core.hub.stored_subscriptions
        stored.add("default", "kept.b")
        stored.writes = SimpleNamespace(
            disconnect_unless_stored=lambda publisher, is_exactly_once: False, when_stored=lambda callback: None
        )
        outcomes = node.executor.start(node.executor.parse("", [*rows("a"), *rows("b", "kept.b"), *rows("c")], ""))
        self.assertEqual([type(outcome) for outcome in outcomes], [type(None), Deferred])


class AuditTests(SynchronousTestCase):
    def test_line_describes_the_first_publication(self):
        node = Node()
        first = row("kept.a", "secret", "k", ttl_ms=5000)
        node.start([first, *rows("bc")])
        request = msgspec.json.encode(first.redacted()).decode()
        self.assertEqual(node.audit, [f"outbox from this machine: publish {request}: done"])

    def test_next_line_counts_the_others(self):
        node = Node()
        node.start(rows("abc"))
        node.start(rows("de"))
        node.core.clock.advance(2)
        node.start(rows("f"))
        self.assertIn("done (4 more like it)", node.audit[-1])

    def test_error_comes_after_the_earlier_successes(self):
        node = Node()
        node.start([*rows("ab"), row("kept.a", "c", body=1)])
        self.assertEqual([line.endswith("done") for line in node.audit], [True, False])


class PublishingDuringDeliveryTests(SynchronousTestCase):
    """Code publishes "x" while the first of the batch "a", "b" and "c" is being delivered."""

    def setUp(self):
        self.node = Node(channels_max=1)
        self.core = self.node.core
        self.results = []

    def deliver_batch(self, publish):
        def on_event(realm, event):
            if event.body == b"a":
                self.results.append(publish())

        self.core.router.channels.shared_subscriptions.tap(on_event)
        self.node.start(rows("abc"))

    def assert_follows_the_batch(self, publish):
        self.deliver_batch(publish)
        self.assertEqual(self.node.events(), [(b"a", 1), (b"b", 2), (b"c", 3), (b"x", 4)])

    def test_node_api(self):
        self.assert_follows_the_batch(lambda: self.core.node.publish("default", Message(kinds.PUBLISH, "kept.a", b"x")))
        self.assertEqual(self.successResultOf(self.results[0]), 1)

    def test_back_end(self):
        publisher = self.core.router.backend_publisher
        self.assert_follows_the_batch(lambda: publisher.publish(CALLER, Message(kinds.PUBLISH, "kept.a", b"x")))
        self.assertEqual(self.successResultOf(self.results[0])[kinds.OFFSET], 4)

    def test_client(self):
        bob = self.core.connect("bob")
        self.assert_follows_the_batch(lambda: bob.send(kinds.PUBLISH, "kept.a", b"x"))
        self.assertEqual(bob.reply_to(self.results[0]).get(kinds.OFFSET), 4)

    def test_later_frames_of_that_client_wait_too(self):
        bob = self.core.connect("bob")
        self.deliver_batch(lambda: [bob.send(kinds.PUBLISH, "kept.a", b"x"), bob.send(kinds.PUBLISH, "news", b"y")])
        self.assertEqual([body for body, _ in self.node.events()], [b"a", b"b", b"c", b"x", b"y"])

    def test_waiting_publications_are_not_overtaken_either(self):
        publish = partial(self.core.node.publish, "kept.a")
        self.core.router.channels.shared_subscriptions.tap(lambda realm, event: event.body == b"x" and publish(b"z"))
        self.deliver_batch(lambda: [publish(b"x"), publish(b"y")])
        self.assertEqual(self.node.events()[3:], [(b"x", 4), (b"y", 5), (b"z", 6)])

    def test_endless_chain_of_publications_ends(self):
        self.core.router.channels.shared_subscriptions.tap(lambda realm, event: self.core.node.publish("kept.a", b"x"))
        self.node.start(rows("ab"))
        self.assertEqual(len(self.flushLoggedErrors(RecursionError)), 2)
        self.assertEqual(self.core.histories.waiting_bytes, 0)

    def test_full_store_fails_the_waiting_publication(self):
        self.deliver_batch(lambda: self.core.node.publish("kept.b", b"x"))
        self.failureResultOf(self.results[0], errors.Full)

    def test_nothing_waits_afterwards(self):
        self.deliver_batch(lambda: self.core.node.publish("kept.a", b"x"))
        self.assertEqual(self.core.histories.waiting_bytes, 0)
        self.assertEqual(self.core.node.publish("default", Message(kinds.PUBLISH, "kept.a")), 1)


class FrameDuringDeliveryTests(TwinsCase):
    def test_frame_that_arrives_during_a_delivery_follows_the_batch(self):
        self.bob.send(request_with(kinds.SUBSCRIBE, "kept"))
        self.ann.send(Message(kinds.PUBLISH, "kept", b"first"))
        side = self.twins.together
        frame = self.ann.written(Message(kinds.PUBLISH, "kept", b"x"))

        def on_stored(event):
            if event.body == b"a":
                side.transports[self.ann.number].feed(frame)

        delivered = []
        side.core.hub.on_stored = lambda event: (on_stored(event), delivered.append(event.body))
        messages = [Message(kinds.PUBLISH, "kept", body) for body in (b"a", b"b")]
        list(side.core.router.backend_publisher.publish_in_order(CALLER, messages))
        self.assertEqual(delivered, [b"a", b"b", b"x"])
