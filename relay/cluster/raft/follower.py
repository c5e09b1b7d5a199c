"""Handles Raft messages on followers, candidates and pre-candidates (Raft paper, sections 5.1, 5.3 and 7)."""

from __future__ import annotations

from relay.cluster.raft.election import CAMPAIGN_TRANSFER, become_follower, handle_vote_response, hup
from relay.cluster.raft.errors import ProposalDropped
from relay.cluster.raft.log import find_conflict_by_term
from relay.cluster.raft.logger import DEBUG, ERROR, INFO, emit
from relay.cluster.raft.membership import restore_snapshot
from relay.cluster.raft.state import RaftState
from relay.cluster.raft.types import (
    FOLLOWER,
    MSG_APP_RESP,
    MSG_HEARTBEAT_RESP,
    MSG_PRE_VOTE_RESP,
    MSG_PROP,
    MSG_READ_INDEX,
    MSG_VOTE_RESP,
    NONE,
    PRE_CANDIDATE,
    READ_ONLY_LEASE_BASED,
    ROLE_NAMES,
    Message,
    ReadState,
    Snapshot,
)


def handle_append(r: RaftState, m: Message) -> None:
    """Handle MsgApp by appending its entries, advancing the commit index and sending an acknowledgement.

    If the entry that precedes them does not match this node's log, reject the message. The rejection includes a hint
    that tells the leader the last index at which the two logs might still match.
    """
    if r.role == FOLLOWER:  # fast path: _follow, inlined
        r.election_elapsed = 0
        r.lead = m.from_
    else:
        become_follower(r, m.term, m.from_)
    log = r.log
    index = m.index
    if index < log.committed:
        # The leader's view of this node is out of date.
        last: int | None = log.committed
    else:
        last = log.maybe_append(m.log_term, index, m.entries, m.commit)
    if last is not None:
        r.messages_after_append.append(Message(MSG_APP_RESP, m.from_, r.id, r.term, 0, last))
        return
    emit(
        r.logger,
        DEBUG,
        "%x [logterm: %d, index: %d] rejected MsgApp [logterm: %d, index: %d] from %x",
        r.id,
        log.term_or_zero(index),
        index,
        m.log_term,
        index,
        m.from_,
    )
    # Up to ``index``, the leader's terms are at most m.log_term, so our entries with higher terms cannot match. Skip
    # them in one step (paper 5.3, end). The leader does the same with the term that we return.
    hint, hint_term = find_conflict_by_term(log, min(index, log.last_index), m.log_term)
    r.messages_after_append.append(
        Message(MSG_APP_RESP, m.from_, r.id, r.term, hint_term, index, (), 0, NONE, True, hint)
    )


def handle_heartbeat(r: RaftState, m: Message) -> None:
    """Handle MsgHeartbeat.

    The commit index in a heartbeat can be adopted without checking the log. The leader never sends an index beyond the
    last entry that it knows this node has.
    """
    _follow(r, m)
    r.log.commit_to(m.commit)
    r.messages.append(Message(MSG_HEARTBEAT_RESP, m.from_, r.id, r.term, 0, 0, (), 0, NONE, False, 0, m.context))


def handle_snapshot(r: RaftState, m: Message) -> None:
    """Handle MsgSnap: restore the snapshot if it is needed, and acknowledge the resulting index."""
    _follow(r, m)
    snapshot = m.snapshot or Snapshot()
    restored = restore_snapshot(r, snapshot)
    emit(
        r.logger,
        INFO,
        "%x [commit: %d] " + ("restored" if restored else "ignored") + " snapshot [index: %d, term: %d]",
        r.id,
        r.log.committed,
        snapshot.index,
        snapshot.term,
    )
    index = r.log.last_index if restored else r.log.committed
    r.messages_after_append.append(Message(MSG_APP_RESP, m.from_, r.id, r.term, 0, index))


def forward_proposal(r: RaftState, m: Message) -> None:
    """Forward MsgProp to the leader, or drop it if no leader is known or forwarding is disabled."""
    if r.lead == NONE:
        drop_proposal(r, m)
    if r.options.disable_proposal_forwarding:
        emit(r.logger, INFO, "%x not forwarding to leader %x at term %d; dropping proposal", r.id, r.lead, r.term)
        raise ProposalDropped
    r.messages.append(Message(MSG_PROP, r.lead, m.from_ or r.id, entries=m.entries))


def drop_proposal(r: RaftState, m: Message) -> None:
    """Drop MsgProp because no leader is known."""
    emit(r.logger, INFO, "%x no leader at term %d; dropping proposal", r.id, r.term)
    raise ProposalDropped


def forward_transfer(r: RaftState, m: Message) -> None:
    """Forward MsgTransferLeader to the leader (thesis 3.10)."""
    if r.lead == NONE:
        emit(r.logger, INFO, "%x no leader at term %d; dropping leader transfer msg", r.id, r.term)
        return
    r.messages.append(Message(m.type, r.lead, m.from_ or r.id, r.term))


def forward_read_index(r: RaftState, m: Message) -> None:
    """Forward MsgReadIndex to the leader (thesis 6.4, "followers")."""
    if r.lead == NONE:
        emit(r.logger, INFO, "%x no leader at term %d; dropping index reading msg", r.id, r.term)
        return
    r.messages.append(Message(MSG_READ_INDEX, r.lead, m.from_ or r.id, entries=m.entries))


def handle_read_index_response(r: RaftState, m: Message) -> None:
    """Handle MsgReadIndexResp by recording the index at which a forwarded read may be served."""
    if len(m.entries) != 1:
        emit(
            r.logger,
            ERROR,
            "%x invalid format of MsgReadIndexResp from %x, entries count: %d",
            r.id,
            m.from_,
            len(m.entries),
        )
        return
    r.read_states.append(ReadState(m.index, m.entries[0].data))


def forget_leader(r: RaftState, m: Message) -> None:
    """Handle MsgForgetLeader, which reports that the leader is known to be down.

    Normally a follower refuses to vote for one election timeout after it last heard from the leader. That period is the
    leader's lease. After this message, the follower may vote immediately. The message is ignored if lease-based reads
    are enabled, because they are correct only if no node votes during the lease.
    """
    if r.options.read_only == READ_ONLY_LEASE_BASED:
        emit(r.logger, ERROR, "ignoring MsgForgetLeader due to ReadOnlyLeaseBased")
        return
    if r.lead != NONE:
        emit(r.logger, INFO, "%x forgetting leader %x at term %d", r.id, r.lead, r.term)
        r.lead = NONE


def campaign_now(r: RaftState, m: Message) -> None:
    """Handle MsgTimeoutNow, with which the leader names this node as its successor (thesis 3.10).

    The node starts an election immediately, without a pre-vote.
    """
    emit(
        r.logger,
        INFO,
        "%x [term %d] received MsgTimeoutNow from %x and starts an election to get leadership.",
        r.id,
        r.term,
        m.from_,
    )
    hup(r, CAMPAIGN_TRANSFER)


def ignore_campaign_now(r: RaftState, m: Message) -> None:
    """Ignore MsgTimeoutNow, because this node is already campaigning."""
    emit(
        r.logger,
        DEBUG,
        "%x [term %d state %s] ignored MsgTimeoutNow from %x",
        r.id,
        r.term,
        ROLE_NAMES[r.role],
        m.from_,
    )


def count_vote(r: RaftState, m: Message) -> None:
    """Count MsgVoteResp or MsgPreVoteResp if it matches the current phase of the campaign."""
    if m.type == (MSG_PRE_VOTE_RESP if r.role == PRE_CANDIDATE else MSG_VOTE_RESP):
        handle_vote_response(r, m)


def _follow(r: RaftState, m: Message) -> None:
    """Recognize the sender of ``m`` as the leader of this term."""
    if r.role == FOLLOWER:
        r.election_elapsed = 0
        r.lead = m.from_
    else:
        become_follower(r, m.term, m.from_)
