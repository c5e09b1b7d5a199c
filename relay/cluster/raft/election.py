"""Raft roles and leader election (Raft paper, sections 5.2 and 5.4.1; Raft thesis, 3.4, 3.6, 4.2.3, 6.2 and 9.6).

::

                 times out (pre-vote)          majority of pre-votes         majority of votes
    follower ─────────────────────▶ pre-candidate ──────────▶ candidate ──────────────▶ leader
       ▲   │  leadership transfer, or pre-vote is disabled        ▲                        │
       │   └──────────────────────────────────────────────────────┘                        │
       └── a higher term, a leader of this term, a lost vote, a lost quorum (leader) ◀─────┘
"""

from __future__ import annotations

from typing import Final

from relay.cluster.raft.errors import RaftInvariantError
from relay.cluster.raft.log import scan
from relay.cluster.raft.logger import DEBUG, INFO, WARNING, emit, fail
from relay.cluster.raft.quorum import VOTE_LOST, VOTE_WON, joint_vote_result
from relay.cluster.raft.read_only import ReadOnly
from relay.cluster.raft.replication import append_entries, broadcast_append
from relay.cluster.raft.state import RaftState
from relay.cluster.raft.types import (
    CANDIDATE,
    ENTRY_NORMAL,
    FOLLOWER,
    LEADER,
    MESSAGE_NAMES,
    MSG_PRE_VOTE,
    MSG_PRE_VOTE_RESP,
    MSG_VOTE,
    MSG_VOTE_RESP,
    NONE,
    PRE_CANDIDATE,
    Entry,
    Message,
)

CAMPAIGN_PRE_ELECTION: Final = "CampaignPreElection"
"""Ask for pre-votes first."""
CAMPAIGN_ELECTION: Final = "CampaignElection"
"""Ask for votes."""
CAMPAIGN_TRANSFER: Final = "CampaignTransfer"
"""Ask for votes during a leadership transfer. Nodes may vote even if they have just heard from the current leader."""
TRANSFER_CONTEXT: Final = CAMPAIGN_TRANSFER.encode()


def reset(r: RaftState, term: int) -> None:
    """Reset the timers, reads and progress for a change of role. A new term also clears the vote."""
    if r.term != term:
        r.term = term
        r.vote = NONE
    r.lead = NONE
    r.election_elapsed = 0
    r.heartbeat_elapsed = 0
    r.randomized_election_timeout = r.options.election_tick + r.options.random_below(r.options.election_tick)
    r.lead_transferee = NONE
    r.votes = {}
    last = r.log.last_index
    for node, pr in r.progress.items():
        pr.forget(last if node == r.id else 0, last + 1)
    r.pending_conf_index = 0
    r.uncommitted_size = 0
    r.read_only = ReadOnly(r.options.waiting_reads_max)


def become_follower(r: RaftState, term: int, lead: int) -> None:
    """Become a follower in ``term``. ``lead`` is the leader's ID, or NONE if the leader is unknown."""
    reset(r, term)
    r.lead = lead
    r.role = FOLLOWER
    emit(r.logger, INFO, "%x became follower at term %d", r.id, r.term)


def become_candidate(r: RaftState) -> None:
    """Enter the next term and vote for this node (paper 5.2)."""
    if r.role == LEADER:
        raise RaftInvariantError("invalid transition [leader -> candidate]")
    reset(r, r.term + 1)
    r.vote = r.id
    r.role = CANDIDATE
    emit(r.logger, INFO, "%x became candidate at term %d", r.id, r.term)


def become_pre_candidate(r: RaftState) -> None:
    """Start a pre-vote, without changing the term or vote (thesis 9.6)."""
    if r.role == LEADER:
        raise RaftInvariantError("invalid transition [leader -> pre-candidate]")
    r.votes = {}
    r.lead = NONE
    r.role = PRE_CANDIDATE
    emit(r.logger, INFO, "%x became pre-candidate at term %d", r.id, r.term)


def become_leader(r: RaftState) -> None:
    """Become the leader, and append an empty entry.

    Committing that entry also commits all entries from earlier terms (paper 5.4.2, 8).
    """
    if r.role == FOLLOWER:
        raise RaftInvariantError("invalid transition [follower -> leader]")
    reset(r, r.term)
    r.lead = r.id
    r.role = LEADER
    own = r.progress[r.id]
    own.become_replicate()
    own.recent_active = True
    # The uncommitted tail may contain a membership change, so allow no new one until all of it is applied.
    r.pending_conf_index = r.log.last_index
    if not append_entries(r, (Entry(ENTRY_NORMAL),)):
        raise fail(r.logger, "empty entry was dropped")
    emit(r.logger, INFO, "%x became leader at term %d", r.id, r.term)


def tick_election(r: RaftState) -> None:
    """Advance the election timer of a node that is not the leader."""
    r.election_elapsed += 1
    if r.election_elapsed >= r.randomized_election_timeout and r.promotable():
        r.election_elapsed = 0
        start_election(r)


def start_election(r: RaftState) -> None:
    """Start an election, after a timeout or at the application's request."""
    hup(r, CAMPAIGN_PRE_ELECTION if r.options.pre_vote else CAMPAIGN_ELECTION)


def hup(r: RaftState, campaign_type: str) -> None:
    """Start a campaign if this node is eligible.

    In this implementation, a membership change takes effect when it is applied. (In section 4.1 of the Raft thesis, it
    takes effect when it is appended.) A node must therefore not campaign until it has applied every committed
    membership change. Otherwise it would count votes using an outdated set of voters.
    """
    if r.role == LEADER:
        emit(r.logger, DEBUG, "%x ignoring MsgHup because already leader", r.id)
        return
    if not r.promotable():
        emit(r.logger, WARNING, "%x is unpromotable and can not campaign", r.id)
        return
    log = r.log
    if scan(log, log.applied + 1, log.committed + 1, log.applying_size_max, _changes_membership):
        emit(
            r.logger,
            WARNING,
            "%x cannot campaign at term %d since there are still pending configuration changes to apply",
            r.id,
            r.term,
        )
        return
    emit(r.logger, INFO, "%x is starting a new election at term %d", r.id, r.term)
    campaign(r, campaign_type)


def campaign(r: RaftState, campaign_type: str) -> None:
    """Request votes or pre-votes from the other voters.

    This node's vote for itself is counted only once it has been written to disk (paper 5.2).
    """
    if campaign_type == CAMPAIGN_PRE_ELECTION:
        become_pre_candidate(r)
        request, response, term = MSG_PRE_VOTE, MSG_PRE_VOTE_RESP, r.term + 1
    else:
        become_candidate(r)
        request, response, term = MSG_VOTE, MSG_VOTE_RESP, r.term
    last_term, last_index = r.log.last_term, r.log.last_index
    context = TRANSFER_CONTEXT if campaign_type == CAMPAIGN_TRANSFER else b""
    for node in r.configuration.voters():
        if node == r.id:
            r.messages_after_append.append(Message(response, r.id, r.id, term))
            continue
        emit(
            r.logger,
            INFO,
            "%x [logterm: %d, index: %d] sent %s request to %x at term %d",
            r.id,
            last_term,
            last_index,
            MESSAGE_NAMES[request],
            node,
            r.term,
        )
        r.messages.append(Message(request, node, r.id, term, last_term, last_index, context=context))


def handle_vote_request(r: RaftState, m: Message) -> None:
    """Answer MsgVote or MsgPreVote (paper 5.2, 5.4.1).

    A node grants one vote per term, and only to a candidate whose log is up to date. Learners vote too: a learner may
    have been promoted without knowing it yet, and its vote may be needed.
    """
    pre_vote = m.type == MSG_PRE_VOTE
    may_vote = (
        # A repeated request,
        r.vote == m.from_
        # the first in a term whose leader is not known,
        or (r.vote == NONE and r.lead == NONE)
        # or a pre-vote for a later term, which is not binding.
        or (pre_vote and m.term > r.term)
    )
    granted = may_vote and r.log.is_up_to_date(m.log_term, m.index)
    if r.logger.level <= INFO:
        emit(
            r.logger,
            INFO,
            "%x [logterm: %d, index: %d, vote: %x] "
            + ("cast %s for" if granted else "rejected %s from")
            + " %x [logterm: %d, index: %d] at term %d",
            r.id,
            r.log.last_term,
            r.log.last_index,
            r.vote,
            MESSAGE_NAMES[m.type],
            m.from_,
            m.log_term,
            m.index,
            r.term,
        )
    response = MSG_PRE_VOTE_RESP if pre_vote else MSG_VOTE_RESP
    if not granted:
        r.messages_after_append.append(Message(response, m.from_, r.id, r.term, reject=True))
        return
    # Respond with the requested term, because a pre-candidate ignores responses from earlier terms.
    r.messages_after_append.append(Message(response, m.from_, r.id, m.term))
    if not pre_vote:
        r.election_elapsed = 0
        r.vote = m.from_


def handle_vote_response(r: RaftState, m: Message) -> None:
    """Count a vote in the current campaign, and change role if the campaign is now won or lost (paper 5.2)."""
    emit(
        r.logger,
        INFO,
        "%x received %s" + (" rejection" if m.reject else "") + " from %x at term %d",
        r.id,
        MESSAGE_NAMES[m.type],
        m.from_,
        r.term,
    )
    r.votes.setdefault(m.from_, not m.reject)
    if r.logger.level <= INFO:
        counted = [r.votes[node] for node, pr in r.progress.items() if not pr.is_learner and node in r.votes]
        emit(
            r.logger,
            INFO,
            "%x has received %d %s votes and %d vote rejections",
            r.id,
            counted.count(True),
            MESSAGE_NAMES[m.type],
            counted.count(False),
        )
    result = joint_vote_result(r.configuration.incoming, r.configuration.outgoing, r.votes)
    if result == VOTE_WON:
        if r.role == PRE_CANDIDATE:
            campaign(r, CAMPAIGN_ELECTION)
        else:
            become_leader(r)
            broadcast_append(r)
    elif result == VOTE_LOST:
        # Keep the term. A higher term in a rejected pre-vote has already been handled by ``step``.
        become_follower(r, r.term, NONE)


def _changes_membership(entry: Entry) -> bool:
    return entry.type != ENTRY_NORMAL
