"""Installs Raft configurations on a running node, from snapshots and from applied membership changes.

A change takes effect when its entry is *applied*. In section 4.1 of the Raft thesis, it takes effect when it is
appended. The difference is safe under two conditions. First, only one change may be in progress, which
``pending_conf_index`` enforces. Second, a node must apply all committed changes before it campaigns, which
``election.campaign_if_eligible`` enforces.
"""

from __future__ import annotations

from relay.cluster.raft.confchange import Configuration, Members, restore
from relay.cluster.raft.describe import describe_conf_state
from relay.cluster.raft.election import become_follower
from relay.cluster.raft.errors import ProposalDropped, RaftInvariantError
from relay.cluster.raft.logger import DEBUG, INFO, WARNING, emit
from relay.cluster.raft.proposals import propose
from relay.cluster.raft.replication import broadcast_append, maybe_commit, maybe_send_append
from relay.cluster.raft.state import RaftState
from relay.cluster.raft.types import (
    ENTRY_CONF_CHANGE_V2,
    FOLLOWER,
    LEADER,
    NONE,
    ConfChangeV2,
    ConfState,
    Entry,
    Snapshot,
    enters_joint,
    leaves_joint,
)


def apply_conf_change(raft: RaftState, change: ConfChangeV2) -> ConfState:
    """Apply a committed membership change. Raises :class:`BadConfChange` if it is invalid."""
    changer = raft.create_changer()
    if leaves_joint(change):
        result = changer.leave_joint()
    else:
        joint, auto_leave = enters_joint(change)
        result = changer.enter_joint(auto_leave, change.changes) if joint else changer.simple(change.changes)
    return switch_to(raft, *result)


def restore_configuration(raft: RaftState, state: ConfState) -> None:
    """Install a stored configuration, at start-up or from a snapshot."""
    restored = switch_to(raft, *restore(raft.create_changer(from_empty=True), state))
    expected = ConfState(
        tuple(sorted(state.voters)),
        tuple(sorted(state.learners)),
        tuple(sorted(state.voters_outgoing)),
        tuple(sorted(state.learners_next)),
        state.auto_leave,
    )
    if restored != expected:
        raise RaftInvariantError(
            f"unable to restore config {describe_conf_state(expected)}: got {describe_conf_state(restored)}"
        )


def switch_to(raft: RaftState, configuration: Configuration, progress: Members) -> ConfState:
    """Install a configuration, and react to it if this node is the leader.

    A leader that was removed may step down. Otherwise it commits any entries that the new quorum already has, and
    starts replicating to new members.
    """
    state = raft.install(configuration, progress)
    emit(raft.logger, INFO, "%x switched to configuration %s", raft.id, configuration)
    if raft.role != LEADER:
        return state

    if raft.id not in progress or raft.is_learner:
        # Removed or demoted (thesis 4.2.2). By default it leads, without counting itself, until it is deposed.
        if raft.options.step_down_on_removal:
            become_follower(raft, raft.term, NONE)
        return state
    if not configuration.incoming:
        return state

    if maybe_commit(raft):
        # A smaller quorum may have committed more entries.
        broadcast_append(raft)
    else:
        # A new member need not wait for the next heartbeat.
        for node, peer_progress in raft.peers:
            maybe_send_append(raft, node, peer_progress, if_empty=False)
    if raft.lead_transferee not in configuration.incoming and raft.lead_transferee not in configuration.outgoing:
        raft.lead_transferee = NONE
    return state


def applied_to(raft: RaftState, index: int, size: int) -> None:
    """Record that the entries up to ``index`` have been applied.

    During a membership change, the group may be in a joint configuration, in which both the old and the new voters must
    agree. If that configuration has ``auto_leave`` set and this node is the leader, it proposes to switch to the new
    voters alone.
    """
    log = raft.log
    log.applied_to(max(index, log.applied), size)
    if raft.configuration.auto_leave and raft.role == LEADER and log.applied >= raft.pending_conf_index:
        try:
            # The payload is empty, so the limit on uncommitted bytes cannot reject it.
            propose(raft, (Entry(ENTRY_CONF_CHANGE_V2),))
        except ProposalDropped as error:
            # A transfer is in progress. This or the next leader retries after the next applied entry.
            emit(
                raft.logger,
                DEBUG,
                "not initiating automatic transition out of joint configuration %s: %s",
                raft.configuration,
                error,
            )
        else:
            emit(raft.logger, INFO, "initiating automatic transition out of joint configuration %s", raft.configuration)


def applied_snapshot(raft: RaftState, snapshot: Snapshot) -> None:
    """Record that a snapshot is durable and has been applied."""
    raft.log.unstable.stable_snapshot_to(snapshot.index)
    applied_to(raft, snapshot.index, 0)


def restore_snapshot(raft: RaftState, snapshot: Snapshot) -> bool:
    """Replace the log and configuration with a snapshot (Raft paper, section 7).

    Return False if the snapshot is unneeded or unusable.
    """
    index = snapshot.index
    term = snapshot.term
    if index <= raft.log.committed:
        return False
    if raft.role != FOLLOWER:
        # Unreachable, because a node becomes a follower before it restores. A new term is the safe fallback.
        emit(raft.logger, WARNING, "%x attempted to restore snapshot as leader; should never happen", raft.id)
        become_follower(raft, raft.term + 1, NONE)
        return False

    state = snapshot.conf_state
    # Nodes in learners_next are also in voters_outgoing.
    if raft.id not in state.voters and raft.id not in state.learners and raft.id not in state.voters_outgoing:
        emit(
            raft.logger,
            WARNING,
            "%x attempted to restore snapshot but it is not in the ConfState %s; should never happen",
            raft.id,
            describe_conf_state(state),
        )
        return False

    log = raft.log
    if log.matches(term, index):
        emit(
            raft.logger,
            INFO,
            "%x [commit: %d, lastindex: %d, lastterm: %d] fast-forwarded commit to snapshot [index: %d, term: %d]",
            raft.id,
            log.committed,
            log.last_index,
            log.last_term,
            index,
            term,
        )
        log.commit_to(index)
        return False

    log.restore(snapshot)
    raft.votes = {}
    restore_configuration(raft, state)
    emit(
        raft.logger,
        INFO,
        "%x [commit: %d, lastindex: %d, lastterm: %d] restored snapshot [index: %d, term: %d]",
        raft.id,
        log.committed,
        log.last_index,
        log.last_term,
        index,
        term,
    )
    return True
