"""Batches the outgoing Raft messages of all groups into a few frames per peer node.

Each flush sends a node up to three high-priority frames. The first contains votes and acknowledgements, the second
heartbeats, and the third heartbeat responses. These frames overtake any appends and snapshots that are still waiting to
be sent. Appends are packed into as few frames as ``frame_bytes_max`` allows. The overtaking is safe, because the Raft
core requires only that appends stay in order relative to each other.

The core often produces several messages for one group and node between two flushes, and each of them would be decoded,
handled and answered. An append that continues the previous one is therefore joined to it, and an acknowledgement
replaces the previous one if it covers that. The receiver sees only messages that the core could have sent itself.
A follower ignores an append that starts below its commit index, so new entries that were joined to a stale
retransmission are sent again after the next heartbeat.
"""

from __future__ import annotations

from relay.cluster.links.frames import (
    BULK,
    KEEPALIVE,
    SNAPSHOT,
    URGENT,
    Heartbeat,
    HeartbeatResponse,
    Propose,
    ProposeResponse,
    RebuildRequest,
    SnapshotChunk,
    SnapshotChunkResponse,
    encode_chunk,
    encode_chunk_response,
    encode_clock,
    encode_colocation,
    encode_heartbeat_responses,
    encode_heartbeats,
    encode_propose,
    encode_propose_response,
    encode_raft,
    encode_rebuild,
    raft_part,
)
from relay.cluster.raft.codec import encode_message
from relay.cluster.raft.types import MSG_APP, MSG_APP_RESP, MSG_HEARTBEAT, MSG_HEARTBEAT_RESP, Message, entries_size
from relay.interfaces import INodeTransport
from relay.util.node_ids import NodeId


def combine(first: Message, second: Message, bytes_max: int) -> Message | None:
    """Return one message that replaces two consecutive messages of a group, or None if both are needed.

    ``bytes_max`` limits the size of the entries in a joined append.
    """
    if first.type != second.type or first.term != second.term:
        return None
    if first.type == MSG_APP_RESP:
        if first.reject or second.reject or second.index < first.index:
            return None
        return second

    if first.type != MSG_APP or second.index != first.index + len(first.entries):
        return None
    if not first.entries:
        return second
    entries = first.entries + second.entries
    if second.entries and entries_size(entries) > bytes_max:
        return None
    return Message(MSG_APP, first.to, first.from_, first.term, first.log_term, first.index, entries, second.commit)


class _MessageQueue:
    """The unsent Raft messages of one priority for one node.

    Attributes:
        latest: For each group that has messages, the position of its last one in ``messages``.
    """

    __slots__ = ("_bytes_max", "latest", "messages")

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.messages: list[tuple[int, Message]] = []
        self.latest: dict[int, int] = {}

    def add(self, group: int, message: Message) -> None:
        """Queue ``message``, combining it with the group's previous message if possible."""
        position = self.latest.get(group)
        if position is not None:
            _, previous = self.messages[position]
            combined = combine(previous, message, self._bytes_max)
            if combined is not None:
                self.messages[position] = group, combined
                return

        self.latest[group] = len(self.messages)
        self.messages.append((group, message))

    def take(self) -> list[bytes]:
        """Empty the queue, and return its messages as the parts of a frame."""
        messages, self.messages = self.messages, []
        self.latest = {}
        return [raft_part(group, encode_message(message)) for group, message in messages]


class PeerBatch:
    """The unsent messages and the liveness state for one peer node."""

    __slots__ = (
        "_appends",
        "_heartbeat_responses",
        "_heartbeats",
        "_urgent",
        "last_received_tick",
        "linked",
        "sent_this_tick",
        "silent",
    )

    def __init__(self, message_bytes_max: int) -> None:
        self._heartbeats: list[Heartbeat] = []
        self._heartbeat_responses: list[HeartbeatResponse] = []
        self._urgent = _MessageQueue(message_bytes_max)
        self._appends = _MessageQueue(message_bytes_max)
        # PeerBatches and MultiRaft maintain the following attributes.
        self.linked = False  # whether the link is up
        self.last_received_tick = 0  # the tick at which the last frame was received
        self.sent_this_tick = False  # whether a frame was sent in this tick
        self.silent = False  # whether nothing has arrived for an election timeout

    def add(self, group: int, message: Message) -> None:
        """Add a message from the Raft core."""
        kind = message.type
        if kind == MSG_APP:
            self._appends.add(group, message)
        elif kind == MSG_HEARTBEAT:
            self._heartbeats.append(Heartbeat(group, message.term, message.commit, message.context, quiet=False))
        elif kind == MSG_HEARTBEAT_RESP:
            self._heartbeat_responses.append(HeartbeatResponse(group, message.term, message.context))
        else:
            self._urgent.add(group, message)

    def add_heartbeat(self, heartbeat: Heartbeat) -> None:
        """Add the last heartbeat of an idle group that is about to stop sending heartbeats."""
        self._heartbeats.append(heartbeat)

    def flush(self, transport: INodeTransport, node: NodeId, frame_bytes_max: int) -> list[int]:
        """Send the batch, and return the numbers of the groups whose appends could not be sent."""
        lost: list[int] = []
        send = transport.send
        if self._urgent.messages:
            send(node, URGENT, encode_raft(self._urgent.take()))
        if self._heartbeats:
            send(node, URGENT, encode_heartbeats(self._heartbeats))
            self._heartbeats = []
        if self._heartbeat_responses:
            send(node, URGENT, encode_heartbeat_responses(self._heartbeat_responses))
            self._heartbeat_responses = []
        if self._appends.messages:
            lost = self._flush_appends(transport, node, frame_bytes_max)
        self.sent_this_tick = True
        return lost

    def send_keepalive(self, transport: INodeTransport, node: NodeId) -> None:
        """Send a keepalive, unless a frame was sent since the previous call."""
        if not self.sent_this_tick:
            transport.send(node, URGENT, KEEPALIVE)
        self.sent_this_tick = False

    def _flush_appends(self, transport: INodeTransport, node: NodeId, frame_bytes_max: int) -> list[int]:
        groups = self._appends.latest
        parts = self._appends.take()
        if sum(map(len, parts)) <= frame_bytes_max:  # fast path
            return [] if transport.send(node, BULK, encode_raft(parts)) else list(groups)

        accepted = True
        start = size = 0
        for index, part in enumerate(parts):
            if size and size + len(part) > frame_bytes_max:
                if not transport.send(node, BULK, encode_raft(parts[start:index])):
                    accepted = False
                start = index
                size = 0
            size += len(part)
        if not transport.send(node, BULK, encode_raft(parts[start:])):
            accepted = False
        return [] if accepted else list(groups)


class PeerBatches:
    """The outgoing batches for all known nodes, flushed at the end of each reactor iteration."""

    __slots__ = ("_dirty", "_frame_bytes_max", "_message_bytes_max", "_transport", "nodes")

    def __init__(self, transport: INodeTransport, frame_bytes_max: int, message_bytes_max: int) -> None:
        self.nodes: dict[int, PeerBatch] = {}
        self._transport = transport
        self._frame_bytes_max = frame_bytes_max
        self._message_bytes_max = message_bytes_max
        self._dirty: dict[int, PeerBatch] = {}

    def batch_for(self, node: NodeId) -> PeerBatch:
        """Return the batch for ``node``, creating it if necessary."""
        batch = self.nodes.get(node)
        if batch is None:
            batch = self.nodes[node] = PeerBatch(self._message_bytes_max)
        return batch

    def is_linked_to(self, node: NodeId) -> bool:
        """Return whether ``node`` is connected and has sent something within the last election timeout."""
        batch = self.nodes.get(node)
        return batch is not None and batch.linked and not batch.silent

    def send(self, group: int, message: Message) -> None:
        """Queue a message from the Raft core."""
        self._dirty_batch_for(message.to).add(group, message)

    def send_heartbeat(self, node: NodeId, heartbeat: Heartbeat) -> None:
        """Queue the last heartbeat of an idle group that is about to stop sending heartbeats."""
        self._dirty_batch_for(node).add_heartbeat(heartbeat)

    def send_propose(self, node: NodeId, frame: Propose) -> bool:
        """Forward commands to the leader. Return False if they could not be sent."""
        return self._transport.send(node, BULK, encode_propose(frame))

    def send_propose_response(self, node: NodeId, frame: ProposeResponse) -> None:
        """Tell ``node`` where its forwarded commands were appended to the log, or that they were rejected."""
        self._transport.send(node, URGENT, encode_propose_response(frame))

    def send_chunk(self, node: NodeId, frame: SnapshotChunk) -> bool:
        """Send a snapshot chunk. Return False if it could not be sent."""
        return self._transport.send(node, SNAPSHOT, encode_chunk(frame))

    def send_chunk_response(self, node: NodeId, frame: SnapshotChunkResponse) -> None:
        """Send the response to a snapshot chunk."""
        self._transport.send(node, URGENT, encode_chunk_response(frame))

    def send_rebuild(self, node: NodeId, frame: RebuildRequest) -> None:
        """Request a snapshot for a damaged replica."""
        self._transport.send(node, URGENT, encode_rebuild(frame))

    def send_colocation(self, node: NodeId, accepts_groups: bool) -> None:
        """Announce that this node is configured to colocate the leaders."""
        self._transport.send(node, URGENT, encode_colocation(accepts_groups))

    def send_clock(self, now_ms: int) -> None:
        """Broadcast the reading of this node's system clock."""
        self._broadcast(encode_clock(now_ms))

    def _broadcast(self, frame: bytes) -> None:
        for node, batch in self.nodes.items():
            if batch.linked:
                self._transport.send(node, URGENT, frame)

    def flush(self) -> list[tuple[int, int]]:
        """Send all batches.

        Return a ``(node, group)`` pair for each group whose appends to a node could not be sent.
        """
        if not self._dirty:
            return []
        dirty, self._dirty = self._dirty, {}
        lost = []
        for node, batch in dirty.items():
            lost += [(node, group) for group in batch.flush(self._transport, node, self._frame_bytes_max)]
        return lost

    def check_liveness(self, ticks: int, silent_ticks: int) -> list[int]:
        """Send keepalives, and detect nodes that have stopped responding. Call this once per tick.

        Return the nodes from which nothing has arrived for more than ``silent_ticks``. A silent node is returned once,
        and not again unless it sends something and then falls silent a second time.
        """
        silent = []
        for node, batch in self.nodes.items():
            if batch.linked:
                batch.send_keepalive(self._transport, node)
                if not batch.silent and ticks - batch.last_received_tick > silent_ticks:
                    batch.silent = True
                    silent.append(node)
        return silent

    def _dirty_batch_for(self, node: NodeId) -> PeerBatch:
        batch = self._dirty.get(node)
        if batch is None:
            batch = self._dirty[node] = self.batch_for(node)
        return batch
