"""Waits until the other processes know of this one's subscriptions and providers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from twisted.internet.defer import Deferred, succeed

from relay.util.coroutines import defer_outcome

if TYPE_CHECKING:
    from relay.core.hub import Hub


def until_announced(hub: Hub) -> Deferred[None]:
    """Return a Deferred that fires once all peers can see the changes so far, or after a short timeout."""
    if hub.remote_nodes is None:
        return succeed(None)
    return defer_outcome(hub.remote_nodes.when_announced)
