"""Waits until Redis has copied writes to its replicas or synced them to its append-only file.

WAIT and WAITAOF cover all earlier writes of their connection, and block that connection until they return. Only one
round of them is therefore in flight, and the writes that finish in the meantime share the next round.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

import attrs
from twisted.internet.defer import Deferred
from txredisapi import RedisError

TIMEOUT_SHARE: Final = 0.4
"""The part of a connection's reply timeout for which it may be blocked, so that other commands do not time out."""


class NotConfirmed(RedisError):  # type: ignore[misc]  # txredisapi has no types
    """The primary has executed a write, but might lose it in a crash or failover."""


@attrs.frozen(kw_only=True)
class Durability:
    """Where a write must be before it is acknowledged, in addition to the primary's memory."""

    replicas: int = 0
    aof: bool = False

    @property
    def requires_waiting(self) -> bool:
        """Whether the primary's reply to a write is not enough."""
        return self.aof or self.replicas > 0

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
    """Confirms the writes made through one txredisapi protocol, whose replies time out after ``timeout_s``."""

    def __init__(self, protocol: Any, durability: Durability, timeout_s: float) -> None:
        self._protocol = protocol
        self._durability = durability
        self._timeout_ms = max(1, int(timeout_s * TIMEOUT_SHARE * 1000))
        self._waiting: list[Deferred[None]] = []
        self._is_running = False

    def confirm(self) -> Deferred[None]:
        """Return a Deferred that fires when the writes made so far are durable, or fails with ``NotConfirmed``."""
        confirmed: Deferred[None] = Deferred()
        self._waiting.append(confirmed)
        if not self._is_running:
            self._is_running = True
            Deferred.fromCoroutine(self._confirm_all())
        return confirmed

    async def _confirm_all(self) -> None:
        while self._waiting:
            waiting = self._waiting
            self._waiting = []
            try:
                await self._wait()
            except RedisError as error:
                for confirmed in waiting:
                    confirmed.errback(NotConfirmed(str(error)))
            else:
                for confirmed in waiting:
                    confirmed.callback(None)
        self._is_running = False

    async def _wait(self) -> None:
        required = self._durability.replicas
        if required:
            count = await self._protocol.execute_command("WAIT", required, self._timeout_ms)
            if count < required:
                raise NotConfirmed(f"only {count} of {required} replicas confirmed the write (redis.wait_replicas)")

        if self._durability.aof:
            is_synced, _ = await self._protocol.execute_command("WAITAOF", 1, 0, self._timeout_ms)
            if not is_synced:
                raise NotConfirmed("the append-only file was not synced in time (redis.wait_aof)")


def describe_risks(info: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each way in which a server with this reply to INFO is set up to lose data."""
    if info.get("aof_enabled") == "0":
        yield "Redis has no append-only file, so a restart loses recent writes; set `appendonly yes`"

    policy = info.get("maxmemory_policy", "noeviction")
    if policy != "noeviction" and info.get("maxmemory") != "0":
        yield f"Redis may evict relay's data when it is full ({policy}); set `maxmemory-policy noeviction`"
