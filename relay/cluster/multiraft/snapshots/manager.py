"""Connects the snapshot builder, sender and receiver of one Raft group to its replica."""

from __future__ import annotations

from relay.cluster.multiraft.replica import Replica
from relay.cluster.multiraft.snapshots.builder import ReplicaStorage, SnapshotBuilder, SnapshotHost
from relay.cluster.multiraft.snapshots.rebuild import Rebuilder
from relay.cluster.multiraft.snapshots.receiver import SnapshotReceiver
from relay.cluster.multiraft.snapshots.sender import SnapshotSender
from relay.cluster.raft.types import Snapshot
from relay.util.node_ids import NodeId


class GroupSnapshots:
    """Holds the objects that take, send and receive one group's snapshots, and that rebuild a damaged replica."""

    __slots__ = ("builder", "rebuilding", "receiving", "sending")

    def __init__(
        self, replica: Replica, host: SnapshotHost, storage: ReplicaStorage, available: Snapshot | None
    ) -> None:
        self.builder = SnapshotBuilder(replica, host, available)
        self.sending = SnapshotSender(replica, host)
        self.receiving = SnapshotReceiver(replica, host, self.builder.offer)
        self.rebuilding = Rebuilder(replica, host, self.sending, self.receiving)
        storage.snapshot_source = self.builder.newest_for_sending
        replica.on_snapshot_needed = self.sending.send
        replica.on_log_grown = self.builder.log_grown

    def unlinked(self, node: NodeId) -> None:
        """Abort the transfers to and from ``node``, whose link was lost."""
        self.sending.unlinked(node)
        self.receiving.unlinked(node)

    def tick(self) -> None:
        """Abort stalled transfers."""
        if self.sending.busy:
            self.sending.tick()
        if self.receiving.busy:
            self.receiving.tick()
