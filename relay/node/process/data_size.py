"""Estimates the memory of relay's own tables and buffers, whose growth is no sign of the application's garbage.

The sizes are those of 64-bit CPython, rounded. An estimate that is too low causes a needless full collection, and one
that is too high lets frozen garbage of that size wait for the next.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from relay.core.sessions.send_buffer import BufferedPeer

if TYPE_CHECKING:
    from relay.core.channels.last_values import LastValueCache
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.store.factory import StoreFactory

SUBSCRIPTION_BYTES: Final = 300
CHANNEL_BYTES: Final = 500
"""The size of a subscribed name or pattern, without its subscriptions."""
PATTERN_BYTES: Final = 900
"""The further size of a pattern, in the table that matches it."""
HISTORY_BYTES: Final = 700
"""The size of a history in memory, without its publications."""
LAST_VALUE_BYTES: Final = 1000
"""The size of a last value beyond what ``last_values.bytes_max`` counts."""


def estimate_data_bytes(hub: Hub, last_values: LastValueCache, stores: StoreFactory) -> int:
    """Return the approximate size of the subscriptions, undelivered messages, last values and in-memory stores."""
    total = sum(map(_estimate_session_data, hub.sessions.values()))
    for realm in hub.realms.values():
        total += len(realm.channels) * CHANNEL_BYTES + len(realm.patterns) * PATTERN_BYTES
    total += last_values.bytes + last_values.count * LAST_VALUE_BYTES

    quota = stores.memory_quota
    if quota is not None:
        total += quota.bytes + quota.count_channels() * HISTORY_BYTES
    return total


def _estimate_session_data(session: Session) -> int:
    total = len(session.subscriptions) * SUBSCRIPTION_BYTES
    if session.unacked:
        total += session.resume_memory_bytes()
    if isinstance(session.peer, BufferedPeer):
        total += session.peer.outbox.memory_bytes()
    return total
