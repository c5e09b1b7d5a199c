"""The traces of the messages that the application sends with a client from ``node.connect()``, or the node API."""

from opentelemetry.trace import get_current_span

from relay.test.support.entry_points import ASYNCIO, TRACE_ID, TWISTED, Behaviour, EntryPointCase
from relay.test.support.fixtures.otel import SpanCollector
from relay.wire import kinds, trace_context


class SentTraceTests(EntryPointCase):
    style = TWISTED

    def setUp(self):
        super().setUp()
        collector = SpanCollector()
        self.addCleanup(collector.close)
        self.settings = {"tracing": {"url": collector.url, "one_in": 0}}
        self.start_node()
        self.client = self.plugins[0].client
        self.traces = []
        self.wait(self.outside.subscribe("sent", self.note_trace))

    def note_trace(self, event):
        self.traces.append(event.message.get(kinds.TRACEPARENT, "")[trace_context.TRACE_ID])

    def test_job_runs_in_the_trace_of_the_call_that_enqueued_it(self):
        self.script.pending["job"] = Behaviour(lambda: self.traces.append(get_current_span().get_span_context()))
        self.invoke("call", Behaviour(lambda: self.client.enqueue("jobs", 1)))
        self.assertEqual([f"{context.trace_id:032x}" for context in self.traces], [TRACE_ID])

    def test_publication_continues_the_trace_of_each_kind_of_invocation(self):
        names = ("call", "before_publish", "provider", "job", "subscription")
        for name in names:
            self.invoke(name, Behaviour(lambda: self.client.publish("sent", 1)))
        self.assertEqual(self.traces, [TRACE_ID] * len(names))

    def test_call_continues_the_trace(self):
        self.wait(self.outside.register("supplier", self.note_trace))
        self.invoke("call", Behaviour(lambda: self.client.call("supplier")))
        self.assertEqual(self.traces, [TRACE_ID])

    def test_node_api_continues_the_trace(self):
        self.invoke("call", Behaviour(lambda: self.node.publish("sent", 1)))
        self.assertEqual(self.traces, [TRACE_ID])

    def test_explicit_trace_is_kept(self):
        other = f"00-{'ab' * 16}-{'cd' * 8}-01"
        self.invoke("call", Behaviour(lambda: self.client.publish("sent", 1, traceparent=other)))
        self.invoke("call", Behaviour(lambda: self.node.publish("sent", 1, traceparent=other)))
        self.assertEqual(self.traces, ["ab" * 16] * 2)

    def test_later_event_does_not_join_the_trace_of_the_call_that_subscribed(self):
        async def forward(event):
            await self.client.publish("sent", 1)

        self.invoke("call", Behaviour(lambda: self.client.subscribe("later", forward).confirmed()))
        self.wait(self.outside.publish("later", 1))
        self.pass_time(0.1)
        self.assertEqual(self.traces, [""])

    def test_clients_own_task_does_not_join_the_trace_of_the_call_that_started_it(self):
        async def renew():
            await self.client.publish("sent", 1)

        self.invoke("call", Behaviour(lambda: self.client._driver.runtime.spawn(renew())))
        self.assertEqual(self.traces, [""])


class SentTraceInTaskTests(SentTraceTests):
    style = ASYNCIO
