"""Fetches missed events from channel histories, page by page and a few channels at a time.

Fetching the events that one channel has missed is called a *backfill*.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

import msgspec

from relay.client.protocol.deadlines import Deadlines
from relay.client.protocol.requests import Requests
from relay.errors import BadBody, RelayError, RemoteProtocolError
from relay.wire import handshake, kinds
from relay.wire.handshake import HistoryEnd, HistoryOptions
from relay.wire.message import Message

FILLS_MAX: Final = 4
"""The number of channels fetched concurrently. The server limits concurrent requests, so the rest wait here."""
PAGE: Final = 1000
TRIES_MAX: Final = 5
"""The number of attempts when the server returns a temporary error."""
RETRY_S: Final = 1.0


class SharedReplay(msgspec.Struct, frozen=True):
    """Says whom a channel's events are for, when a subscription by name asks for a replay while patterns match too.

    The server sends each event once per session, so the replay and the patterns' events arrive as one sequence.

    Attributes:
        name_after: The offset after which the subscription by name starts.
        patterns_after: The offset up to which the patterns have had the events.
        patterns_since: The Unix time in milliseconds at which the patterns start, if they have had no event.
    """

    epoch: str
    name_after: int
    patterns_after: int = 0
    patterns_since: int = 0

    def is_for(self, subscription: str, event: Message) -> bool:
        """Return whether an event is for the subscription with this name or pattern."""
        if event.get(kinds.EPOCH) != self.epoch:
            return True
        offset: int = event.get(kinds.OFFSET)
        if subscription == event.name:
            return offset > self.name_after
        accepted_at: int = event.get(kinds.ACCEPTED_AT, self.patterns_since)  # A live event has no time.
        return offset > self.patterns_after and accepted_at >= self.patterns_since


class BackfillCursor(msgspec.Struct, eq=False):
    """The client's position in one channel, and the state of its backfill.

    Attributes:
        filling: Whether a backfill is queued or running.
        away: Whether the client has started a new session and does not know yet if it missed any events.
        again: Whether new events were discarded because the buffer ``held`` was full. Another backfill fetches them.
        partial: Whether the subscription filters events.
        is_named: Whether a subscription by name has started at this position. Otherwise, only patterns have.
        lacks_last_value: Whether the next request of that subscription has to ask for the last value again.
        number: Identifies the current backfill, so that stale responses can be ignored.
        held: Newly published events, which are buffered until the missed events before them have been fetched.
        last_value: The channel's last value, while it waits for the missed events before it.
    """

    name: str
    epoch: str
    offset: int
    heard_at: float
    filling: bool = False
    away: bool = False
    again: bool = False
    partial: bool = False
    tries: int = 0
    number: int = 0
    held: list[Message] = []
    is_named: bool = False
    lacks_last_value: bool = False
    replay: SharedReplay | None = None
    last_value: Message | None = None

    def stop_filling(self) -> None:
        """Abandon the current backfill and discard the buffered events."""
        self.filling = self.again = False
        self.tries = 0
        self.number += 1
        self.held = []
        self.last_value = None

    def mark_away(self) -> None:
        """Abandon the backfill. The next subscribe request asks for its events, and for a waiting last value."""
        if self.last_value is not None:
            self.lacks_last_value = True
        self.stop_filling()
        self.away = True


class HistoryBackfill:
    """Schedules one client's history requests.

    Args:
        on_page: Called with each fetched page of missed events. It returns whether to fetch the next page.
        on_failure: Called if the history cannot be fetched.
    """

    def __init__(
        self,
        requests: Requests,
        deadlines: Deadlines,
        on_page: Callable[[BackfillCursor, dict[int, Message], HistoryEnd, float], bool],
        on_failure: Callable[[BackfillCursor, float], None],
    ) -> None:
        self._requests = requests
        self._deadlines = deadlines
        self._on_page = on_page
        self._on_failure = on_failure
        self._waiting: deque[tuple[BackfillCursor, int]] = deque()
        self._active_count = 0
        self._session_generation = 0

    def fresh(self) -> None:
        """Abandon all backfills because a new session has started."""
        self._session_generation += 1
        self._active_count = 0
        self._waiting.clear()

    def begin(self, cursor: BackfillCursor, now: float) -> None:
        """Queue a backfill of the events after the cursor's position."""
        cursor.filling = True
        self._waiting.append((cursor, cursor.number))
        self._start_waiting(now)

    def _start_waiting(self, now: float) -> None:
        while self._waiting and self._active_count < FILLS_MAX:
            cursor, number = self._waiting.popleft()
            if cursor.number == number and self._requests.closed is None:
                self._active_count += 1
                self._request_page(cursor, now)

    def _request_page(self, cursor: BackfillCursor, now: float) -> None:
        generation = self._session_generation
        number = cursor.number
        page: dict[int, Message] = {}

        def on_response(result: Message | RelayError, now: float) -> None:
            if generation != self._session_generation:
                return
            if cursor.number != number or not self._handle_response(cursor, page, result, now):
                self._active_count -= 1
                self._start_waiting(now)

        def collect_event(message: Message) -> None:
            page[message.get(kinds.OFFSET, 0)] = message

        options = HistoryOptions(cursor.offset, limit=PAGE, epoch=cursor.epoch)
        message = handshake.write(kinds.HISTORY, options, name=cursor.name)
        self._requests.ask(message, None, now, fate="drop", answer=on_response, more=collect_event, forced=True)

    def _handle_response(
        self, cursor: BackfillCursor, page: dict[int, Message], result: Message | RelayError, now: float
    ) -> bool:
        """Handle a history response, and return whether the next page was requested."""
        if isinstance(result, RelayError):
            cursor.tries += 1
            if result.temporary and cursor.tries < TRIES_MAX:
                number = cursor.number
                self._deadlines.add(now + RETRY_S * cursor.tries, lambda now: self._retry(cursor, number, now))
            else:
                self._on_failure(cursor, now)
            return False

        try:
            end = handshake.read(result, HistoryEnd)
        except BadBody as error:
            raise RemoteProtocolError(str(error)) from None
        if self._on_page(cursor, page, end, now):
            self._request_page(cursor, now)
            return True
        return False

    def _retry(self, cursor: BackfillCursor, number: int, now: float) -> None:
        if cursor.number == number:
            self.begin(cursor, now)
