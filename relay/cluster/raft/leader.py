"""The Raft leader's handlers for messages and ticks (Raft paper, section 5.3; Raft thesis, 3.10, 6.2 and 10.2)."""

from __future__ import annotations

from relay.cluster.raft.election import become_follower
from relay.cluster.raft.log import find_conflict_by_term
from relay.cluster.raft.logger import DEBUG, INFO, WARNING, emit
from relay.cluster.raft.proposals import propose
from relay.cluster.raft.quorum import VOTE_WON, joint_vote_result
from relay.cluster.raft.reads import handle_heartbeat_context, release_pending
from relay.cluster.raft.replication import (
    broadcast_append,
    broadcast_heartbeat,
    maybe_commit,
    maybe_send_append,
    send_append,
)
from relay.cluster.raft.state import RaftState
from relay.cluster.raft.tracker import PROBE, REPLICATE, SNAPSHOT, Progress
from relay.cluster.raft.types import LEADER, MSG_TIMEOUT_NOW, NONE, READ_ONLY_SAFE, Message


def tick_heartbeat(raft: RaftState) -> None:
    """Advance the leader's timers, checking the quorum and sending heartbeats when they are due."""
    raft.heartbeat_elapsed += 1
    raft.election_elapsed += 1
    if raft.election_elapsed >= raft.options.election_tick:
        raft.election_elapsed = 0
        if raft.options.check_quorum:
            check_quorum(raft)
        # Abort a transfer that has not finished within an election timeout (thesis 3.10).
        if raft.role == LEADER:
            raft.lead_transferee = NONE

    if raft.role == LEADER and raft.heartbeat_elapsed >= raft.options.heartbeat_tick:
        raft.heartbeat_elapsed = 0
        broadcast_heartbeat(raft)


def check_quorum(raft: RaftState) -> None:
    """Step down unless a quorum has been active since the last check (thesis 6.2)."""
    active = {node: progress.recent_active for node, progress in raft.progress.items()}
    if joint_vote_result(raft.configuration.incoming, raft.configuration.outgoing, active) != VOTE_WON:
        emit(raft.logger, WARNING, "%x stepped down to follower since quorum is not active", raft.id)
        become_follower(raft, raft.term, NONE)
    for _node, progress in raft.peers:
        progress.recent_active = False


def handle_proposal(raft: RaftState, message: Message) -> None:
    """Handle MsgProp."""
    propose(raft, message.entries)


def handle_append_response(raft: RaftState, message: Message) -> None:
    """Handle MsgAppResp, the response to an append.

    The leader also sends this message to itself once its own copy of the entries is on disk.
    """
    progress = raft.progress.get(message.from_)
    if progress is None:
        note_no_progress(raft, message)
        return
    progress.recent_active = True
    if message.reject:
        _handle_rejection(raft, message, progress)
        return

    index = message.index
    # An acknowledgement of nothing new still ends an empty probe.
    has_advanced = progress.maybe_update(index)
    if not (has_advanced or (progress.match == index and progress.state == PROBE)):
        return
    if progress.state == REPLICATE:
        progress.inflights.free_up_to(index)
    elif progress.state == PROBE:
        progress.become_replicate()
    elif progress.match + 1 >= raft.log.first_index():
        # Whichever snapshot the follower received, our log can continue from it.
        emit(
            raft.logger,
            DEBUG,
            "%x recovered from needing snapshot, resumed sending replication messages to %x [%s]",
            raft.id,
            message.from_,
            progress,
        )
        progress.become_probe()
        progress.become_replicate()

    if maybe_commit(raft):
        release_pending(raft)
        broadcast_append(raft)
    elif message.from_ != raft.id and progress.can_bump_commit(raft.log.committed):
        # Optional, but faster than waiting for the next heartbeat.
        send_append(raft, message.from_, progress)

    if message.from_ != raft.id:
        # The window may have room for several messages now.
        while progress.next <= raft.log.last_index and maybe_send_append(raft, message.from_, progress, if_empty=False):
            pass
        if message.from_ == raft.lead_transferee and progress.match == raft.log.last_index:
            emit(raft.logger, INFO, "%x sent MsgTimeoutNow to %x after received MsgAppResp", raft.id, message.from_)
            _send_timeout_now(raft, message.from_)


def handle_heartbeat_response(raft: RaftState, message: Message) -> None:
    """Handle MsgHeartbeatResp: resume paused appends and confirm pending reads."""
    progress = _sender_progress(raft, message)
    if progress is None:
        return
    progress.recent_active = True
    progress.flow_paused = False
    # If the whole window was lost, an empty append detects it. The probe state needs an append even when there is
    # nothing to send, in order to return to the replicate state.
    if progress.match < raft.log.last_index or progress.state == PROBE:
        send_append(raft, message.from_, progress)
    if message.context and raft.options.read_only == READ_ONLY_SAFE:
        handle_heartbeat_context(raft, message)


def handle_snapshot_status(raft: RaftState, message: Message) -> None:
    """Handle MsgSnapStatus, the application's report on a snapshot transfer."""
    progress = _sender_progress(raft, message)
    if progress is None or progress.state != SNAPSHOT:
        return

    if message.reject:
        # Otherwise probing would start after a snapshot that the follower does not have.
        progress.pending_snapshot = 0
    progress.become_probe()
    emit(
        raft.logger,
        DEBUG,
        "%x snapshot "
        + ("failed" if message.reject else "succeeded")
        + ", resumed sending replication messages to %x [%s]",
        raft.id,
        message.from_,
        progress,
    )
    # After a success, wait for the acknowledgement. After a failure, wait for a heartbeat response.
    progress.flow_paused = True


def handle_unreachable(raft: RaftState, message: Message) -> None:
    """Handle MsgUnreachable, which reports that a message to a follower could not be delivered.

    The appends in flight were probably lost, so the leader goes back to probing for the end of that follower's log.
    """
    progress = _sender_progress(raft, message)
    if progress is None:
        return
    if progress.state == REPLICATE:
        progress.become_probe()
    emit(
        raft.logger,
        DEBUG,
        "%x failed to send message to %x because it is unreachable [%s]",
        raft.id,
        message.from_,
        progress,
    )


def handle_transfer(raft: RaftState, message: Message) -> None:
    """Handle MsgTransferLeader (thesis 3.10).

    The message's ``from_`` field names the next leader. That node is brought up to date, and then asked to campaign.
    """
    progress = _sender_progress(raft, message)
    if progress is None:
        return
    if progress.is_learner:
        emit(raft.logger, DEBUG, "%x is learner. Ignored transferring leadership", raft.id)
        return

    target = message.from_
    previous = raft.lead_transferee
    if previous != NONE:
        if previous == target:
            emit(
                raft.logger,
                INFO,
                "%x [term %d] transfer leadership to %x is in progress, ignores request to same node %x",
                raft.id,
                raft.term,
                target,
                target,
            )
            return
        raft.lead_transferee = NONE
        emit(
            raft.logger, INFO, "%x [term %d] abort previous transferring leadership to %x", raft.id, raft.term, previous
        )
    if target == raft.id:
        emit(raft.logger, DEBUG, "%x is already leader. Ignored transferring leadership to self", raft.id)
        return

    emit(raft.logger, INFO, "%x [term %d] starts to transfer leadership to %x", raft.id, raft.term, target)
    # The transfer must finish within one election timeout.
    raft.election_elapsed = 0
    raft.lead_transferee = target
    if progress.match == raft.log.last_index:
        _send_timeout_now(raft, target)
        emit(
            raft.logger,
            INFO,
            "%x sends MsgTimeoutNow to %x immediately as %x already has up-to-date log",
            raft.id,
            target,
            target,
        )
    else:
        send_append(raft, target, progress)


def note_no_progress(raft: RaftState, message: Message) -> None:
    """Ignore a message that a leader does not handle, and log it if the sender is unknown."""
    _sender_progress(raft, message)


def _handle_rejection(raft: RaftState, message: Message, progress: Progress) -> None:
    """Handle a rejected append by retrying from an earlier index, skipping whole terms (end of paper 5.3).

    The rejection states that the follower's entry at ``reject_hint`` has the term ``log_term``. Terms never decrease
    along a log, so none of the follower's earlier entries has a higher term. The leader can therefore skip its own
    entries with a higher term, because they cannot match.
    """
    emit(
        raft.logger,
        DEBUG,
        "%x received MsgAppResp(rejected, hint: (index %d, term %d)) from %x for index %d",
        raft.id,
        message.reject_hint,
        message.log_term,
        message.from_,
        message.index,
    )

    probe = message.reject_hint
    if message.log_term > 0:
        probe, _term = find_conflict_by_term(raft.log, message.reject_hint, message.log_term)
    if progress.maybe_decrease_to(message.index, probe):
        emit(raft.logger, DEBUG, "%x decreased progress of %x to [%s]", raft.id, message.from_, progress)
        if progress.state == REPLICATE:
            progress.become_probe()
        send_append(raft, message.from_, progress)


def _sender_progress(raft: RaftState, message: Message) -> Progress | None:
    progress = raft.progress.get(message.from_)
    if progress is None:
        emit(raft.logger, DEBUG, "%x no progress available for %x", raft.id, message.from_)
    return progress


def _send_timeout_now(raft: RaftState, to: int) -> None:
    raft.messages.append(Message(MSG_TIMEOUT_NOW, to, raft.id, raft.term))
