"""Which events the application has not handled yet, so that ``Client.position`` does not count them.

An event is handled when its callback has returned, or what that returned to be awaited is done; in ``async for`` when
the loop asks for the next one; taken by ``anext`` at once. Nothing is recorded for it: the rare call for a position
looks at what waits, and what an application has thrown away waits no more.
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
    """The first of ``events`` that has a place in the history of the channel ``name``."""
    return next((each.message for each in events if _counts(name, each.message)), None)


def _counts(name: str, message: Message) -> bool:
    return message.name == name and message.get(kinds.OFFSET) is not None and not message.flags & kinds.RETAINED


class UnhandledEvents:
    """Of one client. ``current``: the message whose listeners are being called; ``ended``: subscriptions that ended
    while events waited in them."""

    def __init__(self) -> None:
        self.current: Message | None = None
        self.ended: WeakSet[MessageStream] = WeakSet()
        self._woken: list[Waiter] = []

    def wake(self, waiter: Waiter) -> None:
        """Go on with who waits for a message, when all listeners have the current one: a Deferred resumes him at once,
        and he may ask for the position."""
        if self.current is None:
            waiter.succeed(None)
        else:
            self._woken.append(waiter)

    def told(self) -> None:
        """All listeners have the current message."""
        self.current = None
        if self._woken:
            woken, self._woken = self._woken, []
            for each in woken:
                each.succeed(None)

    def behind(
        self, found: Position | None, name: str, listeners: Iterable[Any], queue: Iterable[Effect]
    ) -> Position | None:
        """``found``, what has arrived of the channel, without what is not handled: that of ``listeners``, and of the
        ``queue`` of effects that are not performed yet."""
        waiting = [each.waiting(name) for each in (*listeners, *self.ended)]
        messages = [each for each in waiting if each is not None]
        if not messages:
            if self.current is not None and _counts(name, self.current):
                messages = [self.current]
            else:
                told = (each.message for each in queue if isinstance(each, Deliver) and _counts(name, each.message))
                messages = list(islice(told, 1))
        if not messages:
            return found
        # What belongs to another log than the newest event is older.
        newest = "" if found is None else found.epoch
        first = min(messages, key=lambda each: (each.get(kinds.EPOCH, "") == newest, each.get(kinds.OFFSET)))
        return Position(first.get(kinds.OFFSET) - 1, first.get(kinds.EPOCH, ""))
