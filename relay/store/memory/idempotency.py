"""In-memory idempotency keys, kept until their window expires or newer keys evict them."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from relay.store.age_clock import KEYS_MS, AgeClock


class IdempotencyCache:
    """The idempotency keys of all channels, or all queues, in a store.

    Keys are scoped by ``owner``, the number of the channel or queue.
    """

    __slots__ = ("_age_clock", "_found", "_keys_max", "_order")

    def __init__(self, keys_max: int, past: AgeClock) -> None:
        self._keys_max = keys_max
        self._age_clock = past
        self._found: dict[tuple[int, str], tuple[int, int, int]] = {}
        # In insertion order. An entry whose deadline differs from the one in the dict has been replaced.
        self._order: deque[tuple[int, str, int]] = deque()

    def __len__(self) -> int:
        return len(self._found)

    def __iter__(self) -> Iterator[tuple[int, str, int, int, int]]:
        """Yield every key as the arguments of ``add``, oldest first."""
        for owner, key, until_ms in self._order:
            found = self._found.get((owner, key))
            if found is not None and found[1] == until_ms:
                yield owner, key, *found

    def find(self, owner: int, key: str, window_ms: int) -> tuple[int, int] | None:
        """Return the position and digest stored under ``key``, or None if the key is unknown or has expired.

        ``window_ms`` is the time for which keys are currently remembered (the idempotency window). The cache records
        each key's expiry time but not its window, so the expiry check assumes that the window has not changed.
        """
        position, until_ms, digest = self._found.get((owner, key), (0, 0, 0))
        # Fast path: a new key.
        return (position, digest) if until_ms and until_ms > self._age_clock.end_ms(window_ms) else None

    def add(self, owner: int, key: str, position: int, until_ms: int, digest: int) -> None:
        """Store ``position`` under ``key``, evicting the oldest key if the cache is full."""
        self._found[owner, key] = position, until_ms, digest
        self._order.append((owner, key, until_ms))
        while len(self._order) > self._keys_max:
            self._forget_oldest()

    def sweep(self, keys_max: int) -> None:
        """Evict up to ``keys_max`` expired keys, oldest first.

        The sweep stops at the first key that has not expired. A key with a longer window therefore delays the eviction
        of newer keys until it expires or the cache fills up.
        """
        order = self._order
        now_ms = self._age_clock.end_ms(KEYS_MS)
        for _ in range(keys_max):
            if not order or order[0][2] > now_ms:
                return
            self._forget_oldest()

    def _forget_oldest(self) -> None:
        owner, key, until_ms = self._order.popleft()
        found = self._found.get((owner, key))
        if found is not None and found[1] == until_ms:
            del self._found[owner, key]
