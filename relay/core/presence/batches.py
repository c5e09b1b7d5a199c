"""Sends the joins and leaves of large channels in batches.

If each of N joins went to N watchers at once, a room would cost N² writes to fill. A large channel's events are instead
appended to a backlog, and each watcher periodically gets what it has not seen, in one write. The frames are the usual
ones, in the usual order, so clients need not know about batches.

A watcher must ``catch_up`` before anything that depends on the events so far, such as a member list.

A member's ``joined`` must also precede its publications. While a join is waiting, the backlog is the channel's
``join_backlog`` and counts towards ``Realm.selective_count``, which every delivery path already tests.

Watchers of patterns do not wait. A member's direct messages can overtake its ``joined``.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from relay.core.sessions.message_batch import MESSAGES_MAX, FrameCache, MessageBatch
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.realm import Channel, Realm
    from relay.core.sessions.session import Session
    from relay.wire.message import Message

WATCHERS_MIN: Final = 50
"""A channel with fewer watchers in this process gets its events immediately."""
DELAY_S_MIN: Final = 0.1
DELAY_S_MAX: Final = 3.0
WRITES_PER_S: Final = 5000
"""The delay grows with the number of waiting watchers, so that all channels together cause about this many writes."""
REST_FACTOR: Final = 4
"""The delay is also at least this multiple of the last round's duration, so a busy node sends fewer, larger batches."""
BACKLOG_EVENTS_MAX: Final = 10_000
"""Beyond this backlog, each new event makes one watcher catch up, which slows down whatever causes the events."""


class PresenceBacklog:
    """The events of one channel that some watcher has not been sent. They are numbered consecutively.

    Attributes:
        positions: The number of each watcher's next event, in ascending order.
        migrating: The watchers that need each event at once, because a migration must know which node it came from.
        joins: The number of each waiting ``joined`` event, by the member's session ID.
    """

    def __init__(self, realm: Realm, channel: Channel) -> None:
        watchers = channel.presence_watchers
        assert watchers is not None
        self._realm = realm
        self._channel = channel
        self.joins: dict[str, int] = {}
        self.events: list[Message] = []
        self.positions = OrderedDict.fromkeys(watchers, 0)
        self.migrating = {session: None for session in watchers if session.migration is not None}
        self._first = 0
        self._batches: dict[int, tuple[range, MessageBatch]] = {}
        """The latest batch of each block of ``MESSAGES_MAX`` events, with the numbers of its events."""
        self._frames = FrameCache()

    @property
    def end(self) -> int:
        """The number of the next event."""
        return self._first + len(self.events)

    def append(self, event: Message) -> None:
        """Add an event for the watchers."""
        if event.kind == kinds.JOINED:
            self.joins[_sender_session(event)] = self.end
            if self._channel.join_backlog is None:
                self._channel.join_backlog = self
                self._realm.selective_count += 1
        self.events.append(event)

    def announce_sender(self, publication: Message) -> None:
        """Make all watchers catch up, if the ``joined`` event of the publication's sender is waiting."""
        if _sender_session(publication) in self.joins:
            for session in list(self.positions):
                self.catch_up(session)
            self.trim()

    def skip_to_end(self, session: Session) -> None:
        """Record that a watcher needs none of the events so far."""
        self.positions[session] = self.end
        self.positions.move_to_end(session)

    def catch_up(self, session: Session) -> None:
        """Send a session the events that it has not seen, if it is a watcher."""
        end = self.end
        start = self.positions.get(session, end)
        if start == end:
            return
        self.skip_to_end(session)

        # Each new member starts at another event. With fixed blocks, it needs only its first batch for itself.
        batches = []
        while start < end:
            block = start // MESSAGES_MAX
            numbers = range(start, min((block + 1) * MESSAGES_MAX, end))
            batches.append(self._get_batch(block, numbers))
            start = numbers.stop
        for batch in batches:
            batch.send(session)

    def _get_batch(self, block: int, numbers: range) -> MessageBatch:
        cached = self._batches.get(block)
        if cached is None or cached[0] != numbers:
            events = self.events[numbers.start - self._first : numbers.stop - self._first]
            cached = self._batches[block] = numbers, MessageBatch(events, self._frames)
        return cached[1]

    def trim(self) -> None:
        """Forget the events that every watcher has been sent."""
        oldest = next(iter(self.positions.values()), self.end)
        for number, event in enumerate(self.events[: oldest - self._first], self._first):
            session_id = _sender_session(event)
            if self.joins.get(session_id) == number:  # Otherwise the member may have joined again.
                del self.joins[session_id]
        del self.events[: oldest - self._first]
        self._first = oldest
        self._batches = {block: cached for block, cached in self._batches.items() if cached[0].start >= oldest}
        self._frames = FrameCache()

        if not self.joins and self._channel.join_backlog is self:
            self._channel.join_backlog = None
            self._realm.selective_count -= 1


def _sender_session(message: Message) -> str:
    """Return the sender's session ID, which a stored or forwarded message may have as a field."""
    if message.sender is not None:
        return message.sender.session
    session_id: str = message.get(kinds.FROM_SESSION, "")
    return session_id


class PresenceBatcher:
    """Holds the backlogs of all large channels, and sends them in rounds."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._backlogs: dict[Channel, PresenceBacklog] = {}
        self._is_round_pending = False

    def applies_to(self, channel: Channel) -> bool:
        """Return whether the channel's next event must go through ``add_event``."""
        watchers = channel.presence_watchers
        return watchers is not None and (len(watchers) >= WATCHERS_MIN or channel in self._backlogs)

    def add_event(self, realm: Realm, channel: Channel, event: Message, member: Session | None) -> None:
        """Queue an event for the channel's watchers other than ``member``."""
        backlog = self._backlogs.get(channel)
        if backlog is None:
            backlog = self._backlogs[channel] = PresenceBacklog(realm, channel)
            self._schedule_round()

        if member is not None and member in backlog.positions:
            backlog.catch_up(member)
            backlog.append(event)
            backlog.skip_to_end(member)
        else:
            backlog.append(event)

        for session in list(backlog.migrating):
            backlog.catch_up(session)
            if session.migration is None:
                del backlog.migrating[session]
        if len(backlog.events) > BACKLOG_EVENTS_MAX:
            backlog.catch_up(next(iter(backlog.positions)))
            backlog.trim()

    def add_watcher(self, channel: Channel, session: Session) -> None:
        """Send ``session`` the events from now on."""
        backlog = self._backlogs.get(channel)
        if backlog is not None and session not in backlog.positions:
            backlog.skip_to_end(session)
            if session.migration is not None:
                backlog.migrating[session] = None

    def remove_watcher(self, channel: Channel, session: Session) -> None:
        """Stop sending events to ``session``, including those in the backlog."""
        backlog = self._backlogs.get(channel)
        if backlog is not None:
            backlog.positions.pop(session, None)
            backlog.migrating.pop(session, None)

    def catch_up(self, session: Session, name: str) -> None:
        """Send ``session`` the waiting events of the channel ``name``."""
        subscription = session.subscriptions.get(name)
        if subscription is not None and subscription.channel in self._backlogs:
            self._backlogs[subscription.channel].catch_up(session)

    def prepare_migration(self, session: Session) -> None:
        """Send a session all its waiting events, and any later ones at once. Call this before it starts to migrate."""
        for subscription in session.subscriptions.values():
            backlog = self._backlogs.get(subscription.channel)
            if backlog is not None and session in backlog.positions:
                backlog.catch_up(session)
                backlog.migrating[session] = None

    def _schedule_round(self, last_round_s: float = 0.0) -> None:
        if self._is_round_pending or not self._backlogs:
            return
        self._is_round_pending = True
        watcher_count = sum(len(backlog.positions) for backlog in self._backlogs.values())
        delay_s = max(DELAY_S_MIN, watcher_count / WRITES_PER_S, last_round_s * REST_FACTOR)
        delay_s = min(delay_s, DELAY_S_MAX)
        self._hub.wheel.call_later(delay_s, lambda: self._hub.scheduler.run(self._send_round()))

    def _send_round(self) -> Iterator[None]:
        started_s = self._hub.clock.seconds()
        try:
            for channel, backlog in list(self._backlogs.items()):
                if not backlog.events:
                    # It has been quiet for a whole round. Until now, it has counted towards the delay.
                    del self._backlogs[channel]
                    continue
                for session in list(backlog.positions):
                    backlog.catch_up(session)
                    yield
                backlog.trim()
        finally:
            self._is_round_pending = False
            self._schedule_round(self._hub.clock.seconds() - started_s)
