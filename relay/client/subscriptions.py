"""The application's handles for subscriptions, reply streams, push streams and registrations.

The client's protocol core does no I/O and does not call these objects itself. The driver, which runs the core on an
event loop, calls their ``succeed``, ``fail``, ``progress``, ``deliver`` and ``end`` methods on its behalf. Each
iterator buffers at most ``events_max`` messages.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, Self
from weakref import ref

from relay.client.events import Call, Event
from relay.client.message_iterator import MessageIterator
from relay.client.protocol.incoming_calls import LocalRoute
from relay.client.runtime import OneShotEvent
from relay.client.subscription_tokens import TokenRenewer
from relay.client.unhandled_events import first_of
from relay.errors import BadBody, Full, NotFound, RelayError
from relay.util.cycles import copy_error
from relay.wire import handshake, kinds
from relay.wire.bodies import decode_body, encode_body
from relay.wire.message import Message
from relay.wire.names import is_pattern

if TYPE_CHECKING:
    from relay.client.driver import Driver, TokenSource
    from relay.wire.typed.results.converter import ResultConverter

Callback = Callable[[Event], Any]
Handler = Callable[[Call], Any]


class MessageStream(MessageIterator[Event]):
    """Delivers messages to a callback or an ``async for`` loop.

    If more than ``events_max`` messages are waiting in its buffer, the stream ends with the error ``Full``.
    """

    def __init__(self, driver: Driver, callback: Callback | None) -> None:
        MessageIterator.__init__(self, driver)
        self._callback = callback
        self._events_in_progress: dict[Event, None] = {}
        """Events whose callback returned an awaitable that has not completed."""
        self._uses_async_for = False
        """Whether the application reads with ``async for``.

        If so, the event that was returned last counts as unhandled until the loop requests the next one.
        """
        self._has_own_reader = inspect.iscoroutinefunction(callback)
        if callback is None:
            return
        self._launcher = driver.callbacks.create_launcher("callback", repr(self))
        if self._has_own_reader:
            # Run coroutine callbacks one at a time, in order. Synchronous ones are called immediately.
            self._callback = None
            driver.callbacks.spawn(self._consume(callback), f"the callback of {self!r}")

    def deliver(self, event: Event) -> None:
        """Pass an event to the callback, or buffer it for the iterator."""
        if self._ended:
            return
        if self._callback is not None:
            self._launcher.start(event.message, self._begin_callback, self._callback, event)
        elif len(self._items) >= self._driver.core.options.events_max:
            self.end(Full(f"{len(self._items)} messages are unread in {self!r}; read faster or raise events_max"))
            self.cancel()
        else:
            self._items.append(event)
            self._wake()

    def end(self, error: RelayError | None) -> None:
        """End the stream. ``error`` is the cause, or None if the application requested it."""
        if not self._ended:
            self._ended = True
            self._error = error
            if self._items or self._events_in_progress or self._current is not None:
                self._driver.unhandled.ended.add(self._original)
            self._wake()
            if error is not None and self._callback is not None:
                self._driver.callbacks.report(f"{self!r} has ended", error)

    def cancel(self) -> None:
        """Stop the messages at their source. Subclasses override this."""

    def waiting(self, name: str) -> Message | None:
        """Return the first event of channel ``name`` that the application has not handled yet."""
        current = (self._current,) if self._uses_async_for and self._current is not None else ()
        return first_of(name, chain(self._events_in_progress, current, self._items))

    def __aiter__(self) -> AsyncIterator[Event]:
        self._uses_async_for = True
        self._end_when_dropped()
        return self

    def _abandon(self) -> None:
        if not self._ended:
            self.end(None)
            self.cancel()

    def _end_own_reader(self) -> None:
        """Let the task of a coroutine callback end, once it has handled the messages that have arrived."""
        if self._has_own_reader and not self._ended:
            self._driver.schedule_cleanup(partial(MessageStream.end, self, None))

    def _begin_callback(self, callback: Callback, event: Event) -> Coroutine[Any, Any, None] | None:
        awaitable = self._driver.callbacks.begin(callback, event)
        if awaitable is None:
            return None
        self._events_in_progress[event] = None
        return self._driver.callbacks.guard(self._await_callback(awaitable, event), f"the callback {callback!r}")

    async def _await_callback(self, awaitable: Awaitable[Any], event: Event) -> None:
        try:
            await awaitable
        finally:
            del self._events_in_progress[event]

    async def _consume(self, callback: Callback) -> None:
        def handle(event: Event) -> Awaitable[None]:
            return self._driver.callbacks.guard(callback(event), f"the callback of {self!r}")

        async for event in self:
            await self._launcher.run(event.message, handle, event)


class Confirmable:
    """An awaitable for a request that the server confirms or rejects, such as a subscription."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._confirmation = OneShotEvent(driver.runtime)

    def succeed(self, message: Message | None) -> None:
        """Handle the server's confirmation."""
        self._confirmation.fire()

    def fail(self, error: RelayError) -> None:
        """Handle a rejection, or a failure to send the request."""
        self._confirmation.fire(copy_error(error))  # An iterator may raise the original.

    def renew(self, message: Message) -> None:
        """Handle the server's confirmation in a new session."""

    async def confirmed(self) -> Self:
        """Wait for the server's confirmation and return ``self``. Raises ``RelayError`` if it was rejected."""
        await self._confirmation.wait()
        return self

    def __await__(self) -> Generator[Any, Any, Self]:
        return self.confirmed().__await__()


class ConfirmableStream[Item](MessageIterator[Item], Confirmable):
    """A subscription or consumer, whose handle the application gets before the server has confirmed it.

    If the wait for the confirmation is cancelled, the application may still use the handle. So the stream is given up
    only once the handle has been dropped too.
    """

    _is_wait_cancelled = False

    async def confirmed(self) -> Self:
        """Wait for the server's confirmation and return ``self``. Raises ``RelayError`` if it was rejected."""
        try:
            await self._confirmation.wait()
        except RelayError:
            raise
        except BaseException:
            self._is_wait_cancelled = True
            self._watch_handle()
            del self  # The traceback of a cancelled task must not keep the handle alive.
            raise
        self._is_wait_cancelled = False
        return self

    def _handle_dropped(self) -> None:
        if self._is_wait_cancelled or self._ends_when_dropped:
            self._abandon()

    def _end_confirmation(self) -> None:
        """Fail any wait for a confirmation that has not arrived, because the application has ended the stream."""
        self._confirmation.fire(NotFound(f"{self!r} was ended before the server had confirmed it"))

    async def __aenter__(self) -> Self:
        try:
            return await self.confirmed()
        except BaseException:
            self._abandon()  # ``__aexit__`` will not be called.
            raise


class Subscription(MessageStream, ConfirmableStream[Event]):
    """A subscription, as returned by ``Client.subscribe``.

    Await it to wait for the server's confirmation, and iterate over it to receive the events. As an async context
    manager, it unsubscribes on exit. It also does so if you leave an ``async for`` loop and keep no reference to it.
    After a new session starts, presence changes that were missed are delivered as ordinary presence events.
    The attributes are set when the server confirms the subscription.

    Attributes:
        name: The channel name or pattern.
        user: The user's current presence, for a subscription to ``$user.NAME``.
        recovered: Whether the requested history is being replayed, or None if none was requested.
        since: The position after which the events start, if the channel keeps history.
    """

    def __init__(
        self, driver: Driver, name: str, callback: Callback | None, on_end: Callable[[RelayError | None], Any] | None
    ) -> None:
        self.name = name
        self._members: dict[str, handshake.Member] = {}
        self._delivers_updates = False
        self._wants_whole_history = False
        self._members_complete = True
        self._unlisted_count = 0
        self.user: handshake.UserPresence | None = None
        self.recovered: bool | None = None
        self.since: handshake.Position | None = None
        self._on_end = on_end
        self._renewer: TokenRenewer | None = None
        Confirmable.__init__(self, driver)
        MessageStream.__init__(self, driver, callback)

    def join_with_tokens(self, options: handshake.SubscribeOptions, source: TokenSource) -> None:
        """Subscribe once ``source`` has returned a token, and keep renewing it."""
        self._renewer = TokenRenewer(self._driver, self, options, source, self._give_up)
        self._renewer.renew()

    def token_expired(self, error: RelayError) -> None:
        """Handle the server's report that the subscription's token has expired."""
        if self._renewer is not None:
            self._renewer.expired(error)

    def _stop_renewing(self) -> None:
        if self._renewer is not None:
            self._renewer.stop()
            self._renewer = None

    def _give_up(self, error: RelayError) -> None:
        self.fail(error)
        self.cancel()

    def deliver(self, event: Event) -> None:
        """Update the presence state, then deliver the event."""
        kind = event.message.kind
        if kind != kinds.EVENT:
            if event.name == self.name:
                self._apply_presence(event)
            if kind == kinds.UPDATED and not self._delivers_updates:
                return
        MessageStream.deliver(self, event)  # ``super()`` is slow, and this runs for every event.

    def _apply_presence(self, event: Event) -> None:
        kind = event.message.kind
        if kind == kinds.JOINED:
            self._members[event.member.key] = event.member
        elif kind == kinds.LEFT:
            if self._members.pop(event.member.key, None) is None and self._unlisted_count:
                self._unlisted_count -= 1
        elif kind == kinds.UPDATED:
            if event.member.key in self._members:
                self._members[event.member.key] = event.member
        elif self.user is not None:
            is_online = kind == kinds.OCCUPIED
            self.user = handshake.UserPresence(is_online, int(is_online))

    async def set_info(self, info: Any) -> None:
        """Replace the ``info`` that other members see for this client.

        Raises:
            BadBody: If ``info`` is not a JSON value.
            LimitExceeded: If it is too large. The subscription continues with the previous value.
            NotFound: If the subscription has ended.
        """
        self._driver.check_caller()
        snapshot = decode_body(encode_body(info, kinds.JSON), kinds.JSON, Any)
        await self.confirmed()
        registry = self._driver.core.subscriptions
        await self._driver.wait(lambda waiter, now: registry.set_info(self.name, self._original, snapshot, waiter, now))

    @property
    def members(self) -> tuple[handshake.Member, ...] | None:
        """The channel's current members, if presence was requested.

        It is None if the channel had more members than the server lists (``limits.presence_list_max``).
        """
        return tuple(self._members.values()) if self._members_complete else None

    @property
    def member_count(self) -> int:
        """The number of the channel's members, if presence was requested, even if ``members`` is None."""
        return len(self._members) + self._unlisted_count

    def renew(self, message: Message) -> None:
        """Compare the new session's presence list with the old one, and deliver the differences as events.

        A watcher that has become a new member itself sees its new session join, and then its former one leave.
        """
        old_members = self._members
        old_user = self.user
        was_complete = self._members_complete
        self._apply_confirmation(message)

        if old_user is not None and self.user is not None:
            if old_user.online != self.user.online:
                self._emit_presence(kinds.OCCUPIED if self.user.online else kinds.VACATED, None)
            return
        if is_pattern(self.name) or not (was_complete and self._members_complete):
            return  # The lists describe the pattern's subscribers, or are truncated.

        new_members = self._members
        self._members = dict(old_members)
        # Report joins first, so that a user who reconnected under a new ID never appears absent.
        for key in new_members.keys() - old_members.keys():
            self._emit_presence(kinds.JOINED, new_members[key])
        for key in old_members.keys() - new_members.keys():
            self._emit_presence(kinds.LEFT, old_members[key])
        for key in old_members.keys() & new_members.keys():
            if not new_members[key]._has_same_info(old_members[key]):
                self._emit_presence(kinds.UPDATED, new_members[key])
        self._members = new_members

    def _emit_presence(self, kind: int, member: handshake.Member | None) -> None:
        message = Message(kind, self.name) if member is None else handshake.write(kind, member, name=self.name)
        self.deliver(Event(message))

    def succeed(self, message: Message | None) -> None:
        """Handle the server's confirmation, which may include the presence list and position."""
        if message is not None:
            self._apply_confirmation(message)
        callbacks = self._driver.callbacks
        if self._wants_whole_history and self.recovered is False and callbacks.on_recovered is None:
            callbacks.mistakes.warn_of_missing_replay(self.name)
        Confirmable.succeed(self, message)

    def _apply_confirmation(self, message: Message) -> None:
        expires_in_ms = None
        if message.body:
            try:
                if self.name.startswith("$user."):
                    self.user = handshake.read(message, handshake.UserPresence)
                else:
                    reply = handshake.read(message, _SubscribeReply)
                    self._members = {member.key: member for member in reply.presence}
                    self._unlisted_count = max(0, reply.count - len(reply.presence))
                    self._members_complete = not self._unlisted_count
                    expires_in_ms = reply.expires_in_ms

                    subscribed = handshake.read(message, handshake.Subscribed)
                    self.recovered = subscribed.recovered
                    if subscribed.offset is not None:
                        self.since = handshake.Position(subscribed.offset, subscribed.epoch)
            except BadBody as error:
                self._driver.callbacks.report(f"{self!r}: the server's answer", error)

        if self._renewer is not None:
            self._renewer.confirmed(expires_in_ms)

    def fail(self, error: RelayError) -> None:
        """End the subscription because the server rejected it."""
        Confirmable.fail(self, error)
        self.end(error)

    def end(self, error: RelayError | None) -> None:
        """End the subscription and call ``on_end``."""
        on_end = self._on_end
        self._on_end = None
        self._stop_renewing()
        MessageStream.end(self, error)
        self._driver.callbacks.call(on_end, error)
        self._end_confirmation()

    def cancel(self) -> None:
        """Unsubscribe without waiting for the server's response."""
        self._driver.check_caller()
        self._stop_renewing()
        self._end_own_reader()
        self._driver.run(lambda now: self._driver.core.subscriptions.leave(self.name, self._original, None, now))
        self._end_confirmation()

    async def unsubscribe(self) -> None:
        """Unsubscribe and wait for the server's response. Iterators end after yielding their buffered events."""
        self._driver.check_caller()
        self.end(None)
        await self._driver.wait(
            lambda waiter, now: self._driver.core.subscriptions.leave(self.name, self._original, waiter, now)
        )

    async def __aexit__(self, *_: object) -> None:
        await self.unsubscribe()

    def __repr__(self) -> str:
        return f"<Subscription {self.name}>"


class _SubscribeReply(handshake.Members, frozen=True):
    count: int = 0
    presence: tuple[handshake.Member, ...] = ()
    expires_in_ms: int | None = None


class Replies(MessageStream):
    """An async iterator over the replies to one call. It raises the error if the call fails."""

    def __init__(self, driver: Driver, name: str) -> None:
        self.name = name
        self._has_partial_replies = False
        super().__init__(driver, None)

    def progress(self, message: Message) -> None:
        """Deliver an intermediate reply."""
        self._has_partial_replies = True
        self.deliver(Event(message))

    def succeed(self, message: Message) -> None:
        """Deliver the final reply, unless it is an empty one that only marks the end of the stream."""
        if message.body or message.codec != kinds.RAW or not self._has_partial_replies:
            self.deliver(Event(message))
        self.end(None)

    def fail(self, error: RelayError) -> None:
        """End the stream with the call's error."""
        self.end(error)

    def cancel(self) -> None:
        """Cancel the call, which stops the provider's handler."""
        self._driver.check_caller()
        self._driver.run(lambda now: self._driver.core.requests.abandon(self._original, now))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.end(None)
        self.cancel()

    def __repr__(self) -> str:
        return f"<Replies {self.name}>"


class Pushes(MessageStream):
    """The stream of pushes whose names match a pattern. It is local: the server does not know about it."""

    def __init__(self, driver: Driver, pattern: str, callback: Callback | None) -> None:
        self.pattern = pattern
        route = LocalRoute(pattern, self)
        self._route_ref = ref(route)  # The core holds the route for as long as it is in use.
        driver.core.calls.listen(route)
        super().__init__(driver, callback)

    def cancel(self) -> None:
        """Remove the route, so that no more pushes arrive."""
        route = self._route_ref()
        if route is not None:
            self._driver.core.calls.ignore(route)
        self._end_own_reader()

    def stop(self) -> None:
        """Stop receiving pushes. Iterators end after yielding their buffered messages."""
        self.end(None)
        self.cancel()

    def __repr__(self) -> str:
        return f"<Pushes {self.pattern}>"


class Registration(Confirmable):
    """A procedure that this client provides, as returned by ``Client.register``."""

    def __init__(
        self,
        driver: Driver,
        name: str,
        handler: Handler,
        on_end: Callable[[RelayError | None], Any] | None,
        _results: ResultConverter | None = None,
    ) -> None:
        super().__init__(driver)
        self.name = name
        self.handler = handler
        self._results = _results if _results is not None and _results.is_needed else None
        self._launcher = driver.callbacks.create_launcher("provider", name)
        self._on_end = on_end
        self._ended = False

    def end(self, error: RelayError | None) -> None:
        """End the registration because the server dropped it or the client closed."""
        if not self._ended:
            self._ended = True
            if self._on_end is not None:
                self._driver.callbacks.call(self._on_end, error)
            elif error is not None:
                self._driver.callbacks.report(f"{self!r} has ended", error)

    def deliver(self, event: Event) -> None:
        """Run the handler for a push to the procedure's name, and discard its result."""
        call = Call(event.message, float("inf"))
        self._launcher.start(event.message, self._driver.callbacks.call_guarded, self.handler, call)

    async def unregister(self) -> None:
        """Stop providing the procedure. Calls in progress continue."""
        self._driver.check_caller()
        self._ended = True
        await self._driver.wait(lambda waiter, now: self._driver.core.registrations.leave(self.name, self, waiter, now))

    def __repr__(self) -> str:
        return f"<Registration {self.name}>"
