"""The in-memory store. Operations complete synchronously, and all data is lost when the node stops.

::

    history ─▶ MemoryHistory   realm ─▶ channel ─▶ list of Publications      ╮ one quota,
    queues ──▶ MemoryQueues    realm ─▶ queue ─▶ number ─▶ QueueItem         ╯ one clock
    presence ▶ MemoryPresence  realm ─▶ user ─▶ last-seen time in ms

Count and size limits are enforced when data is added. Age and expiry are enforced by ``sweep``, which runs every
``store.trim_interval_s`` and visits a batch of channels and queues each time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from zope.interface import implementer

from relay.config.store import Store
from relay.errors import RelayError
from relay.interfaces import IPresence
from relay.interfaces.capacity import Capacity
from relay.store.age_clock import AgeClock
from relay.store.memory.eviction import EvictingQuota
from relay.store.memory.history import MemoryHistory
from relay.store.memory.queues import MemoryQueues
from relay.store.quota import history_channels_capacity, realm_capacities


@implementer(IPresence)
class MemoryPresence:
    """Stores last-seen times for the ``users_max`` most recently seen users of each realm."""

    def __init__(self, users_max: int) -> None:
        self._users_max = users_max
        self._realms: dict[str, dict[str, int]] = {}

    def seen(self, batch: Sequence[tuple[str, str, int]]) -> None:
        """Record a batch of (realm, user, time in ms) last-seen entries."""
        for realm, user, at_ms in batch:
            users = self._realms.setdefault(realm, {})
            users[user] = max(at_ms, users.pop(user, 0))  # reinsert, to keep the dict in order of recency
            if len(users) > self._users_max:
                del users[next(iter(users))]

    def forget(self, realm: str, done: Callable[[RelayError | None], None]) -> None:
        """Delete the times of all users of a realm."""
        self._realms.pop(realm, None)
        done(None)

    def last_seen(self, realm: str, user: str, done: Callable[[int | RelayError], None]) -> None:
        """Call ``done`` with the user's last-seen time in ms, or 0 if it is unknown."""
        done(self._realms.get(realm, {}).get(user, 0))


class MemoryStore:
    """Bundles the in-memory history, queue and presence stores.

    Args:
        now_ms: Returns Unix time in milliseconds.
        random_bytes: The source of randomness for epochs.
        age_clock: Tracks clock steps. If omitted, ``now_ms`` is assumed never to jump.
    """

    def __init__(
        self,
        options: Store,
        now_ms: Callable[[], int],
        random_bytes: Callable[[int], bytes],
        age_clock: AgeClock | None = None,
    ) -> None:
        age_clock = age_clock or AgeClock(now_ms, now_ms)
        self._options = options
        self.quota = EvictingQuota(options.memory_bytes_max, options.realm_bytes_max)
        self.history = MemoryHistory(options, self.quota, now_ms, random_bytes, age_clock)
        self.queues = MemoryQueues(options, self.quota, now_ms, age_clock)
        self.presence = MemoryPresence(options.users_max)

    def capacities(self) -> Iterator[Capacity]:
        """Yield the limits that all realms share. Publications are not counted, because they make room when needed."""
        yield history_channels_capacity(self.history.channel_count, self._options.channels_max)
        yield from realm_capacities(self.quota.realms, self.quota.realm_bytes_max)
        yield Capacity(
            "in-memory store",
            self.queues.bytes,
            self.quota.bytes_max,
            "raise store.memory_bytes_max, or set store.realm_bytes_max",
        )

    def sweep(self) -> None:
        """Run one step of trimming by age and expiry."""
        self.history.sweep()
        self.queues.sweep()
