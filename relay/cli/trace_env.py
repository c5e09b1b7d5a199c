"""Commands as parts of a trace, which stands in TRACEPARENT and TRACESTATE of their environment."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from relay.client.events import Event
from relay.wire import kinds
from relay.wire.message import Fields, Message
from relay.wire.trace_context import continued, fields_of

VARIABLES: Final = {kinds.TRACEPARENT: "TRACEPARENT", kinds.TRACESTATE: "TRACESTATE"}


class EnvironmentTracing:
    """What a command sends belongs to ``trace`` (``ClientOptions.tracing``)."""

    def __init__(self, trace: Fields) -> None:
        self._trace = trace

    def send(self, message: Message) -> None:
        """``message`` is sent now."""
        message.fields = continued(message.fields, self._trace)

    def handler(self, function: Callable[[Any], Any]) -> Callable[[Any], Any]:  # Any: what handlers take and return
        """As it is."""
        return function


def tracing(environ: Mapping[str, str]) -> EnvironmentTracing | None:
    """For a command with this environment."""
    trace = fields_of(*(environ.get(each, "") for each in VARIABLES.values()))
    return EnvironmentTracing(trace) if trace else None


def environment(environ: Mapping[str, str], event: Event) -> dict[str, str]:
    """``environ`` for a command that is run for ``event``."""
    found = {name: value for name, value in environ.items() if name not in VARIABLES.values()}
    fields = event.message.fields or {}
    # What is no text for an environment is no trace either.
    trace = {each: value for each in VARIABLES if (value := fields.get(each, "")) and value.isprintable()}
    return found | {VARIABLES[each]: value for each, value in trace.items()}
