"""Wires the processes of a node in a Raft cluster."""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import Final

import attrs

from relay.admin.handlers.cluster import ClusterBackend
from relay.cluster.clock import ClusterClock
from relay.config import Config
from relay.core.hub import Hub
from relay.core.last_values.following import FollowingTable
from relay.core.last_values.table import LastValueTable
from relay.core.last_values.writes import SharedValueWriter
from relay.core.stores import Stores
from relay.node.bridges.webhook_handover import WebhookHandoverService
from relay.node.cluster import workers
from relay.node.cluster.service import ClusterNodeService
from relay.node.cluster.slot_stores import SlotStores
from relay.node.cluster.version_check import find_incompatible_peers
from relay.node.data_layout import is_replicated
from relay.node.deployment import Deployment
from relay.node.service import NodeServices, ServiceClasses
from relay.node.single_process import SingleProcess
from relay.util.monotonic_clock import monotonic_with_suspend

ENVELOPE_BYTES: Final = 1024
"""The bytes that a Raft command needs in addition to the last value (retained message) that it carries.

This overhead includes names, each of which has up to 255 bytes.
"""


class _ClusterDeployment(Deployment):
    """Any process of a cluster node. A cluster of one node normally replicates only its keys; see ``is_replicated``."""

    groups_workers = True
    _raft_services: ServiceClasses = ()
    _worker_services: ServiceClasses

    def __init__(self, config: Config, process: SingleProcess) -> None:
        super().__init__(config, process)
        assert config.cluster is not None
        self._section = config.cluster
        self.message_settings = config.cluster.messages
        self.key_services = ()
        self.cluster_clock = ClusterClock(self._section.node, time.time, monotonic_with_suspend)

    def link_services(self) -> ServiceClasses:
        services = self._raft_services + self.process.worker_services(*self._worker_services)
        return services if self._section.alone else (*services, WebhookHandoverService)

    def create_stores(self, node: NodeServices, run_id: str, node_id: str) -> Stores:
        if is_replicated(node.config):
            return self._create_replicated_stores(node)
        return super().create_stores(node, run_id, node_id)

    def _create_replicated_stores(self, node: NodeServices) -> Stores:
        stores = self.process.create_stores(node, run_id="", disk_id="")  # Epochs must be the same on all nodes.
        if node.config.last_values.kind != "durable":
            stores.last_values = LastValueTable  # No log orders them, so each process has its own.
            stores.unshared_values_reason = "the cluster does not store last values (last_values.kind)"
        return stores


class RaftDeployment(_ClusterDeployment):
    """The process that runs Raft: the node's only process, or its primary worker."""

    _raft_services = (ClusterNodeService,)
    _worker_services = (workers.ClusterPrimaryLinkService, workers.ClusterPrimaryStateService)

    def find_incompatible_nodes(self, config: Config) -> Collection[str]:
        return () if self._section.alone else find_incompatible_peers(self._section, config.registry)

    def is_time_trusted(self) -> bool:
        """With several nodes, this is False until the cluster's time is known."""
        return self._section.alone or (self.cluster_clock is not None and self.cluster_clock.is_trusted())

    def _create_replicated_stores(self, node: NodeServices) -> Stores:
        def slots() -> SlotStores:
            slot_stores = node[ClusterNodeService].stores
            assert slot_stores is not None
            return slot_stores

        def follow_log(hub: Hub) -> FollowingTable:
            writer = SharedValueWriter(hub, lambda batch, done: slots().last_values.keep(batch, done))
            return FollowingTable(hub, writer, self._section.proposal_bytes_max - ENVELOPE_BYTES, self.is_time_trusted)

        stores = super()._create_replicated_stores(node)
        if node.config.last_values.kind == "durable":
            stores.last_values = follow_log
        stores.replace_history("memory", lambda: slots().memory_history)
        stores.replace_history("durable", lambda: slots().history)
        # ``ClusterNodeService`` loads the sessions, and imports those of the node's own store.
        return attrs.evolve(stores, queues=lambda: slots().queues, sessions=None)

    def cluster_backend(self, node: NodeServices) -> ClusterBackend:
        return node[ClusterNodeService]


class ClusterWorkerDeployment(_ClusterDeployment):
    """A secondary worker, which reaches the cluster through the primary worker."""

    _worker_services = (workers.ClusterSecondaryLinkService, workers.ClusterSecondaryStateService)

    def is_time_trusted(self) -> bool:
        """With several nodes, this is False, because the primary worker decides what has expired."""
        return self._section.alone

    def cluster_backend(self, node: NodeServices) -> ClusterBackend:
        return node[workers.ClusterSecondaryStateService].member
