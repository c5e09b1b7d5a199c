"""Wires the processes of a node that shares a Redis with other nodes."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Final

from relay.admin.handlers.cluster import ClusterBackend
from relay.config import Config
from relay.core.auth.clock_skew import ClockSkew
from relay.core.last_values.reader import LastValueReader
from relay.core.outbox_store import OutboxStore
from relay.core.stores import HistoryStore, Stores
from relay.node.auth import AuthService
from relay.node.bridges.webhook_handover import WebhookHandoverService
from relay.node.core import CoreService
from relay.node.deployment import Deployment
from relay.node.redis.checks import RedisCheckService
from relay.node.redis.expiry import RedisExpiryService, RedisStoreExpiryService
from relay.node.redis.messaging import RedisBroadcastService, RedisLookupService, RedisService
from relay.node.redis.state import RedisStateService
from relay.node.redis.storage import RedisOnlyStorageService, RedisStorageService
from relay.node.redis.users import RedisUserService
from relay.node.redis.version_check import find_incompatible_nodes
from relay.node.redis.workers import RedisWorkerLinkService, RedisWorkerStateService
from relay.node.service import NodeServices, ServiceClasses
from relay.node.single_process import SingleProcess
from relay.node.storage import StorageService
from relay.redis.clock import RedisClock
from relay.util.blocking import run_on_private_reactor

LOCAL_USERS_MAX: Final = 10_000
"""With the Redis store, a process needs its own last-seen times only to bridge an outage."""


class RedisDeployment(Deployment):
    """A node with its own store. Redis has only the last-seen times, and the histories with ``kind: redis``."""

    redis_clock: RedisClock
    has_separate_queues = True

    def __init__(self, config: Config, process: SingleProcess) -> None:
        super().__init__(config, process)
        assert config.redis is not None
        self.redis_clock = RedisClock()
        self.store_time = self.redis_clock.now
        self.clock_skew = ClockSkew(self._measure_skew, config.redis.clock_tolerance_s)

    def _measure_skew(self) -> float | None:
        return self.redis_clock.skew_s if self.redis_clock.follows_redis else None

    def find_incompatible_nodes(self, config: Config) -> Collection[str]:
        if not self.process.owns_data:
            return ()  # The primary worker has looked.
        return run_on_private_reactor(partial(find_incompatible_nodes, config))

    def is_time_trusted(self) -> bool:
        return self.redis_clock.is_trusted()

    def core_services(self) -> ServiceClasses:
        storage = StorageService, RedisStorageService, RedisCheckService
        return *storage, CoreService, RedisBroadcastService, RedisUserService, AuthService, RedisExpiryService

    def link_services(self) -> ServiceClasses:
        return (WebhookHandoverService,)

    def create_stores(self, node: NodeServices, run_id: str, node_id: str) -> Stores:
        stores = super().create_stores(node, run_id, node_id)
        stores.histories["redis"] = HistoryStore(
            lambda: node[RedisStorageService].history,
            tracks_positions=True,
            keeps_order=lambda: node[RedisStorageService].history.keeps_order,
        )
        stores.last_seen = node[RedisStorageService].presence
        return stores

    def cluster_backend(self, node: NodeServices) -> ClusterBackend:
        return node[RedisService]


class RedisStoreDeployment(RedisDeployment):
    """A node with ``store.kind: redis``. All its data is in Redis, which each worker uses directly."""

    groups_workers = True
    has_separate_queues = False

    def __init__(self, config: Config, process: SingleProcess) -> None:
        super().__init__(config, process)
        assert config.redis is not None
        self.message_settings = config.redis.messages
        self.local_store_kind = "memory"
        self.local_users_max = min(config.store.users_max, LOCAL_USERS_MAX)
        self.key_services = ()

    def core_services(self) -> ServiceClasses:
        storage = StorageService, RedisOnlyStorageService, RedisCheckService
        state = RedisStateService, RedisStoreExpiryService
        return *storage, CoreService, RedisLookupService, RedisUserService, AuthService, *state

    def link_services(self) -> ServiceClasses:
        return self.process.worker_services(RedisWorkerLinkService, RedisWorkerStateService)

    def create_stores(self, node: NodeServices, run_id: str, node_id: str) -> Stores:
        """Return the stores. That of the sessions needs the core, so ``RedisStateService`` attaches it afterwards."""
        history = HistoryStore(
            lambda: node[RedisStateService].history,
            tracks_positions=True,
            keeps_order=lambda: node[RedisStorageService].history.keeps_order,
            accepts_forwarded=False,
        )
        return Stores(
            histories=dict.fromkeys(("memory", "durable", "redis"), history),
            queues=(lambda: node[RedisStateService].queues) if node.owns_data else None,
            last_seen=node[RedisStorageService].presence,
            last_values=lambda hub: LastValueReader(hub, lambda: node[RedisStateService].last_values),
        )

    def outbox_store(self, node: NodeServices) -> OutboxStore:
        return node[RedisStateService].outboxes
