"""The deployments of three nodes that share a Redis."""

from __future__ import annotations

import argparse
import asyncio
import itertools
from collections import defaultdict
from typing import Any, ClassVar, Final

from relay.redis.cluster import slot_of
from relay.redis.transport import cluster_prefix
from relay.test.campaigns.faults.deployment import NetworkedDeployment
from relay.test.campaigns.faults.node import FaultNode
from relay.test.campaigns.faults.redis_proxy import RedisProxy
from relay.test.campaigns.faults.settings import UNLIMITED
from relay.test.support.servers.redis_cluster import RedisClusterProcesses
from relay.test.support.servers.redis_group import RedisGroup, SentinelProcesses
from relay.test.support.servers.redis_process import RedisProcess

DURABLE: Final = ("--appendonly", "yes", "--appendfsync", "always")


class RedisDeployment(NetworkedDeployment):
    """Nodes with ``store.kind: redis``. Subclasses provide the servers.

    Attributes:
        failed_shard: The shard whose primary was replaced in this round, if any.
    """

    parts: ClassVar = {"node", "peers", "redis store"}
    memory_channels = ()  # All histories are in Redis.
    error_words = ("Unhandled", "Traceback")

    def __init__(self, options: argparse.Namespace, *, namespaces: bool) -> None:
        self.redis = self.create_servers(options.valkey)
        super().__init__(options, namespaces=namespaces)
        self.takeover_s = options.silent + 1.5
        self.unseen_leaderless_s = options.silent
        self.proxies: dict[int, RedisProxy] = defaultdict(RedisProxy)
        self.failed_shard: int | None = None

    def create_servers(self, valkey: bool) -> RedisGroup:
        """Create the Redis servers, without starting them."""
        raise NotImplementedError

    @property
    def wait_replicas(self) -> int:
        """The number of replicas that have a write when it is acknowledged."""
        return self.options.wait_replicas if self.redis.replicas else 0

    def choose_shard(self) -> int:
        """Return the shard that fails next."""
        return 0

    async def prepare(self) -> None:
        await asyncio.to_thread(self.redis.start)
        await super().prepare()
        if self.network is not None:
            for number, server in itertools.product(self.nodes, self.redis.servers):
                await self._listen(self.network.listen(number, server.port), self.proxies[number].accept)

    def settings_for(self, node: FaultNode) -> dict[str, Any]:
        redis = {**self._address_for(node), "silent_s": self.options.silent, "wait_replicas": self.wait_replicas}
        # Only a node that tolerates a slow clock could accept a revoked token after its expiry.
        redis["clock_tolerance_s"] = 900
        return {"store": {"kind": "redis"}, "redis": redis, "workers": self.options.node_workers}

    def _address_for(self, node: FaultNode) -> dict[str, Any]:
        return {"address": self.redis.primaries[0].address}

    def cut(self, node: FaultNode, ways: str = "both") -> None:
        ports = [server.port for server in self.redis.servers]
        if ways != "out":
            self.network.cut_ports(node.node, "sport", ports)
        if ways != "in":
            self.network.cut_ports(node.node, "dport", ports)

    def cut_half(self, node: FaultNode, peer: FaultNode) -> None:
        self.proxies[node.node].silences_subscribers = True

    def mend(self) -> None:
        super().mend()
        for proxy in self.proxies.values():
            proxy.mend()

    async def _find_troubles(self) -> list[str]:
        for number, node in self.nodes.items():
            if await node.metric("relay_cluster_messages_up", "peer") < self.size - 1:
                return [f"node {number} is not linked to all others"]
            if await node.metric("relay_problems", 'kind="redis"'):
                return [f"node {number} reports a problem with Redis: {await node.get('/readyz')}"]
        return []

    def close(self) -> None:
        super().close()
        self.redis.close()


class SingleRedis(RedisDeployment):
    """One Redis that syncs every write."""

    parts: ClassVar = RedisDeployment.parts | {"single redis"}

    def create_servers(self, valkey: bool) -> RedisGroup:
        return RedisGroup([RedisProcess(*DURABLE, valkey=valkey)], [])


class Sentinel(RedisDeployment):
    """A primary, a replica and a Sentinel."""

    parts: ClassVar = RedisDeployment.parts | {"replicas", "replicated store"}

    def create_servers(self, valkey: bool) -> RedisGroup:
        return SentinelProcesses(*DURABLE, valkey=valkey)

    def _address_for(self, node: FaultNode) -> dict[str, Any]:
        return {"sentinels": [f"127.0.0.1:{self.redis.sentinel.port}"], "service": self.redis.service}


class RedisCluster(RedisDeployment):
    """Three shards with one replica each."""

    parts: ClassVar = Sentinel.parts | {"shards"}

    def __init__(self, options: argparse.Namespace, *, namespaces: bool) -> None:
        super().__init__(options, namespaces=namespaces)
        self._failures = itertools.count()

    def create_servers(self, valkey: bool) -> RedisGroup:
        return RedisClusterProcesses(*DURABLE, valkey=valkey)

    def choose_shard(self) -> int:
        """Return each shard in turn, starting with the one through which the nodes find each other."""
        first = self.redis.shard_of(slot_of(cluster_prefix("relay:0")))
        return (first + next(self._failures)) % len(self.redis.primaries)

    def _address_for(self, node: FaultNode) -> dict[str, Any]:
        seeds = [f"127.0.0.1:{server.port}" for server in self.redis.replicas]
        return {"address": self.redis.primaries[node.node - 1].address, "seeds": seeds}


class RedisHistories(RedisCluster):
    """Nodes that keep only histories in a Redis Cluster, and wait for no replica, so a failover loses writes."""

    parts: ClassVar = {"replicas", "shards"}
    workloads = ("rollbacks", "broadcasts")
    wait_replicas = 0

    def create_servers(self, valkey: bool) -> RedisGroup:
        return RedisClusterProcesses(valkey=valkey)

    def settings_for(self, node: FaultNode) -> dict[str, Any]:
        rule = {"pattern": "stream.*", "history": {"kind": "redis", **UNLIMITED}}
        return {"redis": {**self._address_for(node), "wait_replicas": self.wait_replicas}, "channels": [rule]}

    async def leader(self) -> int:
        """Return any node, because they share no keys."""
        return min(self.nodes)
