"""The Redis connection and the stores that nodes share through it: histories and users' last-seen times."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace
from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.interfaces import IStreamClientEndpoint

from relay.config import Config
from relay.config._server_address import ServerAddress, TlsParameters, parse_endpoint
from relay.config.addresses import host_and_port
from relay.config.redis import Redis
from relay.core.journal.entries import JOURNAL_REALM
from relay.interfaces.problems import CONNECTING_TO_REDIS, Problem
from relay.interfaces.storage import IHistoryCatalog
from relay.node.service import NodeService, NodeServices
from relay.node.storage import StorageService
from relay.redis.client import RedisClient
from relay.redis.connection import RedisCredentials
from relay.redis.durability import Durability
from relay.redis.history import RedisHistory, declared_keys
from relay.redis.history_catalog import RedisHistoryCatalog
from relay.redis.memory import low_memory_problem
from relay.redis.presence import RedisPresence
from relay.redis.sentinel import SentinelEndpoint
from relay.redis.state.keyspace import OUT_OF_MEMORY
from relay.redis.sweeper import Sweeper
from relay.util.dialer import dialer_for
from relay.util.reactor_interface import IReactor
from relay.wire.binary import decode_frame


class RedisClientService(NodeService):
    """Connects to the Redis server or cluster. Unless ``writes`` is true, that may be a read-only replica."""

    is_always_awaited = True

    name = "redis-storage"

    def __init__(self, node: NodeServices, writes: bool = False) -> None:
        assert node.config.redis is not None
        self.settings = node.config.redis
        self.client = client_for(self.settings, node.reactor, writes)
        self._clients = [self.client]

    def problems(self) -> Iterator[Problem]:
        """Report that Redis is unreachable or full."""
        if self.client.error:
            yield self._outage_problem(unready=False)
        elif any(client.is_full for client in self._clients):
            yield Problem("redis", OUT_OF_MEMORY)

    def _outage_problem(self, unready: bool) -> Problem:
        error = self.client.error
        return Problem("redis", f"cannot use Redis: {error}; check the server and the redis settings", unready)

    def startService(self) -> None:
        """Start connecting. The node starts even if Redis is down."""
        super().startService()
        for client in self._clients:
            client.start()

    def stopService(self) -> Deferred[Any]:
        """Close the connections after flushing the commands. This does not wait for the server to close them too."""
        super().stopService()
        for client in self._clients:
            client.stop()
        return gatherResults([client.drain() for client in self._clients])


class RedisStorageService(RedisClientService):
    """Provides the histories and last-seen times in Redis.

    Attributes:
        names: The prefix of all Redis keys.
        clock: The node's clock. It shows Redis's time if Redis holds any histories.
        sweeper: Deletes expired data. ``RedisExpiryService`` runs it.
        catalog: Lists the channels of ``history``.
        presence: The store of last-seen times, which also writes to the node's own store.
    """

    _reports_low_memory = True

    def __init__(self, node: NodeServices, has_channel_topics: bool = False) -> None:
        super().__init__(node, writes=True)
        self._node = node
        assert node.deployment.redis_clock is not None
        self.clock = node.deployment.redis_clock
        self.sweeper = Sweeper(node.reactor)
        self._choose_clock(node.config)
        store = node.config.store
        self.names = key_prefix(self.settings)
        self.presence = RedisPresence(self.client, self.names, store.users_max, node[StorageService].presence)
        idle_ms = int(store.channel_idle_s * 1000)
        self.history = RedisHistory(
            self.client,
            self.names,
            idle_ms,
            self.clock.now_ms,
            os.urandom,
            has_channel_topics=has_channel_topics,
            check_frame=_check_frame,
        )
        self.catalog = RedisHistoryCatalog(self.client, self.names, self.history, store.channels_max, node.reactor)

    def reconfigure(self, config: Config) -> None:
        """Adopt Redis's time if the first history has been added."""
        self._choose_clock(config)

    def _choose_clock(self, config: Config) -> None:
        # A Redis that only carries messages has no say in when tokens or the node's own data expire.
        if has_histories(config):
            self.clock.follow(self.client)

    def history_catalogs(self) -> Iterator[IHistoryCatalog]:
        """Yield the catalog in one worker, if any history is in Redis."""
        if has_histories(self._node.config) and self._node.owns_data:
            yield self.catalog

    def problems(self) -> Iterator[Problem]:
        """Report that Redis is unreachable or rejects writes.

        The node is unready until its first successful connection, so that a rolling deployment stops if the Redis
        settings are wrong. In a later outage, only a node whose revocations are in Redis becomes unready
        (``readiness``).
        """
        unready = not self.client.has_connected
        if self.client.error:
            yield self._outage_problem(unready)
        elif unready:
            yield CONNECTING_TO_REDIS
        elif self.history.rejection:
            error = self.history.rejection
            yield Problem("redis", f"Redis rejects publications: {error}; check the server's memory, state and ACL")
        else:
            yield from super().problems()
        if self._reports_low_memory and self.client.is_memory_low and has_histories(self._node.config):
            yield low_memory_problem(largest=())


class RedisOnlyStorageService(RedisStorageService):
    """The variant for ``store.kind: redis``.

    Attributes:
        routing_client: A second client for lookups and links, because waiting for a durable write blocks the
            connections of the first.
    """

    _reports_low_memory = False  # ``RedisStateService`` does, because it knows the largest channels and queues.

    def __init__(self, node: NodeServices) -> None:
        super().__init__(node, has_channel_topics=True)
        self.routing_client = client_for(self.settings, node.reactor)
        self._clients.append(self.routing_client)


def has_histories(config: Config) -> bool:
    """Return whether ``config`` keeps any history in Redis."""
    if config.store.kind == "redis":
        return True
    return any(rule.history is not None and rule.history.kind == "redis" for rule in config.channels)


def key_prefix(config: Redis) -> str:
    """Return the prefix of all Redis keys and pub/sub channels."""
    return f"{config.prefix}:{config.database}"


def client_for(config: Redis, reactor: IReactor, writes: bool = True, first_entry: int = 0) -> RedisClient:
    """Create the client for the ``redis`` section.

    Args:
        writes: If false, the server may be a read-only replica.
        first_entry: Which server to try first: 0 is ``address``, and the ``seeds`` follow.
    """
    address = parse_endpoint(str(config.address))
    if address.tls is not None:
        address = replace(address, tls=replace(address.tls, ca=config.ca or address.tls.ca))

    def server(host: str, port: int) -> IStreamClientEndpoint:
        other = address.moved_to(host, port) if config.sentinels else _cluster_member(address, host, port)
        return dialer_for(reactor, other)

    entries: list[IStreamClientEndpoint]
    if config.sentinels:
        sentinels = {name: dialer_for(reactor, _sentinel_address(config, address, name)) for name in config.sentinels}
        sentinel_login = RedisCredentials(
            username=config.sentinel_username, password=str(config.sentinel_password), timeout_s=config.silent_s
        )
        entries = [SentinelEndpoint(sentinels, config.service, server, sentinel_login, reactor)]
    else:
        entries = [dialer_for(reactor, address), *(server(*host_and_port(seed)) for seed in config.seeds)]

    login = RedisCredentials(
        username=config.username,
        password=str(config.password),
        database=config.database,
        timeout_s=config.silent_s,
        primary=writes or bool(config.sentinels),
        durability=Durability(replicas=config.wait_replicas, aof=config.wait_aof, prefix=key_prefix(config)),
        untagged_keys=declared_keys(key_prefix(config)) if writes else (),
    )
    return RedisClient(entries[first_entry:] + entries[:first_entry], server, login, _describe_server(config), reactor)


def _cluster_member(configured: ServerAddress, host: str, port: int) -> ServerAddress:
    """Return the address of a server in the same Redis Cluster as the ``configured`` one.

    If the cluster announces IP addresses, managed services have one certificate for the configured host name, whereas
    self-hosted clusters often have a certificate for each address. Both are accepted.
    """
    member = configured.moved_to(host, port)
    if member.tls is None or member.tls.names or not (isIPAddress(host) or isIPv6Address(host)):
        return member
    return replace(member, tls=replace(member.tls, names=(configured.host, host)))


def _sentinel_address(config: Redis, primary: ServerAddress, sentinel: str) -> ServerAddress:
    """Return the address of a Sentinel. It has the options of ``primary`` unless only one of them uses TLS."""
    host, port = host_and_port(sentinel)
    if config.sentinel_tls == (primary.tls is not None):
        return primary.moved_to(host, port)
    if config.sentinel_tls:
        return ServerAddress(host, port, TlsParameters(ca=config.ca))
    return ServerAddress(host, port, prefers_ipv4=True)


def _describe_server(config: Redis) -> str:
    """Describe the Redis server for log messages."""
    return f"{config.service} of {', '.join(config.sentinels)}" if config.sentinels else str(config.address)


def _check_frame(realm: str, frame: bytes) -> None:
    # The journal's reader checks its own entries, because it knows which sessions a damaged one concerns.
    if realm != JOURNAL_REALM:
        decode_frame(frame)
