"""Replaces the state of a damaged or diverged replica with a copy from a healthy replica.

1. The state machine reports damage, and stops applying entries. If its node is the leader, it gives up the leadership.
2. The replica requests a copy with a REBUILD frame, trying one voter after another.
3. The copy arrives as an ordinary snapshot transfer.
4. The state machine resumes with the first entry that the copy does not include.

Usually only the state machine is damaged. The log is intact, so the replica continues to vote and to append entries
while it waits for the copy. A replica has diverged if its committed entries differ from the leader's
(``Replica.forked``). In that case it appends nothing, and the snapshot replaces its log as well. The
leader first lets its state machine record that committed entries were lost (``Replica.record_fork``).
"""

from __future__ import annotations

from relay.cluster.links.frames import RebuildRequest
from relay.cluster.multiraft.replica import Replica
from relay.cluster.multiraft.snapshots.builder import SnapshotHost
from relay.cluster.multiraft.snapshots.receiver import SnapshotReceiver
from relay.cluster.multiraft.snapshots.sender import SnapshotSender
from relay.cluster.raft.types import LEADER, MSG_SNAP, Message, Snapshot
from relay.util.node_ids import NodeId


class Rebuilder:
    """Requests a copy of the state if the local replica is damaged, and answers such requests from other replicas."""

    __slots__ = ("_attempts", "_host", "_receiver", "_replica", "_sender")

    def __init__(
        self, replica: Replica, host: SnapshotHost, sender: SnapshotSender, receiver: SnapshotReceiver
    ) -> None:
        self._replica = replica
        self._host = host
        self._sender = sender
        self._receiver = receiver
        self._attempts = 0

    def poll(self) -> None:
        """If the replica needs a copy of the state, request one. If it is the leader, hand over the leadership first.

        Call this once per election timeout.
        """
        replica = self._replica
        host = self._host
        if replica.file_machine is None or not (replica.file_machine.needed_index or replica.forked):
            self._attempts = 0
            return

        raft = replica.raw.raft
        voters = [node for node in sorted(raft.configuration.incoming) if node != host.node]
        voters = [node for node in voters if host.outbound.is_linked_to(node)]
        if not voters or self._receiver.busy:
            return

        # The first choice may be damaged too, or busy. It gets several chances, because a large copy takes a while.
        node = voters[self._attempts // host.options.rebuild_attempts % len(voters)]
        self._attempts += 1
        index = max(replica.file_machine.needed_index, replica.applier.index)
        if raft.role == LEADER:
            replica.wake()
            replica.raw.transfer_leadership(node)
            host.schedule(replica)
        else:
            if replica.forked:
                node = raft.lead
                index = raft.log.last_index + 1
            host.outbound.send_rebuild(node, RebuildRequest(replica.number, index, replica.forked))

    def request_received(self, node: NodeId, request: RebuildRequest) -> None:
        """Send ``node`` a copy of the state, if this replica is healthy and has applied enough of the log.

        Otherwise no response is sent, and ``node`` will repeat its request.
        """
        replica = self._replica
        raft = replica.raw.raft
        index = replica.applier.index
        if replica.file_machine is None or replica.file_machine.needed_index or node not in raft.progress:
            return

        if request.forked and not replica.record_fork(node, request.index):
            return

        if index >= request.index and not self._sender.is_sending_to(node):
            snapshot = Snapshot(b"", index, raft.log.term(index), raft.configuration.conf_state())
            state_only = not (request.forked and raft.role == LEADER)
            self._sender.send(Message(MSG_SNAP, node, self._host.node, raft.term, reject=state_only, snapshot=snapshot))
        elif request.forked:
            replica.pad_log(request.index)
