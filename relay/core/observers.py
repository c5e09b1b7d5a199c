"""Observers that follow messages through the node, for the console's live traces and OpenTelemetry spans.

    accepted ─▶ hooked ─▶ stored ─▶ passed (to other nodes) ─▶ delivered, sent

The hub's callbacks are set only while an observer is registered, so tracing costs nothing when it is off. While a
message is being handled, ``CURRENT_TRACE`` holds its trace, for use by log lines and by any further messages that are
sent as a result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec import structs

from relay.core.internode.peers import OnRouted
from relay.hosting.contexts import CURRENT_TRACE as CURRENT_TRACE
from relay.wire import kinds
from relay.wire.internode import Target

if TYPE_CHECKING:
    from relay.core.hub import AcceptCallback, Hub
    from relay.core.sessions.session import Session
    from relay.wire.message import Message


def call_in_trace(traceparent: str, function: Callable[..., object], *args: object) -> None:
    """Call ``function`` with ``traceparent`` as the current trace."""
    previous = CURRENT_TRACE.get()
    CURRENT_TRACE.set(traceparent)
    try:
        function(*args)
    finally:
        CURRENT_TRACE.set(previous)


class MessageObserver:
    """Base class for observers. Each method is called when a message reaches the step of that name."""

    def wants(self, message: Message) -> bool:
        """Return whether the observer needs ``accepted`` to be called for ``message``.

        This is only a hint: ``accepted`` may be called regardless.
        """
        return True

    def accepted(self, session: Session, message: Message) -> None:
        """Observe a message from ``session`` before it is processed. The observer may replace its fields."""

    def hooked(self, label: str, args: tuple[Any, ...], result: object, seconds: float) -> None:
        """Observe a call to the hook ``label``, with its arguments, result and duration."""

    def stored(self, event: Message) -> None:
        """Observe an event that was added to a history."""

    def passed(self, message: Message, nodes: int) -> None:
        """Observe a message that was forwarded to ``nodes`` other nodes."""

    def delivered(self, message: Message, receivers: Iterable[Session], reached: int) -> None:
        """Observe a delivery, with its intended receivers and the number of sessions that it reached."""

    def sent(self, session: Session, message: Message) -> None:
        """Observe a message to a single session, such as a reply, a call or a queue delivery."""


class MessageObservers:
    """Manages a hub's message observers and installs their callbacks."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._observers: tuple[MessageObserver, ...] = ()

    def add(self, observer: MessageObserver) -> None:
        """Register an observer."""
        self._install((*self._observers, observer))
        self._hub.on_sent += (observer.sent,)

    def remove(self, observer: MessageObserver) -> None:
        """Unregister an observer."""
        self._install(tuple(other for other in self._observers if other is not observer))
        self._hub.on_sent = tuple(callback for callback in self._hub.on_sent if callback != observer.sent)

    def _install(self, observers: tuple[MessageObserver, ...]) -> None:
        self._observers = observers

        hub = self._hub
        hub.on_accepted = _accept_callback(observers)
        hub.is_observed = observers[0].wants if len(observers) == 1 else None
        hub.on_stored = _combine_callbacks([observer.stored for observer in observers])
        hub.on_delivered = _combine_callbacks([observer.delivered for observer in observers])
        hub.hooks.follow(_combine_callbacks([observer.hooked for observer in observers]))

        if isinstance(hub.remote_nodes, ObservedRemoteNodes):
            hub.remote_nodes = hub.remote_nodes.wrapped
        on_forwarded = _combine_callbacks([observer.passed for observer in observers])
        if on_forwarded is not None and hub.remote_nodes is not None:
            wrapper: Any = ObservedRemoteNodes(hub.remote_nodes, on_forwarded)
            hub.remote_nodes = wrapper


def _accept_callback(observers: tuple[MessageObserver, ...]) -> AcceptCallback | None:
    """Build the ``Hub.on_accepted`` callback, or return None if there are no observers."""
    if not observers:
        return None

    def accept(session: Session, message: Message, execute: Callable[[Session, Message], object]) -> None:
        previous_trace = CURRENT_TRACE.get()
        try:
            for observer in observers:
                observer.accepted(session, message)
            execute(session, message)
        finally:
            CURRENT_TRACE.set(previous_trace)

    return accept


def _combine_callbacks(functions: list[Callable[..., None]]) -> Callable[..., None] | None:
    """Combine ``functions`` into one that calls them all, or return None if there are none."""
    if len(functions) < 2:
        return functions[0] if functions else None

    def call_all(*args: Any) -> None:
        for function in functions:
            function(*args)

    return call_all


class ObservedRemoteNodes:
    """Wraps ``Peers`` to report each message sent to other nodes."""

    def __init__(self, watched: Any, passed: Callable[[Message, int], None]) -> None:
        self.wrapped = watched
        self._on_forwarded = passed

    def __getattr__(self, name: str) -> Any:
        return getattr(self.wrapped, name)

    def send_event(
        self, realm: str, event: Message, sender: Any, done: Any, on_routed: Any = None, count: bool = True
    ) -> Any:
        """Forward a publication with its trace ID, and report it."""
        report = partial(self._report, event, on_routed)
        return self.wrapped.send_event(realm, event, sender, done, report, _trace_id(event), count)

    def send_message(
        self,
        realm: str,
        target: Target,
        message: Message,
        sender: Any,
        done: Any,
        on_routed: Any = None,
        count: bool = True,
    ) -> Any:
        """Forward a push with its trace ID, and report it."""
        report = partial(self._report, message, on_routed)
        return self.wrapped.send_message(realm, _with_trace_id(target, message), message, sender, done, report, count)

    def send_call(self, node_mask: int, realm: str, target: Target, message: Message, *args: Any) -> Any:
        """Forward a call with its trace ID, and report it."""
        report = partial(self._on_forwarded, message)
        return self.wrapped.send_call(node_mask, realm, _with_trace_id(target, message), message, *args, report)

    def _report(self, message: Message, on_routed: OnRouted | None, node_count: int) -> None:
        self._on_forwarded(message, node_count)
        if on_routed is not None:
            on_routed(node_count)


def _trace_id(message: Message) -> str:
    """Return the trace ID that lets other nodes follow ``message``, or "" if it is not being traced."""
    followed = message.get(kinds.FOLLOWED)
    return "" if followed is None else str(followed)


def _with_trace_id(target: Target, message: Message) -> Target:
    trace_id = _trace_id(message)
    return structs.replace(target, way=trace_id) if trace_id else target
