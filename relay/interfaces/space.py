"""Decides who may still write to a store that is filling up. SQLite and Redis follow the same rule.

A store's *room* is what it can take before it reaches its limit, or the reserve of its disk. An *owner*, which is a
channel or a queue, may grow only while the room exceeds a sixteenth of the owner's size plus a 64th of its realm's. So
the largest owners are refused first, and always leave something for the smaller ones. Switches share their buffers in
this way (Choudhury and Hahne's dynamic thresholds). Small owners may use half of their realm's share, so that they
outlast a flood that is spread over many of the realm's channels.

Where the room is measured only now and then, or shrinks in steps, an owner must also leave its own size free, up to the
size of a *burst*.

The reserve is for what must not fail: deleting, acknowledging jobs, keys and revocations.
"""

from __future__ import annotations

from collections.abc import Iterable
from heapq import nlargest
from typing import Final, NamedTuple

from relay.interfaces.problems import Problem

OWNER_DIVISOR: Final = 16
REALM_DIVISOR: Final = 64
RESERVE_DIVISOR: Final = 32
RESERVE_BYTES_MIN: Final = 4 << 20
RESERVE_BYTES_MAX: Final = 256 << 20
BURST_DIVISOR: Final = 6
BURST_BYTES_MAX: Final = 80 << 20
"""A new segment of the Raft log, and a group's uncommitted entries."""
REPORTED_OWNERS_MAX: Final = 3
LARGEST_FIRST: Final = "the store is full for its largest channels, queues and realms, such as this one"


class Owner(NamedTuple):
    """A channel or a queue, as ``kind`` says, and the bytes that it holds."""

    size: int
    kind: str
    realm: str
    name: str


class Room(NamedTuple):
    """The bytes that a store can still take under one limit. They are negative once the reserve is in use."""

    bytes: int
    burst_bytes: int = 0

    @classmethod
    def above_reserve(cls, free_bytes: int, total_bytes: int) -> Room:
        """Return the room on a disk, or in a server's memory."""
        reserve = min(max(total_bytes // RESERVE_DIVISOR, RESERVE_BYTES_MIN), RESERVE_BYTES_MAX, total_bytes // 8)
        return cls(free_bytes - reserve, min(total_bytes // BURST_DIVISOR, BURST_BYTES_MAX))

    def after(self, size: int) -> Room:
        """Return the room that is left once ``size`` more bytes are stored."""
        return Room(self.bytes - size, self.burst_bytes)

    def owner_bytes_max(self, realm_bytes: int) -> int:
        """Return the size of the largest owner that may grow in a realm of that size. If negative, none may."""
        realm_share = realm_bytes // REALM_DIVISOR
        small_max = (self.bytes - realm_share // 2) * OWNER_DIVISOR // (OWNER_DIVISOR + 1)
        large_max = (self.bytes - realm_share - self.burst_bytes) * OWNER_DIVISOR
        return max(small_max, large_max)

    def margin_for(self, used_bytes: int) -> int:
        """Return the room above which nobody is refused, in a store that holds ``used_bytes``."""
        return self.burst_bytes + used_bytes // OWNER_DIVISOR + used_bytes // REALM_DIVISOR

    def is_low(self, used_bytes: int) -> bool:
        """Return whether an operator should act. That is well before the first refusal."""
        return self.bytes < 2 * self.burst_bytes + used_bytes // 4


def space_problem(cause: str, remedy: str, owners: Iterable[Owner]) -> Problem:
    """Describe a store whose room is low. Only operators see the names of the largest ``owners``."""
    warning = f"{cause}, and the largest channels and queues are refused first; purge or limit them, or {remedy}"
    largest = nlargest(REPORTED_OWNERS_MAX, owners)
    if not largest:
        return Problem("capacity", warning)
    names = ", ".join(
        f"the {owner.kind} {owner.name!r} in realm {owner.realm!r} ({owner.size / 2**20:.1f} MiB)" for owner in largest
    )
    return Problem("capacity", f"{warning}; the largest: {names}", public_message=warning)
