"""Leases, which delete their keys unless they are renewed in time.

    grant, keep ─▶ unset ──time(now)──▶ deadline = now + ttl ──time(now >= deadline)──▶ expired, keys deleted

Expiry is decided by a replicated clock, which the Raft leader advances by proposing ``time`` commands. Nodes never
compare a deadline with their own clocks when they apply commands.

Any node may propose a grant or a renewal, so these commands have no timestamp and leave the lease without a deadline.
The leader notices such a lease and soon proposes a ``time`` command, which sets the deadline. A lease therefore lasts
at least as long as its TTL. While there are no leases, the leader proposes no ``time`` commands, so the Raft group can
remain idle.

A change of leader does not restart a lease's time. A lease can last longer by up to a tenth of its TTL (at least 2 s,
at most 60 s) if a single node crashes, or if a node that has just restarted becomes the leader. On Redis, overloaded
nodes can prolong it by seconds while keys are being written, because they count no time that might shorten a new lease.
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
        self._without_deadline = {lease.id for lease in self._leases.values() if lease.deadline_ms is None}
        # A heap that can contain stale deadlines, so each item is checked against its lease.
        self._deadlines = [
            (lease.deadline_ms, lease.id) for lease in self._leases.values() if lease.deadline_ms is not None
        ]
        heapify(self._deadlines)

    def __len__(self) -> int:
        return len(self._leases)

    def get(self, lease_id: int) -> Lease | None:
        """Return the lease with this ID, or None if it has ended."""
        return self._leases.get(lease_id)

    def all(self) -> list[Lease]:
        """Return all leases, ordered by ID."""
        return [self._leases[lease_id] for lease_id in sorted(self._leases)]

    def grant(self, lease_id: int, ttl_ms: int) -> None:
        """Create a lease."""
        assert lease_id not in self._leases
        self._leases[lease_id] = Lease(lease_id, ttl_ms)
        self._without_deadline.add(lease_id)

    def renew(self, lease_id: int) -> bool:
        """Renew a lease. Return False if it does not exist."""
        lease = self._leases.get(lease_id)
        if lease is None:
            return False
        lease.deadline_ms = None
        self._without_deadline.add(lease_id)
        return True

    def end(self, lease_id: int) -> list[str]:
        """Remove a lease and return its keys, sorted."""
        lease = self._leases.pop(lease_id)
        self._without_deadline.discard(lease_id)
        return sorted(lease.keys)

    def attach(self, key: str, lease_id: int, previous_id: int) -> None:
        """Move ``key`` from the lease ``previous_id`` to the lease ``lease_id``. An ID of 0 means no lease."""
        if previous_id != lease_id:
            self.detach(key, previous_id)
        if lease_id:
            self._leases[lease_id].keys.add(key)

    def detach(self, key: str, lease_id: int) -> None:
        """Detach ``key`` from a lease."""
        lease = self._leases.get(lease_id)
        if lease is not None:
            lease.keys.discard(key)

    def advance(self, now_ms: int) -> list[int]:
        """Advance the clock to ``now_ms``, and return the sorted IDs of expired leases without removing them."""
        self.time_ms = max(self.time_ms, now_ms)
        if len(self._deadlines) > DEADLINES_PER_LEASE * len(self._leases):
            self._deadlines = [
                (lease.deadline_ms, lease.id) for lease in self._leases.values() if lease.deadline_ms is not None
            ]
            heapify(self._deadlines)

        for lease_id in self._without_deadline:
            lease = self._leases[lease_id]
            lease.deadline_ms = self.time_ms + lease.ttl_ms
            heappush(self._deadlines, (lease.deadline_ms, lease_id))
        self._without_deadline.clear()

        expired = set()
        while self._deadlines and self._deadlines[0][0] <= self.time_ms:
            deadline_ms, lease_id = heappop(self._deadlines)
            current = self._leases.get(lease_id)
            if current is not None and current.deadline_ms == deadline_ms:
                expired.add(lease_id)
        return sorted(expired)

    def needs_time_command(self, now_ms: int) -> bool:
        """Return whether the leader should propose a ``time`` command.

        It should do so if a lease has no deadline yet, or if a lease has expired by ``now_ms``.
        """
        if self._without_deadline:
            return True
        lease = self.next_to_expire()
        return lease is not None and lease.deadline_ms is not None and lease.deadline_ms <= now_ms

    def next_to_expire(self) -> Lease | None:
        """Return the lease with the earliest deadline, or None if no lease has a deadline."""
        while self._deadlines:
            deadline_ms, lease_id = self._deadlines[0]
            lease = self._leases.get(lease_id)
            if lease is not None and lease.deadline_ms == deadline_ms:
                return lease
            heappop(self._deadlines)
        return None
