"""Builds the messages for asynchronous storage writes, which go to the threads that write and apply entries.

::

    node ── MsgStorageAppend (entries, hard state, snapshot) ──▶ append thread ── after fsync ──▶ its ``responses``
    node ── MsgStorageApply (committed entries) ───────────────▶ apply thread ── when applied ──▶ its ``responses``

Each thread must process all of its messages in order, but the two threads need not coordinate with each other. When a
thread has finished with a message, it delivers the messages in that message's ``responses`` field. These include a
completion report for this node, and any messages for other nodes that had to wait until the write was durable.

**Why MsgStorageAppendResp carries the term and the log's last entry.** A completed write does not prove that its
entries will stay on disk. Suppose that three writes are in flight. The first stores entries X from term 1. The second
replaces them with entries Y from term 2. The third stores X again, because the first leader was re-elected in term 3.
When the first write completes, the disk and the in-memory log both contain X. However, the second write is about to
overwrite X with Y.

The node therefore ignores a response if the term has changed since the write was submitted. This loses nothing, because
every new term causes another write, which stores the term. The response to that write confirms all entries that were
pending when it was submitted.
"""

from __future__ import annotations

from relay.cluster.raft.state import RaftState
from relay.cluster.raft.types import (
    LOCAL_APPEND_THREAD,
    LOCAL_APPLY_THREAD,
    MSG_STORAGE_APPEND,
    MSG_STORAGE_APPEND_RESP,
    MSG_STORAGE_APPLY,
    MSG_STORAGE_APPLY_RESP,
    NONE,
    Entry,
    HardState,
    Message,
    Snapshot,
)


def storage_append(
    raft: RaftState, entries: tuple[Entry, ...], hard_state: HardState | None, snapshot: Snapshot | None
) -> Message | None:
    """Build the MsgStorageAppend for a Ready, or return None if none is needed.

    The write has to be synced to disk only if the message's ``responses`` field is not empty.
    """
    responses = tuple(raft.messages_after_append)
    if not (entries or hard_state or snapshot or responses):
        return None
    if raft.log.unstable.entries or snapshot:
        responses = (*responses, storage_append_response(raft, snapshot))
    return Message(
        MSG_STORAGE_APPEND,
        LOCAL_APPEND_THREAD,
        raft.id,
        # All zero if the hard state is unchanged and need not be written.
        term=hard_state.term if hard_state else 0,
        vote=hard_state.vote if hard_state else NONE,
        commit=hard_state.commit if hard_state else 0,
        entries=entries,
        snapshot=snapshot,
        responses=responses,
    )


def storage_append_response(raft: RaftState, snapshot: Snapshot | None) -> Message:
    """Build the MsgStorageAppendResp for a write.

    It tells this node that the pending entries and ``snapshot`` are on disk. The append thread delivers it after the
    write has been synced.
    """
    log = raft.log
    has_unstable_entries = bool(log.unstable.entries)
    return Message(
        MSG_STORAGE_APPEND_RESP,
        raft.id,
        LOCAL_APPEND_THREAD,
        raft.term,
        log.last_term if has_unstable_entries else 0,
        log.last_index if has_unstable_entries else 0,
        snapshot=snapshot,
    )


def storage_apply(raft: RaftState, entries: tuple[Entry, ...]) -> Message:
    """Build the MsgStorageApply for ``entries``. It has no term, because committed entries never change."""
    response = Message(MSG_STORAGE_APPLY_RESP, raft.id, LOCAL_APPLY_THREAD, entries=entries)
    return Message(MSG_STORAGE_APPLY, LOCAL_APPLY_THREAD, raft.id, entries=entries, responses=(response,))
