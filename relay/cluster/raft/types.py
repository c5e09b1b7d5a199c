"""The data types of Raft: entries, messages, snapshots and membership changes. Names and numbers follow etcd-io/raft.

All types are frozen and all sequences are tuples, so a message can be shared between nodes in one process, delayed or
delivered twice without being copied.

The table lists the message types by their number on the wire. Every message has a type, a recipient, a sender and a
term; the table names the other fields that each type uses. Types marked "local" are used only within a node.

    0   MsgHup                local: start an election
    1   MsgBeat               local: the leader should send heartbeats
    2   MsgProp               propose ``entries``; followers forward it to the leader
    3   MsgApp                AppendEntries: ``index``/``log_term`` of the entry before ``entries``; ``commit``
    4   MsgAppResp            acknowledges ``index``, or rejects it with ``reject_hint``/``log_term``
    5   MsgVote               RequestVote: ``index``/``log_term`` of the last entry; ``context`` marks a transfer
    6   MsgVoteResp           grants the vote, unless ``reject`` is set
    7   MsgSnap               InstallSnapshot: ``snapshot``
    8   MsgHeartbeat          a ``commit`` index that the follower is known to have; ``context`` identifies reads
    9   MsgHeartbeatResp      echoes ``context``
    10  MsgUnreachable        local: the transport failed to deliver to ``from_``
    11  MsgSnapStatus         local: the snapshot for ``from_`` arrived, or failed if ``reject`` is set
    12  MsgCheckQuorum        local: check that a quorum is still active
    13  MsgTransferLeader     transfer leadership to ``from_``
    14  MsgTimeoutNow         the leader asks its chosen successor to campaign immediately
    15  MsgReadIndex          a read request, identified by ``entries[0].data``
    16  MsgReadIndexResp      the read may be served once ``index`` is applied
    17  MsgPreVote            asks whether the receiver would grant a vote at ``term``
    18  MsgPreVoteResp        the response to MsgPreVote
    19  MsgStorageAppend      local: persist ``entries``, hard state and ``snapshot``, then deliver ``responses``
    20  MsgStorageAppendResp  local: the log is durable up to ``index``/``log_term``
    21  MsgStorageApply       local: apply ``entries`` to the state machine, then deliver ``responses``
    22  MsgStorageApplyResp   local: ``entries`` have been applied
    23  MsgForgetLeader       local: a follower forgets its leader, so that it may grant pre-votes
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

NONE: Final = 0
"""The node ID that means no leader, or no vote."""
LOCAL_APPEND_THREAD: Final = 2**64 - 1
"""The recipient of MsgStorageAppend: this node's log writer."""
LOCAL_APPLY_THREAD: Final = 2**64 - 2
"""The recipient of MsgStorageApply: the code that applies entries to this node's state machine."""
NO_LIMIT: Final = 2**64 - 1
"""A size limit that is never reached."""
ENTRY_OVERHEAD_BYTES: Final = 21
"""The nominal size of an entry's type, term, index and length, regardless of their encoding."""

MSG_HUP: Final = 0
MSG_BEAT: Final = 1
MSG_PROP: Final = 2
MSG_APP: Final = 3
MSG_APP_RESP: Final = 4
MSG_VOTE: Final = 5
MSG_VOTE_RESP: Final = 6
MSG_SNAP: Final = 7
MSG_HEARTBEAT: Final = 8
MSG_HEARTBEAT_RESP: Final = 9
MSG_UNREACHABLE: Final = 10
MSG_SNAP_STATUS: Final = 11
MSG_CHECK_QUORUM: Final = 12
MSG_TRANSFER_LEADER: Final = 13
MSG_TIMEOUT_NOW: Final = 14
MSG_READ_INDEX: Final = 15
MSG_READ_INDEX_RESP: Final = 16
MSG_PRE_VOTE: Final = 17
MSG_PRE_VOTE_RESP: Final = 18
MSG_STORAGE_APPEND: Final = 19
MSG_STORAGE_APPEND_RESP: Final = 20
MSG_STORAGE_APPLY: Final = 21
MSG_STORAGE_APPLY_RESP: Final = 22
MSG_FORGET_LEADER: Final = 23

MESSAGE_NAMES: Final = (
    "MsgHup",
    "MsgBeat",
    "MsgProp",
    "MsgApp",
    "MsgAppResp",
    "MsgVote",
    "MsgVoteResp",
    "MsgSnap",
    "MsgHeartbeat",
    "MsgHeartbeatResp",
    "MsgUnreachable",
    "MsgSnapStatus",
    "MsgCheckQuorum",
    "MsgTransferLeader",
    "MsgTimeoutNow",
    "MsgReadIndex",
    "MsgReadIndexResp",
    "MsgPreVote",
    "MsgPreVoteResp",
    "MsgStorageAppend",
    "MsgStorageAppendResp",
    "MsgStorageApply",
    "MsgStorageApplyResp",
    "MsgForgetLeader",
)

LOCAL_MESSAGES: Final = frozenset(
    {
        MSG_HUP,
        MSG_BEAT,
        MSG_UNREACHABLE,
        MSG_SNAP_STATUS,
        MSG_CHECK_QUORUM,
        MSG_STORAGE_APPEND,
        MSG_STORAGE_APPEND_RESP,
        MSG_STORAGE_APPLY,
        MSG_STORAGE_APPLY_RESP,
    }
)
"""Message types that are never sent to another node."""
RESPONSE_MESSAGES: Final = frozenset(
    {
        MSG_APP_RESP,
        MSG_VOTE_RESP,
        MSG_HEARTBEAT_RESP,
        MSG_UNREACHABLE,
        MSG_READ_INDEX_RESP,
        MSG_PRE_VOTE_RESP,
        MSG_STORAGE_APPEND_RESP,
        MSG_STORAGE_APPLY_RESP,
    }
)
"""Response types, which are accepted only from members of the configuration."""
LOCAL_TARGETS: Final = frozenset({LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD})
"""The IDs that refer to this node's own storage threads."""

ENTRY_NORMAL: Final = 0
ENTRY_CONF_CHANGE: Final = 1
ENTRY_CONF_CHANGE_V2: Final = 2
ENTRY_NAMES: Final = ("EntryNormal", "EntryConfChange", "EntryConfChangeV2")

ADD_NODE: Final = 0
REMOVE_NODE: Final = 1
UPDATE_NODE: Final = 2
ADD_LEARNER_NODE: Final = 3
CONF_CHANGE_NAMES: Final = (
    "ConfChangeAddNode",
    "ConfChangeRemoveNode",
    "ConfChangeUpdateNode",
    "ConfChangeAddLearnerNode",
)

TRANSITION_AUTO: Final = 0
"""If the change has only one step, apply it directly, without joint consensus.

For a change with several steps, use joint consensus and end it automatically.
"""
TRANSITION_JOINT_IMPLICIT: Final = 1
"""Use joint consensus and leave it automatically."""
TRANSITION_JOINT_EXPLICIT: Final = 2
"""Use joint consensus until the application proposes an empty change."""
TRANSITION_NAMES: Final = (
    "ConfChangeTransitionAuto",
    "ConfChangeTransitionJointImplicit",
    "ConfChangeTransitionJointExplicit",
)

FOLLOWER: Final = 0
CANDIDATE: Final = 1
LEADER: Final = 2
PRE_CANDIDATE: Final = 3
ROLE_NAMES: Final = ("StateFollower", "StateCandidate", "StateLeader", "StatePreCandidate")

READ_ONLY_SAFE: Final = 0
"""A read waits for a round of heartbeats (thesis 6.4)."""
READ_ONLY_LEASE_BASED: Final = 1
"""A read relies on the leader's lease, and therefore on every clock in the cluster (thesis 6.4.1)."""

Unsigned = Annotated[int, Meta(ge=0)]


class Entry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A log entry.

    If two logs contain an entry with the same term and index, they are identical up to that entry (paper 5.3).
    """

    type: Unsigned = ENTRY_NORMAL
    term: Unsigned = 0
    index: Unsigned = 0
    data: bytes = b""


class ConfState(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The stored form of a configuration. IDs are sorted, and ``voters_outgoing`` is empty unless it is joint."""

    voters: tuple[Unsigned, ...] = ()
    learners: tuple[Unsigned, ...] = ()
    voters_outgoing: tuple[Unsigned, ...] = ()
    learners_next: tuple[Unsigned, ...] = ()
    auto_leave: bool = False


class Snapshot(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The state machine's contents and the configuration after the entry at ``index``."""

    data: bytes = b""
    index: Unsigned = 0
    term: Unsigned = 0
    conf_state: ConfState = ConfState()


class HardState(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The persistent state other than the log (paper figure 2). Persisting ``commit`` is optional."""

    term: Unsigned = 0
    vote: Unsigned = NONE
    commit: Unsigned = 0


class SoftState(msgspec.Struct, frozen=True, gc=False):
    """The volatile state: the current leader and this node's role."""

    lead: int = NONE
    role: int = FOLLOWER


class ReadState(msgspec.Struct, frozen=True, gc=False):
    """A confirmed read, identified by ``request_ctx``. It may be served once the log is applied up to ``index``."""

    index: int
    request_ctx: bytes


class Message(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A Raft message. The module docstring lists the fields of each type.

    Callers pass the first seven fields as positional arguments.
    """

    type: Unsigned
    to: Unsigned = NONE
    from_: Unsigned = NONE
    term: Unsigned = 0
    """0 for local messages, proposals and reads, which do not belong to a term."""
    log_term: Unsigned = 0
    index: Unsigned = 0
    entries: tuple[Entry, ...] = ()
    commit: Unsigned = 0
    vote: Unsigned = NONE
    reject: bool = False
    reject_hint: Unsigned = 0
    context: bytes = b""
    snapshot: Snapshot | None = None
    responses: tuple[Message, ...] = ()
    """For MsgStorageAppend and MsgStorageApply, the messages to deliver when the work is done."""


class ConfChangeSingle(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One step of a membership change: add, remove, update or add as learner.

    A step whose ``node_id`` is 0 has no effect.
    """

    type: Unsigned = ADD_NODE
    node_id: Unsigned = NONE


class ConfChange(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A single-step membership change in the older format."""

    type: Unsigned = ADD_NODE
    node_id: Unsigned = NONE
    context: bytes = b""


class ConfChangeV2(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A membership change of any number of steps.

    A change that has no steps and uses TRANSITION_AUTO ends joint consensus.
    """

    transition: Unsigned = TRANSITION_AUTO
    changes: tuple[ConfChangeSingle, ...] = ()
    context: bytes = b""


def as_v2(change: ConfChange | ConfChangeV2) -> ConfChangeV2:
    """Convert a membership change to the newer format."""
    if isinstance(change, ConfChangeV2):
        return change
    return ConfChangeV2(TRANSITION_AUTO, (ConfChangeSingle(change.type, change.node_id),), change.context)


def leaves_joint(change: ConfChangeV2) -> bool:
    """Return whether the change ends a joint configuration (the entry C_new in thesis 4.3)."""
    return change.transition == TRANSITION_AUTO and not change.changes


def enters_joint(change: ConfChangeV2) -> tuple[bool, bool]:
    """Return the flags ``(joint, auto_leave)`` for a membership change.

    ``joint`` is true if the change uses joint consensus. ``auto_leave`` is true if joint consensus ends automatically.
    """
    if change.transition == TRANSITION_AUTO and len(change.changes) <= 1:
        return False, False
    return True, change.transition != TRANSITION_JOINT_EXPLICIT


def entries_size(entries: tuple[Entry, ...]) -> int:
    """Return the size of ``entries``, including a fixed overhead per entry.

    This size is used to limit messages, and the batches that are handed to the state machine.
    """
    total = ENTRY_OVERHEAD_BYTES * len(entries)
    for entry in entries:
        total += len(entry.data)
    return total


def payloads_size(entries: tuple[Entry, ...]) -> int:
    """Return the size of the payloads alone. An empty entry counts as 0, so a leader can always append one."""
    total = 0
    for entry in entries:
        total += len(entry.data)
    return total


def limit_size(entries: tuple[Entry, ...], size_max: int) -> tuple[Entry, ...]:
    """Return the longest prefix that fits in ``size_max`` bytes, but always at least the first entry."""
    if size_max >= NO_LIMIT or len(entries) <= 1:
        return entries
    total = ENTRY_OVERHEAD_BYTES + len(entries[0].data)
    for count in range(1, len(entries)):
        total += ENTRY_OVERHEAD_BYTES + len(entries[count].data)
        if total > size_max:
            return entries[:count]
    return entries
