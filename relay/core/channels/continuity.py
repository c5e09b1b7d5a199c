"""Ensures that subscribers receive the events of a cluster-wide history in order and without gaps.

A node can receive a publication late or not at all, for example when the leader of an in-memory history changes while a
link is stalled. A session can also migrate to a node that is ahead of its old node, or behind it.

Every event is therefore compared with the *position* of its subscribers, which is the epoch and offset of the last
event that they received. (Offsets number the events of a history, and the epoch changes if the history is lost.)

    at or before the position          dropped
    the next offset                    delivered
    a later offset, or another epoch   the missing events are first read from the history (``recovery``)

A subscription normally shares the position of its channel. It has a separate position only while it is ahead of the
events that this node has delivered, for example just after reading the history.

Pattern subscriptions have no position. Late events are dropped for them too, and ``pattern_gaps`` announces gaps.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from relay.core.channels.event_filters import update_selective

if TYPE_CHECKING:
    from relay.core.realm import Channel, Position, Subscription
    from relay.core.sessions.session import Session
    from relay.interfaces.records import HistoryResult

OnGap = Callable[["Session", "Subscription", "Position"], object]


def follows(position: Position, epoch: str, offset: int) -> bool:
    """Return whether a publication comes directly after ``position``. An empty history has the epoch ""."""
    last_epoch, last_offset = position
    return offset == last_offset + 1 and last_epoch in (epoch, "")


def offset_in_new_epoch(position: Position, newer: HistoryResult) -> int:
    """Return the offset after which a subscriber at ``position`` continues in the epoch of ``newer``.

    If the history was purged, everything in the new one was missed. A new Redis primary changes only the end of the
    epoch. It keeps the history, but may have lost the latest publications and reused their offsets. A publication
    with a reused offset is recognized by its later time, which all nodes take from Redis.

    Args:
        newer: A page with the first publication that is later than all that the subscriber has received, if any.
    """
    epoch, offset = position
    has_new_primary = newer.epoch.partition(".")[0] == epoch.partition(".")[0]
    last_older_offset = newer.publications[0].offset - 1 if newer.publications else newer.last
    return min(offset, last_older_offset) if has_new_primary else 0


def position_of(subscription: Subscription) -> Position | None:
    """Return the position of the last event sent to a subscription, or None if it is not tracked."""
    if subscription.recovery is not None:
        return subscription.recovery.position
    if subscription.seen_offset:
        return subscription.epoch, subscription.seen_offset
    return subscription.channel.position


def continue_from(session: Session, subscription: Subscription, position: Position) -> None:
    """Record that a live subscription has received all publications up to and including ``position``."""
    channel = subscription.channel
    epoch, offset = position
    if channel.position is None and not offset:
        channel.position = position

    if channel.position == position:
        subscription.epoch = ""
        subscription.seen_offset = 0
    else:
        subscription.epoch = epoch
        subscription.seen_offset = offset
    update_selective(session, subscription)


class Continuity:
    """Checks publications against the positions of their local subscribers.

    Attributes:
        on_gap: The callbacks to run when a subscription has missed events. They receive the session, the subscription
            and its position.
    """

    def __init__(self) -> None:
        self.on_gap: list[OnGap] = []

    def advance(self, channel: Channel, epoch: str, offset: int) -> bool:
        """Record a publication that is about to be delivered. Return False if it is late and must be dropped."""
        last = channel.position
        if last is not None:
            last_epoch, last_offset = last
            if epoch == last_epoch and offset <= last_offset:
                return False

        if last is not None and not follows(last, epoch, offset):
            self._report_gaps(channel.members, epoch, offset)
        elif channel.selective is not None:
            self._report_gaps(channel.selective, epoch, offset)
        channel.position = epoch, offset
        return True

    def report_gap(self, session: Session, subscription: Subscription, position: Position) -> None:
        """Report that a subscription may have missed the publications after ``position``."""
        for callback in self.on_gap:
            callback(session, subscription, position)

    def _report_gaps(self, subscriptions: dict[Session, Subscription], epoch: str, offset: int) -> None:
        for session, subscription in list(subscriptions.items()):
            if subscription.recovery is not None:
                continue
            position = position_of(subscription)
            if position is None or follows(position, epoch, offset):
                continue

            seen_epoch, seen_offset = position
            if epoch != seen_epoch or offset > seen_offset:
                self.report_gap(session, subscription, position)
