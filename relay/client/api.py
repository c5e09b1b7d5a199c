"""The client as an application uses it, the same on Twisted and on asyncio (``relay.client.tx``, ``relay.client.aio``).

Every coroutine here raises ``RelayError``: what the server or the other side refused, ``ConnectionClosed`` when the
session ended before the answer came, ``DeadlineExceeded`` when it did not come in time. ``error.outcome`` says whether
it may have been done.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from typing import Any, Literal, Self, TypedDict, Unpack, overload

import msgspec

from relay.client.api_direct import DirectCalls
from relay.client.callbacks import Callbacks
from relay.client.driver import Driver, TokenSource
from relay.client.events import Event, Pushed, Targets, compose
from relay.client.options import ClientOptions, Identity
from relay.client.protocol import effects
from relay.client.protocol.core import ClientCore
from relay.client.protocol.incoming_calls import LocalRoute
from relay.client.protocol.reconnect import Address, parse, preferred
from relay.client.queues import QueueCalls
from relay.client.rooms import Rooms
from relay.client.runtime import Runtime
from relay.client.subscriptions import Callback, Handler, Pushes, Registration, Replies
from relay.client.timestamps import set_due
from relay.errors import ConfigError, RelayError
from relay.wire import handshake, kinds
from relay.wire.message import Message
from relay.wire.names import check_name, check_pattern


class _Bound(handshake.BindOptions, frozen=True):
    user: str = ""


class Client(DirectCalls, QueueCalls):
    """One session with a server, over as many connections as it takes.

    ``values``: ``bytes`` travel as raw, ``str`` as text, anything else as JSON, unless ``codec`` names another.
    ``timeout_s``: how long to wait for the answer; None is ``ClientOptions.request_timeout_s``.
    """

    # --- who is there -------------------------------------------------------------------------------------------------

    async def presence(
        self, channel: str, *, count_only: bool = False, timeout_s: float | None = None
    ) -> handshake.Members:
        """Who is in ``channel``; ``count_only``: only how many."""
        check_name(channel)
        message = Message(kinds.PRESENCE, channel)
        if count_only:
            message = handshake.write(kinds.PRESENCE, handshake.PresenceOptions(count_only), name=channel)
        reply = await self._ask(message, timeout_s, again=True)
        return handshake.read(reply, handshake.Members)

    async def online(self, user: str, *, timeout_s: float | None = None) -> handshake.UserPresence:
        """Whether ``user`` is online, with how many sessions, and when last (``last_seen``)."""
        message = Message(kinds.PRESENCE, fields={kinds.USER: user})
        return handshake.read(await self._ask(message, timeout_s, again=True), handshake.UserPresence)

    # --- one to one -----------------------------------------------------------------------------------------------

    @overload
    async def push(
        self, name: str, value: Any = b"", *, codec: str | int | None = None, flags: Iterable[str] = (),
        filters: Iterable[str] = (), ack: Literal[True] = True, timeout_s: float | None = None,
        **targets: Unpack[Targets],
    ) -> Pushed: ...  # fmt: skip

    @overload
    async def push(
        self, name: str, value: Any = b"", *, codec: str | int | None = None, flags: Iterable[str] = (),
        filters: Iterable[str] = (), ack: bool, timeout_s: float | None = None, **targets: Unpack[Targets],
    ) -> Pushed | None: ...  # fmt: skip

    async def push(
        self,
        name: str,
        value: Any = b"",  # Any: whatever the codec can carry
        *,
        codec: str | int | None = None,
        flags: Iterable[str] = (),
        filters: Iterable[str] = (),
        ack: bool = True,
        timeout_s: float | None = None,
        **targets: Unpack[Targets],
    ) -> Pushed | None:
        """Send a message to a user, one device, a session, a procedure's provider or (``all=True``) everybody.
        ``name`` is the route that the receiver sees. With ``level`` 1 or 2 it goes into the user's inbox, and this
        returns when it is stored; 2 needs an ``idempotency_key``, and the client repeats it if the session is lost
        before the answer. ``deliver_at`` (as for ``enqueue``) and ``delay_s`` delay the delivery from the inbox.

        Without ``ack`` it returns None when the message is on its way, as ``publish`` does: for what comes many times a
        second, as a player's input. With the flag ``unreliable`` a transport that may lose frames sends it once. With
        ``ttl_ms``, or the flag ``latest``, it is not sent after a lost connection when it is worth nothing any more.
        """
        check_name(name)
        fields: dict[str, Any] = {**targets}  # Any: by the field's name
        set_due(fields)
        message = compose(kinds.PUSH, name, value, fields, codec, flags, filters)
        if not ack:
            await self._tell(message)
            return None
        reply = await self._ask(message, timeout_s, again=targets.get("level") == 2)
        get = reply.get
        place = get(kinds.OFFSET), get(kinds.UNSURE, 0), get(kinds.REPEATED, False)
        return Pushed(get(kinds.ADDRESSED, 0), get(kinds.REACHED, 0), *place)

    def on_push(self, pattern: str, callback: Callback | None = None) -> Pushes:
        """Pushes to this session whose name belongs to ``pattern``: iterate over the result, or give a ``callback``."""
        check_pattern(pattern)
        return Pushes(self._driver, pattern, self._core.options.traced(callback))

    # --- procedures -----------------------------------------------------------------------------------------------

    async def pull(
        self,
        name: str,
        value: Any = b"",  # Any: whatever the codec can carry
        *,
        codec: str | int | None = None,
        filters: Iterable[str] = (),
        timeout_s: float | None = None,
        **targets: Unpack[Targets],
    ) -> Event:
        """Call the procedure ``name`` (or a user, session or other procedure) and return the answer, whose ``value`` is
        the result; of several answers the last. Cancelling this cancels the call."""
        check_name(name)
        message = compose(kinds.PULL, name, value, dict(targets), codec, (), filters)
        return Event(await self._ask(message, timeout_s))

    def pull_stream(
        self,
        name: str,
        value: Any = b"",  # Any: whatever the codec can carry
        *,
        codec: str | int | None = None,
        filters: Iterable[str] = (),
        timeout_s: float | None = None,
        **targets: Unpack[Targets],
    ) -> Replies:
        """Call a procedure and iterate over its answers: ``async with client.pull_stream(…) as replies: async for …``.
        Leaving the block early cancels the call."""
        check_name(name)
        message = compose(kinds.PULL, name, value, dict(targets), codec, (), filters)
        replies = Replies(self._driver, name)
        self._driver.run(lambda now: self._core.requests.ask(message, replies, now, timeout_s=timeout_s, stream=True))
        return replies

    async def register(
        self,
        name: str,
        handler: Handler,
        *,
        policy: str = "single",
        weight: int = 1,
        labels: Sequence[str] = (),
        on_end: Callable[[RelayError | None], Any] | None = None,
    ) -> Registration:
        """Answer pulls of the procedure ``name`` (or a pattern) by ``handler(pull)``.

        It returns a value or an ``Answer``, is a coroutine that does, or an async generator whose values are answers
        of one pull. A ``RelayError`` that it raises is the caller's (``ApplicationError`` for one's own); anything
        else is reported here and ``internal`` there. When the caller goes away it is cancelled.
        """
        check_pattern(name)
        if name in self._core.registrations:
            raise ConfigError(f"this client has registered {name} already")
        registration = Registration(self._driver, name, self._core.options.traced(handler), on_end)
        options = handshake.RegisterOptions(policy, weight, labels=tuple(labels))
        self._driver.run(lambda now: self._core.registrations.join(name, registration, options, now))
        return await registration

    def on_pull(self, pattern: str, handler: Handler) -> Callable[[], None]:
        """Answer pulls addressed to this user or session whose name belongs to ``pattern``; the server is not told.
        Returns a function that stops it."""
        check_pattern(pattern)
        route = LocalRoute(pattern, Registration(self._driver, pattern, self._core.options.traced(handler), None))
        self._core.calls.pulls.add(pattern, route)

        def stop() -> None:
            self._core.calls.pulls.remove(pattern, route)

        return stop

    @cached_property
    def rooms(self) -> Rooms:
        """Rooms for games: ``await client.rooms.join_or_create("arena.*")`` (``docs/rooms.md``)."""
        return Rooms(self._driver, self._pull_node)

    # --- the session ----------------------------------------------------------------------------------------------

    async def bind(self, *, token: str = "", user: str = "", timeout_s: float | None = None) -> str:
        """Act as another user: by a token, by name (with the permission ``bind``), or as nobody. Returns the user."""
        options = handshake.BindOptions(token, user)
        reply = await self._driver.wait(lambda waiter, now: self._core.bind(options, waiter, now))
        return handshake.read(reply, _Bound).user

    async def refresh(self, token: str) -> None:
        """Send the server a new token before the old one expires."""
        await self._driver.wait(lambda waiter, now: self._core.refresh(token, waiter, now))

    @property
    def welcome(self) -> handshake.Welcome:
        """The server's description of the session: ``session``, ``user``, ``realm``, ``node``, ``limits`` and more."""
        assert self._core.link.welcome is not None
        return self._core.link.welcome

    @property
    def state(self) -> str:
        """``connecting``, ``ready``, ``waiting`` (for the next attempt) or ``closed``."""
        if self._driver.closed is not None:
            return "closed"
        return "connecting" if self._driver.state is None else self._driver.state.state

    @property
    def options(self) -> ClientOptions:
        """Its limits and time-outs."""
        return self._core.options

    @property
    def address(self) -> Address:
        """Where it is connected, or tries to be."""
        assert self._driver.state is not None
        return self._driver.state.address

    async def close(self) -> None:
        """Close gracefully, see ``ClientOptions.close_timeout_s``; a second call closes at once."""
        self._driver.run(self._core.close)
        await self._driver.wait_closed()

    async def wait_closed(self) -> RelayError | None:
        """Wait until the client is closed; the error, when that was not by :meth:`close`."""
        return await self._driver.wait_closed()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class Settings(TypedDict, total=False):
    """The keywords of ``connect``; :func:`open_client` says what each is."""

    prefer: bool
    keep_trying: bool
    user: str
    token: str | TokenSource
    password: str
    realm: str
    device: str
    info: Any  # Any: a small JSON value
    options: ClientOptions | None
    on_state: Callable[[effects.Changed], Any] | None
    on_gap: Callable[[int], Any] | None
    on_notice: Callable[[str, RelayError], Any] | None
    on_unclaimed: Callable[[Event], Any] | None
    on_recovered: Callable[[str, bool], Any] | None


async def open_client(
    runtime: Runtime,
    draw: Callable[[], float],
    urls: tuple[str, ...],
    *,
    prefer: bool = False,
    keep_trying: bool = False,
    user: str = "",
    token: str | TokenSource = "",
    password: str = "",
    realm: str = "",
    device: str = "",
    info: Any = None,  # Any: a small JSON value
    options: ClientOptions | None = None,
    on_state: Callable[[effects.Changed], Any] | None = None,
    on_gap: Callable[[int], Any] | None = None,
    on_notice: Callable[[str, RelayError], Any] | None = None,
    on_unclaimed: Callable[[Event], Any] | None = None,
    on_recovered: Callable[[str, bool], Any] | None = None,
) -> Client:
    """Connect to one of ``urls`` and return when there is a session.

    ``prefer``: the URLs are ways to the same server, the best first; each further one is tried when those before it
    have not answered within ``ClientOptions.fallback_delay_s``. Without it they are equal, and begun with anywhere.
    ``keep_trying``: for as long as it takes until the server is there, as a device does that has just been switched on;
    else ``CannotConnect`` is raised after ``ClientOptions.connect_rounds_max`` rounds, one if it is not said.
    ``token``: a string, or a callable (plain or async) that is asked whenever one is needed. ``on_state(changed)``: the
    connection is there, resumed, or lost. ``on_gap(frames)``: the server left out messages for this client was too
    slow. ``on_notice(name, error)``: something failed that nobody waits for (default: it is logged).
    ``on_unclaimed(event)``: a message that no subscription or ``on_push`` takes. ``on_recovered(channel, recovered)``:
    after a new session, whether what a channel with history published meanwhile is delivered; also False when events
    were missing within a session and cannot be had.

    Raises ``CannotConnect``, ``Unauthenticated`` or another ``RelayError``.
    """
    source = None if isinstance(token, str) else token
    identity = Identity(
        realm=realm, user=user, device=device, password=password, info=info,
        token=token if isinstance(token, str) else "", token_wanted=source is not None,
    )  # fmt: skip
    addresses = [parse(url) for url in urls]
    options = options or ClientOptions()
    if keep_trying:
        options = msgspec.structs.replace(options, connect_rounds_max=0)
    core = ClientCore([preferred(addresses)] if prefer else addresses, identity, options, draw)
    driver = Driver(core, runtime, Callbacks(runtime, on_state, on_gap, on_notice, on_unclaimed, on_recovered), source)
    client = Client(driver)
    driver.run(core.link.start)
    try:
        await driver.ready.wait()
    except BaseException:
        driver.run(lambda now: core.link.finish() if core.link.state != "closed" else None)
        raise
    return client
