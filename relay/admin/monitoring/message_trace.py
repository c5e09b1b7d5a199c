"""Records the steps that messages take through a node, and how long each step lasts.

``MessageTracer`` is notified of each message that the node handles. When a message is accepted, the tracer stores a
``MessageTrace`` in the message's ``FOLLOWED`` field. Hooks, storage and delivery each add a step to the trace. The
trace ends when the message gets a reply or an error, or after ``TIMEOUT_S`` seconds of inactivity. It is then passed to
the subscribers. In this module, a subscriber is a running ``trace`` admin operation.

A message forwarded to another node carries its trace ID, so that the steps recorded there can be matched up.

Tracing costs nothing while there are no subscribers, because the tracer is then not registered. While there are
subscribers, at most ``api.traced_per_s_max`` messages per second are traced, and each subscriber buffers at most
``WAITING_MAX`` traces. Messages beyond these limits are counted as skipped.

A trace of a user or session omits the steps on the sender's node, if a message to it comes from another node.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, Literal

from twisted.internet.defer import Deferred

from relay.admin.dispatcher import Caller
from relay.admin.handlers.bodies import describe_body
from relay.admin.monitoring.trace_access import has_credential
from relay.admin.monitoring.trace_assembly import TraceFragment
from relay.admin.schema.traces import Follow, ReplyShown, StepShown, TraceShown
from relay.core.auth.dynamic import is_authenticator
from relay.core.authorization import is_allowed
from relay.core.observers import MessageObserver
from relay.errors import LimitExceeded, RelayError
from relay.util.redaction import MASK, is_secret_name, redact, redact_bytes
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.names import matches
from relay.wire.trace_context import read_parent

if TYPE_CHECKING:
    from relay.config.api import Api
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.util.timer_wheel import TimerCall

TIMEOUT_S: Final = 10.0
"""An unfinished trace is reported after this many seconds of inactivity."""
WAITING_MAX: Final = 1000
"""The maximum number of traces buffered for a slow subscriber."""
BODY_BYTES_MAX: Final = 4096
"""Larger bodies are omitted from traces."""
TICK_S: Final = 1.0

CHANNEL_KINDS: Final = frozenset((kinds.PUBLISH, kinds.EVENT, kinds.SUBSCRIBE, kinds.UNSUBSCRIBE, kinds.HISTORY))
PROCEDURE_KINDS: Final = frozenset((kinds.PULL, kinds.PUSH, kinds.REGISTER, kinds.UNREGISTER))
QUEUE_KINDS: Final = frozenset((kinds.CONSUME, kinds.UNCONSUME, kinds.ACK, kinds.NACK, kinds.QUEUE_KIND))
DISPLAYED_FIELDS: Final = (kinds.USER, kinds.SESSION, kinds.QUEUE, kinds.TRACEPARENT, kinds.METADATA)
TRACED_KINDS: Final = CHANNEL_KINDS | PROCEDURE_KINDS | QUEUE_KINDS | {kinds.PRESENCE, kinds.BIND}
"""The frame kinds that are traced. A reply is recorded as a step of its request."""
PAYLOAD_KINDS: Final = frozenset((kinds.PUBLISH, kinds.EVENT, kinds.PULL, kinds.PUSH))
"""The frame kinds whose body is application data."""
CHECKSUM_FILTERS: Final = frozenset((kinds.CRC32C, kinds.MD5))
"""The filters that leave a body readable. Any other filter is assumed to compress it."""
READ_KINDS: Final = frozenset((kinds.HISTORY, kinds.PRESENCE, kinds.QUEUE_KIND))
"""Read-only frame kinds.

They are not traced when they come from the admin API, because the console sends them constantly.
"""
SYSTEM_PREFIXES: Final = ("$", "wamp.")
"""The procedures whose replies are not shown, because they hold the node's own data."""
LABELS: Final = {**kinds.KINDS, kinds.PULL: "call"}

StepName = Literal["accepted", "hook", "stored", "nodes", "delivered", "sent", "answered", "refused"]


class MessageTrace:
    """The steps recorded for one message.

    The trace copies the message fields that it displays. The message refers to the trace, so keeping the message itself
    would create a reference cycle.
    """

    __slots__ = (
        "at_ms",
        "body",
        "codec",
        "correlation_id",
        "fields",
        "forwarded_count",
        "fragment_subscribers",
        "has_credentials",
        "is_compressed",
        "is_finished",
        "is_origin",
        "is_retained",
        "kind",
        "last_step_s",
        "may_show_reply",
        "name",
        "offset",
        "reply",
        "seq",
        "session",
        "steps",
        "subscribers",
        "user",
    )

    def __init__(self, message: Message, user: str, session: str, at_ms: int, now: float) -> None:
        self.kind = message.kind
        self.name = message.name
        self.body = message.body
        self.codec = message.codec
        self.is_compressed = not CHECKSUM_FILTERS.issuperset(message.get(kinds.FILTERS) or ())
        self.is_retained = message.kind == kinds.PUBLISH and bool(message.flags & kinds.RETAINED)
        self.seq = message.seq
        self.fields = {field: message.get(field, "") for field in DISPLAYED_FIELDS}
        self.user = user
        self.session = session
        self.at_ms = at_ms
        self.last_step_s = now
        self.steps: list[StepShown] = []
        self.subscribers: list[TraceSubscriber] = []
        # These subscribers want it only as part of another node's trace.
        self.fragment_subscribers: list[TraceSubscriber] = []
        self.correlation_id = ""
        self.is_origin = False  # Whether this node accepted the message.
        self.forwarded_count = 0  # The number of nodes it was forwarded to.
        self.offset = message.get(kinds.OFFSET, 0)
        self.is_finished = False
        self.has_credentials = False  # If so, its body and its error stay hidden.
        self.may_show_reply = False
        self.reply: Message | None = None

    def __str__(self) -> str:
        """Return the trace ID, which is sent to other nodes."""
        return self.correlation_id

    def add_step(self, now: float, name: StepName, detail: str = "", count: int = 0) -> None:
        """Record a step that ended at ``now``."""
        self.steps.append(
            StepShown(step=name, took_us=round((now - self.last_step_s) * 1e6), about=detail, count=count)
        )
        self.last_step_s = now


class TraceSubscriber:
    """One running ``trace`` operation: its filter, and the finished traces it has yet to consume."""

    def __init__(self, request: Follow, caller: Caller, hub: Hub) -> None:
        self._filter = request
        self._realm = caller.realm
        self._permissions = caller.name_permissions
        self._hub = hub
        self._waiting: Deferred[None] | None = None
        self.traces: deque[MessageTrace] = deque()
        self.skipped = 0
        self.verbatim_bodies = caller.verbatim_bodies

    def matches_sender(self, realm: str, message: Message, user: str, session: str) -> bool:
        """Return True if a message sent by this user and session matches the filter."""
        request = self._filter
        get = message.get
        if realm != self._realm:
            return False
        if request.user and request.user not in (user, get(kinds.USER)):
            return False
        if request.session and request.session not in (session, get(kinds.SESSION)):
            return False
        return self._matches_names(message)

    def needs_fragment(self, realm: str, message: Message) -> bool:
        """Return whether this subscriber may need the steps that this node records for a forwarded message.

        Those steps become part of a trace that began on another node.
        """
        return realm == self._realm and self._matches_names(message)

    def matches_receivers(self, realm: str, message: Message, receivers: Iterable[Session]) -> bool:
        """Return whether the message matches the filter because of who receives it.

        That is the case if the filter's user or session is among ``receivers``, and its other conditions also hold.
        """
        request = self._filter
        if realm != self._realm or not self._matches_names(message):
            return False
        if request.session:
            session = self._hub.sessions.get(request.session)
            return session is not None and session in receivers
        if request.user:
            realm_state = self._hub.realms.get(realm)
            if realm_state is not None:
                return any(session in receivers for session in realm_state.users.get(request.user, ()))
        return False

    def _matches_names(self, message: Message) -> bool:
        """Return True if a message matches the channel, procedure and queue filters, and the caller may see it."""
        request = self._filter
        kind = message.kind
        name = message.name
        if request.channel and not (kind in CHANNEL_KINDS and _matches_pattern(request.channel, name)):
            return False
        if request.procedure:
            procedure = message.get(kinds.PROCEDURE, name)
            if kind not in PROCEDURE_KINDS or not _matches_pattern(request.procedure, procedure):
                return False
        if request.queue:
            queue = name if kind in QUEUE_KINDS else message.get(kinds.QUEUE, "")
            if not queue or not _matches_pattern(request.queue, queue):
                return False

        targets = (name, message.get(kinds.QUEUE), message.get(kinds.PROCEDURE))
        return all(is_allowed(self._permissions, "subscribe", "channel", target) for target in targets if target)

    def put(self, trace: MessageTrace) -> None:
        """Buffer a finished trace, or count it as skipped if the buffer is full."""
        if len(self.traces) >= WAITING_MAX:
            self.skipped += 1
            return
        self.traces.append(trace)
        self.wake()

    def wake(self) -> None:
        """Wake the consumer that is waiting in ``wait_for_traces``."""
        if self._waiting is not None:
            # Defer it, because this is called in the middle of a delivery.
            self._hub.clock.callLater(0, self._wake, self._waiting)
            self._waiting = None

    @staticmethod
    def _wake(waiting: Deferred[None]) -> None:
        if not waiting.called:
            waiting.callback(None)

    def wait_for_traces(self) -> Deferred[None]:
        """Return a Deferred that fires when there are new traces."""
        self._waiting = Deferred()
        return self._waiting


class MessageTracer(MessageObserver):
    """Observes a node's messages and builds traces for subscribers. ``now`` is a high-resolution clock in seconds."""

    def __init__(self, hub: Hub, config: Api, now: Callable[[], float]) -> None:
        self._hub = hub
        self.config = config
        self.now = now
        self._subscribers: list[TraceSubscriber] = []
        self._awaiting_reply: dict[tuple[Session, int], MessageTrace] = {}
        """Traces that are waiting for a reply, keyed by the requesting session and the request's sequence number."""
        self._one_way_traces: deque[MessageTrace] = deque()
        """Traces of messages that expect no reply."""
        self._budget = 0
        self._last_correlation_number = 0
        self._timer: TimerCall | None = None

    def check_subscriber_limit(self) -> None:
        """Raise ``LimitExceeded`` if the maximum number of ``trace`` operations is already running."""
        if len(self._subscribers) >= self.config.traces_max:
            raise LimitExceeded(
                f"{len(self._subscribers)} traces are running, which is the limit (api.traces_max)", temporary=True
            )

    # --- subscribers ---------------------------------------------------------------------------------------------

    def add_subscriber(self, subscriber: TraceSubscriber) -> None:
        """Add a subscriber. Raise ``LimitExceeded`` if there are too many.

        Adding the first subscriber turns tracing on.
        """
        self.check_subscriber_limit()
        self._subscribers.append(subscriber)
        if len(self._subscribers) > 1:
            return

        self._budget = self.config.traced_per_s_max
        self._timer = self._hub.wheel.call_later(TICK_S, self._tick)
        self._hub.observers.add(self)

    def remove_subscriber(self, subscriber: TraceSubscriber) -> None:
        """Remove a subscriber. Removing the last subscriber turns tracing off."""
        if subscriber not in self._subscribers:
            return
        self._subscribers.remove(subscriber)
        if self._subscribers:
            return

        self._hub.observers.remove(self)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._awaiting_reply.clear()
        self._one_way_traces.clear()

    def _tick(self) -> None:
        """Reset the number of messages that may be traced this second, and report traces that have timed out."""
        self._timer = self._hub.wheel.call_later(TICK_S, self._tick)
        self._budget = self.config.traced_per_s_max

        cutoff = self.now() - TIMEOUT_S
        for key, trace in list(self._awaiting_reply.items()):
            if trace.last_step_s < cutoff:
                del self._awaiting_reply[key]
                self._finish(trace)

        while self._one_way_traces:
            oldest = self._one_way_traces[0]
            if not oldest.is_finished and oldest.last_step_s >= self.now() - TICK_S:
                break
            self._finish(self._one_way_traces.popleft())

    def forbidden(self, realm: str, message: Message, error: RelayError) -> None:
        """Trace a message that the admin API has refused without passing it to the core."""
        if message.kind not in TRACED_KINDS:
            return
        trace = self._new_trace(message, "", "", lambda subscriber: subscriber.matches_sender(realm, message, "", ""))
        if trace is not None:
            trace.is_origin = True
            trace.add_step(trace.last_step_s, "refused", str(error))
            self._finish(trace)

    # --- MessageObserver callbacks -------------------------------------------------------------------------------

    def accepted(self, session: Session, message: Message) -> None:
        if message.kind not in TRACED_KINDS or (not session.id and message.kind in READ_KINDS):
            return

        realm = session.realm.name
        user = session.user
        session_id = session.id
        is_within_budget = self._budget > 0
        trace = self._new_trace(
            message, user, session_id, lambda subscriber: subscriber.matches_sender(realm, message, user, session_id)
        )
        if trace is None and is_within_budget:
            return

        # None marks a message that was over the rate limit, so that it is not counted again on delivery.
        message.fields = {**(message.fields or {}), kinds.FOLLOWED: trace}
        if trace is None:
            return

        trace.is_origin = True
        remote_nodes = self._hub.remote_nodes
        if remote_nodes is not None:
            self._last_correlation_number += 1
            trace.correlation_id = f"{remote_nodes.node_id} {trace.at_ms} {self._last_correlation_number}"
        trace.add_step(trace.last_step_s, "accepted")
        if message.seq:
            self._awaiting_reply[session, message.seq] = trace
        else:
            self._one_way_traces.append(trace)

    def hooked(self, label: str, args: tuple[Any, ...], result: object, seconds: float) -> None:
        for argument in args:
            if not getattr(argument, "fields", None):
                continue

            trace = argument.fields.get(kinds.FOLLOWED)
            if trace:
                trace.add_step(self.now(), "hook", label)
                # A hook may send the call to another procedure.
                for message in (argument, result):
                    if isinstance(message, Message) and self._has_secret_reply(message.name):
                        trace.may_show_reply = False
                fields = getattr(result, "fields", trace.fields)
                if result is not None and (fields is None or kinds.FOLLOWED not in fields):
                    # The hook replaced the message, so move the trace to the new one.
                    result.fields = {**(fields or {}), kinds.FOLLOWED: trace}  # type: ignore[attr-defined]  # a Message

    def stored(self, event: Message) -> None:
        trace = self._trace_of(event, (), "")
        if trace is not None:
            trace.offset = event.get(kinds.OFFSET, 0)
            trace.add_step(self.now(), "stored", count=trace.offset)

    def passed(self, message: Message, nodes: int) -> None:
        trace = message.get(kinds.FOLLOWED)
        if trace is not None and nodes:
            trace.forwarded_count += nodes
            trace.add_step(self.now(), "nodes", count=nodes)

    def delivered(self, message: Message, receivers: Iterable[Session], reached: int) -> None:
        trace = self._trace_of(message, receivers, "")
        if trace is None:
            return
        trace.add_step(self.now(), "delivered", count=reached)
        if trace.seq:
            return
        if self._hub.remote_nodes is None:
            self._hub.clock.callLater(0, self._finish, trace)
        else:  # The step "nodes" may be waiting for a lookup.
            self._hub.clock.callLater(0, self._hub.remote_nodes.when_routed, lambda: self._finish(trace))

    def _trace_of(self, message: Message, receivers: Iterable[Session], realm: str) -> MessageTrace | None:
        """Find or start the trace of an outgoing message. Return None if no subscriber wants it.

        ``realm`` is used if the message has no sender.
        """
        if message.sender is not None:
            realm = message.sender.realm
        fields = message.fields
        trace_or_id = None if fields is None else fields.get(kinds.FOLLOWED)
        if isinstance(trace_or_id, MessageTrace):
            self._add_receiver_subscribers(trace_or_id, message, receivers, realm)
            return trace_or_id
        if trace_or_id is None and fields is not None and kinds.FOLLOWED in fields:
            return None  # The message was over the rate limit when it was accepted.

        trace = self._trace_unsolicited(message, receivers, realm, trace_or_id or "")
        if trace_or_id:
            # The message came from another node. Attach the trace, so that its later steps here are added to it.
            message.fields = {**(fields or {}), kinds.FOLLOWED: trace}
        return trace

    def _add_receiver_subscribers(
        self, trace: MessageTrace, message: Message, receivers: Iterable[Session], realm: str
    ) -> None:
        """Attach ``trace`` to each subscriber whose filter matches one of the message's receivers."""
        for subscriber in self._subscribers:
            if subscriber not in trace.subscribers and subscriber.matches_receivers(realm, message, receivers):
                trace.subscribers.append(subscriber)

    def _trace_unsolicited(
        self, message: Message, receivers: Iterable[Session], realm: str, correlation_id: str
    ) -> MessageTrace | None:
        """Start a trace for a message that did not come from a local client, if a subscriber wants it.

        ``correlation_id`` is the trace ID assigned by another node, if any.
        """
        if message.kind not in TRACED_KINDS:
            return None

        sender = message.sender
        if sender is None:  # A stored message names its sender in these fields.
            user = message.get(kinds.FROM_USER, "")
            session_id = message.get(kinds.FROM_SESSION, "")
        else:
            user = sender.user
            session_id = sender.session

        first_receiver = next(iter(receivers), None)
        if not realm and first_receiver is not None:
            realm = first_receiver.realm.name

        def wants_trace(subscriber: TraceSubscriber) -> bool:
            if subscriber.matches_sender(realm, message, user, session_id):
                return True
            return subscriber.matches_receivers(realm, message, receivers)

        def needs_fragment(subscriber: TraceSubscriber) -> bool:
            return subscriber.needs_fragment(realm, message)

        trace = self._new_trace(message, user, session_id, wants_trace, needs_fragment if correlation_id else None)
        if trace is not None:
            trace.seq = 0  # No local session is waiting for a reply.
            trace.correlation_id = correlation_id
        return trace

    def sent(self, session: Session, message: Message) -> None:
        if message.kind in (kinds.REPLY, kinds.ERROR):
            self._record_reply(session, message)
            return
        trace = self._trace_of(message, (session,), session.realm.name)
        if trace is None:
            return
        if not trace.seq:
            self._hub.clock.callLater(0, self._finish, trace)
        trace.add_step(self.now(), "sent", f"{session.user} {session.id}".strip(), 1)

    def _record_reply(self, session: Session, message: Message) -> None:
        if message.flags & kinds.MORE:
            return
        if message.seq:
            trace = self._awaiting_reply.get((session, message.seq))
        else:
            key = (session.id, message.name)
            candidates = (trace for trace in self._one_way_traces if (trace.session, trace.name) == key)
            trace = next(candidates, None)
        if trace is None:
            return

        if message.kind == kinds.ERROR and trace.has_credentials:
            trace.add_step(self.now(), "refused")
        elif message.kind == kinds.ERROR:
            trace.add_step(self.now(), "refused", redact(message.body[:BODY_BYTES_MAX].decode("utf-8", "replace")))
        else:
            trace.offset = message.get(kinds.OFFSET, trace.offset)
            if _reports_shared_store(trace, message):
                trace.add_step(self.now(), "stored", count=trace.offset)
            trace.add_step(self.now(), "answered", count=message.get(kinds.OFFSET, 0))
            # Look at the name again, because a reload may have made the procedure an authenticator.
            if trace.may_show_reply and not self._has_secret_reply(trace.name):
                trace.reply = message
        self._awaiting_reply.pop((session, message.seq), None)
        self._finish(trace)

    # --- helpers -------------------------------------------------------------------------------------------------

    def _new_trace(
        self,
        message: Message,
        user: str,
        session: str,
        matches: Callable[[TraceSubscriber], bool],
        needs_fragment: Callable[[TraceSubscriber], bool] | None = None,
    ) -> MessageTrace | None:
        """Start a trace if a subscriber matches and the limit of traces per second has not been reached.

        Args:
            matches: Selects the subscribers that want the trace.
            needs_fragment: Selects further subscribers, which need these steps only to complete a trace that began on
                another node.
        """
        subscribers = []
        fragment_subscribers = []
        for subscriber in self._subscribers:
            if matches(subscriber):
                subscribers.append(subscriber)
            elif needs_fragment is not None and needs_fragment(subscriber):
                fragment_subscribers.append(subscriber)
        if not subscribers and not fragment_subscribers:
            return None

        if self._budget <= 0:
            for subscriber in subscribers:
                subscriber.skipped += 1
            return None

        self._budget -= 1
        trace = MessageTrace(message, user, session, int(self._hub.unix_time() * 1000), self.now())
        trace.has_credentials = is_authenticator(self._hub.config.auth.procedures, message.name)
        trace.has_credentials |= has_credential(message.name, message.body)
        trace.may_show_reply = message.kind == kinds.PULL and not self._has_secret_reply(message.name)
        trace.subscribers = subscribers
        trace.fragment_subscribers = fragment_subscribers
        return trace

    def _has_secret_reply(self, name: str) -> bool:
        return name.startswith(SYSTEM_PREFIXES) or is_authenticator(self._hub.config.auth.procedures, name)

    def _finish(self, trace: MessageTrace) -> None:
        if not trace.is_finished:
            trace.is_finished = True
            for subscriber in {*trace.subscribers, *trace.fragment_subscribers}:
                subscriber.put(trace)

    def next_fragment(self, subscriber: TraceSubscriber) -> TraceFragment:
        """Remove a subscriber's oldest buffered trace, and return it as a fragment (one node's part of a trace)."""
        trace = subscriber.traces.popleft()
        skipped = subscriber.skipped
        subscriber.skipped = 0

        correlation_ids = (trace.correlation_id,) if trace.forwarded_count or not trace.is_origin else ()
        if trace.offset:
            # The offset in a history or queue identifies the message on every node.
            correlation_ids = (*correlation_ids, f"{trace.fields[kinds.QUEUE] or trace.name} {trace.offset}")
        return TraceFragment(
            shown=self._describe(trace, skipped, subscriber),
            marks=tuple(filter(None, correlation_ids)),
            first=trace.is_origin,
            wanted=subscriber in trace.subscribers,
            nodes=trace.forwarded_count,
        )

    def _describe(self, trace: MessageTrace, skipped: int, subscriber: TraceSubscriber) -> TraceShown:
        last_step = trace.steps[-1].step if trace.steps else "accepted"
        outcome: Literal["done", "refused", "waiting"] = "refused" if last_step == "refused" else "done"
        if trace.seq and last_step not in ("answered", "refused"):
            outcome = "waiting"

        body_fields: dict[str, Any] = _body_fields(trace, subscriber)
        parent = read_parent(trace.fields[kinds.TRACEPARENT])
        return TraceShown(
            number=0,
            at_ms=trace.at_ms,
            kind=LABELS.get(trace.kind, "message"),
            name=trace.name,
            user=trace.user,
            session=trace.session,
            to_user=trace.fields[kinds.USER],
            to_session=trace.fields[kinds.SESSION],
            queue=trace.fields[kinds.QUEUE],
            size=len(trace.body),
            steps=tuple(trace.steps),
            outcome=outcome,
            took_us=sum(step.took_us for step in trace.steps),
            skipped=skipped,
            trace_id=parent.trace_id if parent is not None else "",
            reply=None if trace.reply is None else _describe_reply(trace.reply, subscriber),
            retained=trace.is_retained,
            metadata=_describe_metadata(trace),
            **body_fields,
        )


def _describe_metadata(trace: MessageTrace) -> dict[str, str]:
    """Return the sender's metadata without credentials. Only a publication's values are meant for many to read."""
    is_public = trace.kind in (kinds.PUBLISH, kinds.EVENT)
    return {
        redact(name): redact(value) if is_public and not is_secret_name(name) else MASK
        for name, value in (trace.fields[kinds.METADATA] or {}).items()
        if not name.startswith("relay.")
    }


def _body_fields(trace: MessageTrace, subscriber: TraceSubscriber) -> dict[str, Any]:
    """Return the reply fields for the body, without credentials."""
    if len(trace.body) > BODY_BYTES_MAX or trace.kind == kinds.BIND or trace.has_credentials:
        return {}
    if trace.is_compressed:  # Credentials cannot be found in a compressed body.
        return {}
    # The options of a request may include a token, which only JSON allows to be found reliably.
    if trace.kind not in PAYLOAD_KINDS and trace.codec != kinds.JSON:
        return {}
    return describe_body(redact_bytes(trace.body), trace.codec, subscriber.verbatim_bodies)


def _describe_reply(reply: Message, subscriber: TraceSubscriber) -> ReplyShown:
    """Describe a reply without credentials. These cannot be found in a body that a filter has compressed."""
    if len(reply.body) > BODY_BYTES_MAX or reply.get(kinds.FILTERS):
        return ReplyShown(size=len(reply.body))
    body_fields = describe_body(redact_bytes(reply.body), reply.codec, subscriber.verbatim_bodies)
    return ReplyShown(size=len(reply.body), **body_fields)


def _matches_pattern(pattern: str, name: str) -> bool:
    return name == pattern or matches(pattern, name)


def _reports_shared_store(trace: MessageTrace, reply: Message) -> bool:
    """Return whether ``reply`` is the only sign that a publication was stored.

    A history that the nodes share delivers its events itself, so the observers are not told that it has stored one.
    """
    if trace.kind != kinds.PUBLISH or not reply.get(kinds.OFFSET) or reply.get(kinds.REPEATED):
        return False
    return not any(step.step in ("stored", "delivered") for step in trace.steps)
