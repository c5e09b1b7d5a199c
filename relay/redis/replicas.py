"""Decides how many replicas a write waits for, with ``redis.wait_replicas: connected``.

A write waits for the connected replicas. Without any, it still waits for one if there has been one, because a primary
that is cut off from its replica is the one that is about to be replaced. A key on the primary records that there has
been one. All nodes and the primary's successors see it, and an operator deletes it if the replica is gone for good.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from txredisapi import ResponseError

LAG_S_MAX: Final = 10
"""A replica that has been silent for longer does not count as connected, as with Redis's ``min-replicas-max-lag``."""


def count_replicas(info: Mapping[str, str]) -> int:
    """Return the number of replicas that can confirm a write, given a primary's reply to INFO."""
    count = 0
    for index in range(int(info.get("connected_slaves", 0))):
        replica = dict(field.partition("=")[::2] for field in info.get(f"slave{index}", "").split(","))
        # A program that takes a backup, such as ``redis-cli --rdb``, appears as a replica without a port.
        has_port = replica.get("port") != "0"
        count += has_port and replica.get("state") == "online" and int(replica.get("lag", 0)) <= LAG_S_MAX
    return count


class ReplicaRecord:
    """What one connection knows of its primary's replicas. It outlasts reconnections, and so a failover.

    Attributes:
        key: The key of the record in Redis, once it has been used.
    """

    def __init__(self) -> None:
        self.key = ""
        self._connected_count = 0
        self._has_had_replica = False
        self._needs_writing = False
        self._is_read = False

    @property
    def required_count(self) -> int:
        """The number of replicas that a write waits for."""
        return max(self._connected_count, int(self._has_had_replica))

    @property
    def is_replica_missing(self) -> bool:
        """Whether writes wait for a replica although none is connected."""
        return self._has_had_replica and not self._connected_count

    @property
    def is_known_to_be_alone(self) -> bool:
        """Whether writes need neither ``synchronize`` nor any replica."""
        return self._is_read and not self._has_had_replica

    @property
    def has_news(self) -> bool:
        """Whether to call ``synchronize`` without waiting for a write."""
        return self._needs_writing and bool(self.key)

    def logged_in(self) -> None:
        """Compare with the record again, because this may be another server."""
        self._is_read = False
        self._connected_count = 0

    def observe(self, info: Mapping[str, str]) -> None:
        """Take note of the replicas in a reply to INFO."""
        count = count_replicas(info)
        if not count:
            self._needs_writing = False  # A late write could undo the operator's deletion.
        elif count != self._connected_count:
            self._has_had_replica = self._needs_writing = True
        self._connected_count = count

    async def synchronize(self, protocol: Any, find_key: Callable[[], str]) -> None:
        """Write the record if there is news, or else read it if it decides. Raises ``RedisError``."""
        if self.is_known_to_be_alone or (self._connected_count and not self._needs_writing):
            return
        self.key = find_key()
        try:
            if self._needs_writing:
                await protocol.execute_command("SET", self.key, "delete this key if the replicas are gone for good")
                self._needs_writing = False
            else:
                record = await protocol.execute_command("GET", self.key)
                self._has_had_replica = record is not None or self._connected_count > 0
        except ResponseError:
            return  # Redis is full, or the slot is moving. This process's own knowledge serves until the next write.
        self._is_read = True
