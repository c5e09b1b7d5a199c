"""Keeps the events of a cluster's shared histories consecutive for every subscriber.

A node can receive a publication late or not at all, for example when the leader of an in-memory history changes while a
link is stalled. A session can also migrate between two nodes of which one lags. Every event is therefore compared with
the position that its subscribers have reached:

    at or before the position          dropped
    the next offset                    delivered
    a later offset, or another epoch   the subscription reads on from its position in the history (``recovery``)

A subscription's position is normally that of its channel. It has its own while it is ahead of this node's deliveries.
Pattern subscriptions have no position, so they never receive late events but can miss some.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from relay.core.channels.event_filters import reconsider

if TYPE_CHECKING:
    from relay.core.realm import Channel, Position, Subscription
    from relay.core.sessions.session import Session

RECENT_MAX: Final = 10_000
"""The number of positions remembered for channels without subscribers by name. They are cleared when it is reached."""

OnGap = Callable[["Session", "Subscription", "Position"], object]


def follows(position: Position, epoch: str, offset: int) -> bool:
    """Return whether a publication comes directly after ``position``. An empty history has the epoch ""."""
    return offset == position[1] + 1 and position[0] in (epoch, "")


def position_of(subscription: Subscription) -> Position | None:
    """Return how far a subscription has been sent its channel's history, or None if that is not tracked."""
    if subscription.recovery is not None:
        return subscription.recovery.position
    if subscription.behind:
        return subscription.epoch, subscription.behind
    return subscription.channel.position


def continue_from(session: Session, subscription: Subscription, position: Position) -> None:
    """Make ``position`` the last publication that a live subscription has received."""
    channel = subscription.channel
    if channel.position is None and not position[1]:
        channel.position = position
    subscription.epoch, subscription.behind = ("", 0) if channel.position == position else position
    reconsider(session, subscription)


class Continuity:
    """Checks publications against the positions of their local subscribers.

    Attributes:
        on_gap: Called with a subscription and its position if the next event does not follow that position.
    """

    def __init__(self) -> None:
        self.on_gap: list[OnGap] = []
        self._recent: dict[tuple[str, str], Position] = {}

    def advance(self, realm: str, name: str, channel: Channel | None, epoch: str, offset: int) -> bool:
        """Record a publication that is about to be delivered. Return False if it is late and must be dropped."""
        last = self._recent.get((realm, name)) if channel is None else channel.position
        if last is not None and last[0] == epoch and offset <= last[1]:
            return False
        if channel is None:
            if len(self._recent) >= RECENT_MAX:
                self._recent.clear()
            self._recent[realm, name] = epoch, offset
            return True
        if last is not None and not follows(last, epoch, offset):
            self._check(channel.members, epoch, offset)
        elif channel.selective is not None:
            self._check(channel.selective, epoch, offset)
        channel.position = epoch, offset
        return True

    def gap(self, session: Session, subscription: Subscription, position: Position) -> None:
        """Report that a subscription may have missed the publications after ``position``."""
        for each in self.on_gap:
            each(session, subscription, position)

    def _check(self, subscriptions: dict[Session, Subscription], epoch: str, offset: int) -> None:
        for session, subscription in list(subscriptions.items()):
            at = None if subscription.recovery is not None else position_of(subscription)
            if at is not None and not follows(at, epoch, offset) and (at[0] != epoch or offset > at[1]):
                self.gap(session, subscription, at)
