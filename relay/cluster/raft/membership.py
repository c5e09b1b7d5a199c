"""Installs Raft configurations on a running node, from snapshots and from applied membership changes.

A change takes effect when its entry is *applied*. In section 4.1 of the Raft thesis, it takes effect when it is
appended. The difference is safe under two conditions. First, only one change may be in progress, which
``pending_conf_index`` enforces. Second, a node must apply all committed changes before it campaigns, which
``election.hup`` enforces.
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


def apply_conf_change(r: RaftState, change: ConfChangeV2) -> ConfState:
    """Apply a committed membership change. Raises :class:`BadConfChange` if it is invalid."""
    changer = r.changer()
    if leaves_joint(change):
        result = changer.leave_joint()
    else:
        joint, auto_leave = enters_joint(change)
        result = changer.enter_joint(auto_leave, change.changes) if joint else changer.simple(change.changes)
    return switch_to(r, *result)


def restore_configuration(r: RaftState, state: ConfState) -> None:
    """Install a stored configuration, at start-up or from a snapshot."""
    restored = switch_to(r, *restore(r.changer(from_empty=True), state))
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


def switch_to(r: RaftState, configuration: Configuration, progress: Members) -> ConfState:
    """Install a configuration, and react to it if this node is the leader.

    A leader that was removed may step down. Otherwise it commits any entries that the new quorum already has, and
    starts replicating to new members.
    """
    state = r.install(configuration, progress)
    emit(r.logger, INFO, "%x switched to configuration %s", r.id, configuration)
    if r.role != LEADER:
        return state
    if r.id not in progress or r.is_learner:
        # Removed or demoted (thesis 4.2.2). By default it leads, without counting itself, until it is deposed.
        if r.options.step_down_on_removal:
            become_follower(r, r.term, NONE)
        return state
    if not configuration.incoming:
        return state
    if maybe_commit(r):
        # A smaller quorum may have committed more entries.
        broadcast_append(r)
    else:
        # A new member need not wait for the next heartbeat.
        for node, pr in r.peers:
            maybe_send_append(r, node, pr, if_empty=False)
    if r.lead_transferee not in configuration.incoming and r.lead_transferee not in configuration.outgoing:
        r.lead_transferee = NONE
    return state


def applied_to(r: RaftState, index: int, size: int) -> None:
    """Record that the entries up to ``index`` have been applied.

    During a membership change, the group may be in a joint configuration, in which both the old and the new voters must
    agree. If that configuration has ``auto_leave`` set and this node is the leader, it proposes to switch to the new
    voters alone.
    """
    log = r.log
    log.applied_to(max(index, log.applied), size)
    if r.configuration.auto_leave and r.role == LEADER and log.applied >= r.pending_conf_index:
        try:
            # The payload is empty, so the limit on uncommitted bytes cannot reject it.
            propose(r, (Entry(ENTRY_CONF_CHANGE_V2),))
        except ProposalDropped as error:
            # A transfer is in progress. This or the next leader retries after the next applied entry.
            emit(
                r.logger,
                DEBUG,
                "not initiating automatic transition out of joint configuration %s: %s",
                r.configuration,
                error,
            )
        else:
            emit(r.logger, INFO, "initiating automatic transition out of joint configuration %s", r.configuration)


def applied_snapshot(r: RaftState, snapshot: Snapshot) -> None:
    """Record that a snapshot is durable and has been applied."""
    r.log.unstable.stable_snapshot_to(snapshot.index)
    applied_to(r, snapshot.index, 0)


def restore_snapshot(r: RaftState, snapshot: Snapshot) -> bool:
    """Replace the log and configuration with a snapshot (Raft paper, section 7).

    Return False if the snapshot is unneeded or unusable.
    """
    index, term = snapshot.index, snapshot.term
    if index <= r.log.committed:
        return False
    if r.role != FOLLOWER:
        # Unreachable, because a node becomes a follower before it restores. A new term is the safe fallback.
        emit(r.logger, WARNING, "%x attempted to restore snapshot as leader; should never happen", r.id)
        become_follower(r, r.term + 1, NONE)
        return False
    state = snapshot.conf_state
    # Nodes in learners_next are also in voters_outgoing.
    if r.id not in state.voters and r.id not in state.learners and r.id not in state.voters_outgoing:
        emit(
            r.logger,
            WARNING,
            "%x attempted to restore snapshot but it is not in the ConfState %s; should never happen",
            r.id,
            describe_conf_state(state),
        )
        return False
    log = r.log
    if log.matches(term, index):
        emit(
            r.logger,
            INFO,
            "%x [commit: %d, lastindex: %d, lastterm: %d] fast-forwarded commit to snapshot [index: %d, term: %d]",
            r.id,
            log.committed,
            log.last_index,
            log.last_term,
            index,
            term,
        )
        log.commit_to(index)
        return False
    log.restore(snapshot)
    r.votes = {}
    restore_configuration(r, state)
    emit(
        r.logger,
        INFO,
        "%x [commit: %d, lastindex: %d, lastterm: %d] restored snapshot [index: %d, term: %d]",
        r.id,
        log.committed,
        log.last_index,
        log.last_term,
        index,
        term,
    )
    return True
