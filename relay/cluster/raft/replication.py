"""Raft log replication: sends appends, snapshots and heartbeats, and advances the commit index.

These functions run only on the leader (Raft paper, sections 5.3, 5.4.2 and 7; Raft thesis, section 10.2).
"""

from __future__ import annotations

from relay.cluster.raft.errors import RaftInvariantError, SnapshotUnavailable, StorageError
from relay.cluster.raft.logger import DEBUG, WARNING, emit
from relay.cluster.raft.state import RaftState
from relay.cluster.raft.tracker import REPLICATE, SNAPSHOT, Progress
from relay.cluster.raft.types import MSG_APP, MSG_APP_RESP, MSG_HEARTBEAT, MSG_SNAP, Entry, Message, payloads_size


def append_entries(raft: RaftState, entries: tuple[Entry, ...]) -> bool:
    """Append to the leader's own log. Return False, without appending, if too much payload is uncommitted.

    Once the entries are on the leader's disk, the leader acknowledges them in a message to itself. It may send the
    entries to its followers before they are on its disk (thesis 10.2.1).
    """
    log = raft.log
    index = log.last_index
    term = raft.term
    if len(entries) == 1:  # fast path
        entry = entries[0]
        entries = (Entry(entry.type, term, index + 1, entry.data),)
    else:
        entries = tuple(
            [Entry(entry.type, term, position, entry.data) for position, entry in enumerate(entries, index + 1)]
        )

    if not _count_uncommitted(raft, entries):
        emit(
            raft.logger,
            WARNING,
            "%x appending new entries to log would exceed uncommitted entry size limit; dropping proposal",
            raft.id,
        )
        return False

    last = log.append(entries)
    raft.messages_after_append.append(Message(MSG_APP_RESP, raft.id, raft.id, term, 0, last))
    return True


def send_append(raft: RaftState, to: int, progress: Progress) -> None:
    """Send an append to the node ``to``, even if there are no new entries and it carries only the commit index.

    Nothing is sent while replication to that node is paused.
    """
    maybe_send_append(raft, to, progress, if_empty=True)


def maybe_send_append(raft: RaftState, to: int, progress: Progress, if_empty: bool) -> bool:
    """Send an append, or a snapshot if the entries are compacted. Return whether anything was sent."""
    if progress.flow_paused or progress.state == SNAPSHOT:
        return False

    log = raft.log
    previous = progress.next - 1
    last = log.last_index
    entries: tuple[Entry, ...] = ()
    if previous == last:  # fast path: nothing but the commit index
        previous_term = log.last_term
    else:
        try:
            previous_term = log.term(previous)
        except StorageError:
            return _maybe_send_snapshot(raft, to, progress)
        # A full window still allows an empty append. If the whole window was lost, the response to that append, which a
        # heartbeat triggers, is what frees it.
        if previous < last and not (progress.state == REPLICATE and progress.inflights.full):
            try:
                entries = log.slice(progress.next, last + 1, raft.options.message_size_max)
            except StorageError:
                return if_empty and _maybe_send_snapshot(raft, to, progress)
    if not entries and not if_empty:
        return False

    committed = log.committed
    raft.messages.append(Message(MSG_APP, to, raft.id, raft.term, previous_term, previous, entries, committed))
    progress.sent_entries(len(entries), payloads_size(entries) if entries else 0)
    progress.sent_commit = committed
    return True


def broadcast_append(raft: RaftState) -> None:
    """Send an append to every peer, in order of ID."""
    for node, progress in raft.peers:
        maybe_send_append(raft, node, progress, if_empty=True)


def broadcast_heartbeat(raft: RaftState) -> None:
    """Send a heartbeat to every peer, asking it to confirm all reads that are waiting."""
    context = raft.read_only.context()
    committed = raft.log.committed
    for node, progress in raft.peers:
        # A follower may have conflicting entries above match, so never send a commit index beyond it (paper 5.3).
        commit = min(progress.match, committed)
        raft.messages.append(Message(MSG_HEARTBEAT, node, raft.id, raft.term, commit=commit, context=context))
        progress.sent_commit = commit


def maybe_commit(raft: RaftState) -> bool:
    """Advance the commit index to the last entry that a quorum has stored.

    This is done only if that entry is from the current term (paper 5.4.2, figure 8).
    """
    index = raft.quorum_match()
    log = raft.log
    if index <= log.committed or log.term_or_zero(index) != raft.term:
        return False
    log.commit_to(index)
    return True


def committed_in_term(raft: RaftState) -> bool:
    """Return whether an entry of this term is committed. Only then is the commit index up to date (thesis 6.4)."""
    return raft.log.term_or_zero(raft.log.committed) == raft.term


def count_applied(raft: RaftState, size: int) -> None:
    """Reduce the count of uncommitted bytes by ``size``, after entries have been applied."""
    raft.uncommitted_size = max(0, raft.uncommitted_size - size)


def _count_uncommitted(raft: RaftState, entries: tuple[Entry, ...]) -> bool:
    """Add to the count of uncommitted bytes. Return False instead if that would exceed the limit.

    There are two exceptions to the limit. An empty payload is always accepted. If the count is currently zero, a
    payload of any size is accepted.
    """
    size = payloads_size(entries)
    total = raft.uncommitted_size + size
    if raft.uncommitted_size > 0 and size > 0 and total > raft.options.uncommitted_size_max:
        return False
    raft.uncommitted_size = total
    return True


def _maybe_send_snapshot(raft: RaftState, to: int, progress: Progress) -> bool:
    """Send the latest snapshot to a node, if it was recently active (paper 7)."""
    if not progress.recent_active:
        emit(raft.logger, DEBUG, "ignore sending snapshot to %x since it is not recently active", to)
        return False
    try:
        snapshot = raft.log.snapshot()
    except SnapshotUnavailable:
        emit(
            raft.logger,
            DEBUG,
            "%x failed to send snapshot to %x because snapshot is temporarily unavailable",
            raft.id,
            to,
        )
        return False
    if not snapshot.index:
        raise RaftInvariantError("need non-empty snapshot")

    emit(
        raft.logger,
        DEBUG,
        "%x [firstindex: %d, commit: %d] sent snapshot[index: %d, term: %d] to %x [%s]",
        raft.id,
        raft.log.first_index(),
        raft.log.committed,
        snapshot.index,
        snapshot.term,
        to,
        progress,
    )
    progress.become_snapshot(snapshot.index)
    emit(raft.logger, DEBUG, "%x paused sending replication messages to %x [%s]", raft.id, to, progress)
    raft.messages.append(Message(MSG_SNAP, to, raft.id, raft.term, snapshot=snapshot))
    return True
