"""Finds events that the application has not handled yet, so that ``Client.position`` does not count them.

An event is handled when its callback returns, or when the awaitable that the callback returned completes. In an ``async
for`` loop, it is handled when the loop requests the next event. An event read with ``anext`` is handled immediately.

``Client.position`` is rarely called, so the client does not track each event as it is handled. Instead, it inspects the
subscriptions' buffers when the position is requested. A subscription that has ended is inspected only until it is
garbage-collected. After that, its buffered events no longer count as unhandled.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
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
    return next((each.message for each in events if _counts(name, each.message)), None)


def _counts(name: str, message: Message) -> bool:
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
        self._woken: list[Waiter] = []

    def wake(self, waiter: Waiter) -> None:
        """Resume an iterator, but only after every listener has received the current message.

        A Deferred resumes its coroutine synchronously. If that coroutine requested the position before all listeners
        had received the message, the result would be wrong.
        """
        if self.current is None:
            waiter.succeed(None)
        else:
            self._woken.append(waiter)

    def told(self) -> None:
        """Resume the waiting iterators, now that every listener has received the current message."""
        self.current = None
        if self._woken:
            woken, self._woken = self._woken, []
            for each in woken:
                each.succeed(None)

    def behind(
        self, found: Position | None, name: str, listeners: Iterable[Any], queue: Iterable[Effect]
    ) -> Position | None:
        """Return the position up to which the application has handled the events of channel ``name``.

        The result is just before the first unhandled event. That event is either buffered by one of ``listeners``, or
        still waiting for delivery in ``queue``. If every event has been handled, the result is ``found``, the position
        of the last received event.
        """
        waiting = [each.waiting(name) for each in (*listeners, *self.ended)]
        messages = [each for each in waiting if each is not None]
        if not messages:
            if self.current is not None and _counts(name, self.current):
                messages = [self.current]
            else:
                delivered = (
                    each.message for each in queue if isinstance(each, Deliver) and _counts(name, each.message)
                )
                messages = list(islice(delivered, 1))
        if not messages:
            return found
        # Events from an earlier epoch are older than all events of the current epoch.
        newest = "" if found is None else found.epoch
        first = min(messages, key=lambda each: (each.get(kinds.EPOCH, "") == newest, each.get(kinds.OFFSET)))
        return Position(first.get(kinds.OFFSET) - 1, first.get(kinds.EPOCH, ""))
