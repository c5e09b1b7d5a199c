"""Estimates the memory of relay's own tables and buffers, whose growth is no sign of the application's garbage.

The sizes are those of 64-bit CPython, rounded. An estimate that is too low causes a needless full collection, and one
that is too high lets frozen garbage of that size wait for the next.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.last_values.base import BaseLastValues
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


class DataSize:
    """Estimates the size of one process's data."""

    def __init__(self, hub: Hub, last_values: BaseLastValues, stores: StoreFactory) -> None:
        self._hub = hub
        self._last_values = last_values
        self._stores = stores

    def table_bytes(self) -> int:
        """Return the size of the channels, patterns, last values and in-memory stores."""
        total = self._last_values.bytes + self._last_values.count * LAST_VALUE_BYTES
        for realm in self._hub.realms.values():
            total += len(realm.channels) * CHANNEL_BYTES + len(realm.patterns) * PATTERN_BYTES

        quota = self._stores.memory_quota
        if quota is not None:
            total += quota.bytes + quota.count_channels() * HISTORY_BYTES
        return total

    def total_bytes(self) -> int:
        """Return the size of the tables, subscriptions and undelivered messages. This visits every session."""
        return self.table_bytes() + sum(map(_estimate_session_data, self._hub.sessions.values()))


def _estimate_session_data(session: Session) -> int:
    total = len(session.subscriptions) * SUBSCRIPTION_BYTES + session.subscribed_bytes
    if session.unacked:
        total += session.resume_memory_bytes()
    if session.peer is not None:
        total += session.peer.memory_bytes()
    return total
