"""Sends last values (retained messages) to new subscribers and in response to ``last_values`` requests.

A subscribe request with the option ``retained`` first gets its reply. Each last value then follows as an event with the
flag ``retained``, and live events come after those.

A ``last_values`` request has the options ``after`` and ``limit``, and gets one page of values, sorted by channel name.
Each value is a reply with the flag ``more``, and carries the channel's name and the value's body and fields. The final
reply contains ``next``. If ``next`` is not empty, pass it as ``after`` to get the next page.

Reading last values requires permission to subscribe to the channel or pattern. Each page is sent only after the client
has read the previous page.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from operator import call
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from relay import errors
from relay.core.channel_access import authorize_read
from relay.core.channels.recovery import FIRST_BYTES
from relay.core.last_values.corrections import is_wanted, may_receive, takes_corrections
from relay.core.last_values.reader import LastValueReader
from relay.core.last_values.table import LastValueTable
from relay.core.sessions.session import buffered_bytes
from relay.util.coroutines import defer_outcome, run_eagerly
from relay.wire import kinds, names
from relay.wire.handshake import LastValuesEnd, LastValuesOptions, read, write

if TYPE_CHECKING:
    from relay.core.channels.recovery import RecoveryLimiter
    from relay.core.hub import Hub
    from relay.core.last_values.base import BaseLastValues, LastValueEntry
    from relay.core.realm import Subscription
    from relay.core.sessions.session import Session
    from relay.util.scheduler import Job
    from relay.wire.message import Message

RETRY_S: Final = 1.0

CallWhenReady = Callable[[Callable[[], object]], object]


class LastValueReplay:
    """Sends last values to a new subscription, page by page.

    The subscription is already receiving live events when this object is created. A value that changes afterwards
    reaches the client as a live event, so it is skipped here. But until the confirmation, the client may attribute that
    event to another of its subscriptions. If it has one that overlaps, the value is sent after all.
    """

    def __init__(
        self, hub: Hub, read_slots: RecoveryLimiter, table: BaseLastValues, session: Session, subscription: Subscription
    ) -> None:
        self._hub = hub
        self._read_slots = read_slots
        self._table = table
        self._session = session
        self._subscription = subscription
        self._options = subscription.options
        self._changes_at_start = self._changes_at_confirmation = table.changes
        self._values: list[LastValueEntry] = []

    def start(self, send_reply: Callable[[], None], when_acknowledged: CallWhenReady) -> None:
        """Send the subscribe reply, and then the values once the client's protocol has passed that reply on."""
        send_reply()
        when_acknowledged(lambda: self._hub.scheduler.run(self._find_values()))

    def _find_values(self) -> Job:
        assert isinstance(self._table, LastValueTable)
        self._changes_at_confirmation = self._table.changes
        parts = self._table.find_in_steps(self._session.realm.name, self._subscription.channel.name)
        self._values = next(parts, [])  # A small search is never interrupted, so that live events follow its values.
        for entries in parts:
            self._values += entries
            yield
        self._values.reverse()
        self._request_page()

    def _request_page(self) -> None:
        """Send the next page as soon as the peer can accept it."""
        if self._values:
            self._read_slots.acquire_for(self._session, self._on_read_slot, FIRST_BYTES)

    def _on_read_slot(self) -> None:
        try:
            self._send_page()
        finally:
            self._read_slots.release()
        if self._values:
            self._hub.clock.callLater(0, self._request_page)

    @property
    def _is_wanted(self) -> bool:
        # If the client has resubscribed with other options, the new subscription sends the values.
        subscription = self._session.subscriptions.get(self._subscription.channel.name)
        return not self._session.ended and subscription is self._subscription and subscription.options is self._options

    def _is_superseded(self, value: LastValueEntry) -> bool:
        # A value that was loaded from the log or from a copy has not been delivered live.
        if value.number <= self._changes_at_start or value.event is None or not value.event.get(kinds.KEPT):
            return False
        return value.number > self._changes_at_confirmation or not self._has_other_subscription(value.name)

    def _has_other_subscription(self, name: str) -> bool:
        realm = self._session.realm
        channels = (realm.channels.get(name), *realm.patterns.match(name))
        return sum(channel is not None and self._session in channel.members for channel in channels) > 1

    def _send_page(self) -> None:
        session = self._session
        name = self._subscription.channel.name
        bytes_left = self._hub.config.history.page_bytes_max
        now_ms = int(self._hub.unix_time() * 1000)

        if not self._is_wanted:
            self._values.clear()

        while self._values and bytes_left > 0:
            value = self._values.pop()
            event = None if self._is_superseded(value) else self._table.event_of(value, now_ms, name)
            if event is not None and is_wanted(event, session, self._subscription):
                bytes_left -= buffered_bytes(event)
                self._send(event)

    def _send(self, event: Message) -> None:
        self._hub.replay(self._session, event)


class FetchingReplay(LastValueReplay):
    """A replay that reads each page from the store, for a process that holds no values."""

    def __init__(
        self, hub: Hub, read_slots: RecoveryLimiter, table: BaseLastValues, session: Session, subscription: Subscription
    ) -> None:
        super().__init__(hub, read_slots, table, session, subscription)
        assert isinstance(table, LastValueReader)
        self._note_shown = table.note_shown
        self._observers = table.change_observers
        self._changed_channels: set[str] = set()
        self._continue_after = ""
        self._has_more_pages = True
        self._observers.add(subscription.channel.name, self._value_changed)
        hub.wheel.call_later(RETRY_S, self._stop_observing_when_done)

    def start(self, send_reply: Callable[[], None], when_acknowledged: CallWhenReady) -> None:
        """Send the reply together with the first page, so that later live events follow those values."""
        Deferred.fromCoroutine(self._replay(send_reply, when_acknowledged))

    async def _replay(self, send_reply: Callable[[], None], when_acknowledged: CallWhenReady) -> None:
        is_store_available = await self._fetch_page()
        send_reply()
        await defer_outcome(when_acknowledged)
        overlapping = set(filter(self._has_other_subscription, self._changed_channels))
        if overlapping:  # The first page may have older values, so it is read again.
            self._changed_channels -= overlapping
            self._values = []
            self._continue_after = ""
            self._has_more_pages = True
        while self._is_unfinished:
            if self._values:
                await self._send_when_ready()
                continue
            if not is_store_available:
                await deferLater(self._hub.clock, RETRY_S)
            is_store_available = await self._fetch_page()

    async def _fetch_page(self) -> bool:
        """Read the next page, and return whether that has succeeded."""
        await defer_outcome(self._read_slots.acquire)
        try:
            entries, self._continue_after = await self._table.fetch_page(
                self._session.realm.name, self._subscription.channel.name, self._continue_after
            )
        except errors.RelayError:
            return False  # The node reports the outage, and the subscription works meanwhile.
        finally:
            self._read_slots.release()
        self._values = list(entries)
        self._values.reverse()
        self._has_more_pages = bool(self._continue_after)
        return True

    async def _send_when_ready(self) -> None:
        if not self._read_slots.is_peer_ready(self._session, FIRST_BYTES):
            await defer_outcome(lambda ready: self._read_slots.acquire_for(self._session, ready, FIRST_BYTES))
            self._read_slots.release()
        self._send_page()

    def _send(self, event: Message) -> None:
        self._note_shown(self._session.realm.name, event)
        super()._send(event)

    @property
    def _is_unfinished(self) -> bool:
        return self._is_wanted and (self._has_more_pages or bool(self._values))

    def _value_changed(self, realm: str, channel: str) -> None:
        has_space = len(self._changed_channels) < self._hub.config.last_values.values_max
        if has_space and realm == self._session.realm.name:
            self._changed_channels.add(channel)

    def _is_superseded(self, value: LastValueEntry) -> bool:
        return value.name in self._changed_channels

    def _stop_observing_when_done(self) -> None:
        """Poll for the end of the replay, because ``start`` may never be called if the session ends first."""
        if self._is_unfinished:
            self._hub.wheel.call_later(RETRY_S, self._stop_observing_when_done)
        else:
            self._observers.remove(self._subscription.channel.name, self._value_changed)


def repeat_last_values(hub: Hub, read_slots: RecoveryLimiter, table: BaseLastValues, session: Session) -> None:
    """Send a session's last values again after a gap, if this process has no table that shows which have changed."""
    if table.is_in_memory:
        return
    for subscription in list(session.subscriptions.values()):
        channel = subscription.channel
        if channel.name.startswith("$") or not takes_corrections(session, subscription):
            continue
        is_recovered = not channel.is_pattern and table.history_kind(channel.name)
        if not is_recovered:
            FetchingReplay(hub, read_slots, table, session, subscription).start(lambda: None, call)


class LastValueRequestHandler:
    """Handles ``last_values`` requests for the router."""

    def __init__(self, hub: Hub, read_slots: RecoveryLimiter, table: BaseLastValues) -> None:
        self._hub = hub
        self._read_slots = read_slots
        self._table = table

    def handle(self, session: Session, message: Message) -> None:
        """Validate a request and send the page that it asks for. This waits if too many reads are in progress."""
        options = read(message, LastValuesOptions)
        name = message.name
        if not message.seq:
            raise errors.BadBody("a request for last values needs a seq")
        names.check_pattern(name)
        names.refuse_own(name)
        authorize_read(session, "subscribe", name)

        def respond() -> None:
            run_eagerly(self._respond(session, message, options))

        request_slot = partial(self._read_slots.acquire_for, session, respond, FIRST_BYTES)
        if options.after:
            request_slot()  # The first page has already waited.
        else:
            self._table.completeness.when_caught_up(request_slot)

    async def _respond(self, session: Session, message: Message, options: LastValuesOptions) -> None:
        count = max(1, min(options.limit, self._hub.config.history.page_messages_max))
        fetch_after = partial(self._table.fetch_page, session.realm.name, message.name, count=count)
        try:
            entries, page_end = await fetch_after(options.after)
            while page_end and not entries and not session.ended:
                entries, page_end = await fetch_after(page_end)
        except errors.RelayError as error:
            self._hub.send_error(session, message, error)
            return
        finally:
            self._read_slots.release()
        if session.ended:
            return

        continue_after = self._send_values(session, message, options, entries, has_more=bool(page_end))
        end = LastValuesEnd(continue_after, stale=self._table.completeness.is_stale)
        session.send(write(kinds.REPLY, end, message.seq))

    def _send_values(
        self,
        session: Session,
        message: Message,
        options: LastValuesOptions,
        entries: Iterable[LastValueEntry],
        has_more: bool,
    ) -> str:
        """Send as many entries as fit in a page. Return the last name examined if any are left, and otherwise ""."""
        limits = self._hub.config.history
        bytes_left = limits.page_bytes_max
        count_left = min(options.limit, limits.page_messages_max)
        now_ms = int(self._hub.unix_time() * 1000)
        last_name = options.after
        replies = []
        for entry in entries:
            if count_left <= 0 or bytes_left <= 0:
                has_more = True
                break
            last_name = entry.name
            event = self._table.event_of(entry, now_ms)
            if event is None or not may_receive(event, session):
                continue

            count_left -= 1
            bytes_left -= buffered_bytes(event)
            event.kind = kinds.REPLY
            event.seq = message.seq
            event.flags |= kinds.MORE
            replies.append(event)
        self._hub.replay_page(session, replies)
        # The end of the store's page may be a channel that the client must not know of, so it is not used.
        return last_name if has_more else ""
