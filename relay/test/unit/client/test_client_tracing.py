"""Tests for the client's trace propagation and the spans it creates around handlers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from opentelemetry.sdk.trace import ReadableSpan
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.client.events import Event
from relay.client.options import ClientOptions
from relay.client.tracing import Tracing
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.in_memory_client import JoinedClient
from relay.test.support.fixtures.spans import CALLER, SAMPLED, TRACE, Memory, id_of, parent_of
from relay.wire import kinds
from relay.wire.message import Message


def event(traceparent: str = SAMPLED) -> Event:
    """One that came."""
    return Event(Message(kinds.EVENT, "a", b"x", fields={kinds.TRACEPARENT: traceparent, kinds.TRACESTATE: "a=1"}))


class HandlerTests(SynchronousTestCase):
    """Handlers of all kinds."""

    def setUp(self) -> None:
        self.memory = Memory()
        self.tracing = Tracing(self.memory.tracer)

    def only(self) -> ReadableSpan:
        """The one span that there is; and forget it."""
        (found,) = self.memory.exporter.get_finished_spans()
        self.memory.exporter.clear()
        return found

    def inside(self) -> str:
        """The ``traceparent`` of what is sent now."""
        message = Message(kinds.PUBLISH, "b")
        self.tracing.send(message)
        found: str = message.get(kinds.TRACEPARENT, "")
        return found

    def check(self, sent: str) -> None:
        """``sent`` within the handler is a part of its span, and that of the event's."""
        span = self.only()
        self.assertEqual((sent, parent_of(span)), (f"00-{TRACE}-{id_of(span)}-01", CALLER))
        self.assertEqual(self.inside(), "", "it is over")

    def test_function_handler_is_traced(self):
        """A function, also one that raises."""
        self.check(self.tracing.handler(lambda event: self.inside())(event()))

        def broken(event: Event) -> None:
            raise ValueError("no tea")

        self.assertRaises(ValueError, self.tracing.handler(broken), event())
        self.assertIn("no tea", self.only().status.description or "")

    def test_coroutine_handler_stays_a_coroutine(self):
        """A coroutine function stays one, so that its messages are handled one after the other."""

        async def handle(event: Event) -> str:
            await asyncio.sleep(0)
            return self.inside()

        traced = self.tracing.handler(handle)
        self.assertTrue(asyncio.iscoroutinefunction(traced))
        self.check(asyncio.run(traced(event())))

    def test_span_does_not_leak_while_deferred_waits(self):
        """On Twisted: what others do while it waits is no part of it."""
        waiting: Deferred[None] = Deferred()

        async def handle(event: Event) -> str:
            await waiting
            return self.inside()

        done = Deferred.fromCoroutine(self.tracing.handler(handle)(event()))
        self.assertEqual(self.inside(), "")
        waiting.callback(None)
        self.check(self.successResultOf(done))

    def test_returns_what_it_waits_for(self):
        """A function that returns a Deferred has one span, until that has fired."""
        waiting: Deferred[str] = Deferred()
        sent: list[str] = []

        def handle(event: Event) -> Deferred[str]:
            sent.append(self.inside())
            return waiting.addCallback(lambda result: result + "!")

        done = Deferred.fromCoroutine(self.tracing.handler(handle)(event()))
        self.assertEqual(self.memory.exporter.get_finished_spans(), ())
        waiting.callback("tea")
        self.assertEqual(self.successResultOf(done), "tea!")
        self.check(sent[0])

    def test_generator_handler_is_traced(self):
        """Several answers."""

        async def handle(event: Event) -> AsyncIterator[str]:
            yield self.inside()
            yield self.inside()

        async def take() -> list[str]:
            return [each async for each in self.tracing.handler(handle)(event())]

        first, second = asyncio.run(take())
        self.assertEqual(first, second)
        self.check(first)

    def test_event_without_trace_starts_new_one(self):
        """An event without a trace, or with a bad one, begins another."""
        for text in ("", "x"):
            with self.tracing.span(event(text)):
                self.assertNotIn(TRACE, self.inside())
            self.assertEqual(parent_of(self.only()), "")


class SendTests(SynchronousTestCase):
    """What the client's core sends."""

    def test_requests_carry_current_trace(self):
        """Requests within a span have its trace, unless they name one; nothing is added outside."""
        memory = Memory()
        server = Core()
        bob = server.guest("bob")
        bob.send(kinds.SUBSCRIBE, "a")
        client = JoinedClient(server, tracing=Tracing(memory.tracer))
        client.publish("a", b"1")
        with memory.tracer.start_as_current_span("work") as span:
            client.publish("a", b"2")
            other: Any = Message(kinds.PUBLISH, "a", b"3", fields={kinds.TRACEPARENT: SAMPLED})
            client.client.requests.tell(other, server.now)
            client.pump()
        found = [each.get(kinds.TRACEPARENT, "") for each in bob.take(kinds.EVENT)]
        self.assertEqual([found[0], found[2]], ["", SAMPLED])
        self.assertIn(f"{span.get_span_context().span_id:016x}", found[1])

    def test_handler_is_unwrapped_when_off(self):
        """Without the option a handler is itself."""
        self.assertIs(ClientOptions().traced(print), print)
        self.assertIsNone(ClientOptions(tracing=Tracing()).traced(None))
