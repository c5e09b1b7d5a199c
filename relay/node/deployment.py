"""Decides once how a node is deployed, so that its services and the core do not have to ask.

``Deployment`` is a node that runs alone. Its subclasses are in ``cluster.deployment``, ``redis.deployment``,
``cluster.mesh`` and ``bridges.bus``. Some deployments can also run as several workers, so a separate object,
``Deployment.process``, says what this process does within its node. That is a ``SingleProcess``, or one of the
subclasses in ``workers.deployment``.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from relay.admin.handlers.cluster import ClusterBackend
from relay.cluster.clock import ClusterClock
from relay.config import Config
from relay.config.cluster import ClusterMessages
from relay.core.auth.clock_skew import NO_SKEW
from relay.core.outbox_store import OutboxStore
from relay.core.stores import Stores
from relay.node.auth import AuthService
from relay.node.core import CoreService
from relay.node.data_layout import has_separate_stores
from relay.node.service import NodeServices, ServiceClasses
from relay.node.single_process import SingleProcess
from relay.node.storage import StorageService

if TYPE_CHECKING:
    from relay.node.workers.identity import WorkerIdentity
    from relay.redis.clock import RedisClock


class Deployment:
    """Chooses the services and builds the stores of a node that runs alone.

    Attributes:
        local_store_kind: The kind of this process's own store. If the data is elsewhere, it is ``memory``.
        local_users_max: The number of users per realm whose last-seen times that store keeps.
        key_services: The services that provide keys and elections, unless one of the other services does.
        cluster_clock: The cluster's time, in any process of a cluster node.
        redis_clock: Redis's time, in a process that shares a Redis.
        clock_skew: The difference between that time and the system's.
        store_time: Returns the Unix time by which stored data expires, unless Raft replicates that data.
        groups_workers: Whether the admin API shows a node's workers as one node.
        has_separate_queues: Whether there may be other nodes, each with queues of its own.
        message_settings: The settings of the links between workers.
    """

    cluster_clock: ClusterClock | None = None
    redis_clock: RedisClock | None = None
    clock_skew = NO_SKEW
    groups_workers = False
    has_separate_queues = False
    message_settings = ClusterMessages()

    def __init__(self, config: Config, process: SingleProcess) -> None:
        # A reload replaces the configuration, so keep only what needs a restart.
        self._uses_redis = config.redis is not None
        self.process = process
        self.store_time: Callable[[], float] = time.time
        self.local_store_kind = config.store.kind if process.owns_data else "memory"
        self.local_users_max = config.store.users_max
        self.key_services = process.key_services

    def find_incompatible_nodes(self, config: Config) -> Collection[str]:
        """Look for live nodes with which this one shares no link version, and return a phrase that names each.

        This runs before any service exists, and perhaps before the reactor does, so it blocks. It must change no stored
        data. A node that is dead or cannot be reached does not count.
        """
        return ()

    def core_services(self) -> ServiceClasses:
        """Return the services that all others depend on: storage, the core and authentication."""
        if not self._uses_redis:
            return StorageService, CoreService, AuthService

        # A cluster or mesh can use Redis as a directory of users.
        from relay.node.redis.checks import RedisCheckService
        from relay.node.redis.storage import RedisClientService
        from relay.node.redis.users import RedisUserService

        return StorageService, RedisClientService, RedisCheckService, CoreService, RedisUserService, AuthService

    def link_services(self) -> ServiceClasses:
        """Return the services that connect this process to the others."""
        return self.process.worker_services()

    def create_stores(self, node: NodeServices, run_id: str, node_id: str) -> Stores:
        """Build the core's stores. ``run_id`` changes whenever the node restarts."""
        disk_id = run_id if node.config.store.kind == "memory" else node_id
        stores = self.process.create_stores(node, run_id, disk_id)
        stores.has_separate_queues = self.has_separate_queues
        if has_separate_stores(node.config):
            stores.unshared_values_reason = "the nodes share no store, so each has last values of its own"
        return stores

    def outbox_store(self, node: NodeServices) -> OutboxStore:
        """Return the store for the undelivered events of webhooks and broker sinks."""
        return node[StorageService].queues

    def cluster_backend(self, node: NodeServices) -> ClusterBackend | None:
        """Return the backend of the admin API's cluster operations, or None if there is no other process."""
        return self.process.cluster_backend(node)

    def is_time_trusted(self) -> bool:
        """Return whether ``Hub.unix_time`` may be used to discard things that have expired."""
        return True


def choose_deployment(config: Config, worker: WorkerIdentity | None = None) -> Deployment:
    """Return the deployment for a valid configuration. Only the code of that deployment is imported."""
    process = SingleProcess()
    if worker is not None:
        from relay.node.workers.deployment import PrimaryWorker, SecondaryWorker

        process = SecondaryWorker(worker) if worker.number else PrimaryWorker(worker)

    if config.cluster is not None:
        from relay.node.cluster.deployment import ClusterWorkerDeployment, RaftDeployment

        return RaftDeployment(config, process) if process.owns_data else ClusterWorkerDeployment(config, process)
    if config.mesh is not None:
        from relay.node.cluster.mesh import MeshDeployment

        return MeshDeployment(config, process)
    if config.bus is not None:
        from relay.node.bridges.bus import BusDeployment

        return BusDeployment(config, process)
    if config.redis is not None:
        from relay.node.redis.deployment import RedisDeployment, RedisStoreDeployment

        deployment_class = RedisStoreDeployment if config.store.kind == "redis" else RedisDeployment
        return deployment_class(config, process)
    return Deployment(config, process)
