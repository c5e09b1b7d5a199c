"""Delivers the publications that a persistent session missed while its node was down.

When a node fails, another node *adopts* its persistent sessions by restoring them from the cluster's store. Anything
published between the failure and the adoption is missing from such a session. This module reads that *gap* from the
history of each durable channel, starting after the last offset that the session received:

    adopted ─▶ subscribed again ─▶ for each channel: read after its position ─▶ add the live events ─▶ resumable

New publications (*live events*) keep arriving meanwhile. They are buffered until the history has been read up to them.
The session counts as migrating until all gaps are filled. Its client therefore has to wait, and then receives
everything in order.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from relay import errors
from relay.core.authorization import pattern_reaches
from relay.core.channels.continuity import continue_from, offset_in_new_epoch
from relay.core.channels.event_filters import is_from
from relay.core.channels.histories import event_of
from relay.core.channels.pattern_gaps import can_match
from relay.core.sessions.session import buffered_bytes
from relay.core.sessions.stored.positions import durable_rules, is_durable, is_subscribed_to
from relay.interfaces.records import HistoryQuery, HistoryResult
from relay.wire import kinds, names
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.channels.histories import HistoryManager
    from relay.core.sessions.session import Session
    from relay.core.sessions.stored.positions import ChannelPositions

READS_MAX: Final = 16
"""The number of channels that are read at once for one session."""
RETRY_S: Final = 0.25
GIVE_UP_S: Final = 30.0
"""How long a history may be unreadable before the session continues without the missing publications."""


class _Gap:
    """The progress of filling the gap in one channel.

    Attributes:
        offset: The last offset that the session has received. If None, reading starts at the time ``since_ms``.
        since_ms: A time that is later than that of every publication that the session has received.
        live: The live events that have not been added to the session.
        newest: The most recent live event, even if it was left out of ``live`` because the buffer was full.
    """

    __slots__ = ("channel", "epoch", "live", "newest", "offset", "since_ms")

    def __init__(self, channel: str, epoch: str = "", offset: int | None = None, since_ms: int = 0) -> None:
        self.channel = channel
        self.epoch = epoch
        self.offset = offset
        self.since_ms = since_ms
        self.live: deque[Message] = deque()
        self.newest: Message | None = None


_PageHandler = Callable[[_Gap, HistoryResult], None]


class GapFill:
    """Fills the gaps in one session's channels. Implements ``MigrationBuffer``.

    ``done`` is called when all gaps are filled. It is not called if there were no gaps.
    """

    def __init__(
        self, session: Session, positions: ChannelPositions, histories: HistoryManager, done: Callable[[], object]
    ) -> None:
        self._session = session
        self._hub = session.hub
        self._histories = histories
        self._done = done
        self._live_bytes = 0
        self._give_up_at_s = self._hub.clock.seconds() + GIVE_UP_S

        gaps = {
            channel: _Gap(channel, position.epoch, position.offset, position.at_ms + 1)
            for channel, position in positions
        }
        for name, since_ms in sorted(positions.start_times(), key=lambda name_and_time: name_and_time[1]):
            channels = histories.recent.find(session.realm.name, name, since_ms) if names.is_pattern(name) else [name]
            for channel in channels:
                if channel not in gaps and pattern_reaches(name, channel):
                    gaps[channel] = _Gap(channel, since_ms=since_ms)

        # The session may have lost subscriptions since it was stored, because its permissions have changed.
        self._gaps = {
            name: gap for name, gap in gaps.items() if is_durable(session, name) and is_subscribed_to(session, name)
        }
        self._unread = list(self._gaps.values())
        self._positions = positions

    def start(self) -> None:
        """Start reading. Call this in the reactor iteration in which the session's subscriptions were restored."""
        if self._positions.last_change_ms() < self._histories.recent.complete_since_ms:
            # The gap may include channels whose names this node does not know.
            for name, _ in self._positions.start_times():
                if names.is_pattern(name) and can_match(name, durable_rules(self._session)):
                    self._histories.pattern_gaps.announce([self._session], name)
        if self._gaps:
            self._session.migration = self
            for _ in range(READS_MAX):
                self._read_next_gap()

    # --- MigrationBuffer ------------------------------------------------------------------------------------------

    def intercept_send(self, message: Message) -> bool:
        """Handle a message sent only to this session. An event is buffered like any live event.

        Other messages are left to the session, which buffers them as usual.
        """
        return message.kind == kinds.EVENT and bool(self.intercept_delivery(message))

    def intercept_close(self, reason: int, text: str) -> bool:
        """Handle a request to close the session. Return False, which lets this node close the session as usual."""
        return False

    def intercept_delivery(self, message: Message) -> bool | None:
        """Buffer a live event if the gap in its channel has not been filled yet."""
        gap = self._gaps.get(message.name)
        if gap is None or not message.get(kinds.OFFSET) or message.get(kinds.GROUP) is not None:
            return None
        gap.newest = message
        if self._live_bytes < self._hub.config.history.session_live_bytes_max:  # otherwise it is read later
            self._live_bytes += buffered_bytes(message)
            gap.live.append(message)
        return True

    # --- reading --------------------------------------------------------------------------------------------------

    def _read_next_gap(self) -> None:
        if self._unread:
            self._hub.clock.callLater(0, self._read, self._unread.pop())

    def _read(self, gap: _Gap) -> None:
        limits = self._hub.config.history
        query = HistoryQuery(
            self._session.realm.name,
            gap.channel,
            after=gap.offset or 0,
            since_ms=gap.since_ms if gap.offset is None else 0,
            limit=limits.page_messages_max,
            bytes_max=limits.page_bytes_max,
        )
        self._request_page(gap, query, self._on_page)

    def _request_page(self, gap: _Gap, query: HistoryQuery, handle: _PageHandler) -> None:
        if self._session.ended:
            return

        try:
            policy = self._histories.policy_for(gap.channel)
            if policy is None:
                raise errors.Unsupported("the channel no longer has a history")
            store = self._histories.store_for(policy)
        except errors.RelayError as error:
            self._retry_or_give_up(gap, error)
        else:
            confirm_page = self._hub.stores.history(policy.options.kind).confirm_page
            queue_page = partial(self._queue_page, gap, handle)
            store.read(query, partial(confirm_page, (query.realm, query.channel), queue_page))

    def _queue_page(self, gap: _Gap, handle: _PageHandler, page: HistoryResult) -> None:
        """Handle a page after the live events that the store has reported before it."""
        size = sum(len(publication.frame) for publication in page.publications)
        self._hub.fan_out.run(partial(self._check_page, gap, handle, page), size)

    def _check_page(self, gap: _Gap, handle: _PageHandler, page: HistoryResult) -> None:
        if self._session.ended:
            return
        if page.error is None:
            handle(gap, page)
        else:
            self._retry_or_give_up(gap, page.error)

    def _change_epoch(self, gap: _Gap, newer: HistoryResult) -> None:
        """Continue in a new epoch. ``newer`` has the first publication since ``gap.since_ms``, if there is one."""
        assert gap.offset is not None
        gap.offset = offset_in_new_epoch((gap.epoch, gap.offset), newer)
        gap.epoch = newer.epoch
        if gap.newest is not None and gap.newest.get(kinds.EPOCH) != newer.epoch:
            gap.newest = None
        self._read(gap)

    def _on_page(self, gap: _Gap, page: HistoryResult) -> None:
        if gap.offset and page.epoch != gap.epoch:
            query = HistoryQuery(self._session.realm.name, gap.channel, since_ms=gap.since_ms, limit=1)
            self._request_page(gap, query, self._change_epoch)
            return

        gap.epoch = page.epoch
        imported_ms = self._positions.imported_ms
        is_trimmed = gap.offset is not None and gap.offset < page.last and page.first > gap.offset + 1
        # If the oldest publication that is left was imported, then so were those that have been trimmed.
        starts_with_import = bool(page.publications) and page.publications[0].at_ms < imported_ms
        if is_trimmed and not starts_with_import:
            self._report_loss(gap, errors.Gone("the history no longer has all that the session missed in a takeover"))

        now_ms = int(self._hub.unix_time() * 1000)
        for publication in page.publications:
            gap.since_ms = max(gap.since_ms, publication.at_ms + 1)
            if publication.at_ms >= imported_ms:
                self._buffer_event(event_of(publication, page.epoch, now_ms))
        # An empty page means that any remaining publications have expired.
        offset = page.publications[-1].offset if page.publications else max(page.last, gap.offset or 0)
        offset = self._add_consecutive_live_events(gap, offset)
        gap.offset = offset

        # The history can be ahead of the live events. If the gap were closed too early, live delivery would repeat
        # events from this page. It is safe to close once the live events have reached the same offset, or once a later
        # read finds nothing new, because a read waits for the live events.
        newest_live_offset = 0 if gap.newest is None else gap.newest.get(kinds.OFFSET)
        if newest_live_offset == offset or (not page.publications and newest_live_offset < offset):
            self._close_gap(gap)
        elif page.publications:
            self._hub.clock.callLater(0, self._read, gap)
        else:
            self._retry_or_give_up(gap, errors.Unavailable("the history is behind the live events"))

    def _add_consecutive_live_events(self, gap: _Gap, offset: int) -> int:
        """Add the live events that directly follow ``offset``, and return the offset that the session has reached."""
        while gap.live and gap.live[0].get(kinds.OFFSET) <= offset + 1:
            event = self._pop_live_event(gap)
            if event.get(kinds.OFFSET) == offset + 1 and gap.epoch in ("", event.get(kinds.EPOCH)):
                gap.epoch = event.get(kinds.EPOCH)
                gap.since_ms = int(self._hub.unix_time() * 1000) + 1
                offset += 1
                self._buffer_event(event)
        return offset

    def _retry_or_give_up(self, gap: _Gap, error: errors.RelayError) -> None:
        if error.temporary and self._hub.clock.seconds() < self._give_up_at_s:
            self._hub.wheel.call_later(RETRY_S, partial(self._read, gap))
            return

        self._report_loss(gap, errors.Gone(f"what the session missed in a takeover cannot be read: {error}"))
        while gap.live:
            event = self._pop_live_event(gap)
            if event.get(kinds.EPOCH) != gap.epoch or event.get(kinds.OFFSET) > (gap.offset or 0):
                gap.epoch = event.get(kinds.EPOCH)
                gap.offset = event.get(kinds.OFFSET)
                self._buffer_event(event)
        self._close_gap(gap)

    def _close_gap(self, gap: _Gap) -> None:
        while gap.live:
            self._pop_live_event(gap)
        del self._gaps[gap.channel]

        subscription = self._session.subscriptions.get(gap.channel)
        if subscription is not None and subscription.recovery is None and gap.offset:
            continue_from(self._session, subscription, (gap.epoch, gap.offset))

        self._read_next_gap()
        if not self._gaps:
            self._session.migration = None
            self._done()

    def _pop_live_event(self, gap: _Gap) -> Message:
        self._live_bytes -= buffered_bytes(gap.live[0])
        return gap.live.popleft()

    def _buffer_event(self, event: Message) -> None:
        """Add an event to the session's resume buffer.

        Unreliable events are skipped, as are the session's own publications if it asked for no echo.
        """
        session = self._session
        if event.flags & kinds.UNRELIABLE or (event.flags & kinds.NO_ECHO and is_from(event, session)):
            return
        try:
            session.buffer_for_resume(self._hub.adapt_filters(event, session))
        except errors.FilterError as error:  # possible only if the limits were lowered after it was stored
            session.report_drop(error, event.name)
        else:
            session.sent += 1

    def _report_loss(self, gap: _Gap, error: errors.RelayError) -> None:
        self._session.report_loss(error, gap.channel)
