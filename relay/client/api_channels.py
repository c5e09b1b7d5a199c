"""What an application asks about channels: publish, subscribe, history. A part of ``relay.client.api.Client``."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import datetime
from functools import partial
from typing import Any, Unpack

from relay.client.driver import Driver
from relay.client.events import Event, Extras, History, Published, compose
from relay.client.subscriptions import Callback, Subscription
from relay.client.timestamps import duration_ms, ms_of
from relay.errors import Conflict, RelayError
from relay.wire import handshake, kinds
from relay.wire.message import Message
from relay.wire.names import GROUP_PREFIX, check_name, check_pattern, to_segment


class ChannelCalls:
    """The client's channels; see ``relay.client.api.Client``."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._core = driver.core

    async def publish(
        self,
        channel: str,
        value: Any,  # Any: whatever the codec can carry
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
        info: Any = None,  # Any: a small JSON value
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
        value: Any = b"",  # Any: whatever the codec can carry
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
        """Send it without waiting for an answer; only while the queue is more than half full it waits."""
        if not self._core.outbound.roomy:
            await self._driver.wait(self._core.room)
        self._driver.run(lambda now: self._core.requests.tell(message, now))


def _collect(page: dict[int, Message], message: Message) -> None:
    """By offset: a page that is asked for again in a new session has some of them twice."""
    page[message.get(kinds.OFFSET, 0)] = message


def _collect_names(page: dict[str, Message], message: Message) -> None:
    """The same, by name."""
    page[message.name] = message
