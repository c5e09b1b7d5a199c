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

from bisect import bisect_right
from collections.abc import Callable
from itertools import islice
from typing import TYPE_CHECKING, Final

from relay import errors
from relay.core.authorization import authorize, is_excluded
from relay.core.channels.event_filters import has_tags, is_from
from relay.core.channels.recovery import FIRST_BYTES
from relay.core.sessions.session import buffered_bytes
from relay.wire import kinds, names
from relay.wire.handshake import LastValuesEnd, LastValuesOptions, read, write

if TYPE_CHECKING:
    from relay.core.channels.last_values import LastValueCache, LastValueEntry
    from relay.core.channels.recovery import RecoveryLimiter
    from relay.core.hub import Hub
    from relay.core.realm import Subscription
    from relay.core.sessions.session import Session
    from relay.util.scheduler import Job
    from relay.wire.message import Message

NAME_CACHE_S: Final = 10.0
"""How long the sorted list of names from the first page is reused for later pages."""


class LastValueReplay:
    """Sends last values to a new subscription, page by page. Call ``start`` after sending the subscribe reply.

    The subscription is already receiving live events when this object is created. A value that changes afterwards
    reaches the client as a live event, so it is skipped here.
    """

    def __init__(
        self, hub: Hub, read_slots: RecoveryLimiter, table: LastValueCache, session: Session, subscription: Subscription
    ) -> None:
        self._hub = hub
        self._read_slots = read_slots
        self._table = table
        self._session = session
        self._subscription = subscription
        self._options = subscription.options
        self._changes_at_start = table.changes
        self._values: list[LastValueEntry] = []

    def start(self) -> None:
        """Find the values, and start sending them."""
        self._hub.scheduler.run(self._find_values())

    def _find_values(self) -> Job:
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

    def _send_page(self) -> None:
        session = self._session
        name = self._subscription.channel.name
        bytes_left = self._hub.config.history.page_bytes_max
        now_ms = int(self._hub.unix_time() * 1000)
        tags = tuple((self._options.tags or {}).items())

        # If the client has resubscribed with other options, the new subscription sends the values.
        subscribed = not session.ended and session.subscriptions.get(name) is self._subscription
        if not subscribed or self._subscription.options is not self._options:
            self._values.clear()

        while self._values and bytes_left > 0:
            value = self._values.pop()
            event = self._table.event_of(value, now_ms, name) if value.number <= self._changes_at_start else None
            if event is None or not _may_receive(event, session) or (tags and not has_tags(event, tags)):
                continue
            if not self._options.skip_own or not is_from(event, session):
                bytes_left -= buffered_bytes(event)
                self._hub.replay(session, event)


class LastValueRequestHandler:
    """Handles ``last_values`` requests for the router."""

    def __init__(self, hub: Hub, read_slots: RecoveryLimiter, table: LastValueCache) -> None:
        self._hub = hub
        self._read_slots = read_slots
        self._table = table
        self._cached_names: list[str] = []
        self._cached_query = "", ""
        self._cache_expires_at = 0.0

    def handle(self, session: Session, message: Message) -> None:
        """Validate a request and send the page that it asks for. This waits if too many reads are in progress."""
        options = read(message, LastValuesOptions)
        name = message.name
        if not message.seq:
            raise errors.BadBody("a request for last values needs a seq")
        names.check_pattern(name)
        names.refuse_own(name)
        authorize(session, "subscribe", "channel", name)
        self._read_slots.acquire_for(session, self._make_responder(session, message, options), FIRST_BYTES)

    def _make_responder(self, session: Session, message: Message, options: LastValuesOptions) -> Callable[[], None]:
        def answer() -> None:
            self._read_slots.release()
            if session.ended:
                return

            limits = self._hub.config.history
            bytes_left = limits.page_bytes_max
            count_max = min(options.limit, limits.page_messages_max)
            now_ms = int(self._hub.unix_time() * 1000)
            after = options.after
            realm = session.realm.name
            channels = self._sorted_names(realm, message.name, after)

            sent = 0
            for name in islice(channels, bisect_right(channels, after), None):
                if sent >= count_max or bytes_left <= 0:
                    break
                after = name
                value = self._table.get(realm, name)
                event = None if value is None else self._table.event_of(value, now_ms)
                if event is None or not _may_receive(event, session):
                    continue

                sent += 1
                bytes_left -= buffered_bytes(event)
                event.kind = kinds.REPLY
                event.seq = message.seq
                event.flags |= kinds.MORE
                self._hub.replay(session, event)

            has_more = bool(channels) and after < channels[-1]
            if not has_more:
                self._cached_names = []
            session.send(write(kinds.REPLY, LastValuesEnd(after if has_more else ""), message.seq))

        return answer

    def _sorted_names(self, realm: str, pattern: str, after: str) -> list[str]:
        """Return the sorted names of the matching channels.

        The list is cached between pages, because sorting a million names takes a second.
        """
        now = self._hub.clock.seconds()
        if (
            not after
            or not self._cached_names
            or self._cached_query != (realm, pattern)
            or now >= self._cache_expires_at
        ):
            self._cached_names = sorted([entry.name for entry in self._table.find(realm, pattern)])
            self._cached_query = realm, pattern
            self._cache_expires_at = now + NAME_CACHE_S
        return self._cached_names


def _may_receive(event: Message, session: Session) -> bool:
    """Return whether ``session`` may receive the event, which can be restricted to certain receivers."""
    if is_excluded(session, event.name):
        return False
    audience = event.get(kinds.AUDIENCE)
    return audience is None or audience(session)
