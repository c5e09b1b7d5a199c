"""Tests for the client's trace propagation and the spans it creates around handlers."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator
from typing import Any

from opentelemetry.sdk.trace import ReadableSpan
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.client.events import Event
from relay.client.options import ClientOptions
from relay.client.tracing import Tracing
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.in_memory_client import InMemoryClient
from relay.test.support.fixtures.spans import CALLER, SAMPLED, TRACE, InMemoryCollector, id_of, parent_of
from relay.wire import kinds
from relay.wire.message import Message


def event(traceparent: str = SAMPLED) -> Event:
    """Build a received event with a trace context."""
    return Event(Message(kinds.EVENT, "a", b"x", fields={kinds.TRACEPARENT: traceparent, kinds.TRACESTATE: "a=1"}))


class HandlerTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.memory = InMemoryCollector()
        self.tracing = Tracing(self.memory.tracer)

    def take_span(self) -> ReadableSpan:
        """Remove and return the only finished span."""
        (span,) = self.memory.exporter.get_finished_spans()
        self.memory.exporter.clear()
        return span

    def current_traceparent(self) -> str:
        """Return the ``traceparent`` that a message sent now would carry."""
        message = Message(kinds.PUBLISH, "b")
        self.tracing.send(message)
        traceparent: str = message.get(kinds.TRACEPARENT, "")
        return traceparent

    def assert_sent_in_handler_span(self, sent: str) -> None:
        """Assert that ``sent`` names the handler's span, which is a child of the event's span and has ended."""
        span = self.take_span()
        self.assertEqual((sent, parent_of(span)), (f"00-{TRACE}-{id_of(span)}-01", CALLER))
        self.assertEqual(self.current_traceparent(), "", "it is over")

    def test_function_handler_is_traced(self):
        self.assert_sent_in_handler_span(self.tracing.handler(lambda event: self.current_traceparent())(event()))

        def broken(event: Event) -> None:
            raise ValueError("no tea")

        self.assertRaises(ValueError, self.tracing.handler(broken), event())
        self.assertIn("no tea", self.take_span().status.description or "")

    def test_coroutine_handler_stays_a_coroutine(self):
        """A coroutine function stays one, so that its messages are handled one after the other."""

        async def handle(event: Event) -> str:
            await asyncio.sleep(0)
            return self.current_traceparent()

        traced = self.tracing.handler(handle)
        self.assertTrue(inspect.iscoroutinefunction(traced))
        self.assert_sent_in_handler_span(asyncio.run(traced(event())))

    def test_span_does_not_leak_while_deferred_waits(self):
        waiting: Deferred[None] = Deferred()

        async def handle(event: Event) -> str:
            await waiting
            return self.current_traceparent()

        done = Deferred.fromCoroutine(self.tracing.handler(handle)(event()))
        self.assertEqual(self.current_traceparent(), "")
        waiting.callback(None)
        self.assert_sent_in_handler_span(self.successResultOf(done))

    def test_returns_what_it_waits_for(self):
        """The span of a handler that returns a Deferred lasts until the Deferred fires."""
        waiting: Deferred[str] = Deferred()
        sent: list[str] = []

        def handle(event: Event) -> Deferred[str]:
            sent.append(self.current_traceparent())
            return waiting.addCallback(lambda result: result + "!")

        done = Deferred.fromCoroutine(self.tracing.handler(handle)(event()))
        self.assertEqual(self.memory.exporter.get_finished_spans(), ())
        waiting.callback("tea")
        self.assertEqual(self.successResultOf(done), "tea!")
        self.assert_sent_in_handler_span(sent[0])

    def test_generator_handler_is_traced(self):

        async def handle(event: Event) -> AsyncIterator[str]:
            yield self.current_traceparent()
            yield self.current_traceparent()

        async def take() -> list[str]:
            return [reply async for reply in self.tracing.handler(handle)(event())]

        first, second = asyncio.run(take())
        self.assertEqual(first, second)
        self.assert_sent_in_handler_span(first)

    def test_event_without_trace_starts_new_one(self):
        for text in ("", "x"):
            with self.tracing.span(event(text)):
                self.assertNotIn(TRACE, self.current_traceparent())
            self.assertEqual(parent_of(self.take_span()), "")


class SendTests(SynchronousTestCase):
    def test_requests_carry_current_trace(self):
        memory = InMemoryCollector()
        server = Core()
        bob = server.connect("bob")
        bob.send(kinds.SUBSCRIBE, "a")
        client = InMemoryClient(server, tracing=Tracing(memory.tracer))

        client.publish("a", b"1")
        with memory.tracer.start_as_current_span("work") as span:
            client.publish("a", b"2")
            other: Any = Message(kinds.PUBLISH, "a", b"3", fields={kinds.TRACEPARENT: SAMPLED})
            client.client.requests.tell(other, server.now)
            client.pump()

        traceparents = [message.get(kinds.TRACEPARENT, "") for message in bob.receive(kinds.EVENT)]
        self.assertEqual([traceparents[0], traceparents[2]], ["", SAMPLED])
        self.assertIn(f"{span.get_span_context().span_id:016x}", traceparents[1])

    def test_handler_is_unwrapped_when_off(self):
        self.assertIs(ClientOptions().traced(print), print)
        self.assertIsNone(ClientOptions(tracing=Tracing()).traced(None))
