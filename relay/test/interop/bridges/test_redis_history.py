"""Runs the store contract tests for histories and last-seen times against a real Redis."""

from __future__ import annotations

import os
from typing import Any

from twisted.internet import reactor as global_reactor
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import clientFromString
from twisted.internet.task import deferLater
from twisted.trial.unittest import TestCase

from relay.bridges.redis.connection import OutageLog, RedisConnection, RedisCredentials
from relay.bridges.redis.history import RedisHistory
from relay.bridges.redis.presence import RedisPresence
from relay.config.store import Store
from relay.store.memory.store import MemoryStore
from relay.test.support.models.store_contract import LogContract
from relay.test.support.models.store_contract_queues import PresenceContract
from relay.test.support.servers.redis_process import RedisProcess

reactor: Any = global_reactor


class Shared:
    """What the contract calls a store."""

    def __init__(self, history: RedisHistory, presence: RedisPresence) -> None:
        self.history = history
        self.presence = presence


class RedisTests(LogContract, PresenceContract, TestCase):
    """As ``test_store`` does with the others."""

    def setUp(self) -> Any:
        """Connect, so that ``store`` need not wait."""
        super().setUp()
        redis = RedisProcess().start()
        self.addCleanup(redis.close)
        ready: Deferred[Any] = Deferred()
        self.connection = RedisConnection(
            clientFromString(reactor, redis.address), RedisCredentials(), OutageLog("test"), reactor,
            lambda protocol: reactor.callLater(0, ready.callback, protocol), lambda: None, answers=True,
        )  # fmt: skip
        self.connection.start()
        self.addCleanup(self.connection.stop)
        return ready

    def store(self, channel_idle_s: float = 1000.0, users_max: int = 1000, **settings: Any) -> Shared:
        """See ``store_contract``."""
        history = RedisHistory(
            self.connection, "test", int(channel_idle_s * 1000), lambda: self.now_ms, os.urandom
        )
        history.run = "run"
        return Shared(history, RedisPresence(self.connection, "test", users_max, None))

    async def test_presence_without_redis(self) -> None:
        """The node's own store has it, too."""
        own = MemoryStore(Store(), lambda: self.now_ms, os.urandom).presence
        presence = RedisPresence(self.connection, "test", 9, own)
        presence.seen([("r", "u", 5)])
        await self.connection.ask("FLUSHALL")
        found: list[Any] = []
        presence.last_seen("r", "u", found.append)
        await self.connection.ask("PING")
        self.connection.abort()
        presence.last_seen("r", "u", found.append)
        while len(found) < 2:
            await deferLater(reactor, 0.001)
        self.assertEqual(found, [5, 5])

    def settled(self, store: Shared) -> Any:
        """See ``store_contract``: commands are answered in order."""
        return self.connection.ask("PING")

    async def trimmed(self, store: Shared) -> None:
        """Whoever looks trims."""
