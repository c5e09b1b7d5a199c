"""The client API, which is the same on Twisted (``relay.client.tx``) and asyncio (``relay.client.aio``).

Every coroutine here can raise ``RelayError``: the error that the server or the other client returned,
``ConnectionClosed`` if the session ended before the response arrived, or ``DeadlineExceeded`` on a timeout.
``error.outcome`` says whether the request may have taken effect.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import datetime
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, Literal, Self, TypedDict, Unpack, overload

import msgspec

from relay.client.callbacks import Callbacks
from relay.client.driver import Driver, TokenSource
from relay.client.events import Event, Extras, History, Published, Pushed, Targets, compose
from relay.client.options import ClientOptions, Identity
from relay.client.protocol import effects
from relay.client.protocol.core import ClientCore
from relay.client.protocol.incoming_calls import LocalRoute
from relay.client.protocol.reconnect import Address, parse, preferred
from relay.client.queues import QueueCalls
from relay.client.rooms import Rooms
from relay.client.runtime import Runtime
from relay.client.subscriptions import Callback, Handler, Pushes, Registration, Replies, Subscription
from relay.client.timestamps import duration_ms, ms_of, set_due
from relay.errors import ConfigError, Conflict, RelayError
from relay.wire import handshake, kinds
from relay.wire.message import Message
from relay.wire.names import GROUP_PREFIX, check_name, check_pattern, to_segment

if TYPE_CHECKING:
    from relay.client.direct.conversation import Direct
    from relay.client.direct.manager import ConversationManager
    from relay.client.direct.nat_report import NatReport
    from relay.wire.signaling import CallInvite

RING_S: Final = 120.0
"""How long ``Client.direct`` waits for the other side to accept. It is longer than the node's default timeout."""

Pulling = Callable[..., Awaitable[Event]]
"""A function that calls one of the node's own procedures, given a name, a value and optionally ``timeout_s``."""


class _Bound(handshake.BindOptions, frozen=True):
    user: str = ""


class Client(QueueCalls):
    """A session with a relay server. It reconnects and resumes when a connection is lost.

    Values are sent as raw data if they are ``bytes``, as text if they are ``str``, and otherwise as JSON, unless
    ``codec`` names another encoding. ``timeout_s`` is how long to wait for a response, and defaults to
    ``ClientOptions.request_timeout_s``.
    """

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._core = driver.core

    # --- channels ---------------------------------------------------------------------------------------------------

    async def publish(
        self,
        channel: str,
        value: Any,
        *,
        codec: str | int | None = None,
        flags: Iterable[str] = (),
        filters: Iterable[str] = (),
        ack: bool = True,
        timeout_s: float | None = None,
        **extras: Unpack[Extras],
    ) -> Published | None:
        """Publish to all members of ``channel``. ``flags``: for instance ``no_echo``.

        With ``ack`` the result says how many sessions were reached, and the offset where the channel keeps history.
        Without, it returns None when the message is on its way: it waits only while the queue is more than half full,
        and a refusal goes to ``on_notice``. With an ``idempotency_key`` it is asked again when the session was lost
        before the answer: a channel with history takes it once.
        """
        check_name(channel)
        message = compose(kinds.PUBLISH, channel, value, dict(extras), codec, flags, filters)
        if ack:
            reply = await self._ask(message, timeout_s, again="idempotency_key" in extras)
            get = reply.get
            place = get(kinds.OFFSET), get(kinds.EPOCH), get(kinds.UNSURE, 0), get(kinds.REPEATED, False)
            return Published(get(kinds.REACHED, 0), *place)
        await self._tell(message)
        return None

    def subscribe(
        self,
        pattern: str,
        callback: Callback | None = None,
        *,
        presence: bool = False,
        role: str = "",
        info: Any = None,
        since: tuple[int, str] | None = None,
        last: int = 0,
        since_time: int | datetime = 0,
        retained: bool = False,
        tags: dict[str, str] | None = None,
        max_rate: float = 0,
        latest: bool = False,
        skip_own: bool = False,
        group: str = "",
        token: str = "",
        on_end: Callable[[RelayError | None], Any] | None = None,
    ) -> Subscription:
        """Subscribe to a channel or a pattern. Await the result for the server's confirmation; iterate over it with
        ``async for``, or give a ``callback``.

        ``presence``: also ``joined`` and ``left``, for a pattern ``occupied`` and ``vacated``. ``$user.NAME`` with
        ``presence`` watches a user, who is here from ``occupied`` to ``vacated``. ``role``, ``info``: shown to other
        members. ``on_end(error)``: the subscription is over, with an error when a new session did not get it again.

        ``retained``: first the last value, for a pattern that of each channel; also after a reconnect with a new
        session. Where the channel keeps history: ``since`` (an offset and its epoch), ``last`` (so many) or
        ``since_time`` (Unix time in ms) say what comes before the live events, see ``Subscription.recovered``.
        ``skip_own``: nothing that this client has published. ``tags``: only events that have them all; ``max_rate``: at
        most so many a second, with ``latest`` the newest of each conflation key.

        ``group``: share the messages with the other members of a group of that name: one of them gets each. ``token``:
        a proof that allows this subscription while it holds; subscribe again with the next one before, or hear of the
        end by ``on_end``. Raises ``Conflict`` for a name whose history this client has asked for already.
        """
        check_pattern(pattern)
        since_ms = ms_of("since_time", since_time)
        recovers = since is not None or last or since_time or retained
        if recovers and pattern in self._core.subscriptions:
            raise Conflict(f"{pattern} is subscribed to already: its history can be read by history()")
        if group:
            pattern = f"{GROUP_PREFIX}{to_segment(group)}.{pattern}"
            check_pattern(pattern)
        subscription = Subscription(self._driver, pattern, self._core.options.traced(callback), on_end)
        options = handshake.SubscribeOptions(
            presence, role, info, None if since is None else handshake.Position(*since), last, since_ms, retained,
            tags or None, max_rate, latest, skip_own, token,
        )  # fmt: skip
        try:
            self._driver.run(lambda now: self._core.subscriptions.join(pattern, subscription, options, now))
        except RelayError:
            subscription.end(None)
            raise
        return subscription

    async def history(
        self,
        channel: str,
        *,
        after: int = 0,
        before: int = 0,
        since_time: int | datetime = 0,
        limit: int = 100,
        backwards: bool = False,
        epoch: str = "",
        tags: dict[str, str] | None = None,
        timeout_s: float | None = None,
    ) -> History:
        """Publications of ``channel`` with offsets over ``after`` and under ``before`` (0: no bound), accepted at or
        after ``since_time`` (a ``datetime`` with a time zone, or Unix time in ms): at most ``limit``, the oldest first,
        or ``backwards``. With ``epoch`` none when the history has another."""
        check_name(channel)
        since_ms = ms_of("since_time", since_time)
        events: list[Event] = []
        while True:
            page: dict[int, Message] = {}
            wanted = limit - len(events)
            options = handshake.HistoryOptions(after, before, since_ms, wanted, backwards, epoch, tags)
            message = handshake.write(kinds.HISTORY, options, name=channel)
            reply = await self._ask(message, timeout_s, True, partial(_collect, page))
            end = handshake.read(reply, handshake.HistoryEnd)
            events += [Event(page[offset]) for offset in sorted(page, reverse=backwards)]
            if not end.next or len(events) >= limit:
                return History(tuple(events), end.epoch, end.first, end.last, end.next)
            after, before = (after, end.next) if backwards else (end.next, before)

    async def last_values(
        self, pattern: str, *, limit: int = 10_000, after: str = "", timeout_s: float | None = None
    ) -> tuple[Event, ...]:
        """The last value of the channel ``pattern``, or of each channel that belongs to the pattern: in the order of
        their names, those over ``after``, at most ``limit``. An event's ``fields`` say since when (``accepted_at``).

        A publication with the flag ``retained`` is its channel's last value until another one is; one without a body
        takes it away.
        """
        check_pattern(pattern)
        events: list[Event] = []
        while True:
            page: dict[str, Message] = {}
            options = handshake.LastValuesOptions(after, limit - len(events))
            message = handshake.write(kinds.LAST_VALUES, options, name=pattern)
            reply = await self._ask(message, timeout_s, True, partial(_collect_names, page))
            end = handshake.read(reply, handshake.LastValuesEnd)
            events += [Event(page[name]) for name in sorted(page)]
            if not end.next or len(events) >= limit:
                return tuple(events)
            after = end.next

    async def set_will(
        self,
        channel: str,
        value: Any = b"",
        *,
        delay_s: float | None = None,
        codec: str | int | None = None,
        flags: Iterable[str] = (),
        timeout_s: float | None = None,
        **extras: Unpack[Extras],
    ) -> None:
        """Have the server publish ``value`` to ``channel`` when this client is lost: ``delay_s`` after its connection,
        unless it is back by then, or else when its session ends. Not after :meth:`close`. It replaces the one before;
        ``set_will("")`` takes it back."""
        if channel:
            check_name(channel)
        message = compose(kinds.WILL, channel, value, dict(extras), codec, flags)
        if delay_s is not None:
            message.fields = {**(message.fields or {}), kinds.DELAY_MS: duration_ms("delay_s", delay_s)}
        await self._driver.wait(lambda waiter, now: self._core.will(message, waiter, now, timeout_s))

    def position(self, channel: str) -> tuple[int, str] | None:
        """Offset and epoch of what this client has handled of a channel with history: ``since`` for another time.

        Not counted is what waits, or is still being handled: by a callback (also in the callback itself, which may note
        the event's own ``offset`` and ``epoch`` instead) or by the body of ``async for``.
        """
        found = self._driver.position(channel)
        return None if found is None else (found.offset, found.epoch)

    # --- presence ---------------------------------------------------------------------------------------------------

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
        value: Any = b"",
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
        fields: dict[str, Any] = {**targets}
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
        value: Any = b"",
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
        value: Any = b"",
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

    # --- direct connections -----------------------------------------------------------------------------------------

    async def direct(
        self, user: str = "", *, session: str = "", device: str = "", info: Any = None, timeout_s: float = RING_S
    ) -> Direct:
        """A conversation with the first of a user's clients that accepts, or with one session; ``info`` is for the
        other side's ``accept``. Raises ``Denied``, ``NoReceiver`` or ``Refused``."""
        target = {"user": user, "session": session, "device": device, "info": info}
        return await self._conversations.call(target, timeout_s)

    def on_direct(
        self, handler: Callable[[Direct], Any], *, accept: Callable[[CallInvite], Any] | None = None
    ) -> Callable[[], None]:
        """Take conversations: ``handler(direct)`` for each for which ``accept(ring)`` does not give False. Returns a
        function that stops it."""
        return self._conversations.take(handler, accept)

    async def network(self) -> NatReport:
        """What this client's network is like, as the node's STUN servers see it."""
        from relay.client.direct.nat_report import StunServers, examine
        from relay.client.direct.signaling import node_host

        servers = handshake.read((await self._pull_node("$direct.servers", {})).message, StunServers)
        return await examine(self._driver.runtime, node_host(self._driver), servers)

    @cached_property
    def _conversations(self) -> ConversationManager:
        from relay.client.direct.manager import ConversationManager  # imports cryptography: only for who needs it

        return ConversationManager(self._driver, self._pull_node)

    # --- requests ---------------------------------------------------------------------------------------------------

    async def _ask(
        self,
        message: Message,
        timeout_s: float | None,
        again: bool = False,
        more: Callable[[Message], object] | None = None,
    ) -> Message:
        reply: Message = await self._driver.wait(
            lambda waiter, now: self._core.requests.ask(
                message, waiter, now, timeout_s=timeout_s, fate="again" if again else "fail", more=more
            )
        )
        return reply

    async def _tell(self, message: Message) -> None:
        """Send ``message`` without expecting a response. Waits only while the send queue is more than half full."""
        if not self._core.outbound.roomy:
            await self._driver.wait(self._core.room)
        self._driver.run(lambda now: self._core.requests.tell(message, now))

    async def _pull_node(self, name: str, value: object, timeout_s: float | None = None) -> Event:
        return Event(await self._ask(compose(kinds.PULL, name, value, {}), timeout_s))


class Settings(TypedDict, total=False):
    """The keywords of ``connect``; :func:`open_client` says what each is."""

    prefer: bool
    keep_trying: bool
    user: str
    token: str | TokenSource
    password: str
    realm: str
    device: str
    info: Any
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
    info: Any = None,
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


def _collect(page: dict[int, Message], message: Message) -> None:
    """Add a history event to ``page`` by offset. A request that is repeated in a new session yields duplicates."""
    page[message.get(kinds.OFFSET, 0)] = message


def _collect_names(page: dict[str, Message], message: Message) -> None:
    """Add a last value to ``page`` by channel name, which removes duplicates."""
    page[message.name] = message
