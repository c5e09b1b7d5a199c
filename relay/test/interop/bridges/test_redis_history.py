"""Runs the store contract tests for histories and last-seen times against a real Redis."""

from __future__ import annotations

import os
from typing import Any

from twisted.internet import reactor

from relay.bridges.redis.history import RedisHistory
from relay.bridges.redis.presence import RedisPresence
from relay.config.store import Store
from relay.store.memory.store import MemoryStore
from relay.test.support.fixtures.redis import RedisTestCase
from relay.test.support.models.store_contract import LogContract
from relay.test.support.models.store_contract_queues import PresenceContract
from relay.test.support.polling import until_twisted


class Shared:
    """The store object that the contract tests expect."""

    def __init__(self, history: RedisHistory, presence: RedisPresence) -> None:
        self.history = history
        self.presence = presence


class RedisTests(LogContract, PresenceContract, RedisTestCase):
    async def setUp(self) -> None:
        """Connect in advance, so that ``store`` need not wait."""
        super().setUp()
        self.client = await self.connected(self.server().address)
        self.connection = self.client.entry

    def store(self, channel_idle_s: float = 1000.0, users_max: int = 1000, **settings: Any) -> Shared:
        history = RedisHistory(self.client, "test", int(channel_idle_s * 1000), lambda: self.now_ms, os.urandom)
        return Shared(history, RedisPresence(self.client, "test", users_max, None))

    async def test_presence_without_redis(self) -> None:
        """The node's own store also records last-seen times."""
        own = MemoryStore(Store(), lambda: self.now_ms, os.urandom).presence
        presence = RedisPresence(self.client, "test", 9, own)
        presence.seen([("r", "u", 5)])
        await self.connection.execute("FLUSHALL")
        times: list[Any] = []
        presence.last_seen("r", "u", times.append)
        await self.connection.execute("PING")
        self.connection.abort()
        presence.last_seen("r", "u", times.append)
        await until_twisted(reactor, lambda: len(times) >= 2)
        self.assertEqual(times, [5, 5])

    def settled(self, store: Shared) -> Any:
        """Wait for all earlier commands, which Redis answers in order."""
        return self.connection.execute("PING")

    async def trimmed(self, store: Shared) -> None:
        """Do nothing, because reads trim the history."""
