"""The Redis connection and the stores that nodes share through it: histories and users' last-seen times."""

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
    """Provides the Redis-backed stores. Runs when the ``redis`` section is configured.

    Attributes:
        names: The prefix of all Redis keys.
        history: The history store. None in a cluster or mesh, where its publications would not reach other nodes.
        presence: The store of last-seen times, which also writes to the node's own store.
    """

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
        """Create another connection without starting it.

        ``args`` are passed to ``RedisConnection``, starting at its ``up`` parameter.
        """
        config = self._config
        login = RedisCredentials(
            username=config.username, password=str(config.password), database=config.database,
            timeout_s=config.silent_s, primary=bool(config.sentinels),
        )  # fmt: skip
        return RedisConnection(self._endpoint, login, self._outages, self._reactor, *args, **more)

    def startService(self) -> None:
        """Start connecting. The node starts even if Redis is down."""
        super().startService()
        self.commands.start()

    def stopService(self) -> None:
        """Close the connection after flushing the commands already written."""
        super().stopService()
        self.commands.stop()

    def _find(self) -> IStreamClientEndpoint:
        """Return the endpoint of the Redis server, resolved through Sentinel if that is configured."""
        config = self._config
        if not config.sentinels:
            found: IStreamClientEndpoint = clientFromString(self._reactor, config.address)
            return found
        from relay.bridges.redis.sentinel import SentinelEndpoint  # only needed with Sentinel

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
    """Describe the Redis server for log messages."""
    return f"{config.service} of {', '.join(config.sentinels)}" if config.sentinels else config.address
