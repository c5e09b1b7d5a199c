"""Creates the state of a Raft node, and dispatches messages to their handlers.

This implements the "rules for servers" in figure 2 of the Raft paper.

A message's term is checked first, in the same way for every role (paper 5.1). The handler is then looked up by the
node's role and the message's type. Types without a handler are ignored.
"""

from __future__ import annotations

from collections.abc import Callable

from relay.cluster.raft import election, follower, leader, reads
from relay.cluster.raft.log import RaftLog
from relay.cluster.raft.logger import INFO, emit, invariant_error
from relay.cluster.raft.membership import applied_snapshot, applied_to, restore_configuration
from relay.cluster.raft.options import Options
from relay.cluster.raft.replication import broadcast_heartbeat, count_applied
from relay.cluster.raft.state import RaftState
from relay.cluster.raft.types import (
    ENTRY_OVERHEAD_BYTES,
    LEADER,
    MESSAGE_NAMES,
    MSG_APP,
    MSG_APP_RESP,
    MSG_BEAT,
    MSG_CHECK_QUORUM,
    MSG_FORGET_LEADER,
    MSG_HEARTBEAT,
    MSG_HEARTBEAT_RESP,
    MSG_HUP,
    MSG_PRE_VOTE,
    MSG_PRE_VOTE_RESP,
    MSG_PROP,
    MSG_READ_INDEX,
    MSG_READ_INDEX_RESP,
    MSG_SNAP,
    MSG_SNAP_STATUS,
    MSG_STORAGE_APPEND_RESP,
    MSG_STORAGE_APPLY_RESP,
    MSG_TIMEOUT_NOW,
    MSG_TRANSFER_LEADER,
    MSG_UNREACHABLE,
    MSG_VOTE,
    MSG_VOTE_RESP,
    NONE,
    HardState,
    Message,
    Snapshot,
    entries_size,
)

Handler = Callable[[RaftState, Message], None]


def new_raft(options: Options) -> RaftState:
    """Validate ``options``, and restore a node from its storage as a follower without a leader."""
    options = options.checked()
    log = RaftLog(options.storage, options.logger, options.committed_size_max)
    raft = RaftState(options, log)
    hard_state, conf_state = options.storage.initial_state()
    last_index = log.last_index
    last_term = log.last_term
    restore_configuration(raft, conf_state)

    if hard_state != HardState():
        if not log.committed <= hard_state.commit <= last_index:
            raise invariant_error(
                raft.logger,
                "%x state.commit %d is out of range [%d, %d]",
                raft.id,
                hard_state.commit,
                log.committed,
                last_index,
            )
        log.committed = hard_state.commit
        raft.term = hard_state.term
        raft.vote = hard_state.vote
    if options.applied > 0:
        # Applied entries were committed, even if a crash lost the commit index, which need not be durable.
        log.commit_to(options.applied)
        log.applied_to(options.applied, 0)

    election.become_follower(raft, raft.term, NONE)
    emit(
        raft.logger,
        INFO,
        "newRaft %x [peers: [%s], term: %d, commit: %d, applied: %d, lastindex: %d, lastterm: %d]",
        raft.id,
        ",".join(f"{node:x}" for node in raft.configuration.voters()),
        raft.term,
        log.committed,
        log.applied,
        last_index,
        last_term,
    )
    return raft


def tick(raft: RaftState) -> None:
    """Advance the node's clock by one tick."""
    if raft.role == LEADER:
        leader.tick_heartbeat(raft)
    else:
        election.tick_election(raft)


def step(raft: RaftState, message: Message) -> None:
    """Handle one message. Raises :class:`ProposalDropped` if a proposal is neither appended nor forwarded."""
    term = message.term
    if term != raft.term and term != 0 and _handle_other_term(raft, message):
        return
    handler = _HANDLERS[raft.role][message.type]
    if handler is not None:
        handler(raft, message)


def storage_appended(raft: RaftState, term: int, log_term: int, index: int, snapshot: Snapshot | None) -> None:
    """Record that a write has reached the disk.

    The write was submitted in ``term``. It covers the log up to ``index``, and ``snapshot`` if that is not None.
    """
    if index:
        if 0 < term < raft.term:
            # A pending write from a later term may replace these entries. They must stay unstable until it completes,
            # or a read of the storage would see neither version. That write's response frees them.
            emit(
                raft.logger,
                INFO,
                "%x [term: %d] ignored entry appends from a %s message with lower term [term: %d]",
                raft.id,
                raft.term,
                MESSAGE_NAMES[MSG_STORAGE_APPEND_RESP],
                term,
            )
        else:
            raft.log.unstable.stable_to(log_term, index)
    if snapshot is not None:
        # Committed state, valid in every term.
        applied_snapshot(raft, snapshot)


def storage_applied(raft: RaftState, index: int, count: int, size: int) -> None:
    """Record that the entries up to ``index`` have been applied.

    ``count`` is the number of newly applied entries, and ``size`` is their total size in bytes.
    """
    applied_to(raft, index, size)
    if raft.uncommitted_size:
        count_applied(raft, size - count * ENTRY_OVERHEAD_BYTES)


def _handle_other_term(raft: RaftState, message: Message) -> bool:
    """Compare a message's term with this node's. Return True if the message needs no more handling.

    If the message has a later term, the node normally moves to that term. If it has an earlier term, it is rejected.
    """
    if message.term < raft.term:
        _handle_earlier_term(raft, message)
        return True

    kind = message.type
    if kind in (MSG_VOTE, MSG_PRE_VOTE):
        options = raft.options
        in_lease = options.check_quorum and raft.lead != NONE and raft.election_elapsed < options.election_tick
        if in_lease and message.context != election.TRANSFER_CONTEXT:
            # A node with an active leader does not help to depose it (thesis 4.2.3).
            emit(
                raft.logger,
                INFO,
                "%x [logterm: %d, index: %d, vote: %x] ignored %s from %x [logterm: %d, index: %d] at term %d: "
                "lease is not expired (remaining ticks: %d)",
                raft.id,
                raft.log.last_term,
                raft.log.last_index,
                raft.vote,
                MESSAGE_NAMES[kind],
                message.from_,
                message.log_term,
                message.index,
                raft.term,
                options.election_tick - raft.election_elapsed,
            )
            return True

    if kind == MSG_PRE_VOTE or (kind == MSG_PRE_VOTE_RESP and not message.reject):
        # No node has entered this term yet. A rejection, however, carries the rejecting node's real term.
        return False

    emit(
        raft.logger,
        INFO,
        "%x [term: %d] received a %s message with higher term from %x [term: %d]",
        raft.id,
        raft.term,
        MESSAGE_NAMES[kind],
        message.from_,
        message.term,
    )
    is_from_leader = kind in (MSG_APP, MSG_HEARTBEAT, MSG_SNAP)
    election.become_follower(raft, message.term, message.from_ if is_from_leader else NONE)
    return False


def _handle_earlier_term(raft: RaftState, message: Message) -> None:
    """Handle a message from an earlier term (paper 5.1)."""
    kind = message.type
    if kind in (MSG_HEARTBEAT, MSG_APP) and (raft.options.check_quorum or raft.options.pre_vote):
        # A stale leader ignores our vote requests (leases, pre-votes). Without this response it would never learn our
        # term, and we could neither win an election nor follow it.
        raft.messages_after_append.append(Message(MSG_APP_RESP, message.from_, raft.id, raft.term))
    elif kind == MSG_PRE_VOTE:
        # Without a response, nodes with and without pre-vote could deadlock.
        emit(
            raft.logger,
            INFO,
            "%x [logterm: %d, index: %d, vote: %x] rejected %s from %x [logterm: %d, index: %d] at term %d",
            raft.id,
            raft.log.last_term,
            raft.log.last_index,
            raft.vote,
            MESSAGE_NAMES[kind],
            message.from_,
            message.log_term,
            message.index,
            raft.term,
        )
        raft.messages_after_append.append(Message(MSG_PRE_VOTE_RESP, message.from_, raft.id, raft.term, reject=True))
    elif kind == MSG_STORAGE_APPEND_RESP:
        _handle_storage_append_response(raft, message)
    else:
        emit(
            raft.logger,
            INFO,
            "%x [term: %d] ignored a %s message with lower term from %x [term: %d]",
            raft.id,
            raft.term,
            MESSAGE_NAMES[kind],
            message.from_,
            message.term,
        )


def _handle_hup(raft: RaftState, message: Message) -> None:
    election.start_election(raft)


def _handle_beat(raft: RaftState, message: Message) -> None:
    broadcast_heartbeat(raft)


def _handle_check_quorum(raft: RaftState, message: Message) -> None:
    leader.check_quorum(raft)


def _handle_storage_append_response(raft: RaftState, message: Message) -> None:
    storage_appended(raft, message.term, message.log_term, message.index, message.snapshot)


def _handle_storage_apply_response(raft: RaftState, message: Message) -> None:
    if message.entries:
        storage_applied(raft, message.entries[-1].index, len(message.entries), entries_size(message.entries))


def _handler_table(*parts: dict[int, Handler]) -> tuple[Handler | None, ...]:
    handlers: dict[int, Handler] = {}
    for part in parts:
        handlers.update(part)
    return tuple(handlers.get(kind) for kind in range(len(MESSAGE_NAMES)))


_ALL_ROLES: dict[int, Handler] = {
    MSG_HUP: _handle_hup,
    MSG_STORAGE_APPEND_RESP: _handle_storage_append_response,
    MSG_STORAGE_APPLY_RESP: _handle_storage_apply_response,
    MSG_VOTE: election.handle_vote_request,
    MSG_PRE_VOTE: election.handle_vote_request,
}
_NOT_LEADING: dict[int, Handler] = {
    MSG_APP: follower.handle_append,
    MSG_HEARTBEAT: follower.handle_heartbeat,
    MSG_SNAP: follower.handle_snapshot,
}
_FOLLOWING: dict[int, Handler] = {
    MSG_PROP: follower.forward_proposal,
    MSG_TRANSFER_LEADER: follower.forward_transfer,
    MSG_FORGET_LEADER: follower.forget_leader,
    MSG_TIMEOUT_NOW: follower.campaign_now,
    MSG_READ_INDEX: follower.forward_read_index,
    MSG_READ_INDEX_RESP: follower.handle_read_index_response,
}
_CAMPAIGNING: dict[int, Handler] = {
    MSG_PROP: follower.drop_proposal,
    MSG_VOTE_RESP: follower.count_vote,
    MSG_PRE_VOTE_RESP: follower.count_vote,
    MSG_TIMEOUT_NOW: follower.ignore_campaign_now,
}
_LEADING: dict[int, Handler] = {
    MSG_BEAT: _handle_beat,
    MSG_CHECK_QUORUM: _handle_check_quorum,
    MSG_PROP: leader.handle_proposal,
    MSG_READ_INDEX: reads.handle_read_index,
    MSG_APP_RESP: leader.handle_append_response,
    MSG_HEARTBEAT_RESP: leader.handle_heartbeat_response,
    MSG_SNAP_STATUS: leader.handle_snapshot_status,
    MSG_UNREACHABLE: leader.handle_unreachable,
    MSG_TRANSFER_LEADER: leader.handle_transfer,
}
_IGNORED_BY_LEADER: dict[int, Handler] = {
    kind: leader.note_no_progress for kind in range(len(MESSAGE_NAMES)) if kind != MSG_FORGET_LEADER
}

_HANDLERS = (
    _handler_table(_ALL_ROLES, _NOT_LEADING, _FOLLOWING),
    _handler_table(_ALL_ROLES, _NOT_LEADING, _CAMPAIGNING),
    _handler_table(_IGNORED_BY_LEADER, _ALL_ROLES, _LEADING),
    _handler_table(_ALL_ROLES, _NOT_LEADING, _CAMPAIGNING),
)
"""The handlers, indexed by role and then by message type."""
