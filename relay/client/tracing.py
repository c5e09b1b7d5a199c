"""OpenTelemetry trace propagation for the client. Enable it with ``ClientOptions(tracing=Tracing())``.

    sender's span ─▶ traceparent field ─▶ the node's spans ─▶ a span around the receiver's handler

It requires ``opentelemetry-api``, and uses the exporters that the application has configured. If tracing is not
enabled, the client treats ``traceparent`` like any other field.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

from opentelemetry.context import Context
from opentelemetry.trace import Span, SpanKind, Tracer, get_tracer, use_span
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from relay.client.events import Event
from relay.wire import kinds
from relay.wire.message import Message

Handler = Callable[[Any], Any]

_PROPAGATOR = TraceContextTextMapPropagator()


class Tracing:
    """Propagates trace context and creates spans for handlers.

    By default, ``tracer`` is obtained from OpenTelemetry's global tracer provider.
    """

    def __init__(self, tracer: Tracer | None = None) -> None:
        self._tracer = tracer or get_tracer("relay.client")

    def send(self, message: Message) -> None:
        """Add the current span's context to ``message``, unless it already has a ``traceparent``."""
        if message.fields is not None and kinds.TRACEPARENT in message.fields:
            return
        carrier: dict[str, str] = {}
        _PROPAGATOR.inject(carrier)
        if carrier:
            message.fields = {
                **(message.fields or {}),
                **{kinds.FIELD_NUMBERS[name]: value for name, value in carrier.items()},
            }

    @contextmanager
    def span(self, event: Event) -> Iterator[None]:
        """Create a span for handling ``event``. Use this in the body of an ``async for`` loop."""
        with use_span(self._start_span(event), end_on_exit=True):
            yield

    def _start_span(self, event: Event) -> Span:
        fields = event.message.fields or {}
        names = {kinds.TRACEPARENT: "traceparent", kinds.TRACESTATE: "tracestate"}
        carrier = {name: fields[number] for number, name in names.items() if number in fields}
        context = _PROPAGATOR.extract(carrier, Context())
        attributes = {"messaging.system": "relay", "messaging.destination.name": event.name}
        return self._tracer.start_span(f"handler {event.kind}", context, SpanKind.CONSUMER, attributes)

    def handler(self, function: Handler) -> Handler:
        """Wrap a function, coroutine function or async generator function so that each call has a span."""
        if inspect.iscoroutinefunction(function):

            async def coroutine(event: Event) -> Any:
                with self.span(event):
                    return await function(event)

            return coroutine

        def wrapper(event: Event) -> Any:
            if inspect.isasyncgenfunction(function):
                return self._iterate_in_span(event, function(event))

            span = self._start_span(event)
            result = None
            try:
                with use_span(span):
                    result = function(event)
            finally:
                if not inspect.isawaitable(result):
                    span.end()
            return _await_in_span(span, result) if inspect.isawaitable(result) else result

        return wrapper

    async def _iterate_in_span(self, event: Event, values: AsyncIterable[Any]) -> AsyncIterator[Any]:
        with self.span(event):
            async for value in values:
                yield value


async def _await_in_span(span: Span, result: Awaitable[Any]) -> Any:
    """Await a handler's result, then end its span."""
    with use_span(span, end_on_exit=True):
        return await result
