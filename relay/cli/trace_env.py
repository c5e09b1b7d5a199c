"""Propagates trace context into and out of commands through the TRACEPARENT and TRACESTATE environment variables."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from relay.client.events import Event
from relay.wire import kinds
from relay.wire.message import Fields, Message
from relay.wire.trace_context import fields_of, with_trace_context_of

VARIABLES: Final = {kinds.TRACEPARENT: "TRACEPARENT", kinds.TRACESTATE: "TRACESTATE"}


class EnvironmentTracing:
    """A ``ClientOptions.tracing`` hook that adds every outgoing message to ``trace``."""

    def __init__(self, trace: Fields) -> None:
        self._trace = trace

    def send(self, message: Message) -> None:
        """Add the trace context to an outgoing message."""
        message.fields = with_trace_context_of(message.fields, self._trace)

    def handler(self, function: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Return the handler unchanged."""
        return function


def tracing(environ: Mapping[str, str]) -> EnvironmentTracing | None:
    """Return the tracing hook for the trace in ``environ``, or None if it has none."""
    trace = fields_of(*(environ.get(variable, "") for variable in VARIABLES.values()))
    return EnvironmentTracing(trace) if trace else None


def environment(environ: Mapping[str, str], event: Event) -> dict[str, str]:
    """Return a copy of ``environ`` with the trace context of ``event``, for a child process."""
    variables = {name: value for name, value in environ.items() if name not in VARIABLES.values()}
    fields = event.message.fields or {}
    for field, name in VARIABLES.items():
        value = fields.get(field, "")
        # Unprintable values are invalid both as environment variables and as trace context.
        if value and value.isprintable():
            variables[name] = value
    return variables
