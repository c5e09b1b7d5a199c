"""Waits until Redis has copied writes to its replicas or synced them to its append-only file.

WAIT and WAITAOF cover all earlier writes of their connection, and block that connection until they return. Only one
round of them is therefore in flight, and the writes that finish in the meantime share the next round.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, Literal

import attrs
from twisted.internet.defer import Deferred
from txredisapi import RedisError

from relay.redis.replicas import ReplicaRecord
from relay.redis.server_clock import is_forbidden

TIMEOUT_SHARE: Final = 0.4
"""The part of a connection's reply timeout for which it may be blocked, so that other commands do not time out."""


class NotConfirmed(RedisError):  # type: ignore[misc]  # txredisapi has no types
    """The primary has executed a write, but might lose it in a crash or failover."""


@attrs.frozen(kw_only=True)
class Durability:
    """Where a write must be before it is acknowledged, in addition to the primary's memory.

    Attributes:
        prefix: The prefix of the key of a ``ReplicaRecord``.
    """

    replicas: int | Literal["connected"] = 0
    aof: bool = False
    prefix: str = ""

    @property
    def always_waits(self) -> bool:
        """Whether the reply to a write is not enough, even from a primary that has never had a replica."""
        return self.aof or self.replicas not in (0, "connected")

    def describe_obstacle(self, info: Mapping[str, str]) -> str:
        """Return why a server with this reply to INFO can never confirm a write, or "" if it can."""
        if not self.aof:
            return ""
        if info.get("redis_version", "").startswith(("6.", "7.0.")):
            return "redis.wait_aof needs Redis 7.2 or later, or Valkey; use `appendfsync always` instead"
        if info.get("aof_enabled") == "0":
            return "redis.wait_aof needs `appendonly yes` on the server"
        return ""


class WriteConfirmer:
    """Confirms the writes made through one txredisapi protocol, whose replies time out after ``timeout_s``.

    Attributes:
        is_running: Whether any write is waiting.
        lacks_wait: Whether the server has replicas but refuses WAIT, so that writes cannot wait for them.
    """

    def __init__(self, protocol: Any, durability: Durability, timeout_s: float, replicas: ReplicaRecord) -> None:
        self.lacks_wait = False
        self._protocol = protocol
        self._durability = durability
        self._replicas = replicas
        self._timeout_ms = max(1, int(timeout_s * TIMEOUT_SHARE * 1000))
        self._waiting: list[Deferred[None]] = []
        self.is_running = False

    @property
    def is_needed(self) -> bool:
        """Whether the reply to a write may have to wait."""
        if self._durability.always_waits:
            return True
        return self._durability.replicas == "connected" and not self._replicas.is_known_to_be_alone

    def confirm(self, find_tag: Callable[[], str]) -> Deferred[None]:
        """Return a Deferred that fires when the writes made so far are durable, or fails with ``NotConfirmed``.

        Args:
            find_tag: Returns what a key must contain to belong to this server.
        """
        confirmed: Deferred[None] = Deferred()
        self._waiting.append(confirmed)
        if not self.is_running:
            self.is_running = True
            Deferred.fromCoroutine(self._confirm_all(find_tag))
        return confirmed

    async def _confirm_all(self, find_tag: Callable[[], str]) -> None:
        while self._waiting:
            waiting = self._waiting
            self._waiting = []
            try:
                await self._wait(find_tag)
            except RedisError as error:
                for confirmed in waiting:
                    confirmed.errback(NotConfirmed(str(error)))
            else:
                for confirmed in waiting:
                    confirmed.callback(None)
        self.is_running = False

    async def _wait(self, find_tag: Callable[[], str]) -> None:
        required = self._durability.replicas
        if required == "connected":
            await self._replicas.synchronize(self._protocol, lambda: f"{self._durability.prefix}:{find_tag()}replicas")
            await self._wait_for_connected_replicas()
        elif required:
            count = await self._protocol.execute_command("WAIT", required, self._timeout_ms)
            if count < required:
                raise NotConfirmed(f"only {count} of {required} replicas confirmed the write (redis.wait_replicas)")

        if self._durability.aof:
            is_synced, _ = await self._protocol.execute_command("WAITAOF", 1, 0, self._timeout_ms)
            if not is_synced:
                raise NotConfirmed("the append-only file was not synced in time (redis.wait_aof)")

    async def _wait_for_connected_replicas(self) -> None:
        required = self._replicas.required_count
        if not required:
            return
        try:
            count = await self._protocol.execute_command("WAIT", required, self._timeout_ms)
        except RedisError as error:
            if not is_forbidden(error):
                raise
            self.lacks_wait = True  # Some managed services have no WAIT. That is reported as a problem.
            return

        self.lacks_wait = False
        if count < required:
            raise NotConfirmed(f"only {count} of {required} replicas confirmed the write (redis.wait_replicas)")


def describe_missing_sync(info: Mapping[str, str], appendfsync: str, wait_aof: bool) -> str:
    """Return why a server acknowledges writes that are not on its disk, or "". ``appendfsync`` is "" if unknown."""
    if info.get("aof_enabled") == "0":
        return (
            "Redis has no append-only file, so a restart loses recent writes; set `appendonly yes` and "
            "`appendfsync always`, or accept that with `redis.expect_sync: false`"
        )
    if appendfsync in ("everysec", "no") and not wait_aof:
        return (
            f"Redis has `appendfsync {appendfsync}`, so a crash of its host loses recent writes; set "
            "`appendfsync always`, or accept that with `redis.expect_sync: false`"
        )
    return ""


def describe_risks(info: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning if a server with this reply to INFO is set up to evict data."""
    policy = info.get("maxmemory_policy", "noeviction")
    if policy != "noeviction" and info.get("maxmemory") != "0":
        yield f"Redis may evict relay's data when it is full ({policy}); set `maxmemory-policy noeviction`"
