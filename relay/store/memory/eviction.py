"""Makes room in a full in-memory store by evicting the oldest publications of its largest realm.

A channel keeps its epoch and offsets, so to clients an eviction looks like trimming. Last values and queue messages are
never evicted.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush, heapreplace
from itertools import count
from typing import TYPE_CHECKING, Final

from relay.store.quota import StorageQuota

if TYPE_CHECKING:
    from relay.store.memory.history import ChannelLog

HEADROOM_DIVISOR: Final = 256
HEADROOM_BYTES_MAX: Final = 524_288
"""An eviction frees an extra 1/256 of the store, up to this size, so that the next publications take the fast path."""


class ChannelsByAge:
    """The channels of one realm, in a heap that is ordered by the time of their oldest publication.

    Trimming does not update the heap. An entry's time is therefore a lower bound, which is corrected at the top.
    """

    def __init__(self) -> None:
        self._heap: list[tuple[int, int, ChannelLog]] = []
        self._tie_breakers = count()
        self._deletions = 0

    def __len__(self) -> int:
        return len(self._heap)

    def add(self, channel: ChannelLog) -> None:
        """Add a channel that has publications."""
        channel.is_evictable = True
        heappush(self._heap, (channel.oldest_ms, next(self._tie_breakers), channel))

    def remove(self, channel: ChannelLog) -> None:
        """Remove a deleted channel. Its entry remains until such entries make up half of the heap."""
        channel.is_evictable = False
        self._deletions += 1
        if self._deletions * 2 >= len(self._heap):
            self._heap = [(at_ms, order, other) for at_ms, order, other in self._heap if other.is_evictable]
            heapify(self._heap)
            self._deletions = 0

    def find_oldest(self) -> ChannelLog | None:
        """Return the channel with the oldest publication, or None if all are empty."""
        while self._heap:
            at_ms, order, channel = self._heap[0]
            if not channel.count:
                channel.is_evictable = False
                heappop(self._heap)
            elif channel.oldest_ms > at_ms:
                heapreplace(self._heap, (channel.oldest_ms, order, channel))
            else:
                return channel
        return None


class EvictingQuota(StorageQuota):
    """The quota that a node's in-memory histories and queues share.

    Attributes:
        evictions: The number of publications evicted so far.
    """

    __slots__ = ("_channels", "evictions")

    def __init__(self, bytes_max: int, realm_bytes_max: int) -> None:
        super().__init__(bytes_max, realm_bytes_max)
        self._channels: dict[str, ChannelsByAge] = {}
        self.evictions = 0

    def track(self, channel: ChannelLog) -> None:
        """Allow evictions from a channel. Call this after adding a publication, unless ``is_evictable`` is set."""
        if channel.realm not in self._channels:
            self._channels[channel.realm] = ChannelsByAge()
        self._channels[channel.realm].add(channel)

    def untrack(self, channel: ChannelLog) -> None:
        """Release a channel that is being deleted."""
        if channel.is_evictable:
            channels = self._channels[channel.realm]
            channels.remove(channel)
            if not channels:
                del self._channels[channel.realm]

    def count_channels(self) -> int:
        """Return about how many channels have publications, in all the histories that share this quota."""
        return sum(map(len, self._channels.values()))

    def make_room(self, realm: str, size: int) -> str:
        """Evict publications until ``size`` more bytes fit. Return an error message if they do not, otherwise ""."""
        is_store_full = self.bytes + size > self.bytes_max
        is_realm_full = 0 < self.realm_bytes_max < self.realms.get(realm, 0) + size
        if is_store_full and not is_realm_full and size <= self.bytes_max:
            headroom = min(self.bytes_max // HEADROOM_DIVISOR, HEADROOM_BYTES_MAX)
            target_bytes = self.bytes_max - size - headroom
            while self._channels and self.bytes > target_bytes:
                largest_realm = max(self._channels, key=lambda name: self.realms.get(name, 0))
                self._evict_from(largest_realm, target_bytes)
        return self.refusal_for(realm, size)

    def _evict_from(self, realm: str, target_bytes: int) -> None:
        channels = self._channels[realm]
        while self.bytes > target_bytes:
            channel = channels.find_oldest()
            if channel is None:
                del self._channels[realm]
                return
            self.add(realm, -channel.drop_first())
            self.evictions += 1
