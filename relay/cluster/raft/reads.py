"""Serves linearizable reads on the Raft leader, without appending to the log (Raft thesis, section 6.4)."""

from __future__ import annotations

from relay.cluster.raft.errors import RaftInvariantError
from relay.cluster.raft.replication import broadcast_heartbeat, committed_in_term
from relay.cluster.raft.state import RaftState
from relay.cluster.raft.types import MSG_READ_INDEX_RESP, NONE, READ_ONLY_SAFE, Message, ReadState


def handle_read_index(r: RaftState, m: Message) -> None:
    """Handle MsgReadIndex on the leader. The read waits until an entry of the current term is committed.

    Until then, this leader's commit index may be behind writes that an earlier leader has acknowledged (thesis 6.4,
    step 1). The leader must wait even if it is the only voter. The group may have had other voters earlier, and one
    of them, as leader, may have committed entries that this node does not yet know to be committed.
    """
    if committed_in_term(r):
        _confirm(r, m)
    elif len(r.pending_reads) < r.options.waiting_reads_max:
        r.pending_reads.append(m)


def release_pending(r: RaftState) -> None:
    """Process the reads that were waiting for the first commit of this term."""
    if not r.pending_reads:
        return
    if not committed_in_term(r):
        raise RaftInvariantError("pending MsgReadIndex should be released only after first commit in current term")
    waiting = r.pending_reads
    r.pending_reads = []
    for m in waiting:
        _confirm(r, m)


def handle_heartbeat_context(r: RaftState, m: Message) -> None:
    """Handle a heartbeat response that acknowledges reads."""
    r.read_only.acknowledge(m.from_, m.context)
    for request, index in r.read_only.advance(r.configuration.incoming, r.configuration.outgoing):
        respond(r, request, index)


def respond(r: RaftState, request: Message, index: int) -> None:
    """Report to the requester that its read may be served at ``index``."""
    if request.from_ in (NONE, r.id):
        r.read_states.append(ReadState(index, request.entries[0].data))
    else:
        r.messages.append(Message(MSG_READ_INDEX_RESP, request.from_, r.id, r.term, 0, index, request.entries))


def _confirm(r: RaftState, m: Message) -> None:
    """Ask a quorum to confirm that this node still leads, so that the read can be answered.

    The read is answered immediately if this node is the only voter, or if reads are lease-based (thesis 6.4.1).
    """
    if r.is_singleton() or r.options.read_only != READ_ONLY_SAFE:
        respond(r, m, r.log.committed)
    elif r.read_only.add(m, r.log.committed):
        r.read_only.acknowledge(r.id, r.read_only.context())
        broadcast_heartbeat(r)
