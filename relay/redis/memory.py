"""Tracks the room in a Redis server's memory, to which the rule of ``relay.interfaces.space`` applies.

The limit is the server's ``maxmemory``, or half of its machine's memory if it has none. The other half is for the
process that Redis forks to save its data. The use is read once a second, and a process adds its own writes meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from relay.interfaces.problems import Problem
from relay.interfaces.space import Owner, Room, space_problem

NO_LIMIT: Final = 1 << 50
"""More than any server holds, and exact in Lua."""
NO_ROOM: Final = (
    "the store is full, or full for its largest channels, queues and realms: Redis is near its maxmemory, or near half "
    "of its machine's memory if it has none"
)


def low_memory_problem(largest: Iterable[Owner]) -> Problem:
    """Describe a Redis whose memory is low."""
    remedy = "raise its maxmemory, without which relay uses up to half of its machine's memory"
    return space_problem("Redis's memory is filling up", remedy, largest)


class ServerMemory:
    """The memory of one server. It has no limit until ``observe`` has found one."""

    def __init__(self) -> None:
        self._used_bytes = 0
        self._room = Room(NO_LIMIT)

    def observe(self, info: Mapping[str, str]) -> None:
        """Take note of a reply to INFO."""
        used = int(info.get("used_memory", 0)) - int(info.get("mem_not_counted_for_evict", 0))
        maxmemory = int(info.get("maxmemory", 0))
        limit = maxmemory or int(info.get("total_system_memory", 0)) // 2

        # A server that evicts is always full. One beyond its limit refuses writes itself, and knows when to stop.
        evicts = info.get("maxmemory_policy", "noeviction") != "noeviction"
        is_left_to_redis = maxmemory > 0 and (evicts or used >= maxmemory)
        self._used_bytes = used
        self._room = Room(NO_LIMIT) if is_left_to_redis or not limit else Room.above_reserve(limit - used, limit)

    @property
    def is_low(self) -> bool:
        """Whether an operator should act."""
        return self._room.is_low(self._used_bytes)

    def charge(self, size: int) -> None:
        """Count ``size`` bytes that this process has stored since the latest reply to INFO."""
        self._room = self._room.after(size)

    def owner_bytes_max(self, size: int, realm_bytes: int) -> int:
        """Return the size of the largest channel or queue that may grow by ``size``. If negative, none may."""
        return self._room.after(size).owner_bytes_max(min(realm_bytes, self._used_bytes))
