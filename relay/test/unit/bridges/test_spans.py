"""Tests for tracing spans: parent relationships, sampling and the cost when nothing is recorded."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.app import Application, Context
from relay.bridges.otel.spans import RESPONSE_TIMEOUT_S, SpanRecorder
from relay.config import Handlers
from relay.config.tracing import Tracing
from relay.core.lifecycle_events import in_trace
from relay.core.observers import CURRENT
from relay.errors import ApplicationError
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.api import ApiCase
from relay.test.support.fixtures.queue import QueueCore
from relay.test.support.fixtures.spans import CALLER, NOT_SAMPLED, SAMPLED, TRACE, Memory, id_of, parent_of
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.trace_context import read_parent

NONE = f"00-{'0' * 32}-{CALLER}-01"
SEAMS = ("on_accepted", "on_stored", "on_delivered", "on_sent")


class Shop:
    """Handlers in the node."""

    async def buy(self, ctx: Context, item: str) -> str:
        """Tells others."""
        await ctx.publish("sold", item)
        return "ok"

    def fail(self) -> None:
        """Does not work."""
        raise ApplicationError("sold out", app_code=1001)


class ClusterTests(SynchronousTestCase):
    """Over a link between two nodes."""

    def test_remote_delivery_is_child_span(self):
        """The node that has accepted a message says how many others get it; there it is delivered as a part of it."""
        cluster = MessageCluster(2)
        memories: list[Any] = [Memory(), Memory()]
        for core, memory in zip(cluster.cores.values(), memories, strict=True):
            spans = SpanRecorder(Tracing(url="http://127.0.0.1:1/", one_in=1), memory, core.hub, lambda: 0.0)
            spans.begin()
            self.addCleanup(spans.end)
        ann, bob = cluster.guest(1, "ann"), cluster.guest(2, "bob")
        bob.send(kinds.SUBSCRIBE, "a")
        cluster.settle()
        ann.send(kinds.PUBLISH, "a", b"x")
        cluster.settle()
        here, there = (memory.take() for memory in memories)
        accepted = here["accept publish"][0]
        self.assertEqual((here["link"][1], there["deliver"][1]), (accepted, accepted))
        (event,) = bob.take(kinds.EVENT)
        self.assertIn(accepted, event.get(kinds.TRACEPARENT))


class QueueTests(SynchronousTestCase):
    """Through a queue."""

    def test_queued_message_stays_in_its_trace(self):
        """What waits keeps its place in the trace, whoever takes it whenever."""
        core = QueueCore()
        memory: Any = Memory()
        spans = SpanRecorder(Tracing(url="http://127.0.0.1:1/", one_in=0), memory, core.hub, lambda: 0.0)
        spans.begin()
        self.addCleanup(spans.end)
        core.put(core.guest("ann"), traceparent=SAMPLED)
        found = memory.take()
        accepted = found["accept push"][0]
        self.assertEqual((found["accept push"][1], found["store"][1]), (CALLER, accepted))
        bob = core.worker(user="bob")
        (message,) = bob.take(kinds.PUSH)
        self.assertEqual(message.get(kinds.TRACEPARENT), f"00-{TRACE}-{accepted}-01")
        self.assertEqual(memory.take()["deliver"][1], accepted)


class SpanTests(ApiCase):
    """``begin`` records the messages of the test."""

    def setUp(self) -> None:
        super().setUp()
        self.memory = Memory()
        self.ann, self.bob = self.core.guest("ann"), self.core.guest("bob")

    def begin(self, **settings: Any) -> SpanRecorder:
        """From now on."""
        config = Tracing(url="http://127.0.0.1:1/", **{"one_in": 1, **settings})
        memory: Any = self.memory
        spans = SpanRecorder(config, memory, self.core.hub, self.core.rng.random)
        spans.begin()
        self.addCleanup(spans.end)
        return spans

    def test_publish_span_links_sender_and_receiver(self):
        """The receiver's ``traceparent`` is the node's span, and that is a part of the sender's."""
        self.begin()
        self.bob.send(kinds.SUBSCRIBE, "kept.1")
        self.bob.take()
        self.ann.send(kinds.PUBLISH, "kept.1", b"x", traceparent=SAMPLED, tracestate="a=1")
        spans = self.memory.take()
        accepted = spans["accept publish"][0]
        self.assertEqual(
            spans, {"accept publish": (accepted, CALLER), **{n: (spans[n][0], accepted) for n in ("store", "deliver")}}
        )
        (event,) = self.bob.take(kinds.EVENT)
        self.assertEqual(event.get(kinds.TRACEPARENT), f"00-{TRACE}-{accepted}-01")
        self.assertEqual(event.get(kinds.TRACESTATE), "a=1")

    def test_call_span_lasts_until_reply(self):
        """A call lasts until it is answered; a refusal is the error of its span."""
        self.begin()
        self.bob.send(kinds.REGISTER, "price")
        self.ann.send(kinds.PULL, "price")
        self.assertEqual(self.memory.names(), ["deliver"])
        (asked,) = self.bob.take(kinds.PULL)
        self.bob.send(kinds.REPLY, "", b"5", seq=asked.seq)
        (answered,) = self.memory.exporter.get_finished_spans()
        parent = read_parent(asked.get(kinds.TRACEPARENT))
        assert parent is not None
        self.assertEqual((answered.name, id_of(answered), parent_of(answered)), ("accept call", parent.span_id, ""))
        self.ann.send(kinds.PULL, "other")
        refused = self.memory.exporter.get_finished_spans()[-1]
        self.assertIn("no provider", refused.status.description or "")
        self.assertEqual((refused.attributes or {})["error.type"], "no_provider")

    def test_handler_messages_are_child_spans(self):
        """What a handler in the node sends is a part of its span, which is one of the call's."""
        application = Application(self.core.node, Handlers(), self.core.clock, self.core.hub.metrics)
        application.add(Shop())
        self.core.hub.provide(application.providers())
        before = dict(self.core.hub.local)
        spans = self.begin()
        self.bob.send(kinds.SUBSCRIBE, "sold")
        seq = self.ann.send(kinds.PULL, "shop.buy", "tea")
        self.assertEqual(self.ann.answer(seq).body, b'"ok"')
        found = self.memory.take()
        self.assertEqual(found["handler shop.buy"][1], found["accept call"][0])
        self.assertEqual(found["deliver"][1], found["handler shop.buy"][0])
        seq = self.ann.send(kinds.PULL, "shop.fail")
        self.assertEqual(self.ann.answer(seq).get(kinds.ERROR_CODE), 1001)
        failed = next(each for each in self.memory.exporter.get_finished_spans() if each.name == "handler shop.fail")
        self.assertEqual(failed.status.description, "sold out")
        spans.end()
        self.assertEqual(self.core.hub.local, before)

    def test_api_headers_continue_trace(self):
        """Headers of the HTTP API; what is no ``traceparent`` is as if it were not there."""
        self.begin(one_in=0)
        self.bob.send(kinds.SUBSCRIBE, "a")
        self.json("publish/a", b"1", traceparent=SAMPLED, tracestate="a=1")
        self.assertEqual(self.memory.take()["accept publish"][1], CALLER)
        self.json("publish/a", b"2", traceparent=SAMPLED.upper(), tracestate="a=1")
        self.assertEqual(self.memory.take(), {})
        first, second = self.bob.take(kinds.EVENT)
        self.assertEqual(first.get(kinds.TRACESTATE), "a=1")
        self.assertEqual(second.get(kinds.TRACEPARENT), None)
        self.assertEqual(second.get(kinds.TRACESTATE), None)

    def test_sampling_follows_parent_or_ratio(self):
        """Who began a trace decides; of the others one in so many begins one."""
        self.begin(one_in=10)
        self.bob.send(kinds.SUBSCRIBE, "a")
        for _ in range(20):
            self.ann.send(kinds.PUBLISH, "a", traceparent=NOT_SAMPLED)
        self.assertEqual(self.memory.names(), [])
        self.assertEqual({each.get(kinds.TRACEPARENT) for each in self.bob.take(kinds.EVENT)}, {NOT_SAMPLED})
        for _ in range(150):
            self.ann.send(kinds.PUBLISH, "a")
        begun = self.memory.names().count("accept publish")
        self.assertTrue(5 <= begun <= 30, begun)
        self.assertEqual(
            sum(each.fields is not None and kinds.TRACEPARENT in each.fields for each in self.bob.take(kinds.EVENT)),
            begun,
        )

    def test_malformed_traceparent_is_ignored(self):
        """A client's ``traceparent`` that is none begins nothing, goes nowhere, and refuses nothing."""
        self.begin(one_in=0)
        self.bob.send(kinds.SUBSCRIBE, "a")
        seq = self.ann.send(kinds.PUBLISH, "a", b"x", traceparent=NONE, tracestate="a=1", ttl_ms=9)
        self.assertEqual(self.ann.answer(seq).kind, kinds.REPLY)
        (event,) = self.bob.take(kinds.EVENT)
        self.assertEqual({each for each in event.fields or () if each in kinds.FIELDS} & {32, 33, 19}, {kinds.TTL_MS})
        self.assertEqual(self.memory.names(), [])

    def test_hooks_have_spans(self):
        """Hooks have spans; a message that one has made anew stays in its trace."""

        def louder(session: object, message: Message) -> Message:
            return Message(kinds.PUBLISH, message.name, message.body.upper(), seq=message.seq)

        plugin = type("Plugin", (), {"name": "loud", "before_publish": staticmethod(louder)})()
        self.core.hooks.use([plugin])
        self.begin()
        self.bob.send(kinds.SUBSCRIBE, "a")
        self.ann.send(kinds.PUBLISH, "a", b"x", traceparent=SAMPLED)
        found = self.memory.take()
        self.assertEqual(found["hook loud.before_publish"][1], found["accept publish"][0])
        (event,) = self.bob.take(kinds.EVENT)
        accepted = f"00-{TRACE}-{found['accept publish'][0]}-01"
        self.assertEqual((event.body, event.get(kinds.TRACEPARENT)), (b"X", accepted))

    def test_message_stays_in_trace_after_slow_hook(self):
        """What follows from a message that a hook has held up still belongs to its trace."""
        waiting: Deferred[None] = Deferred()
        plugin = type("Plugin", (), {"name": "slow", "before_subscribe": staticmethod(lambda *args: waiting)})()
        self.core.hooks.use([plugin])
        happened: list[str] = []
        self.core.hub.on_lifecycle_event = lambda occurrence: happened.append(in_trace(occurrence).traceparent)
        self.begin(one_in=0)
        self.bob.send(kinds.SUBSCRIBE, "a", traceparent=SAMPLED)
        self.assertEqual(happened, [])
        waiting.callback(None)
        accepted = self.memory.take()["accept subscribe"][0]
        self.assertEqual(set(happened), {f"00-{TRACE}-{accepted}-01"})
        self.assertEqual(CURRENT.get(), "")

    def test_delivery_continues_other_nodes_trace(self):
        """What has come from another node is delivered as a part of what that one has accepted."""
        self.begin(one_in=0)
        session = self.bob.connection.session
        self.core.hub.deliver(Message(kinds.EVENT, "a", fields={kinds.TRACEPARENT: SAMPLED}), [session])
        self.core.hub.deliver(Message(kinds.EVENT, "a", fields={kinds.TRACEPARENT: NOT_SAMPLED}), [session])
        self.assertEqual([each[1] for each in self.memory.take().values()], [CALLER])

    def test_spans_are_rate_limited(self):
        """So many a second; while the collector takes none there are none. The others go on as they came."""
        spans = self.begin(traced_per_s_max=3)
        self.bob.send(kinds.SUBSCRIBE, "a")
        for _ in range(5):
            self.ann.send(kinds.PUBLISH, "a", traceparent=SAMPLED)
        self.assertEqual(self.memory.names().count("accept publish"), 3)
        self.assertEqual([each.get(kinds.TRACEPARENT) for each in self.bob.take(kinds.EVENT)][3:], [SAMPLED] * 2)
        spans.tick()
        self.memory.paused = True
        self.ann.send(kinds.PUBLISH, "a")
        self.assertEqual(self.memory.names(), [])
        self.memory.paused = False
        self.ann.send(kinds.PUBLISH, "a")
        self.assertEqual(self.memory.names(), ["deliver", "accept publish"])

    def test_span_ends_without_reply(self):
        """A span ends without an answer, too: a second later where none is wanted, else after a while,
        also when the clock is set back meanwhile."""
        spans = self.begin()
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
        self.assertEqual((spans._open, spans._pending), ({}, {}))

    def test_traceparent_passes_through_when_off(self):
        """Without tracing nothing is set, and a ``traceparent`` goes on as any other field."""
        spans = self.begin()
        spans.end()
        self.assertFalse(any(getattr(self.core.hub, name) for name in SEAMS))
        self.bob.send(kinds.SUBSCRIBE, "a")
        self.ann.send(kinds.PUBLISH, "a", traceparent=SAMPLED, tracestate="a=1")
        (event,) = self.bob.take(kinds.EVENT)
        self.assertEqual((event.get(kinds.TRACEPARENT), event.get(kinds.TRACESTATE)), (SAMPLED, "a=1"))
