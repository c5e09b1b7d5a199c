"""The connection to a Redis, and what nodes keep there together: histories, and when users were last here."""

from __future__ import annotations

import os
import time
from typing import Any

from twisted.internet.endpoints import clientFromString
from twisted.internet.interfaces import IStreamClientEndpoint

from relay.bridges.redis.connection import OutageLog, RedisConnection, RedisCredentials
from relay.bridges.redis.history import RedisHistory
from relay.bridges.redis.presence import RedisPresence
from relay.config.addresses import host_and_port
from relay.config.redis import Redis
from relay.interfaces import IPresence
from relay.node.service import NodeService, NodeServices
from relay.node.storage import StorageService
from relay.protocols.listener import endpoint_words


class RedisStorageService(NodeService):
    """Where the configuration has the section ``redis``. ``history`` is None on a node of a cluster or mesh: there it
    does not reach the others. ``names`` begins all keys; ``presence`` is the node's own store, too."""

    def __init__(self, node: NodeServices) -> None:
        config, own = node.config, node[StorageService].presence
        assert config.redis is not None
        self._config = config.redis
        self._reactor = node.reactor
        self._endpoint = self._find()
        self._outages = OutageLog(_where(config.redis))
        self.names = f"{config.redis.prefix}:{config.redis.database}"
        self.commands = self.connect(self._up, self._down, answers=True)
        self.history: RedisHistory | None = None
        self.presence: IPresence | None = own
        if config.cluster is None and config.mesh is None:
            self.presence = RedisPresence(self.commands, self.names, config.store.users_max, own)
            idle_ms = int(config.store.channel_idle_s * 1000)
            self.history = RedisHistory(
                self.commands, self.names, idle_ms, lambda: int(time.time() * 1000), os.urandom
            )

    def connect(self, *args: Any, **more: Any) -> RedisConnection:
        """One more connection, not begun yet; ``args`` as those of ``RedisConnection`` from ``up`` on."""
        config = self._config
        login = RedisCredentials(
            username=config.username, password=str(config.password), database=config.database,
            timeout_s=config.silent_s, primary=bool(config.sentinels),
        )  # fmt: skip
        return RedisConnection(self._endpoint, login, self._outages, self._reactor, *args, **more)

    def startService(self) -> None:
        """Connect, and go on while Redis is away."""
        super().startService()
        self.commands.start()

    def stopService(self) -> None:
        """Close the connection behind what the node has written on it."""
        super().stopService()
        self.commands.stop()

    def _find(self) -> IStreamClientEndpoint:
        """Its endpoint."""
        config = self._config
        if not config.sentinels:
            found: IStreamClientEndpoint = clientFromString(self._reactor, config.address)
            return found
        from relay.bridges.redis.sentinel import SentinelEndpoint  # for who has Sentinels

        kind, _, _, *options = [*endpoint_words(config.address), "", ""]
        more = "".join(f":{each}" for each in options if each)

        def endpoint(host: str, port: int) -> IStreamClientEndpoint:
            host = host.replace(":", "\\:")
            found: IStreamClientEndpoint = clientFromString(self._reactor, f"{kind}:{host}:{port}{more}")
            return found

        return SentinelEndpoint([host_and_port(each) for each in config.sentinels], config.service, endpoint)

    def _up(self, protocol: object) -> None:
        if self.history is not None:
            self.history.up(protocol)

    def _down(self) -> None:
        if self.history is not None:
            self.history.down()


def _where(config: Redis) -> str:
    """How the log names it."""
    return f"{config.service} of {', '.join(config.sentinels)}" if config.sentinels else config.address
