"""Tracks the client's position in channels with history, and recovers missed events.

    offset == position + 1        deliver the event and advance
    offset <= position            drop it as a duplicate
    offset > position + 1         buffer it and fetch the gap with ``history``
    new session                   exact subscriptions pass ``since``; channels matched by a pattern use ``history``
    dropped frames, or long idle  check for newer events with ``history``

Fetched events are delivered once, in order, before the buffered ones. If the gap cannot be filled (the history was
trimmed, lost or denied), none of it is delivered: a ``Recovered`` effect reports this, and the channel continues from
the newest event. Subscriptions with tags or a rate limit skip events by design, so only their last position is tracked.
"""

from __future__ import annotations

from collections import deque
from typing import Final

import msgspec

from relay.client.options import ClientOptions
from relay.client.protocol.backfill import BackfillCursor, HistoryBackfill
from relay.client.protocol.deadlines import Deadlines
from relay.client.protocol.effects import Deliver, Effect, Recovered
from relay.client.protocol.requests import Requests
from relay.client.protocol.subscriptions import InterestRegistry
from relay.errors import BadBody, RemoteProtocolError
from relay.wire import handshake, kinds
from relay.wire.handshake import HistoryEnd, Position, Subscribed, SubscribeOptions
from relay.wire.message import Message
from relay.wire.names import matches

SESSIONS_MAX: Final = 16
"""The number of this client's past session IDs that are kept for filtering out its own events."""


def is_part(options: SubscribeOptions) -> bool:
    """Return whether a subscription with these options receives only some of the events."""
    return bool(options.tags or options.max_rate or options.skip_own)


def _is_whole(subscriptions: InterestRegistry[SubscribeOptions], name: str) -> bool:
    """Return whether any subscription receives every event of the channel."""
    return bool(subscriptions.chosen(name, lambda options: not is_part(options)))


class Positions:
    """Delivers one client's events in order and tracks its positions. It is the subscriptions' ``InterestObserver``."""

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
        self._tracks: dict[str, BackfillCursor] = {}
        self._fills = HistoryBackfill(
            requests, deadlines, self._page, lambda track, now: self._lost(track, track.epoch, track.offset, now)
        )
        self._sessions: deque[str] = deque(maxlen=SESSIONS_MAX)
        self._checking = False

    def position(self, name: str) -> Position | None:
        """Return the position up to which the channel's events have been received."""
        track = self._tracks.get(name)
        return None if track is None else Position(track.offset, track.epoch)

    # --- events ---------------------------------------------------------------------------------------------------

    def event(self, message: Message, now: float) -> None:
        """Deliver, buffer or drop an incoming event."""
        if message.fields is not None and kinds.GROUP in message.fields:
            # A shared subscription receives only some of the channel's events, so it has no position.
            self._effects.append(Deliver(tuple(self._subscriptions.listeners(message.fields[kinds.GROUP])), message))
            return
        # Fast path: a channel without history.
        if message.fields is None or kinds.OFFSET not in message.fields or message.flags & kinds.RETAINED:
            self._deliver(message)
            return
        track = self._tracks.get(message.name)
        if track is None:
            if self._subscriptions.listeners(message.name):
                self._track(message.name, message.get(kinds.EPOCH, ""), message.get(kinds.OFFSET), now)
            self._deliver(message)
        else:
            track.heard_at = now
            self._take(track, message, now)

    def published(self, sent: Message | None, reply: Message) -> None:
        """Advance past this client's own ``no_echo`` publication, so that its absence is not mistaken for a gap."""
        if sent is None or sent.kind != kinds.PUBLISH or not sent.flags & kinds.NO_ECHO or reply.get(kinds.REPEATED):
            return
        track = self._tracks.get(sent.name)
        place = reply.get(kinds.EPOCH), reply.get(kinds.OFFSET)
        if track is not None and not track.filling and place == (track.epoch, track.offset + 1):
            track.offset += 1

    def left_out(self, now: float) -> None:
        """Check every channel for missed events, because the server has dropped frames."""
        for track in self._tracks.values():
            self._check(track, now)

    def fresh(self, session: str, now: float) -> None:
        """Abandon all backfills and mark every channel as possibly having a gap, because a new session has started."""
        self._sessions.append(session)
        self._fills.fresh()
        for track in list(self._tracks.values()):
            track.stop_filling()
            track.away = True
            if not self._subscriptions.listeners(track.name):
                del self._tracks[track.name]

    def _track(self, name: str, epoch: str, offset: int, now: float) -> BackfillCursor:
        if len(self._tracks) >= self._options.positions_max:
            self._drop(self._tracks[next(iter(self._tracks))])
        track = self._tracks[name] = BackfillCursor(name, epoch, offset, now)
        if not self._checking and self._options.position_check_s > 0:
            self._checking = True
            self._deadlines.add(now + self._options.position_check_s, self._check_quiet)
        return track

    def _drop(self, track: BackfillCursor) -> None:
        self._tracks.pop(track.name, None)
        for message in track.held:
            self._deliver(message)
        track.stop_filling()

    def _take(self, track: BackfillCursor, message: Message, now: float) -> None:
        offset = message.get(kinds.OFFSET)
        epoch = message.get(kinds.EPOCH, "")
        if track.filling:
            if len(track.held) >= self._options.events_max:
                track.held.clear()
                track.again = True  # The discarded events will be fetched later.
            track.held.append(message)
        elif epoch != track.epoch and (track.offset or not track.epoch.startswith("-")):
            self._tell(track, False)  # The epoch changed, so the old history is lost.
            track.epoch, track.offset = epoch, offset
            self._deliver(message)
        elif offset == track.offset + 1 or (offset > track.offset and not _is_whole(self._subscriptions, track.name)):
            # A channel gets its real epoch with its first publication.
            track.epoch, track.offset = epoch, offset
            self._deliver(message)
        elif offset > track.offset:
            track.held = [message]
            self._fills.begin(track, now)

    def _tell(self, track: BackfillCursor, recovered: bool) -> None:
        track.away = False
        self._effects.append(Recovered(track.name, recovered))

    # --- InterestObserver -------------------------------------------------------------------------------------------

    def asking(self, name: str, options: SubscribeOptions, first: bool) -> SubscribeOptions:
        """Return the options to send. The original replay is requested only once; a new session uses the position."""
        track = self._tracks.get(name)
        if first and (track is None or not track.away):
            return options
        since = Position(track.offset, track.epoch) if track is not None and first else None
        return msgspec.structs.replace(options, since=since, last=0, since_time=0, retained=False)

    def confirmed(self, name: str, sent: SubscribeOptions, reply: Message, now: float) -> None:
        """Update the position from the server's response to a subscribe request."""
        try:
            said = handshake.read(reply, Subscribed)
        except BadBody as error:
            raise RemoteProtocolError(str(error)) from None
        track = self._tracks.get(name)
        if said.offset is None:
            if track is not None and track.away:
                self._tell(track, False)
                self._drop(track)
            self._seen_through(name, now)
            return
        if track is None:
            track = self._track(name, said.epoch, said.offset, now)
        elif sent.since is not None or sent.last or sent.since_time:
            track.stop_filling()
            if track.away:
                self._tell(track, bool(said.recovered))
            track.epoch, track.offset, track.heard_at = said.epoch, said.offset, now
        elif track.partial and track.epoch == said.epoch and not track.filling:
            track.offset = max(track.offset, said.offset)  # Earlier events were filtered out deliberately.
        track.partial = is_part(sent)

    def released(self, pattern: str) -> None:
        """Stop tracking the channels that match ``pattern`` and have no listeners left."""
        for track in [each for each in self._tracks.values() if matches(pattern, each.name)]:
            if not self._subscriptions.listeners(track.name):
                self._drop(track)

    def _seen_through(self, pattern: str, now: float) -> None:
        """Fetch the missed events of the channels that match a restored pattern subscription."""
        for track in self._tracks.values():
            if track.away and track.name not in self._subscriptions and matches(pattern, track.name):
                self._check(track, now)

    # --- backfill ---------------------------------------------------------------------------------------------------

    def _check_quiet(self, now: float) -> None:
        """Check idle channels for missed events, and schedule the next check."""
        period_s = self._options.position_check_s
        self._checking = bool(self._tracks) and self._requests.closed is None
        if self._checking:
            self._deadlines.add(now + period_s, self._check_quiet)
            for track in self._tracks.values():
                if now - track.heard_at >= period_s:
                    track.heard_at = now
                    self._check(track, now)

    def _check(self, track: BackfillCursor, now: float) -> None:
        if not track.filling and _is_whole(self._subscriptions, track.name):
            self._fills.begin(track, now)

    def _page(self, track: BackfillCursor, page: dict[int, Message], end: HistoryEnd, now: float) -> bool:
        """Deliver a page of history, and return whether to fetch the next one."""
        found = [page[offset] for offset in sorted(page) if offset > track.offset]
        # A previously empty channel got its real epoch with its first publication.
        begun = track.offset == 0 and track.epoch.startswith("-") and bool(found) and found[0].get(kinds.OFFSET) == 1
        trimmed = end.last > track.offset and end.first > track.offset + 1
        if (end.epoch != track.epoch and not begun) or trimmed or end.last < track.offset:
            self._lost(track, end.epoch, end.last, now)
            return False
        track.epoch = end.epoch
        for message in found:
            message.kind, message.seq = kinds.EVENT, 0
            message.flags &= ~kinds.MORE
            self._deliver(message)
        track.offset = end.next or end.last
        if end.next:
            return True
        if track.away:
            self._tell(track, True)
        self._resume(track, now)
        return False

    def _lost(self, track: BackfillCursor, epoch: str, offset: int, now: float) -> None:
        """Report an unrecoverable gap and continue after it."""
        self._tell(track, False)
        known = {track.epoch: track.offset}
        known[epoch] = max(offset, known.get(epoch, 0))
        track.epoch, track.offset = epoch, known[epoch]
        if track.held:
            track.epoch = track.held[0].get(kinds.EPOCH, "")
            track.offset = max(known.get(track.epoch, 0), track.held[0].get(kinds.OFFSET) - 1)
        self._resume(track, now)

    def _resume(self, track: BackfillCursor, now: float) -> None:
        """Finish a backfill and process the buffered events."""
        held, again = track.held, track.again
        track.stop_filling()
        for message in held:
            self._take(track, message, now)
        if again:
            self._check(track, now)

    def _deliver(self, message: Message) -> None:
        if message.flags & kinds.NO_ECHO and message.get(kinds.FROM_SESSION) in self._sessions:
            return  # This client published it with no_echo, possibly in an earlier session.
        tags = message.get(kinds.TAGS, {})
        own = message.get(kinds.FROM_SESSION) in self._sessions
        # Listeners share one subscription on the server, so their individual filters are applied here.
        listeners = self._subscriptions.chosen(
            message.name,
            lambda options: (not options.tags or options.tags.items() <= tags.items())
            and not (own and options.skip_own),
        )
        self._effects.append(Deliver(tuple(listeners), message))
