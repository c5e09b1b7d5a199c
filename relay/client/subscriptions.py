"""What an application holds while messages come: subscriptions, streams of replies, pushes, registrations.

All of them are objects that the core hands back in its effects; the driver calls their ``succeed``, ``fail``,
``progress``, ``deliver`` and ``end``. Iterators hold at most ``events_max`` messages for a slow consumer.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Generator
from itertools import chain
from typing import TYPE_CHECKING, Any, Self

from relay.client.events import Event, Pull
from relay.client.message_iterator import MessageIterator
from relay.client.protocol.incoming_calls import LocalRoute
from relay.client.runtime import OneShotEvent
from relay.client.unhandled_events import first_of
from relay.errors import BadBody, Full, RelayError
from relay.wire import handshake, kinds
from relay.wire.message import Message
from relay.wire.names import is_pattern

if TYPE_CHECKING:
    from relay.client.driver import Driver

Callback = Callable[[Event], Any]
Handler = Callable[[Pull], Any]


class MessageStream(MessageIterator[Event]):
    """Messages for one consumer: ``async for``, or a callback. Ends by :meth:`end`, or with ``Full`` when it holds
    more than ``events_max``."""

    def __init__(self, driver: Driver, callback: Callback | None) -> None:
        MessageIterator.__init__(self, driver)
        self._callback = callback
        self._running: dict[Event, None] = {}
        """Events whose callback has returned something to be awaited that is not done."""
        self._loops = False
        """It is taken from by ``async for``, whose body deals with what it has in hand."""
        if callback is not None and inspect.iscoroutinefunction(callback):
            # One after the other, as the messages came; a plain function is called at once.
            self._callback = None
            driver.callbacks.spawn(self._consume(callback), f"the callback of {self!r}")

    def deliver(self, event: Event) -> None:
        """One more message."""
        if self._ended:
            return
        if self._callback is not None:
            rest = self._driver.callbacks.begin(self._callback, event)
            if rest is not None:
                self._running[event] = None
                self._driver.callbacks.spawn(self._finish(rest, event), f"the callback {self._callback!r}")
        elif len(self._items) >= self._driver.core.options.events_max:
            self.end(Full(f"{len(self._items)} messages wait in {self!r}, the limit (events_max)"))
            self.cancel()
        else:
            self._items.append(event)
            self._wake()

    def end(self, error: RelayError | None) -> None:
        """No more messages will come. ``error``: why, when the application did not wish it."""
        if not self._ended:
            self._ended = True
            self._error = error
            if self._items or self._running or self._in_hand is not None:
                self._driver.unhandled.ended.add(self)
            self._wake()
            if error is not None and self._callback is not None:
                self._driver.callbacks.report(f"{self!r} has ended", error)

    def cancel(self) -> None:
        """Stop the messages at their source."""

    def waiting(self, name: str) -> Message | None:
        """The first event of the channel ``name`` that the application has not handled yet."""
        in_hand = (self._in_hand,) if self._loops and self._in_hand is not None else ()
        return first_of(name, chain(self._running, in_hand, self._items))

    def __aiter__(self) -> AsyncIterator[Event]:
        self._loops = True
        return self

    async def _finish(self, rest: Awaitable[Any], event: Event) -> None:
        try:
            await rest
        finally:
            del self._running[event]

    async def _consume(self, callback: Callback) -> None:
        async for event in self:
            await self._driver.callbacks.guard(callback(event), f"the callback of {self!r}")


class Confirmable:
    """Something that the server confirms or refuses first, and that may end later."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._answered = OneShotEvent(driver.runtime)

    def succeed(self, message: Message | None) -> None:
        """The server has confirmed."""
        self._answered.happen()

    def fail(self, error: RelayError) -> None:
        """The server has refused, or could not be asked."""
        self._answered.happen(error)

    def renew(self, message: Message) -> None:
        """The server has confirmed it again, in a new session."""

    async def confirmed(self) -> Self:
        """Wait for the server's answer. Raises what it refused with."""
        await self._answered.wait()
        return self

    def __await__(self) -> Generator[Any, Any, Self]:
        return self.confirmed().__await__()


class Subscription(MessageStream, Confirmable):
    """One subscription: await it for the server's confirmation, iterate over it for the events.

    Once it is confirmed: ``members``: who is there, when presence was asked for, kept up to date by ``joined`` and
    ``left``; ``user``: likewise of ``$user.NAME``. After a new session the same events tell what is different since.
    ``recovered``: whether what was asked for of the history follows; None when nothing was. ``since``: the position
    behind which its events begin, where the channel keeps history.
    """

    def __init__(
        self, driver: Driver, name: str, callback: Callback | None, on_end: Callable[[RelayError | None], Any] | None
    ) -> None:
        self.name = name
        self._members: dict[str, handshake.Member] = {}
        self._whole = True
        self.user: handshake.UserPresence | None = None
        self.recovered: bool | None = None
        self.since: handshake.Position | None = None
        self._on_end = on_end
        Confirmable.__init__(self, driver)
        MessageStream.__init__(self, driver, callback)

    def deliver(self, event: Event) -> None:
        """One more event; ``members`` is as it says before the application hears of it."""
        kind = event.message.kind
        if kind != kinds.EVENT and event.name == self.name:
            if kind == kinds.JOINED:
                self._members[event.member.key] = event.member
            elif kind == kinds.LEFT:
                self._members.pop(event.member.key, None)
            elif self.user is not None:
                self.user = handshake.UserPresence(kind == kinds.OCCUPIED, int(kind == kinds.OCCUPIED))
        super().deliver(event)

    @property
    def members(self) -> tuple[handshake.Member, ...]:
        """Who is there now, as far as a list holds them (``limits.presence_list_max``)."""
        return tuple(self._members.values())

    def renew(self, message: Message) -> None:
        """There is a new session: what it says of who is there is told as if it had happened now."""
        before, user, whole = self._members, self.user, self._whole
        self._read(message)
        if user is not None and self.user is not None:
            if user.online != self.user.online:
                self._tell(kinds.OCCUPIED if self.user.online else kinds.VACATED, None)
            return
        if is_pattern(self.name) or not (whole and self._whole):
            return  # the lists say who subscribed to the pattern, or not all
        now = self._members
        self._members = dict(before)
        # Who is there under another id is not away for a moment.
        for key in now.keys() - before.keys():
            self._tell(kinds.JOINED, now[key])
        for key in before.keys() - now.keys():
            self._tell(kinds.LEFT, before[key])
        self._members = now

    def _tell(self, kind: int, member: handshake.Member | None) -> None:
        message = Message(kind, self.name) if member is None else handshake.write(kind, member, name=self.name)
        self.deliver(Event(message))

    def succeed(self, message: Message | None) -> None:
        """The server has confirmed, and says who is there when it was asked."""
        if message is not None:
            self._read(message)
        Confirmable.succeed(self, message)

    def _read(self, message: Message) -> None:
        if message.body:
            try:
                if self.name.startswith("$user."):
                    self.user = handshake.read(message, handshake.UserPresence)
                else:
                    found = handshake.read(message, _SubscribeReply)
                    self._members = {each.key: each for each in found.presence}
                    self._whole = found.count == len(found.presence)
                    said = handshake.read(message, handshake.Subscribed)
                    self.recovered = said.recovered
                    if said.offset is not None:
                        self.since = handshake.Position(said.offset, said.epoch)
            except BadBody as error:
                self._driver.callbacks.report(f"{self!r}: the server's answer", error)

    def fail(self, error: RelayError) -> None:
        """The server has refused."""
        Confirmable.fail(self, error)
        self.end(error)

    def end(self, error: RelayError | None) -> None:
        """It is over."""
        over = self._ended
        MessageStream.end(self, error)
        if not over and self._on_end is not None:
            self._driver.callbacks.call(self._on_end, error)

    def cancel(self) -> None:
        """Unsubscribe without waiting for it."""
        self._driver.run(lambda now: self._driver.core.subscriptions.leave(self.name, self, None, now))

    async def unsubscribe(self) -> None:
        """End the subscription; iterators end after the events that they hold."""
        self.end(None)
        await self._driver.wait(lambda waiter, now: self._driver.core.subscriptions.leave(self.name, self, waiter, now))

    async def __aenter__(self) -> Self:
        return await self.confirmed()

    async def __aexit__(self, *_: object) -> None:
        await self.unsubscribe()

    def __repr__(self) -> str:
        return f"<Subscription {self.name}>"


class _SubscribeReply(handshake.Members, frozen=True):
    count: int = 0
    presence: tuple[handshake.Member, ...] = ()


class Replies(MessageStream):
    """The answers to one pull: ``async for`` gives each; an error ends it."""

    def __init__(self, driver: Driver, name: str) -> None:
        self.name = name
        self._progressed = False
        super().__init__(driver, None)

    def progress(self, message: Message) -> None:
        """One of several answers."""
        self._progressed = True
        self.deliver(Event(message))

    def succeed(self, message: Message) -> None:
        """The last answer. An empty one after others only says that they were all."""
        if message.body or message.codec != kinds.RAW or not self._progressed:
            self.deliver(Event(message))
        self.end(None)

    def fail(self, error: RelayError) -> None:
        """The pull failed."""
        self.end(error)

    def cancel(self) -> None:
        """Take the pull back: the provider stops."""
        self._driver.run(lambda now: self._driver.core.requests.abandon(self, now))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.end(None)
        self.cancel()

    def __repr__(self) -> str:
        return f"<Replies {self.name}>"


class Pushes(MessageStream):
    """Pushes whose name belongs to a pattern; local to this client, the server is not told."""

    def __init__(self, driver: Driver, pattern: str, callback: Callback | None) -> None:
        self.pattern = pattern
        self._route = LocalRoute(pattern, self)
        driver.core.calls.listen(self._route)
        super().__init__(driver, callback)

    def cancel(self) -> None:
        """Take no more."""
        self._driver.core.calls.ignore(self._route)

    def stop(self) -> None:
        """Take no more; iterators end after what they hold."""
        self.end(None)
        self.cancel()

    def __repr__(self) -> str:
        return f"<Pushes {self.pattern}>"


class Registration(Confirmable):
    """One procedure that this client provides. ``handler``: see ``Client.register``."""

    def __init__(
        self, driver: Driver, name: str, handler: Handler, on_end: Callable[[RelayError | None], Any] | None
    ) -> None:
        super().__init__(driver)
        self.name = name
        self.handler = handler
        self._on_end = on_end
        self._ended = False

    def end(self, error: RelayError | None) -> None:
        """The server takes it no more, or the client is closed."""
        if not self._ended:
            self._ended = True
            if self._on_end is not None:
                self._driver.callbacks.call(self._on_end, error)
            elif error is not None:
                self._driver.callbacks.report(f"{self!r} has ended", error)

    def deliver(self, event: Event) -> None:
        """A push under the procedure's name: the handler hears it, nobody hears the handler."""
        self._driver.callbacks.call(self.handler, Pull(event.message, float("inf")))

    async def unregister(self) -> None:
        """Answer no more pulls; those under way go on."""
        self._ended = True
        await self._driver.wait(lambda waiter, now: self._driver.core.registrations.leave(self.name, self, waiter, now))

    def __repr__(self) -> str:
        return f"<Registration {self.name}>"
