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

    __slots__ = ("builder", "rebuilder", "receiver", "sender")

    def __init__(
        self, replica: Replica, host: SnapshotHost, storage: ReplicaStorage, available: Snapshot | None
    ) -> None:
        self.builder = SnapshotBuilder(replica, host, available)
        self.sender = SnapshotSender(replica, host)
        self.receiver = SnapshotReceiver(replica, host, self.builder.record_snapshot)
        self.rebuilder = Rebuilder(replica, host, self.sender, self.receiver)
        storage.snapshot_source = self.builder.newest_for_sending
        replica.on_snapshot_needed = self.sender.send
        replica.on_log_grown = self.builder.log_grown

    def unlinked(self, node: NodeId) -> None:
        """Abort the transfers to and from ``node``, whose link was lost."""
        self.sender.unlinked(node)
        self.receiver.unlinked(node)

    def tick(self) -> None:
        """Abort stalled transfers."""
        if self.sender.busy:
            self.sender.tick()
        if self.receiver.busy:
            self.receiver.tick()
