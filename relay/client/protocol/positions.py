"""Tracks the client's position in channels with history, and recovers missed events.

Each event in such a channel has a sequence number, its *offset*. The client's *position* is the offset of the last
event that it received in order. This table shows what the client does in each situation:

    offset == position + 1        deliver the event and advance
    offset <= position            drop it as a duplicate
    offset > position + 1         buffer it and fetch the gap with ``history``
    new session                   subscribe again with ``since``; for a wildcard pattern, use ``history`` instead
    frames dropped, or no events  check for newer events with ``history`` (if idle, every ``position_check_s``)

Fetched events are delivered once, in order, before the buffered ones. A gap cannot be filled if the history was trimmed
or lost, or access is denied. In that case none of the missed events are delivered. A ``Recovered`` effect reports this,
and the channel continues from the newest event. It is also reported for each pattern, which cannot recover the channels
that it has not seen, and for each subscription without a history, whenever these are restored.

A subscription with a tag filter or a rate limit skips events on purpose. Its position is tracked, but a jump in the
offsets is not treated as a gap, and neither is silence. Unless it has a rate limit, it still fetches its missed events
after dropped frames and in a new session.
"""

from __future__ import annotations

from collections import deque
from typing import Final

import msgspec

from relay.client.options import ClientOptions
from relay.client.protocol.backfill import BackfillCursor, HistoryBackfill, SharedReplay
from relay.client.protocol.deadlines import Deadlines
from relay.client.protocol.effects import Deliver, Effect, Recovered
from relay.client.protocol.requests import Requests
from relay.client.protocol.subscriptions import InterestRegistry
from relay.errors import BadBody, RemoteProtocolError
from relay.util.cycles import weak_proxy
from relay.wire import handshake, kinds
from relay.wire.handshake import HistoryEnd, Position, Subscribed, SubscribeOptions
from relay.wire.message import Message
from relay.wire.names import is_pattern, matches

SESSIONS_MAX: Final = 16
"""How many of this client's past session IDs are kept, so that it can filter out its own events."""


def is_part(options: SubscribeOptions) -> bool:
    """Return whether a subscription with these options receives only some of the events."""
    return bool(options.tags or options.max_rate or options.skip_own)


def _asks_for_replay(options: SubscribeOptions) -> bool:
    return options.since is not None or bool(options.last or options.since_time)


def _receives_all_events(subscriptions: InterestRegistry[SubscribeOptions], name: str) -> bool:
    """Return whether any subscription receives every event of the channel."""
    return bool(subscriptions.chosen(name, lambda options: not is_part(options)))


def _has_unthrottled_listener(subscriptions: InterestRegistry[SubscribeOptions], name: str) -> bool:
    """Return whether any subscription receives the channel's events without a rate limit."""
    return bool(subscriptions.chosen(name, lambda options: not options.max_rate))


def _asks_for_last_value(subscriptions: InterestRegistry[SubscribeOptions], name: str) -> bool:
    """Return whether any subscription has asked for the channel's last value."""
    return bool(subscriptions.chosen(name, lambda options: options.retained))


class Positions:
    """Delivers one client's events in order, and tracks its position in each channel.

    It implements ``InterestObserver`` so that it can follow and adjust the client's subscribe requests.
    """

    def __init__(
        self,
        requests: Requests,
        subscriptions: InterestRegistry[SubscribeOptions],
        deadlines: Deadlines,
        options: ClientOptions,
        effects: list[Effect],
    ) -> None:
        self._requests = requests
        self._subscriptions = subscriptions
        self._deadlines = deadlines
        self._options = options
        self._effects = effects
        self._cursors: dict[str, BackfillCursor] = {}
        owner = weak_proxy(self)  # This avoids a reference cycle.
        self._backfill = HistoryBackfill(
            requests,
            deadlines,
            lambda *page: owner.handle_page(*page),
            lambda cursor, now: owner.skip_gap(cursor, cursor.epoch, cursor.offset, now),
        )
        self._own_session_ids: deque[str] = deque(maxlen=SESSIONS_MAX)
        self._is_check_scheduled = False

    def position(self, name: str) -> Position | None:
        """Return the position up to which the channel's events have been received."""
        cursor = self._cursors.get(name)
        return None if cursor is None else Position(cursor.offset, cursor.epoch)

    # --- events ---------------------------------------------------------------------------------------------------

    def event(self, message: Message, now: float) -> None:
        """Deliver, buffer or drop an incoming event."""
        if message.fields is not None and kinds.GROUP in message.fields:
            # A shared subscription receives only some of the channel's events, so it has no position.
            self._effects.append(Deliver(tuple(self._subscriptions.listeners(message.fields[kinds.GROUP])), message))
            return

        # Fast path: a channel without history.
        if message.fields is None or kinds.OFFSET not in message.fields:
            self._deliver(message, now)
            return

        cursor = self._cursors.get(message.name)
        if message.flags & kinds.RETAINED:
            if cursor is not None and self._overtakes_backfill(cursor, message):
                cursor.last_value = message
            else:
                self._deliver(message)
        elif cursor is None:
            if self._subscriptions.listeners(message.name):
                cursor = self._add_cursor(message.name, message.get(kinds.EPOCH, ""), message.get(kinds.OFFSET), now)
                # A subscription by name has had its replay, even if its position has been evicted since.
                cursor.is_named = self._subscriptions.is_confirmed(message.name)
            self._deliver(message, now)
        else:
            cursor.heard_at = now
            self._handle_event(cursor, message, now)

    def published(self, sent: Message | None, reply: Message) -> None:
        """Advance the position past an event that this client published with ``no_echo``.

        The server does not send that event back, so its offset would otherwise look like a gap.
        """
        if sent is None or sent.kind != kinds.PUBLISH or not sent.flags & kinds.NO_ECHO or reply.get(kinds.REPEATED):
            return
        cursor = self._cursors.get(sent.name)
        position = reply.get(kinds.EPOCH), reply.get(kinds.OFFSET)
        if cursor is not None and not cursor.filling and position == (cursor.epoch, cursor.offset + 1):
            cursor.offset += 1

    def left_out(self, now: float) -> None:
        """Check every channel for missed events, because the server has dropped frames."""
        for cursor in self._cursors.values():
            self._fetch_after_loss(cursor, now)

    def fresh(self, session: str, now: float) -> None:
        """Handle a new session: stop fetching missed events, and mark every channel as possibly having a gap."""
        self._own_session_ids.append(session)
        self._backfill.fresh()
        for cursor in list(self._cursors.values()):
            cursor.mark_away()
            if not self._subscriptions.listeners(cursor.name):
                del self._cursors[cursor.name]

    def interrupt(self, name: str) -> None:
        """Make the next subscribe request for a channel recover the events that are missed from now on."""
        cursor = self._cursors.get(name)
        if cursor is not None:
            cursor.mark_away()

    def _add_cursor(self, name: str, epoch: str, offset: int, now: float) -> BackfillCursor:
        if len(self._cursors) >= self._options.positions_max:
            oldest = next(iter(self._cursors.values()))
            self._remove_cursor(oldest)
        cursor = self._cursors[name] = BackfillCursor(name, epoch, offset, now)
        if not self._is_check_scheduled and self._options.position_check_s > 0:
            self._is_check_scheduled = True
            self._deadlines.add(now + self._options.position_check_s, self._check_idle_channels)
        return cursor

    def _remove_cursor(self, cursor: BackfillCursor) -> None:
        self._release_last_value(cursor)
        for message in cursor.held:
            self._deliver(message)
        self._cursors.pop(cursor.name, None)
        cursor.stop_filling()

    def _handle_event(self, cursor: BackfillCursor, message: Message, now: float) -> None:
        offset = message.get(kinds.OFFSET)
        epoch = message.get(kinds.EPOCH, "")
        if cursor.filling:
            if len(cursor.held) >= self._options.events_max:
                cursor.held.clear()
                cursor.again = True  # The discarded events will be fetched later.
            cursor.held.append(message)
        elif epoch != cursor.epoch and not _was_empty(cursor):
            self._report_recovery(cursor, recovered=False)  # The epoch changed, so the old history is lost.
            cursor.epoch = epoch
            cursor.offset = offset
            self._deliver(message, now)
        elif offset == cursor.offset + 1 or (
            offset > cursor.offset and not _receives_all_events(self._subscriptions, cursor.name)
        ):
            # A channel gets its real epoch with its first publication.
            cursor.epoch = epoch
            cursor.offset = offset
            self._deliver(message, now)
        elif offset > cursor.offset:
            cursor.held = [message]
            self._backfill.begin(cursor, now)

    def _overtakes_backfill(self, cursor: BackfillCursor, last_value: Message) -> bool:
        """Return whether a requested last value is newer than events that are still being fetched."""
        is_ahead = last_value.get(kinds.EPOCH) == cursor.epoch and last_value.get(kinds.OFFSET) > cursor.offset
        return cursor.filling and is_ahead and _asks_for_last_value(self._subscriptions, cursor.name)

    def _release_last_value(self, cursor: BackfillCursor) -> None:
        """Deliver the last value that has waited for the backfill, unless those who asked for it have left."""
        last_value = cursor.last_value
        cursor.last_value = None
        if last_value is not None and _asks_for_last_value(self._subscriptions, cursor.name):
            self._deliver(last_value)

    def _report_recovery(self, cursor: BackfillCursor, recovered: bool) -> None:
        cursor.away = False
        self._effects.append(Recovered(cursor.name, recovered))

    # --- InterestObserver -------------------------------------------------------------------------------------------

    def asking(self, name: str, options: SubscribeOptions, first: bool) -> SubscribeOptions:
        """Return the options to send in a subscribe request.

        The replay that the application asked for is requested only once. In a new session, the request asks for the
        events after the client's current position instead.
        """
        cursor = self._cursors.get(name)
        if not first:
            return msgspec.structs.replace(options, since=None, last=0, since_time=0, retained=False)
        if cursor is None or (not cursor.is_named and (_asks_for_replay(options) or not cursor.away)):
            return options

        # A new subscription without a replay of its own takes over the recovery of the patterns.
        if not cursor.is_named:
            cursor.is_named = True
            cursor.lacks_last_value = True  # This holds until the reply, since the request may be lost with a session.
        retained = options.retained and cursor.lacks_last_value
        since = Position(cursor.offset, cursor.epoch)
        return msgspec.structs.replace(options, since=since, last=0, since_time=0, retained=retained)

    def confirmed(
        self, name: str, sent: SubscribeOptions, reply: Message, now: float, is_restored: bool = False
    ) -> None:
        """Update the position from the server's response to a subscribe request."""
        try:
            subscribed = handshake.read(reply, Subscribed)
        except BadBody as error:
            raise RemoteProtocolError(str(error)) from None

        cursor = self._cursors.get(name)
        if subscribed.offset is None:
            if cursor is not None and cursor.away:
                self._report_recovery(cursor, recovered=False)
                self._remove_cursor(cursor)
            elif is_restored and not name.startswith("$user."):  # Presence reports its differences by itself.
                self._effects.append(Recovered(name, recovered=False))
            self._recover_pattern(name, now)
            return

        is_same_history = cursor is not None and (cursor.epoch == subscribed.epoch or _was_empty(cursor))
        if cursor is None:
            cursor = self._add_cursor(name, subscribed.epoch, subscribed.offset, now)
            if subscribed.patterns_since:
                cursor.replay = SharedReplay(cursor.epoch, cursor.offset, patterns_since=subscribed.patterns_since)
        elif _asks_for_replay(sent) and is_same_history and not cursor.is_named:
            self._share_replay(cursor, Position(subscribed.offset, subscribed.epoch), now)
        elif _asks_for_replay(sent):
            # A waiting last value may be discarded only if a replay follows, which contains the same event.
            if not subscribed.recovered:
                self._release_last_value(cursor)
            cursor.stop_filling()
            if cursor.away:
                self._report_recovery(cursor, bool(subscribed.recovered) and cursor.is_named)
            # Since the request was sent, the first of the missed events may have arrived through a pattern.
            received = cursor.offset if is_same_history and subscribed.recovered else 0
            cursor.epoch = subscribed.epoch
            cursor.offset = max(received, subscribed.offset)
            cursor.heard_at = now
        elif cursor.partial and not cursor.filling and is_same_history:
            cursor.epoch = subscribed.epoch
            cursor.offset = max(cursor.offset, subscribed.offset)  # Earlier events were filtered out deliberately.
        elif cursor.epoch == subscribed.epoch and cursor.offset < subscribed.offset:
            self._fetch_missed_events(cursor, now)  # Subscribing again has cut a replay short.
        cursor.partial = is_part(sent)
        cursor.is_named = True
        cursor.lacks_last_value = False

    def _share_replay(self, cursor: BackfillCursor, start: Position, now: float) -> None:
        """Start a new subscription's replay, without making the patterns repeat or skip events."""
        earlier = cursor.replay
        if earlier is None or earlier.epoch != start.epoch:
            earlier = SharedReplay(start.epoch, start.offset)
        patterns_after = max(cursor.offset, earlier.patterns_after)  # An earlier replay may have been cut short.
        cursor.replay = SharedReplay(start.epoch, start.offset, patterns_after, earlier.patterns_since)

        last_value = cursor.last_value
        cursor.stop_filling()
        cursor.epoch = start.epoch
        cursor.offset = min(patterns_after, start.offset)
        cursor.heard_at = now
        if cursor.away or patterns_after < start.offset:
            self._fetch_after_loss(cursor, now)
        # The last value waits for the new backfill. If there is none, the replay contains the same event.
        if cursor.filling:
            cursor.last_value = last_value

    def released(self, pattern: str) -> None:
        """Stop tracking the channels that match ``pattern`` and have no listeners left."""
        if pattern in self._cursors:
            self._cursors[pattern].is_named = False
        # A client can have thousands of cursors, so only a wildcard is worth a search.
        names = [name for name in self._cursors if matches(pattern, name)] if is_pattern(pattern) else [pattern]
        for name in names:
            if name in self._cursors and not self._subscriptions.listeners(name):
                self._remove_cursor(self._cursors[name])

    def _recover_pattern(self, pattern: str, now: float) -> None:
        """Fetch the missed events of the channels that match a restored pattern, or report a gap if it is throttled."""
        for cursor in self._cursors.values():
            if cursor.away and cursor.name not in self._subscriptions and matches(pattern, cursor.name):
                if _has_unthrottled_listener(self._subscriptions, cursor.name):
                    self._fetch_after_loss(cursor, now)
                else:
                    self._report_recovery(cursor, recovered=False)

    # --- backfill ---------------------------------------------------------------------------------------------------

    def _check_idle_channels(self, now: float) -> None:
        """Check idle channels for missed events, and schedule the next check."""
        period_s = self._options.position_check_s
        self._is_check_scheduled = bool(self._cursors) and self._requests.closed is None
        if self._is_check_scheduled:
            self._deadlines.add(now + period_s, self._check_idle_channels)
            for cursor in self._cursors.values():
                if now - cursor.heard_at >= period_s and not self._subscriptions.awaits_token(cursor.name):
                    cursor.heard_at = now
                    self._fetch_missed_events(cursor, now)

    def _fetch_missed_events(self, cursor: BackfillCursor, now: float) -> None:
        if not cursor.filling and _receives_all_events(self._subscriptions, cursor.name):
            self._backfill.begin(cursor, now)

    def _fetch_after_loss(self, cursor: BackfillCursor, now: float) -> None:
        """Fetch missed events even for a filtered subscription. ``_deliver`` applies filters, but no rate limit."""
        if not cursor.filling and _has_unthrottled_listener(self._subscriptions, cursor.name):
            self._backfill.begin(cursor, now)

    def handle_page(self, cursor: BackfillCursor, page: dict[int, Message], end: HistoryEnd, now: float) -> bool:
        """Deliver a page of history, and return whether to fetch the next one."""
        missed = [page[offset] for offset in sorted(page) if offset > cursor.offset]
        # A previously empty channel got its real epoch with its first publication.
        is_first_epoch = _was_empty(cursor) and bool(missed) and missed[0].get(kinds.OFFSET) == 1
        is_trimmed = end.last > cursor.offset and end.first > cursor.offset + 1
        has_epoch_changed = end.epoch != cursor.epoch and not is_first_epoch
        if has_epoch_changed or is_trimmed or end.last < cursor.offset:
            self.skip_gap(cursor, end.epoch, end.last, now)
            return False

        cursor.epoch = end.epoch
        for message in missed:
            if cursor.last_value is not None and message.get(kinds.OFFSET) > cursor.last_value.get(kinds.OFFSET):
                self._release_last_value(cursor)
            message.kind = kinds.EVENT
            message.seq = 0
            message.flags &= ~kinds.MORE
            self._deliver(message, is_fetched=True)

        cursor.offset = end.next or end.last
        if end.next:
            return True
        if cursor.away:
            self._report_recovery(cursor, recovered=True)
        self._finish_backfill(cursor, now)
        return False

    def skip_gap(self, cursor: BackfillCursor, epoch: str, offset: int, now: float) -> None:
        """Report an unrecoverable gap and continue after it."""
        self._report_recovery(cursor, recovered=False)
        if cursor.held and not _receives_all_events(self._subscriptions, cursor.name):
            offset = 0  # A filtered subscription may have missed nothing, so it continues with its buffered events.
        replay = cursor.replay
        if replay is not None and replay.epoch == epoch and cursor.offset < replay.name_after:
            offset = replay.name_after  # Only the patterns have a gap, and the replay is on its way.
        offset_by_epoch = {cursor.epoch: cursor.offset}
        offset_by_epoch[epoch] = max(offset, offset_by_epoch.get(epoch, 0))
        cursor.epoch = epoch
        cursor.offset = offset_by_epoch[epoch]

        if cursor.held:
            first_buffered = cursor.held[0]
            cursor.epoch = first_buffered.get(kinds.EPOCH, "")
            cursor.offset = max(offset_by_epoch.get(cursor.epoch, 0), first_buffered.get(kinds.OFFSET) - 1)
        self._finish_backfill(cursor, now)

    def _finish_backfill(self, cursor: BackfillCursor, now: float) -> None:
        """Stop fetching a channel's missed events, and process the events that were buffered meanwhile."""
        self._release_last_value(cursor)
        buffered = cursor.held
        needs_refetch = cursor.again
        cursor.stop_filling()
        for message in buffered:
            self._handle_event(cursor, message, now)
        if needs_refetch:
            self._fetch_after_loss(cursor, now)

    def _deliver(self, message: Message, now: float | None = None, is_fetched: bool = False) -> None:
        """Pass an event to its listeners. ``now`` is given for a new event, to which their rates apply."""
        if message.flags & kinds.NO_ECHO and self._is_own(message):
            return

        entries = self._subscriptions.receivers(message)
        is_claimed = bool(entries)
        cursor = self._cursors.get(message.name)
        if message.flags & kinds.RETAINED:
            askers = [entry for entry in entries if any(each.options.retained for each in entry.wanted.values())]
            # If nobody has asked, the server has sent the value of its own accord, as it does for ``$SYS``.
            if askers or self._subscriptions.is_leaving(message.name):
                entries = askers
        elif cursor is not None and cursor.replay is not None:
            entries = [entry for entry in entries if cursor.replay.is_for(entry.name, message)]
        if is_claimed and not entries:
            return

        # Listeners share one subscription on the server, so their individual filters are applied here.
        listeners = []
        is_throttled = False
        for entry in entries:
            for interest in entry.wanted.values():
                options = interest.options
                if options.tags and not options.tags.items() <= message.get(kinds.TAGS, {}).items():
                    continue
                if options.skip_own and self._is_own(message):
                    continue
                if options.max_rate and now is not None and not message.flags & kinds.RETAINED:
                    is_shared = len(entries) > 1
                    if not self._subscriptions.is_within_rate(entry, interest, message, is_shared, now):
                        is_throttled = True
                        continue
                listeners.append(interest.listener)
        # An event that the client has fetched or throttled itself must not be reported as unclaimed.
        if listeners or not (is_fetched or is_throttled):
            self._effects.append(Deliver(tuple(listeners), message))

    def _is_own(self, message: Message) -> bool:
        """Return whether this client published ``message``, possibly in an earlier session."""
        return message.get(kinds.FROM_SESSION) in self._own_session_ids


def _was_empty(cursor: BackfillCursor) -> bool:
    """Return whether the channel had no publications yet when the position in ``cursor`` was recorded.

    Such a channel has a provisional history ID (epoch), which is replaced at its first publication.
    """
    return cursor.offset == 0 and cursor.epoch.startswith("-")
