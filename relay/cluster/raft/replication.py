"""Raft log replication: sends appends, snapshots and heartbeats, and advances the commit index.

These functions run only on the leader (Raft paper, sections 5.3, 5.4.2 and 7; Raft thesis, section 10.2).
"""

from __future__ import annotations

from relay.cluster.raft.errors import RaftInvariantError, SnapshotUnavailable, StorageError
from relay.cluster.raft.logger import DEBUG, WARNING, emit
from relay.cluster.raft.state import RaftState
from relay.cluster.raft.tracker import REPLICATE, SNAPSHOT, Progress
from relay.cluster.raft.types import MSG_APP, MSG_APP_RESP, MSG_HEARTBEAT, MSG_SNAP, NONE, Entry, Message, payloads_size


def append_entries(r: RaftState, entries: tuple[Entry, ...]) -> bool:
    """Append to the leader's own log. Return False, without appending, if too much payload is uncommitted.

    Once the entries are on the leader's disk, the leader acknowledges them in a message to itself. It may send the
    entries to its followers before they are on its disk (thesis 10.2.1).
    """
    log = r.log
    index = log.last_index
    term = r.term
    if len(entries) == 1:  # fast path
        entry = entries[0]
        entries = (Entry(entry.type, term, index + 1, entry.data),)
    else:
        entries = tuple([Entry(e.type, term, position, e.data) for position, e in enumerate(entries, index + 1)])
    if not _count_uncommitted(r, entries):
        emit(
            r.logger,
            WARNING,
            "%x appending new entries to log would exceed uncommitted entry size limit; dropping proposal",
            r.id,
        )
        return False
    last = log.append(entries)
    r.messages_after_append.append(Message(MSG_APP_RESP, r.id, r.id, term, 0, last))
    return True


def send_append(r: RaftState, to: int, pr: Progress) -> None:
    """Send an append to the node ``to``, even if there are no new entries and it carries only the commit index.

    Nothing is sent while replication to that node is paused.
    """
    maybe_send_append(r, to, pr, if_empty=True)


def maybe_send_append(r: RaftState, to: int, pr: Progress, if_empty: bool) -> bool:
    """Send an append, or a snapshot if the entries are compacted. Return whether anything was sent."""
    if pr.flow_paused or pr.state == SNAPSHOT:
        return False
    log = r.log
    previous = pr.next - 1
    last = log.last_index
    entries: tuple[Entry, ...] = ()
    if previous == last:  # fast path: nothing but the commit index
        previous_term = log.last_term
    else:
        try:
            previous_term = log.term(previous)
        except StorageError:
            return _maybe_send_snapshot(r, to, pr)
        # A full window still allows an empty append. If the whole window was lost, the response to that append, which a
        # heartbeat triggers, is what frees it.
        if previous < last and not (pr.state == REPLICATE and pr.inflights.full):
            try:
                entries = log.slice(pr.next, last + 1, r.options.message_size_max)
            except StorageError:
                return if_empty and _maybe_send_snapshot(r, to, pr)
    if not entries and not if_empty:
        return False
    committed = log.committed
    r.messages.append(Message(MSG_APP, to, r.id, r.term, previous_term, previous, entries, committed))
    pr.sent_entries(len(entries), payloads_size(entries) if entries else 0)
    pr.sent_commit = committed
    return True


def broadcast_append(r: RaftState) -> None:
    """Send an append to every peer, in order of ID."""
    for node, pr in r.peers:
        maybe_send_append(r, node, pr, if_empty=True)


def broadcast_heartbeat(r: RaftState) -> None:
    """Send a heartbeat to every peer, asking it to confirm all reads that are waiting."""
    context = r.read_only.context()
    committed = r.log.committed
    for node, pr in r.peers:
        # A follower may have conflicting entries above match, so never send a commit index beyond it (paper 5.3).
        commit = min(pr.match, committed)
        r.messages.append(Message(MSG_HEARTBEAT, node, r.id, r.term, 0, 0, (), commit, NONE, False, 0, context))
        pr.sent_commit = commit


def maybe_commit(r: RaftState) -> bool:
    """Advance the commit index to the last entry that a quorum has stored.

    This is done only if that entry is from the current term (paper 5.4.2, figure 8).
    """
    index = r.quorum_match()
    log = r.log
    if index <= log.committed or log.term_or_zero(index) != r.term:
        return False
    log.commit_to(index)
    return True


def committed_in_term(r: RaftState) -> bool:
    """Return whether an entry of this term is committed. Only then is the commit index up to date (thesis 6.4)."""
    return r.log.term_or_zero(r.log.committed) == r.term


def count_applied(r: RaftState, size: int) -> None:
    """Reduce the count of uncommitted bytes by ``size``, after entries have been applied."""
    r.uncommitted_size = max(0, r.uncommitted_size - size)


def _count_uncommitted(r: RaftState, entries: tuple[Entry, ...]) -> bool:
    """Add to the count of uncommitted bytes. Return False instead if that would exceed the limit.

    There are two exceptions to the limit. An empty payload is always accepted. If the count is currently zero, a
    payload of any size is accepted.
    """
    size = payloads_size(entries)
    total = r.uncommitted_size + size
    if r.uncommitted_size > 0 and size > 0 and total > r.options.uncommitted_size_max:
        return False
    r.uncommitted_size = total
    return True


def _maybe_send_snapshot(r: RaftState, to: int, pr: Progress) -> bool:
    """Send the latest snapshot to a node, if it was recently active (paper 7)."""
    if not pr.recent_active:
        emit(r.logger, DEBUG, "ignore sending snapshot to %x since it is not recently active", to)
        return False
    try:
        snapshot = r.log.snapshot()
    except SnapshotUnavailable:
        emit(
            r.logger,
            DEBUG,
            "%x failed to send snapshot to %x because snapshot is temporarily unavailable",
            r.id,
            to,
        )
        return False
    if not snapshot.index:
        raise RaftInvariantError("need non-empty snapshot")
    emit(
        r.logger,
        DEBUG,
        "%x [firstindex: %d, commit: %d] sent snapshot[index: %d, term: %d] to %x [%s]",
        r.id,
        r.log.first_index(),
        r.log.committed,
        snapshot.index,
        snapshot.term,
        to,
        pr,
    )
    pr.become_snapshot(snapshot.index)
    emit(r.logger, DEBUG, "%x paused sending replication messages to %x [%s]", r.id, to, pr)
    r.messages.append(Message(MSG_SNAP, to, r.id, r.term, snapshot=snapshot))
    return True
