"""Builds the messages for asynchronous storage writes, which go to the threads that write and apply entries.

::

    node ── MsgStorageAppend (entries, hard state, snapshot) ──▶ append thread ── after fsync ──▶ its ``responses``
    node ── MsgStorageApply (committed entries) ───────────────▶ apply thread ── when applied ──▶ its ``responses``

Each thread must process its messages reliably and in order, but the two are independent. The responses include the
messages to other nodes that had to wait for durability, and one to the node itself.

**Why MsgStorageAppendResp carries the term and the log's last entry.** Three writes may be in flight: entries X from
term 1, entries Y from term 2 that replace them, and X again from the first leader, re-elected in term 3. When the first
write completes, both the storage and the unstable tail hold X, but the second write will still overwrite it with Y. A
response therefore counts only if the term has not changed since its write was submitted. A new term causes a write of
the hard state, and that response covers the whole tail at the time.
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
    r: RaftState, entries: tuple[Entry, ...], hard_state: HardState | None, snapshot: Snapshot | None
) -> Message | None:
    """Build the MsgStorageAppend for a Ready, or return None if none is needed.

    The write has to be synced to disk only if the message carries responses.
    """
    waiting = tuple(r.messages_after_append)
    if not (entries or hard_state or snapshot or waiting):
        return None
    if r.log.unstable.entries or snapshot:
        waiting = (*waiting, storage_append_response(r, snapshot))
    return Message(
        MSG_STORAGE_APPEND,
        LOCAL_APPEND_THREAD,
        r.id,
        # All zero if the hard state is unchanged and need not be written.
        term=hard_state.term if hard_state else 0,
        vote=hard_state.vote if hard_state else NONE,
        commit=hard_state.commit if hard_state else 0,
        entries=entries,
        snapshot=snapshot,
        responses=waiting,
    )


def storage_append_response(r: RaftState, snapshot: Snapshot | None) -> Message:
    """Build the MsgStorageAppendResp for a write.

    It tells this node that the pending entries and ``snapshot`` are on disk. The append thread delivers it after the
    write has been synced.
    """
    log = r.log
    tail = bool(log.unstable.entries)
    return Message(
        MSG_STORAGE_APPEND_RESP,
        r.id,
        LOCAL_APPEND_THREAD,
        r.term,
        log.last_term if tail else 0,
        log.last_index if tail else 0,
        snapshot=snapshot,
    )


def storage_apply(r: RaftState, entries: tuple[Entry, ...]) -> Message:
    """Build the MsgStorageApply for ``entries``. It has no term, because committed entries never change."""
    response = Message(MSG_STORAGE_APPLY_RESP, r.id, LOCAL_APPLY_THREAD, entries=entries)
    return Message(MSG_STORAGE_APPLY, LOCAL_APPLY_THREAD, r.id, entries=entries, responses=(response,))
