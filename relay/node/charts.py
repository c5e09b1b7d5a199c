"""The service that keeps the past of the console's charts."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from relay.admin.handlers.charts import ChartOperations
from relay.admin.monitoring.chart_archive import Event, Source
from relay.admin.monitoring.chart_file import ChartFile
from relay.admin.monitoring.chart_recorder import ChartRecorder, Peers, new_token
from relay.admin.monitoring.timeseries import read_sample
from relay.errors import Cancelled
from relay.node.admission import AdmissionService
from relay.node.core import CoreService
from relay.node.health import HealthService
from relay.node.service import NodeService, NodeServices
from relay.wire.internode import node_of, worker_of

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

    from relay.config import Config
    from relay.util.node_ids import NodeId


class ChartService(NodeService):
    """Records this process's figures. In a node's primary process, it also collects and saves those of all others."""

    def __init__(self, node: NodeServices) -> None:
        core = node[CoreService]
        requests = node.collaborators().peer_requests
        self._admission = node[AdmissionService].admission
        self._cluster = node.deployment.cluster_backend(node)
        self._last_leader = 0
        # Without a cluster or Redis, a node with workers has no other peers, and the API shows each worker as a node.
        self._peers_are_workers = node.worker is not None and not node.deployment.groups_workers

        process = 0 if requests is None else requests.node
        source = Source(
            incarnation=new_token(),
            process=process,
            node=str(node_of(process)) if process else "",
            name="" if self._peers_are_workers else node[HealthService].node_name,
            is_primary=node.owns_data,
        )
        self.recorder = ChartRecorder(source, core.hub.unix_time, requests, self._classify)
        ChartOperations(core.dispatcher, self.recorder, core.hub.unix_time)

        self._file = ChartFile(Path(node.config.data)) if node.owns_data else None
        if self._file is not None:
            self._file.load(self.recorder.archive)

    def _classify(self, peers: list[NodeId]) -> Peers:
        if self._peers_are_workers:
            return Peers(own_workers=peers, other_primaries=[])
        return Peers(
            own_workers=[peer for peer in peers if node_of(peer) == self.recorder.source.process],
            other_primaries=[peer for peer in peers if not worker_of(peer)],
        )

    def reconfigured(self, config: Config) -> None:
        """Mark the reload."""
        self.recorder.note(Event.RELOAD)

    def tick(self, now_s: float) -> None:
        """Record a sample, and save it."""
        self._watch_leader()
        sample = read_sample(self._admission)
        # A call that its own caller cancels is not a rejection. A node that waits for a lock does that all the time.
        cancelled = self._admission.hub.metrics.errors.get(Cancelled.label, 0)
        self.recorder.tick(sample._replace(errors=sample.errors - cancelled))
        if self._file is not None:
            self._file.tick(self.recorder.archive)

    def _watch_leader(self) -> None:
        """Mark a failover if this node has taken over from another leader. The first election is not one."""
        leader = 0 if self._cluster is None else self._cluster.leader()
        if not leader:
            return
        if leader == self.recorder.source.process and self._last_leader not in (0, leader):
            self.recorder.note(Event.FAILOVER)
        self._last_leader = leader

    def stopService(self) -> Deferred[None] | None:
        """Save the last samples."""
        if self._file is not None and self.running:
            self._file.close(self.recorder.archive)
        return super().stopService()
