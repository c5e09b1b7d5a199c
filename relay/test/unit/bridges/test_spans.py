"""Tests for tracing spans: parent relationships, sampling and the cost when nothing is recorded."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.app import Application, Context
from relay.bridges.otel.spans import ERROR_CHARACTERS_MAX, RESPONSE_TIMEOUT_S, SpanRecorder
from relay.config import Config, Handlers
from relay.config.auth import Auth, Procedures
from relay.config.tracing import Tracing
from relay.core.lifecycle_events import with_current_trace
from relay.core.observers import CURRENT_TRACE
from relay.errors import ApplicationError
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.api import ApiCase
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.queue import QueueCore
from relay.test.support.fixtures.spans import CALLER, NOT_SAMPLED, SAMPLED, TRACE, InMemoryCollector, id_of, parent_of
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.trace_context import read_parent

INVALID_TRACEPARENT = f"00-{'0' * 32}-{CALLER}-01"
TRACE_HOOKS = ("on_accepted", "on_stored", "on_delivered", "on_sent")


class Shop:
    async def buy(self, ctx: Context, item: str) -> str:
        await ctx.publish("sold", item)
        return "ok"

    def fail(self) -> None:
        raise ApplicationError("sold out", app_code=1001)


class ClusterTests(SynchronousTestCase):
    def test_remote_delivery_is_child_span(self):
        cluster = MessageCluster(2)
        memories: list[Any] = [InMemoryCollector(), InMemoryCollector()]
        for core, memory in zip(cluster.cores.values(), memories, strict=True):
            spans = SpanRecorder(Tracing(url="http://127.0.0.1:1/", one_in=1), memory, core.hub, lambda: 0.0)
            spans.install()
            self.addCleanup(spans.uninstall)

        ann = cluster.connect(1, "ann")
        bob = cluster.connect(2, "bob")
        bob.send(kinds.SUBSCRIBE, "a")
        cluster.settle()
        ann.send(kinds.PUBLISH, "a", b"x")
        cluster.settle()

        local, remote = (memory.take() for memory in memories)
        accepted = local["accept publish"][0]
        self.assertEqual((local["link"][1], remote["deliver"][1]), (accepted, accepted))
        (event,) = bob.receive(kinds.EVENT)
        self.assertIn(accepted, event.get(kinds.TRACEPARENT))


class QueueTests(SynchronousTestCase):
    def test_queued_message_stays_in_its_trace(self):
        core = QueueCore()
        memory: Any = InMemoryCollector()
        spans = SpanRecorder(Tracing(url="http://127.0.0.1:1/", one_in=0), memory, core.hub, lambda: 0.0)
        spans.install()
        self.addCleanup(spans.uninstall)
        core.put(core.connect("ann"), traceparent=SAMPLED)
        recorded = memory.take()
        accepted = recorded["accept push"][0]
        self.assertEqual((recorded["accept push"][1], recorded["store"][1]), (CALLER, accepted))

        bob = core.worker(user="bob")
        (message,) = bob.receive(kinds.PUSH)
        self.assertEqual(message.get(kinds.TRACEPARENT), f"00-{TRACE}-{accepted}-01")
        self.assertEqual(memory.take()["deliver"][1], accepted)


class Accounts:
    def check(self, password: str) -> None:
        raise ApplicationError(f"{password} is wrong")


class AuthenticatorTests(SynchronousTestCase):
    def test_error_text_is_omitted(self):
        core = Core(Config(auth=Auth(procedures=Procedures(authenticator="accounts.check"))))
        application = Application(core.node, Handlers(), core.clock, core.hub.metrics)
        application.add(Accounts())
        core.hub.add_local_providers(application.providers())
        memory: Any = InMemoryCollector()
        spans = SpanRecorder(Tracing(url="http://127.0.0.1:1/", one_in=1), memory, core.hub, lambda: 0.0)
        spans.install()
        self.addCleanup(spans.uninstall)

        core.connect("ann").send(kinds.PULL, "accounts.check", "hunter2")
        failed = [span for span in memory.exporter.get_finished_spans() if not span.status.is_ok]
        self.assertEqual(
            {span.name: span.status.description for span in failed}, {"accept call": "", "handler accounts.check": ""}
        )


class SpanTests(ApiCase):
    def setUp(self) -> None:
        super().setUp()
        self.memory = InMemoryCollector()
        self.ann = self.core.connect("ann")
        self.bob = self.core.connect("bob")

    def start_recording(self, **settings: Any) -> SpanRecorder:
        config = Tracing(url="http://127.0.0.1:1/", **{"one_in": 1, **settings})
        memory: Any = self.memory
        spans = SpanRecorder(config, memory, self.core.hub, self.core.rng.random)
        spans.install()
        self.addCleanup(spans.uninstall)
        return spans

    def test_publish_span_links_sender_and_receiver(self):
        self.start_recording()
        self.bob.send(kinds.SUBSCRIBE, "kept.1")
        self.bob.receive()
        self.ann.send(kinds.PUBLISH, "kept.1", b"x", traceparent=SAMPLED, tracestate="a=1")
        spans = self.memory.take()
        accepted = spans["accept publish"][0]
        self.assertEqual(
            spans,
            {
                "accept publish": (accepted, CALLER),
                **{name: (spans[name][0], accepted) for name in ("store", "deliver")},
            },
        )

        (event,) = self.bob.receive(kinds.EVENT)
        self.assertEqual(event.get(kinds.TRACEPARENT), f"00-{TRACE}-{accepted}-01")
        self.assertEqual(event.get(kinds.TRACESTATE), "a=1")

    def test_call_span_lasts_until_reply(self):
        self.start_recording()
        self.bob.send(kinds.REGISTER, "price")
        self.ann.send(kinds.PULL, "price")
        self.assertEqual(self.memory.names(), ["deliver"])
        (call,) = self.bob.receive(kinds.PULL)
        self.bob.send(kinds.REPLY, "", b"5", seq=call.seq)
        (answered,) = self.memory.exporter.get_finished_spans()
        parent = read_parent(call.get(kinds.TRACEPARENT))
        assert parent is not None
        self.assertEqual((answered.name, id_of(answered), parent_of(answered)), ("accept call", parent.span_id, ""))

        self.ann.send(kinds.PULL, "other")
        refused = self.memory.exporter.get_finished_spans()[-1]
        self.assertIn("no provider", refused.status.description or "")
        self.assertEqual((refused.attributes or {})["error.type"], "no_provider")

    def test_large_error_is_shortened(self):
        """A collector would refuse the whole batch, and tracing would pause."""
        self.start_recording()
        self.bob.send(kinds.REGISTER, "add")
        self.ann.send(kinds.PULL, "add")
        (call,) = self.bob.receive(kinds.PULL)
        self.bob.send(kinds.ERROR, "", b"x" * 1_000_000, seq=call.seq)
        failed = self.memory.exporter.get_finished_spans()[-1]
        self.assertEqual(failed.status.description, "x" * ERROR_CHARACTERS_MAX)

    def test_error_is_masked_before_it_is_shortened(self):
        padding = " " * (ERROR_CHARACTERS_MAX - len("redis://ann:hunter2"))
        self.start_recording()
        self.bob.send(kinds.REGISTER, "add")
        self.ann.send(kinds.PULL, "add")
        (call,) = self.bob.receive(kinds.PULL)
        self.bob.send(kinds.ERROR, "", f"{padding}redis://ann:hunter2@db".encode(), seq=call.seq)
        failed = self.memory.exporter.get_finished_spans()[-1]
        self.assertEqual((failed.status.description or "").lstrip(), "redis://********@db")

    def test_handler_messages_are_child_spans(self):
        application = Application(self.core.node, Handlers(), self.core.clock, self.core.hub.metrics)
        application.add(Shop())
        self.core.hub.add_local_providers(application.providers())
        before = dict(self.core.hub.local_providers)
        spans = self.start_recording()

        self.bob.send(kinds.SUBSCRIBE, "sold")
        seq = self.ann.send(kinds.PULL, "shop.buy", "tea")
        self.assertEqual(self.ann.reply_to(seq).body, b'"ok"')
        recorded = self.memory.take()
        self.assertEqual(recorded["handler shop.buy"][1], recorded["accept call"][0])
        self.assertEqual(recorded["deliver"][1], recorded["handler shop.buy"][0])

        seq = self.ann.send(kinds.PULL, "shop.fail")
        self.assertEqual(self.ann.reply_to(seq).get(kinds.ERROR_CODE), 1001)
        failed = next(span for span in self.memory.exporter.get_finished_spans() if span.name == "handler shop.fail")
        self.assertEqual(failed.status.description, "sold out")

        spans.uninstall()
        self.assertEqual(self.core.hub.local_providers, before)

    def test_api_headers_continue_trace(self):
        self.start_recording(one_in=0)
        self.bob.send(kinds.SUBSCRIBE, "a")
        self.json("publish/a", b"1", traceparent=SAMPLED, tracestate="a=1")
        self.assertEqual(self.memory.take()["accept publish"][1], CALLER)
        self.json("publish/a", b"2", traceparent=SAMPLED.upper(), tracestate="a=1")
        self.assertEqual(self.memory.take(), {})
        first, second = self.bob.receive(kinds.EVENT)
        self.assertEqual(first.get(kinds.TRACESTATE), "a=1")
        self.assertEqual(second.get(kinds.TRACEPARENT), None)
        self.assertEqual(second.get(kinds.TRACESTATE), None)

    def test_sampling_follows_parent_or_ratio(self):
        self.start_recording(one_in=10)
        self.bob.send(kinds.SUBSCRIBE, "a")
        for _ in range(20):
            self.ann.send(kinds.PUBLISH, "a", traceparent=NOT_SAMPLED)
        self.assertEqual(self.memory.names(), [])
        self.assertEqual({event.get(kinds.TRACEPARENT) for event in self.bob.receive(kinds.EVENT)}, {NOT_SAMPLED})

        for _ in range(150):
            self.ann.send(kinds.PUBLISH, "a")
        sampled = self.memory.names().count("accept publish")
        self.assertTrue(5 <= sampled <= 30, sampled)
        self.assertEqual(
            sum(
                event.fields is not None and kinds.TRACEPARENT in event.fields
                for event in self.bob.receive(kinds.EVENT)
            ),
            sampled,
        )

    def test_malformed_traceparent_is_ignored(self):
        self.start_recording(one_in=0)
        self.bob.send(kinds.SUBSCRIBE, "a")
        seq = self.ann.send(kinds.PUBLISH, "a", b"x", traceparent=INVALID_TRACEPARENT, tracestate="a=1", ttl_ms=9)
        self.assertEqual(self.ann.reply_to(seq).kind, kinds.REPLY)
        (event,) = self.bob.receive(kinds.EVENT)
        fields = {field for field in event.fields or () if field in kinds.FIELDS}
        self.assertEqual(fields & {kinds.TRACEPARENT, kinds.TRACESTATE, kinds.TTL_MS}, {kinds.TTL_MS})
        self.assertEqual(self.memory.names(), [])

    def test_hooks_have_spans(self):

        def louder(session: object, message: Message) -> Message:
            return Message(kinds.PUBLISH, message.name, message.body.upper(), seq=message.seq)

        plugin = type("Plugin", (), {"name": "loud", "before_publish": staticmethod(louder)})()
        self.core.hooks.use([plugin])
        self.start_recording()
        self.bob.send(kinds.SUBSCRIBE, "a")
        self.ann.send(kinds.PUBLISH, "a", b"x", traceparent=SAMPLED)
        recorded = self.memory.take()
        self.assertEqual(recorded["hook loud.before_publish"][1], recorded["accept publish"][0])
        (event,) = self.bob.receive(kinds.EVENT)
        accepted = f"00-{TRACE}-{recorded['accept publish'][0]}-01"
        self.assertEqual((event.body, event.get(kinds.TRACEPARENT)), (b"X", accepted))

    def test_message_stays_in_trace_after_slow_hook(self):
        waiting: Deferred[None] = Deferred()
        plugin = type("Plugin", (), {"name": "slow", "before_message": staticmethod(lambda *args: waiting)})()
        self.core.hooks.use([plugin])
        happened: list[str] = []
        self.core.hub.on_lifecycle_event = lambda occurrence: happened.append(
            with_current_trace(occurrence).traceparent
        )
        self.start_recording(one_in=0)
        self.bob.send(kinds.SUBSCRIBE, "a", traceparent=SAMPLED)
        self.assertEqual(happened, [])

        waiting.callback(None)
        accepted = self.memory.take()["accept subscribe"][0]
        self.assertEqual(set(happened), {f"00-{TRACE}-{accepted}-01"})
        self.assertEqual(CURRENT_TRACE.get(), "")

    def test_delivery_continues_other_nodes_trace(self):
        self.start_recording(one_in=0)
        session = self.bob.connection.session
        self.core.hub.deliver(Message(kinds.EVENT, "a", fields={kinds.TRACEPARENT: SAMPLED}), [session])
        self.core.hub.deliver(Message(kinds.EVENT, "a", fields={kinds.TRACEPARENT: NOT_SAMPLED}), [session])
        self.assertEqual([span[1] for span in self.memory.take().values()], [CALLER])

    def test_spans_are_rate_limited(self):
        """No spans are recorded while the exporter is paused either."""
        spans = self.start_recording(traced_per_s_max=3)
        self.bob.send(kinds.SUBSCRIBE, "a")
        for _ in range(5):
            self.ann.send(kinds.PUBLISH, "a", traceparent=SAMPLED)
        self.assertEqual(self.memory.names().count("accept publish"), 3)
        self.assertEqual([event.get(kinds.TRACEPARENT) for event in self.bob.receive(kinds.EVENT)][3:], [SAMPLED] * 2)

        spans.tick()
        self.memory.paused = True
        self.ann.send(kinds.PUBLISH, "a")
        self.assertEqual(self.memory.names(), [])

        self.memory.paused = False
        self.ann.send(kinds.PUBLISH, "a")
        self.assertEqual(self.memory.names(), ["deliver", "accept publish"])

    def test_span_ends_without_reply(self):
        """This also holds if the clock is set back."""
        spans = self.start_recording()
        self.ann.send(kinds.PUBLISH, "a", seq=0)
        self.bob.send(kinds.REGISTER, "slow")
        self.ann.send(kinds.PULL, "slow", deadline_ms=3_600_000)
        self.memory.names()
        spans.tick()
        self.assertEqual(self.memory.names(), ["accept publish"])

        spans._now = lambda: 10**18
        for _ in range(int(RESPONSE_TIMEOUT_S)):
            spans.tick()
        self.assertEqual(self.memory.names(), ["accept call"])
        self.assertEqual((spans._open_spans, spans._pending), ({}, {}))

    def test_traceparent_passes_through_when_off(self):
        spans = self.start_recording()
        spans.uninstall()
        self.assertFalse(any(getattr(self.core.hub, name) for name in TRACE_HOOKS))
        self.bob.send(kinds.SUBSCRIBE, "a")
        self.ann.send(kinds.PUBLISH, "a", traceparent=SAMPLED, tracestate="a=1")
        (event,) = self.bob.receive(kinds.EVENT)
        self.assertEqual((event.get(kinds.TRACEPARENT), event.get(kinds.TRACESTATE)), (SAMPLED, "a=1"))
