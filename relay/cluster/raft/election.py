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
from relay.cluster.raft.log import any_entry_matches
from relay.cluster.raft.logger import DEBUG, INFO, WARNING, emit, invariant_error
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


def reset(raft: RaftState, term: int) -> None:
    """Reset the timers, reads and progress for a change of role. A new term also clears the vote."""
    if raft.term != term:
        raft.term = term
        raft.vote = NONE
    raft.lead = NONE
    raft.election_elapsed = 0
    raft.heartbeat_elapsed = 0
    raft.randomized_election_timeout = raft.options.election_tick + raft.options.random_below(
        raft.options.election_tick
    )
    raft.lead_transferee = NONE
    raft.votes = {}

    last = raft.log.last_index
    for node, progress in raft.progress.items():
        progress.reset(last if node == raft.id else 0, last + 1)
    raft.pending_conf_index = 0
    raft.uncommitted_size = 0
    raft.read_only = ReadOnly(raft.options.waiting_reads_max)


def become_follower(raft: RaftState, term: int, lead: int) -> None:
    """Become a follower in ``term``. ``lead`` is the leader's ID, or NONE if the leader is unknown."""
    reset(raft, term)
    raft.lead = lead
    raft.role = FOLLOWER
    emit(raft.logger, INFO, "%x became follower at term %d", raft.id, raft.term)


def become_candidate(raft: RaftState) -> None:
    """Enter the next term and vote for this node (paper 5.2)."""
    if raft.role == LEADER:
        raise RaftInvariantError("invalid transition [leader -> candidate]")
    reset(raft, raft.term + 1)
    raft.vote = raft.id
    raft.role = CANDIDATE
    emit(raft.logger, INFO, "%x became candidate at term %d", raft.id, raft.term)


def become_pre_candidate(raft: RaftState) -> None:
    """Start a pre-vote, without changing the term or vote (thesis 9.6)."""
    if raft.role == LEADER:
        raise RaftInvariantError("invalid transition [leader -> pre-candidate]")
    raft.votes = {}
    raft.lead = NONE
    raft.role = PRE_CANDIDATE
    emit(raft.logger, INFO, "%x became pre-candidate at term %d", raft.id, raft.term)


def become_leader(raft: RaftState) -> None:
    """Become the leader, and append an empty entry.

    Committing that entry also commits all entries from earlier terms (paper 5.4.2, 8).
    """
    if raft.role == FOLLOWER:
        raise RaftInvariantError("invalid transition [follower -> leader]")

    reset(raft, raft.term)
    raft.lead = raft.id
    raft.role = LEADER
    own = raft.progress[raft.id]
    own.become_replicate()
    own.recent_active = True

    # The uncommitted tail may contain a membership change, so allow no new one until all of it is applied.
    raft.pending_conf_index = raft.log.last_index
    if not append_entries(raft, (Entry(ENTRY_NORMAL),)):
        raise invariant_error(raft.logger, "empty entry was dropped")
    emit(raft.logger, INFO, "%x became leader at term %d", raft.id, raft.term)


def tick_election(raft: RaftState) -> None:
    """Advance the election timer of a node that is not the leader."""
    raft.election_elapsed += 1
    if raft.election_elapsed >= raft.randomized_election_timeout and raft.is_promotable():
        raft.election_elapsed = 0
        start_election(raft)


def start_election(raft: RaftState) -> None:
    """Start an election, after a timeout or at the application's request."""
    campaign_if_eligible(raft, CAMPAIGN_PRE_ELECTION if raft.options.pre_vote else CAMPAIGN_ELECTION)


def campaign_if_eligible(raft: RaftState, campaign_type: str) -> None:
    """Start a campaign if this node is eligible.

    In this implementation, a membership change takes effect when it is applied. (In section 4.1 of the Raft thesis, it
    takes effect when it is appended.) A node must therefore not campaign until it has applied every committed
    membership change. Otherwise it would count votes using an outdated set of voters.
    """
    if raft.role == LEADER:
        emit(raft.logger, DEBUG, "%x ignoring MsgHup because already leader", raft.id)
        return
    if not raft.is_promotable():
        emit(raft.logger, WARNING, "%x is unpromotable and can not campaign", raft.id)
        return

    log = raft.log
    if any_entry_matches(log, log.applied + 1, log.committed + 1, log.applying_size_max, _changes_membership):
        emit(
            raft.logger,
            WARNING,
            "%x cannot campaign at term %d since there are still pending configuration changes to apply",
            raft.id,
            raft.term,
        )
        return

    emit(raft.logger, INFO, "%x is starting a new election at term %d", raft.id, raft.term)
    campaign(raft, campaign_type)


def campaign(raft: RaftState, campaign_type: str) -> None:
    """Request votes or pre-votes from the other voters.

    This node's vote for itself is counted only once it has been written to disk (paper 5.2).
    """
    if campaign_type == CAMPAIGN_PRE_ELECTION:
        become_pre_candidate(raft)
        request_type = MSG_PRE_VOTE
        response_type = MSG_PRE_VOTE_RESP
        term = raft.term + 1
    else:
        become_candidate(raft)
        request_type = MSG_VOTE
        response_type = MSG_VOTE_RESP
        term = raft.term

    last_term = raft.log.last_term
    last_index = raft.log.last_index
    context = TRANSFER_CONTEXT if campaign_type == CAMPAIGN_TRANSFER else b""
    for node in raft.configuration.voters():
        if node == raft.id:
            raft.messages_after_append.append(Message(response_type, raft.id, raft.id, term))
            continue
        emit(
            raft.logger,
            INFO,
            "%x [logterm: %d, index: %d] sent %s request to %x at term %d",
            raft.id,
            last_term,
            last_index,
            MESSAGE_NAMES[request_type],
            node,
            raft.term,
        )
        raft.messages.append(Message(request_type, node, raft.id, term, last_term, last_index, context=context))


def handle_vote_request(raft: RaftState, message: Message) -> None:
    """Answer MsgVote or MsgPreVote (paper 5.2, 5.4.1).

    A node grants one vote per term, and only to a candidate whose log is up to date. Learners vote too: a learner may
    have been promoted without knowing it yet, and its vote may be needed.
    """
    pre_vote = message.type == MSG_PRE_VOTE
    may_vote = (
        # A repeated request,
        raft.vote == message.from_
        # the first in a term whose leader is not known,
        or (raft.vote == NONE and raft.lead == NONE)
        # or a pre-vote for a later term, which is not binding.
        or (pre_vote and message.term > raft.term)
    )
    granted = may_vote and raft.log.is_up_to_date(message.log_term, message.index)
    if raft.logger.level <= INFO:
        emit(
            raft.logger,
            INFO,
            "%x [logterm: %d, index: %d, vote: %x] "
            + ("cast %s for" if granted else "rejected %s from")
            + " %x [logterm: %d, index: %d] at term %d",
            raft.id,
            raft.log.last_term,
            raft.log.last_index,
            raft.vote,
            MESSAGE_NAMES[message.type],
            message.from_,
            message.log_term,
            message.index,
            raft.term,
        )

    response_type = MSG_PRE_VOTE_RESP if pre_vote else MSG_VOTE_RESP
    if not granted:
        raft.messages_after_append.append(Message(response_type, message.from_, raft.id, raft.term, reject=True))
        return
    # Respond with the requested term, because a pre-candidate ignores responses from earlier terms.
    raft.messages_after_append.append(Message(response_type, message.from_, raft.id, message.term))
    if not pre_vote:
        raft.election_elapsed = 0
        raft.vote = message.from_


def handle_vote_response(raft: RaftState, message: Message) -> None:
    """Count a vote in the current campaign, and change role if the campaign is now won or lost (paper 5.2)."""
    emit(
        raft.logger,
        INFO,
        "%x received %s" + (" rejection" if message.reject else "") + " from %x at term %d",
        raft.id,
        MESSAGE_NAMES[message.type],
        message.from_,
        raft.term,
    )

    raft.votes.setdefault(message.from_, not message.reject)
    if raft.logger.level <= INFO:
        counted = [
            raft.votes[node]
            for node, progress in raft.progress.items()
            if not progress.is_learner and node in raft.votes
        ]
        emit(
            raft.logger,
            INFO,
            "%x has received %d %s votes and %d vote rejections",
            raft.id,
            counted.count(True),
            MESSAGE_NAMES[message.type],
            counted.count(False),
        )

    result = joint_vote_result(raft.configuration.incoming, raft.configuration.outgoing, raft.votes)
    if result == VOTE_WON:
        if raft.role == PRE_CANDIDATE:
            campaign(raft, CAMPAIGN_ELECTION)
        else:
            become_leader(raft)
            broadcast_append(raft)
    elif result == VOTE_LOST:
        # Keep the term. A higher term in a rejected pre-vote has already been handled by ``step``.
        become_follower(raft, raft.term, NONE)


def _changes_membership(entry: Entry) -> bool:
    return entry.type != ENTRY_NORMAL
