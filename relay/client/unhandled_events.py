"""Finds events that the application has not handled yet, so that ``Client.position`` does not count them.

An event is handled when its callback returns, or when the awaitable that the callback returned completes. In an ``async
for`` loop, it is handled when the loop requests the next event. An event read with ``anext`` is handled immediately.

``Client.position`` is rarely called, so the client does not track each event as it is handled. Instead, it inspects the
subscriptions' buffers when the position is requested. A subscription that has ended is inspected only until it is
garbage-collected. After that, its buffered events no longer count as unhandled.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from relay.client.events import Event
from relay.client.protocol.effects import Deliver, Effect
from relay.client.runtime import Waiter
from relay.wire import kinds
from relay.wire.handshake import Position
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.client.subscriptions import MessageStream


def first_of(name: str, events: Iterable[Event]) -> Message | None:
    """Return the first of ``events`` that has an offset in the history of channel ``name``."""
    return next((event.message for event in events if _is_history_event(name, event.message)), None)


def _is_history_event(name: str, message: Message) -> bool:
    return message.name == name and message.get(kinds.OFFSET) is not None and not message.flags & kinds.RETAINED


class UnhandledEvents:
    """Computes the position up to which the application has handled a channel's events.

    Attributes:
        current: The message whose listeners are being called.
        ended: Subscriptions that ended with events still buffered.
    """

    def __init__(self) -> None:
        self.current: Message | None = None
        self.ended: WeakSet[MessageStream] = WeakSet()
        self._waiters_to_wake: list[Waiter] = []

    def wake(self, waiter: Waiter) -> None:
        """Resume an iterator, but only after every listener has received the current message.

        A Deferred resumes its coroutine synchronously. If that coroutine requested the position before all listeners
        had received the message, the result would be wrong.
        """
        if self.current is None:
            waiter.succeed(None)
        else:
            self._waiters_to_wake.append(waiter)

    def told(self) -> None:
        """Resume the waiting iterators, now that every listener has received the current message."""
        self.current = None
        if self._waiters_to_wake:
            waiters = self._waiters_to_wake
            self._waiters_to_wake = []
            for waiter in waiters:
                waiter.succeed(None)

    def behind(
        self, found: Position | None, name: str, listeners: Iterable[Any], queue: Iterable[Effect]
    ) -> Position | None:
        """Return the position up to which the application has handled the events of channel ``name``.

        The result is just before the first unhandled event. That event is either buffered by one of ``listeners``, or
        still waiting for delivery in ``queue``. If every event has been handled, the result is ``found``, the position
        of the last received event.
        """
        oldest_per_stream = [stream.waiting(name) for stream in (*listeners, *self.ended)]
        unhandled = [message for message in oldest_per_stream if message is not None]
        if not unhandled:
            undelivered = self._first_undelivered(name, queue)
            if undelivered is None:
                return found
            unhandled = [undelivered]

        # Events from an earlier epoch are older than all events of the current epoch.
        epoch = "" if found is None else found.epoch
        first = min(unhandled, key=lambda message: (message.get(kinds.EPOCH, "") == epoch, message.get(kinds.OFFSET)))
        return Position(first.get(kinds.OFFSET) - 1, first.get(kinds.EPOCH, ""))

    def _first_undelivered(self, name: str, queue: Iterable[Effect]) -> Message | None:
        """Return the first event of channel ``name`` that has not reached all of its listeners yet."""
        if self.current is not None and _is_history_event(name, self.current):
            return self.current
        for effect in queue:
            if isinstance(effect, Deliver) and _is_history_event(name, effect.message):
                return effect.message
        return None
