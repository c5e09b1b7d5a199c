"""Leases, which delete their keys unless they are renewed in time.

    grant, keep ─▶ unset ──time(now)──▶ deadline = now + ttl ──time(now >= deadline)──▶ expired, keys deleted

Expiry is decided by a replicated clock, which the Raft leader advances by proposing ``time`` commands. Nodes never
compare a deadline with their own clocks when they apply commands.

Any node may propose a grant or a renewal, so these commands have no timestamp and leave the lease without a deadline.
The leader notices such a lease and soon proposes a ``time`` command, which sets the deadline. A lease therefore lasts
at least as long as its TTL, and it lasts longer if the leader changes. While there are no leases, the leader proposes
no ``time`` commands, so the Raft group can remain idle.
"""

from __future__ import annotations

from collections.abc import Iterable
from heapq import heapify, heappop, heappush
from typing import Final

DEADLINES_PER_LEASE: Final = 8
"""Limits the size of the heap of deadlines, in which every renewal leaves an outdated item behind.

The heap is rebuilt when it has more than this many items per lease.
"""


class Lease:
    """A lease and its attached keys.

    After a grant or a renewal, ``deadline_ms`` is None until the next ``time`` command is applied.
    """

    __slots__ = ("deadline_ms", "id", "keys", "ttl_ms")

    def __init__(self, id_: int, ttl_ms: int, deadline_ms: int | None = None, keys: Iterable[str] = ()) -> None:
        self.id = id_
        self.ttl_ms = ttl_ms
        self.deadline_ms = deadline_ms
        self.keys = set(keys)


class Leases:
    """The table of leases. ``time_ms`` is the replicated clock, counted from the creation of the Raft group."""

    def __init__(self, time_ms: int = 0, leases: Iterable[Lease] = ()) -> None:
        self.time_ms = time_ms
        self._leases = {lease.id: lease for lease in leases}
        self._unset = {lease.id for lease in self._leases.values() if lease.deadline_ms is None}
        # A heap that can contain stale deadlines, so each item is checked against its lease.
        self._deadlines = [
            (lease.deadline_ms, lease.id) for lease in self._leases.values() if lease.deadline_ms is not None
        ]
        heapify(self._deadlines)

    def __len__(self) -> int:
        return len(self._leases)

    def get(self, lease: int) -> Lease | None:
        """Return the lease with this ID, or None if it has ended."""
        return self._leases.get(lease)

    def all(self) -> list[Lease]:
        """Return all leases, ordered by ID."""
        return [self._leases[each] for each in sorted(self._leases)]

    def grant(self, lease: int, ttl_ms: int) -> None:
        """Create a lease."""
        assert lease not in self._leases
        self._leases[lease] = Lease(lease, ttl_ms)
        self._unset.add(lease)

    def renew(self, lease: int) -> bool:
        """Renew a lease. Return False if it does not exist."""
        found = self._leases.get(lease)
        if found is None:
            return False
        found.deadline_ms = None
        self._unset.add(lease)
        return True

    def end(self, lease: int) -> list[str]:
        """Remove a lease and return its keys, sorted."""
        found = self._leases.pop(lease)
        self._unset.discard(lease)
        return sorted(found.keys)

    def attach(self, key: str, lease: int, before: int) -> None:
        """Move ``key`` from its previous lease, ``before``, to ``lease``. In both arguments, 0 means no lease."""
        if before != lease:
            self.detach(key, before)
        if lease:
            self._leases[lease].keys.add(key)

    def detach(self, key: str, lease: int) -> None:
        """Detach ``key`` from ``lease``."""
        found = self._leases.get(lease)
        if found is not None:
            found.keys.discard(key)

    def advance(self, now_ms: int) -> list[int]:
        """Advance the clock to ``now_ms``, and return the sorted IDs of expired leases without removing them."""
        self.time_ms = max(self.time_ms, now_ms)
        if len(self._deadlines) > DEADLINES_PER_LEASE * len(self._leases):
            self._deadlines = [
                (each.deadline_ms, each.id) for each in self._leases.values() if each.deadline_ms is not None
            ]
            heapify(self._deadlines)
        for lease in self._unset:
            found = self._leases[lease]
            found.deadline_ms = self.time_ms + found.ttl_ms
            heappush(self._deadlines, (found.deadline_ms, lease))
        self._unset.clear()
        expired = set()
        while self._deadlines and self._deadlines[0][0] <= self.time_ms:
            deadline_ms, lease = heappop(self._deadlines)
            moved = self._leases.get(lease)
            if moved is not None and moved.deadline_ms == deadline_ms:
                expired.add(lease)
        return sorted(expired)

    def needs_time_command(self, now_ms: int) -> bool:
        """Return whether the leader should propose a ``time`` command.

        It should do so if a lease has no deadline yet, or if a lease has expired by ``now_ms``.
        """
        if self._unset:
            return True
        while self._deadlines:
            deadline_ms, lease = self._deadlines[0]
            found = self._leases.get(lease)
            if found is not None and found.deadline_ms == deadline_ms:
                return deadline_ms <= now_ms
            heappop(self._deadlines)
        return False
