"""Serves linearizable reads on the Raft leader, without appending to the log (Raft thesis, section 6.4)."""

from __future__ import annotations

from relay.cluster.raft.errors import RaftInvariantError
from relay.cluster.raft.replication import broadcast_heartbeat, committed_in_term
from relay.cluster.raft.state import RaftState
from relay.cluster.raft.types import MSG_READ_INDEX_RESP, NONE, READ_ONLY_SAFE, Message, ReadState


def handle_read_index(raft: RaftState, message: Message) -> None:
    """Handle MsgReadIndex on the leader. The read waits until an entry of the current term is committed.

    Until then, this leader's commit index may be behind writes that an earlier leader has acknowledged (thesis 6.4,
    step 1). The leader must wait even if it is the only voter. The group may have had other voters earlier, and one
    of them, as leader, may have committed entries that this node does not yet know to be committed.
    """
    if committed_in_term(raft):
        _confirm_read(raft, message)
    elif len(raft.pending_reads) < raft.options.waiting_reads_max:
        raft.pending_reads.append(message)


def release_pending(raft: RaftState) -> None:
    """Process the reads that were waiting for the first commit of this term."""
    if not raft.pending_reads:
        return
    if not committed_in_term(raft):
        raise RaftInvariantError("pending MsgReadIndex should be released only after first commit in current term")
    waiting = raft.pending_reads
    raft.pending_reads = []
    for message in waiting:
        _confirm_read(raft, message)


def handle_heartbeat_context(raft: RaftState, message: Message) -> None:
    """Handle a heartbeat response that acknowledges reads."""
    raft.read_only.acknowledge(message.from_, message.context)
    for request, index in raft.read_only.advance(raft.configuration.incoming, raft.configuration.outgoing):
        respond(raft, request, index)


def respond(raft: RaftState, request: Message, index: int) -> None:
    """Report to the requester that its read may be served at ``index``."""
    if request.from_ in (NONE, raft.id):
        raft.read_states.append(ReadState(index, request.entries[0].data))
    else:
        raft.messages.append(Message(MSG_READ_INDEX_RESP, request.from_, raft.id, raft.term, 0, index, request.entries))


def _confirm_read(raft: RaftState, message: Message) -> None:
    """Ask a quorum to confirm that this node still leads, so that the read can be answered.

    The read is answered immediately if this node is the only voter, or if reads are lease-based (thesis 6.4.1).
    """
    if raft.is_singleton() or raft.options.read_only != READ_ONLY_SAFE:
        respond(raft, message, raft.log.committed)
    elif raft.read_only.add(message, raft.log.committed):
        raft.read_only.acknowledge(raft.id, raft.read_only.context())
        broadcast_heartbeat(raft)
