"""Creates OpenTelemetry spans for messages as they pass through the node.

::

    sender (traceparent) ─▶ accept ─┬─ hook, store, link, deliver          on this node
                                    ├─ handler ─▶ the messages it sends    on this node
                                    ├─ deliver                             on other nodes, or later from a queue
                                    └─ the receivers' own spans

When the node receives a sampled message, it opens an ``accept`` span, which lasts until the sender receives a response.
The message carries that span's ID onward in its ``traceparent`` field. All the work that the message causes, on any
node, therefore becomes part of the same trace.

If a message already belongs to a trace, whoever started that trace has decided whether it is sampled. For other
messages, the node starts a new trace for one message in every ``tracing.one_in``. Messages that are not sampled pass
through unchanged.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final

import msgspec
from opentelemetry.context import Context, attach
from opentelemetry.trace import (
    Link,
    NonRecordingSpan,
    Span,
    SpanContext,
    SpanKind,
    Status,
    StatusCode,
    TraceFlags,
    TraceState,
    set_span_in_context,
)
from zope.interface import implementer

from relay.config.tracing import Tracing
from relay.core.auth.dynamic import is_authenticator
from relay.core.observers import CURRENT_TRACE, MessageObserver, call_in_trace
from relay.errors import RelayError
from relay.interfaces import ILocalProvider, IResponder
from relay.util.redaction import redact
from relay.wire import kinds
from relay.wire.message import Fields, Message
from relay.wire.trace_context import TraceParent, read_parent, with_trace_context_of, write_parent

if TYPE_CHECKING:
    from relay.bridges.otel.exporter import OtlpPipeline
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session

RESPONSE_KINDS: Final = frozenset((kinds.REPLY, kinds.ERROR, kinds.CANCEL))
"""The kinds of frame that refer to an earlier request. They belong to that request's trace."""
ROOT_KINDS: Final = frozenset((kinds.PUBLISH, kinds.PUSH, kinds.PULL))
"""Frame kinds that can start a trace."""
LABELS: Final = {**kinds.KINDS, kinds.PULL: "call"}
RESPONSE_TIMEOUT_S: Final = 60.0
"""Timeout for an ``accept`` span whose message receives no response."""
ERROR_CHARACTERS_MAX: Final = 2000
"""An error's text may quote a whole body, and a collector refuses a batch that is too large."""
SCANNED_CHARACTERS_MAX: Final = 16_000
"""How much of an error's text is searched for credentials. This bounds the time that a huge error takes."""
TRACE_FIELDS: Final = (kinds.TRACEPARENT, kinds.TRACESTATE)

Attributes = dict[str, str | int]


class MessageSpan:
    """The open ``accept`` span of a sampled message.

    Attributes:
        last_step_at_ns: The time at which the latest child span ended, as Unix time in nanoseconds.
        started_at: When the span started, in whole seconds as counted by ``SpanRecorder.tick``. Used for the timeout.
        request_key: The session and ``seq`` of the request, if it expects a response.
        has_credentials: Whether the message calls an authenticator.
    """

    __slots__ = ("context", "has_credentials", "last_step_at_ns", "request_key", "span", "started_at")

    def __init__(
        self, span: Span, last: int, started_at: int, request_key: tuple[Session, int] | None, has_credentials: bool
    ) -> None:
        self.span = span
        self.context = set_span_in_context(span, Context())
        self.started_at = started_at
        self.last_step_at_ns = last
        self.request_key = request_key
        self.has_credentials = has_credentials


class SpanRecorder(MessageObserver):
    """Observes a node's messages and records spans for the sampled ones. There is one per node."""

    def __init__(
        self,
        config: Tracing,
        collector: OtlpPipeline,
        hub: Hub,
        random: Callable[[], float],
        now: Callable[[], int] = time.time_ns,
    ) -> None:
        self._config = config
        self._pipeline = collector
        self._hub = hub
        self._random = random
        self._now = now
        self._second = 0
        """The number of calls to ``tick``. It is used for timeouts because, unlike the wall clock, it cannot jump."""
        self._budget = config.traced_per_s_max
        self._open_spans: dict[str, MessageSpan] = {}
        """The open spans, oldest first. The key is the ``traceparent`` that the span's message carries."""
        self._pending: dict[tuple[Session, int], str] = {}
        """The ``traceparent`` of each span that awaits a response, by session and ``seq``."""
        self._unanswered: deque[str] = deque()
        """The ``traceparent`` of each span that expects no response."""
        self._handler_span: Span | None = None
        """The span of the handler that is being called at this moment."""
        self._sample_gap: int | None = None
        """A countdown to the next publication, push or call that starts a trace, or None while none may."""

    def install(self) -> None:
        """Start tracing. Call this after all local procedures have been registered."""
        hub = self._hub
        hub.observers.add(self)
        hub.hooks.host.follow_traces(self._make_span_current)
        self._sample_gap = self._next_gap()
        for name, provider in hub.local_providers.items():
            hub.local_providers[name] = TracedProvider(name, provider, self)
        if hub.fallback_provider is not None:
            hub.fallback_provider = TracedProvider("unknown", hub.fallback_provider, self)

    def uninstall(self) -> None:
        """Stop tracing and end all open spans."""
        hub = self._hub
        hub.observers.remove(self)
        hub.hooks.host.follow_traces(None)
        for name, provider in hub.local_providers.items():
            if isinstance(provider, TracedProvider):
                hub.local_providers[name] = provider.provider
        if isinstance(hub.fallback_provider, TracedProvider):
            hub.fallback_provider = hub.fallback_provider.provider
        for traceparent in list(self._open_spans):
            self._end_span(traceparent)

    def tick(self) -> None:
        """Reset the sampling budget and end spans that will get no response. Called once a second."""
        self._budget = self._config.traced_per_s_max
        if self._sample_gap is None:
            self._sample_gap = self._next_gap()
        while self._unanswered:
            self._end_span(self._unanswered.popleft())

        self._second += 1
        while self._open_spans:
            oldest = next(iter(self._open_spans))
            if self._open_spans[oldest].started_at > self._second - RESPONSE_TIMEOUT_S:
                return
            self._end_span(oldest)

    # --- MessageObserver ------------------------------------------------------------------------------------------

    def wants(self, message: Message) -> bool:
        if message.fields is not None and kinds.TRACEPARENT in message.fields:
            return True
        return message.kind in ROOT_KINDS and self._should_start_trace()

    def accepted(self, session: Session, message: Message) -> None:
        fields = message.fields or {}
        traceparent: str = fields.get(kinds.TRACEPARENT, "")
        parent = read_parent(traceparent) if traceparent else None
        if traceparent and parent is None:
            traceparent = ""
            message.fields = {key: value for key, value in fields.items() if key not in TRACE_FIELDS} or None
            fields = message.fields or {}
        CURRENT_TRACE.set(traceparent)

        if message.kind in RESPONSE_KINDS:
            return
        if parent is None:
            if message.kind not in ROOT_KINDS or not self._should_start_trace():
                return
            # Once this second's budget is spent, no message needs to be observed until the next tick.
            self._sample_gap = self._next_gap() if self._budget > 1 else None
        elif not parent.sampled:
            return
        if self._consume_budget():
            self._start_accept_span(session, message, parent, fields)

    def _start_accept_span(
        self, session: Session, message: Message, parent: TraceParent | None, fields: Fields
    ) -> None:
        """Open the span of a sampled message, and make it the parent of the work that the message causes."""
        now = self._now()
        label = LABELS.get(message.kind, "message")
        attributes: Attributes = {
            "messaging.system": "relay",
            "messaging.operation.name": label,
            "messaging.destination.name": message.name,
            "messaging.message.body.size": len(message.body),
            "relay.realm": session.realm.name,
        }
        if session.id:  # otherwise it comes from the API or from code in the node
            attributes |= {"relay.session": session.id, "enduser.id": session.user}
        span = self._pipeline.tracer.start_span(
            f"accept {label}", _remote_context(parent, fields), SpanKind.SERVER, attributes, start_time=now
        )
        span_context = span.get_span_context()
        if not span.is_recording():
            return  # disabled by the SDK's environment variables

        traceparent = _format_traceparent(span_context)
        message.fields = {**fields, kinds.TRACEPARENT: traceparent}
        CURRENT_TRACE.set(traceparent)
        request_key = (session, message.seq) if message.seq else None
        self._open_spans[traceparent] = MessageSpan(span, now, self._second, request_key, self.has_credentials(message))
        if message.seq:
            self._pending[session, message.seq] = traceparent
        else:
            self._unanswered.append(traceparent)

    def hooked(self, label: str, args: tuple[Any, ...], result: object, seconds: float) -> None:
        for argument in args:
            fields = argument.fields if isinstance(argument, Message) else None
            if fields and kinds.TRACEPARENT in fields:
                self._record_step(fields, f"hook {label}", {}, self._now() - int(seconds * 1e9))
                if isinstance(result, Message) and (result.fields is None or kinds.TRACEPARENT not in result.fields):
                    # The hook returned a new message, so carry the trace over to it.
                    result.fields = with_trace_context_of(result.fields, fields)

    def stored(self, event: Message) -> None:
        if event.fields and kinds.TRACEPARENT in event.fields:
            self._record_step(event.fields, "store", {"relay.offset": event.fields.get(kinds.OFFSET, 0)})

    def passed(self, message: Message, nodes: int) -> None:
        if nodes and message.fields and kinds.TRACEPARENT in message.fields:
            self._record_step(message.fields, "link", {"relay.nodes": nodes})

    def delivered(self, message: Message, receivers: Iterable[Session], reached: int) -> None:
        if message.fields and kinds.TRACEPARENT in message.fields:
            self._record_step(message.fields, "deliver", {"relay.reached": reached})

    def sent(self, session: Session, message: Message) -> None:
        kind = message.kind
        if kind in (kinds.REPLY, kinds.ERROR):
            if self._pending and not message.flags & kinds.MORE:
                traceparent = self._pending.get((session, message.seq))
                if traceparent is not None:
                    self._end_with_response(traceparent, message)
        elif kind in (kinds.PUSH, kinds.PULL) and message.fields and kinds.TRACEPARENT in message.fields:
            self._record_step(message.fields, "deliver", {"relay.session": session.id, "enduser.id": session.user})

    # --- others ---------------------------------------------------------------------------------------------------

    def has_credentials(self, message: Message) -> bool:
        """Return whether a message calls an authenticator. Spans omit its error's text, which may quote a password."""
        return is_authenticator(self._hub.config.auth.procedures, message.name)

    def start_span(self, name: str, fields: Fields, kind: SpanKind, attributes: Attributes) -> tuple[Span, str] | None:
        """Start a span in the trace that the message's ``fields`` refer to. The caller must end the span.

        Returns:
            The span and its ``traceparent``, or None if the trace is not sampled.
        """
        context = self._parent_context(fields)
        if context is None:
            return None
        span = self._pipeline.tracer.start_span(name, context, kind, attributes)
        span_context = span.get_span_context()
        return (span, _format_traceparent(span_context)) if span.is_recording() else None

    def call_in_span(self, span: Span, function: Callable[..., None], *args: object) -> None:
        """Call ``function``, so that ``span`` is the current span of the handler that it invokes."""
        previous = self._handler_span
        self._handler_span = span
        try:
            call_in_trace(CURRENT_TRACE.get() or _format_traceparent(span.get_span_context()), function, *args)
        finally:
            self._handler_span = previous

    def start_webhook_span(self, webhook: str, events: list[bytes]) -> WebhookSpan | None:
        """Start a span for a webhook request.

        Its parent is the span of the first sampled event in the request. It has links to the other sampled events.
        """
        traceparents = dict.fromkeys(
            msgspec.json.decode(event, type=WebhookTraceContext).traceparent for event in events
        )
        parents = [parent for parent in map(read_parent, traceparents) if parent is not None and parent.sampled]
        if not parents or not self._consume_budget():
            return None
        links = [Link(_span_context(parent, {})) for parent in parents[1:]]
        attributes: Attributes = {"relay.webhook": webhook, "relay.events": len(events)}
        span = self._pipeline.tracer.start_span(
            "webhook", _remote_context(parents[0], {}), SpanKind.CLIENT, attributes, links
        )
        return WebhookSpan(span) if span.is_recording() else None

    # --- inside ---------------------------------------------------------------------------------------------------

    def _make_span_current(self, traceparent: str) -> None:
        """Set OpenTelemetry's current span in the new context of an invocation, which is discarded afterwards."""
        if self._handler_span is not None:
            attach(set_span_in_context(self._handler_span))
        elif traceparent in self._open_spans:
            attach(set_span_in_context(self._open_spans[traceparent].span))
        elif (parent := read_parent(traceparent)) is not None:
            attach(set_span_in_context(NonRecordingSpan(_span_context(parent, {}))))

    def _should_start_trace(self) -> bool:
        """Count a message that has no trace, and return whether it is the one that should start a new trace."""
        gap = self._sample_gap
        if gap is not None and gap > 1:
            self._sample_gap = gap - 1
        return gap == 1

    def _next_gap(self) -> int | None:
        """Choose how many messages to skip before the next trace.

        The number averages ``one_in``. It is random so that periodic traffic is sampled evenly.
        """
        one_in = self._config.one_in
        return 1 + int(self._random() * (2 * one_in - 1)) if one_in else None

    def _consume_budget(self) -> bool:
        """Count one more span against the limit for this second.

        Return False if the limit has been reached, or if exporting is paused.
        """
        if self._budget <= 0 or self._pipeline.paused:
            return False
        self._budget -= 1
        return True

    def _parent_context(self, fields: Fields) -> Context | None:
        """Return the parent context for a message with ``fields``, or None if it is not sampled."""
        traceparent = fields[kinds.TRACEPARENT]
        message_span = self._open_spans.get(traceparent)
        if message_span is not None:
            return message_span.context
        parent = read_parent(traceparent)
        if parent is None or not parent.sampled or not self._consume_budget():
            return None
        return _remote_context(parent, fields)

    def _record_step(self, fields: Fields, name: str, attributes: Attributes, started_at: int = 0) -> None:
        """Record a span that ends now. It starts at ``started_at``, or by default at the end of the previous step."""
        context = self._parent_context(fields)
        if context is None:
            return

        now = self._now()
        message_span = self._open_spans.get(fields[kinds.TRACEPARENT])
        if message_span is not None:
            started_at = started_at or message_span.last_step_at_ns
            message_span.last_step_at_ns = now
        span = self._pipeline.tracer.start_span(name, context, attributes=attributes, start_time=started_at or now)
        span.end(now)

    def _end_with_response(self, traceparent: str, response: Message) -> None:
        span = self._open_spans[traceparent].span
        if response.kind == kinds.ERROR:
            span.set_attribute(
                "error.type", response.get(kinds.ERROR_NAME, "") or str(response.get(kinds.ERROR_CODE, 0))
            )
            text = "" if self._open_spans[traceparent].has_credentials else response.body.decode("utf-8", "replace")
            span.set_status(_error_status(text))
        elif response.fields is not None and kinds.OFFSET in response.fields and kinds.EPOCH not in response.fields:
            # An offset without an epoch comes from a queue. A history would have called ``stored``.
            self._record_step(
                {kinds.TRACEPARENT: traceparent}, "store", {"relay.offset": response.fields[kinds.OFFSET]}
            )
        self._open_spans[traceparent].last_step_at_ns = self._now()
        self._end_span(traceparent)

    def _end_span(self, traceparent: str) -> None:
        message_span = self._open_spans.pop(traceparent, None)
        if message_span is not None:
            if message_span.request_key is not None and self._pending.get(message_span.request_key) == traceparent:
                del self._pending[message_span.request_key]
            message_span.span.end(message_span.last_step_at_ns)


def _remote_context(parent: TraceParent | None, fields: Fields) -> Context:
    """Return a context for a remote parent span, or an empty context if ``parent`` is None."""
    if parent is None:
        return Context()
    return set_span_in_context(NonRecordingSpan(_span_context(parent, fields)), Context())


def _format_traceparent(span_context: SpanContext) -> str:
    return write_parent(span_context.trace_id, span_context.span_id, span_context.trace_flags)


def _span_context(parent: TraceParent, fields: Fields) -> SpanContext:
    state = fields.get(kinds.TRACESTATE)
    return SpanContext(
        trace_id=int(parent.trace_id, 16),
        span_id=int(parent.span_id, 16),
        is_remote=True,
        trace_flags=TraceFlags(parent.flags),
        trace_state=TraceState.from_header([state]) if state else None,
    )


class WebhookTraceContext(msgspec.Struct, frozen=True):
    """The trace field of a webhook event."""

    traceparent: str = ""


class WebhookSpan:
    """The span of one webhook request."""

    def __init__(self, span: Span) -> None:
        span_context = span.get_span_context()
        self._span = span
        self.traceparent = _format_traceparent(span_context)

    def finish(self, status: int, reason: str = "") -> None:
        """End the span with the HTTP status, or with 0 if there was no response."""
        if status:
            self._span.set_attribute("http.response.status_code", status)
        if not 200 <= status <= 299:
            self._span.set_status(_error_status(reason or f"status {status}"))
        self._span.end()


@implementer(ILocalProvider)
class TracedProvider:
    """Wraps a local procedure to record a span for each call."""

    def __init__(self, name: str, provider: ILocalProvider, spans: SpanRecorder) -> None:
        self._name = f"handler {name}"
        self._spans = spans
        self.provider = provider

    def pull(self, session: Session, message: Message, answer: IResponder) -> None:
        """Handle a call in a span that ends with the final reply."""
        started = self._start(message)
        if started is None:
            self.provider.pull(session, message, answer)
        else:
            span, traced_message = started
            responder = TracedResponder(answer, span, self._spans.has_credentials(message))
            self._spans.call_in_span(span, self.provider.pull, session, traced_message, responder)

    def push(self, session: Session, message: Message) -> None:
        """Handle a one-way message in a span."""
        started = self._start(message)
        if started is None:
            self.provider.push(session, message)
            return

        span, traced_message = started
        try:
            self._spans.call_in_span(span, self.provider.push, session, traced_message)
        except RelayError as error:
            _record_error(span, error, self._spans.has_credentials(message))
            raise
        finally:
            span.end()

    def _start(self, message: Message) -> tuple[Span, Message] | None:
        fields = message.fields
        if not fields or kinds.TRACEPARENT not in fields:
            return None
        started = self._spans.start_span(self._name, fields, SpanKind.INTERNAL, {})
        if started is None:
            return None
        span, traceparent = started
        return span, msgspec.structs.replace(message, fields={**fields, kinds.TRACEPARENT: traceparent})


@implementer(IResponder)
class TracedResponder:
    """Wraps an ``IResponder`` to end the call's span when the call completes."""

    __slots__ = ("_has_credentials", "_responder", "_span")

    def __init__(self, responder: Any, span: Span, has_credentials: bool) -> None:
        self._responder = responder
        self._span = span
        self._has_credentials = has_credentials

    @property
    def done(self) -> bool:
        """Whether the call has finished."""
        return bool(self._responder.done)

    @property
    def on_cancel(self) -> Callable[[], None] | None:
        """The function to call if the caller cancels."""
        callback: Callable[[], None] | None = self._responder.on_cancel
        return callback

    @on_cancel.setter
    def on_cancel(self, function: Callable[[], None] | None) -> None:
        self._responder.on_cancel = function

    def reply(self, body: bytes, codec: int, more: bool = False, fields: Fields | None = None) -> None:
        """Send a reply, ending the span if it is the last one."""
        if not more and self._span.is_recording():
            self._span.end()
        self._responder.reply(body, codec, more, fields)

    def fail(self, error: RelayError) -> None:
        """Fail the call and record the error on the span."""
        if self._span.is_recording():
            _record_error(self._span, error, self._has_credentials)
            self._span.end()
        self._responder.fail(error)


def _record_error(span: Span, error: RelayError, has_credentials: bool) -> None:
    span.set_attribute("error.type", error.label)
    span.set_status(_error_status("" if has_credentials else str(error)))


def _error_status(text: str) -> Status:
    # Mask before shortening, because a credential that is cut off may not be recognized.
    masked = redact(text[:SCANNED_CHARACTERS_MAX])
    # A lone surrogate would keep the whole batch from being encoded.
    description = masked[:ERROR_CHARACTERS_MAX].encode("utf-8", "backslashreplace").decode()
    return Status(StatusCode.ERROR, description)
