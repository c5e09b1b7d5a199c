"""Continues an invocation's trace in the messages that it sends through a client from ``node.connect()``."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Any, Final

from relay.client.options import Traced
from relay.hosting.contexts import CURRENT_TRACE
from relay.hosting.invocation import current_entry
from relay.wire import kinds
from relay.wire.message import Message

_TRACED_KINDS: Final = frozenset((kinds.PUBLISH, kinds.PUSH, kinds.PULL))


class InvocationTracing:
    """The default ``ClientOptions.tracing`` of an in-process client. Outside the node's traces, it does nothing."""

    def send(self, message: Message) -> None:
        """Add the current span's context to a message that the application sends within a trace."""
        if not CURRENT_TRACE.get() or message.kind not in _TRACED_KINDS:
            return
        # The client's own tasks have no owner. One that renews a lease may outlast the call that started it by months.
        entry = current_entry()
        if entry is not None and entry.owner:
            self._opentelemetry.send(message)

    def handler(self, function: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Return the handler unchanged, since the host already runs it in its message's trace."""
        return function

    @cached_property
    def _opentelemetry(self) -> Traced:
        from relay.client.tracing import Tracing  # OpenTelemetry is optional, but a node that has traces has it.

        return Tracing()
