"""Continues a migrated session's history subscriptions exactly where its old node stopped.

When all nodes share a channel's history, each node delivers the events at its own pace. The new node may therefore be
ahead of the old node or behind it. The old node reports the *position* of each subscription: the epoch (the history's
ID) and the offset (the sequence number) of the last event sent. The new node skips the events that the session already
has, and reads any missing events from the history (``relay.core.channels.continuity``).

A pattern has no position, so it can get an event twice if the new node lags. So can a channel during a Redis failover:
the new primary may reuse offsets, which only the time of the last event reveals. None of this concerns what a
stored session is promised, which it reads from the session journal.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from relay.core.channels.continuity import continue_from, follows, position_of
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.realm import Position
    from relay.core.sessions.migration.manager import MigrationManager
    from relay.core.sessions.session import Session
    from relay.wire.message import Message


def of(session: Session) -> dict[str, Position]:
    """Return the known positions of a departing session's subscriptions, by channel."""
    positions = ((name, position_of(subscription)) for name, subscription in session.subscriptions.items())
    return {name: position for name, position in positions if position is not None}


def are_all_known(migrations: MigrationManager, session: Session) -> bool:
    """Return whether every history that a session receives can be continued from a position, however the nodes lag."""
    for name, subscription in session.subscriptions.items():
        if subscription.channel.is_pattern:
            return False
        policy = None if name.startswith("$") else migrations.router.histories.policy_for(name)
        if policy is not None and (not policy.is_tracked or position_of(subscription) is None):
            return False
    return True


class Continuation:
    """Selects the events buffered on the new node that directly follow the positions reported by the old node."""

    def __init__(self, positions: dict[str, Position], buffered: Iterable[Message]) -> None:
        self._end = dict(positions)
        self._included: set[tuple[str, Position]] = set()
        for message in buffered:
            position = self._position_of(message)
            if position is not None and follows(self._end[message.name], *position):
                self._end[message.name] = position
                self._included.add((message.name, position))

    def includes(self, message: Message) -> bool:
        """Return whether to keep a buffered message. Events are dropped if they are duplicates or come after a gap."""
        position = self._position_of(message)
        return position is None or (message.name, position) in self._included

    def apply(self, migrations: MigrationManager, session: Session, lagging: bool) -> None:
        """Set the arrived session's positions, and start filling any gaps.

        Args:
            lagging: Whether either node was behind in delivering the histories. If so, events may be missing even
                though the offsets show no gap yet.
        """
        if lagging:
            migrations.router.histories.pattern_gaps.report_lagging_migration(session)
        for name, end in self._end.items():
            subscription = session.subscriptions.get(name)
            if subscription is None:
                continue

            recovery = subscription.recovery
            subscription.recovery = None
            if recovery is not None:
                recovery.cancel()

            end_epoch, end_offset = end
            local_epoch, local_offset = subscription.channel.position or end
            is_node_ahead = local_epoch != end_epoch or local_offset > end_offset
            if lagging or recovery is not None or is_node_ahead:
                migrations.router.histories.continuity.report_gap(session, subscription, end)
            else:
                continue_from(session, subscription, end)

    def _position_of(self, message: Message) -> Position | None:
        if message.kind != kinds.EVENT or message.name not in self._end or message.flags & kinds.RETAINED:
            return None
        offset = message.get(kinds.OFFSET)
        return None if offset is None else (message.get(kinds.EPOCH, ""), offset)
