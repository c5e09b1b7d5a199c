"""Validates the Raft frames that arrive from other nodes, and dispatches them to their Raft groups.

If a frame is invalid, the connection on which it arrived is closed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from relay.cluster.links import frames
from relay.cluster.multiraft.colocation import LeaderColocation
from relay.cluster.multiraft.replica import Replica, ReplicaHost
from relay.cluster.multiraft.snapshots.manager import GroupSnapshots
from relay.cluster.raft.types import (
    LOCAL_MESSAGES,
    MSG_FORGET_LEADER,
    MSG_HEARTBEAT,
    MSG_HEARTBEAT_RESP,
    MSG_PROP,
    MSG_READ_INDEX,
    MSG_READ_INDEX_RESP,
    MSG_SNAP,
    MSG_TRANSFER_LEADER,
)
from relay.errors import RemoteProtocolError
from relay.util.node_ids import NodeId

NOT_IN_RAFT_FRAMES: Final = LOCAL_MESSAGES | {MSG_FORGET_LEADER, MSG_HEARTBEAT, MSG_HEARTBEAT_RESP, MSG_PROP, MSG_SNAP}
"""The message types that are not allowed in a general-purpose ``RAFT`` frame.

Each of them either has a dedicated kind of frame, or is never sent over the network.
"""
SENT_FOR_OTHERS: Final = (MSG_TRANSFER_LEADER, MSG_READ_INDEX)
"""The message types whose ``from_`` field may differ from the node that sent them.

In a leadership transfer, the field names the next leader. In a read request, it names the node that first made the
request. The request may have been forwarded since, for example by a former leader.
"""
READS: Final = (MSG_READ_INDEX, MSG_READ_INDEX_RESP)


class FrameDispatcher:
    """Decodes each frame and passes its contents to the right replica.

    Attributes:
        unknown_group_count: The number of messages dropped because their group does not exist here.
        on_clock: Called with a node's ID and the reading of that node's clock, as Unix time in milliseconds.
    """

    __slots__ = ("_colocation", "_handlers", "_host", "_replicas", "_snapshots", "on_clock", "unknown_group_count")

    def __init__(
        self,
        host: ReplicaHost,
        replicas: Mapping[int, Replica],
        snapshots: Mapping[int, GroupSnapshots],
        colocation: LeaderColocation,
    ) -> None:
        self._host = host
        self._replicas = replicas
        self._snapshots = snapshots
        self._colocation = colocation
        self.on_clock: Callable[[int, int], object] | None = None
        self.unknown_group_count = 0
        self._handlers = {
            frames.RAFT: self._handle_raft,
            frames.HEARTBEATS: self._handle_heartbeats,
            frames.HEARTBEAT_RESPONSES: self._handle_heartbeat_responses,
            frames.PROPOSE: self._handle_propose,
            frames.PROPOSE_RESPONSE: self._handle_propose_response,
            frames.CHUNK: self._handle_chunk,
            frames.CHUNK_RESPONSE: self._handle_chunk_response,
            frames.REBUILD: self._handle_rebuild,
            frames.CLOCK: self._handle_clock,
            frames.COLOCATION: self._handle_colocation,
        }

    def receive(self, node: NodeId, frame: bytes) -> None:
        """Handle a frame from ``node``. Raises ``RemoteProtocolError`` if it is invalid."""
        handler = self._handlers.get(frame[0] if frame else 0)
        if handler is None:
            raise RemoteProtocolError(f"a frame of kind {frame[0]}" if frame else "an empty frame")
        handler(node, frame)

    def _handle_clock(self, node: NodeId, frame: bytes) -> None:
        now_ms = frames.decode_clock(frame)
        if self.on_clock is not None:
            self.on_clock(node, now_ms)

    def _handle_colocation(self, node: NodeId, frame: bytes) -> None:
        self._colocation.announcement_received(node, frames.decode_colocation(frame))

    def _handle_rebuild(self, node: NodeId, frame: bytes) -> None:
        request = frames.decode_rebuild(frame)
        if self._find_replica(request.group) is not None:
            self._snapshots[request.group].rebuilder.request_received(node, request)

    def _find_replica(self, group: int) -> Replica | None:
        replica = self._replicas.get(group)
        if replica is None:
            self.unknown_group_count += 1
        return replica

    def _handle_raft(self, node: NodeId, frame: bytes) -> None:
        for group, message in frames.decode_raft(frame):
            sender = node if message.type in SENT_FOR_OTHERS else message.from_
            if sender != node or message.to != self._host.node or message.type in NOT_IN_RAFT_FRAMES:
                raise RemoteProtocolError(
                    f"a message of kind {message.type} from {message.from_} to {message.to} on the link of node {node}"
                )
            if message.type in READS and len(message.entries) != 1:
                raise RemoteProtocolError(f"a read with {len(message.entries)} names")
            replica = self._find_replica(group)
            if replica is not None:
                replica.receive(message)

    def _handle_heartbeats(self, node: NodeId, frame: bytes) -> None:
        for heartbeat in frames.decode_heartbeats(frame):
            replica = self._find_replica(heartbeat.group)
            if replica is not None:
                replica.receive_heartbeat(node, heartbeat)

    def _handle_heartbeat_responses(self, node: NodeId, frame: bytes) -> None:
        for heartbeat in frames.decode_heartbeat_responses(frame):
            replica = self._find_replica(heartbeat.group)
            if replica is not None:
                replica.receive_heartbeat_response(node, heartbeat)

    def _handle_propose(self, node: NodeId, frame: bytes) -> None:
        propose = frames.decode_propose(frame)
        replica = self._find_replica(propose.group)
        if replica is not None:
            replica.receive_propose(node, propose)

    def _handle_propose_response(self, node: NodeId, frame: bytes) -> None:
        response = frames.decode_propose_response(frame)
        replica = self._find_replica(response.group)
        if replica is not None and response.boot == self._host.boot:
            index = response.index
            applied = replica.applier.index
            replica.proposals.leader_responded(response.number, index, response.term, applied, self._host.ticks)
            self._host.schedule(replica)

    def _handle_chunk(self, node: NodeId, frame: bytes) -> None:
        chunk = frames.decode_chunk(frame)
        if self._find_replica(chunk.group) is not None:
            self._snapshots[chunk.group].receiver.receive(node, chunk)

    def _handle_chunk_response(self, node: NodeId, frame: bytes) -> None:
        response = frames.decode_chunk_response(frame)
        if self._find_replica(response.group) is not None:
            self._snapshots[response.group].sender.acknowledged(node, response)
