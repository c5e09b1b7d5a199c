"""The public API of one Raft group: proposals, linearizable reads, membership changes and status."""

from __future__ import annotations

from typing import Any, Final

import attrs
from zope.interface import implementer

from relay.cluster.multiraft.replica import Replica
from relay.cluster.multiraft.requests import Done
from relay.cluster.multiraft.snapshots.manager import GroupSnapshots
from relay.cluster.raft.errors import ProposalDropped
from relay.cluster.raft.tracker import PROGRESS_NAMES, REPLICATE, SNAPSHOT
from relay.cluster.raft.types import ADD_LEARNER_NODE, ADD_NODE, LEADER, NONE, REMOVE_NODE, ROLE_NAMES, ConfChange
from relay.config.cluster import MEMBERS
from relay.errors import BadBody, Conflict, Full, RelayError, Unavailable
from relay.interfaces import IRaftGroup
from relay.util.node_ids import NodeId

_REACHABLE_WITHIN_S: Final = 3.0
"""How long a connected voter may be silent and still count towards the majority that a removal must leave.

This is longer than an election timeout, so that a voter on a busy machine is not mistaken for a dead one.
"""


@attrs.frozen
class MemberProgress:
    """The leader's view of one member's replication progress."""

    node: int
    match: int  # its log matches the leader's up to this index
    state: str  # StateProbe, StateReplicate or StateSnapshot
    active: bool  # it has responded since the last quorum check
    learner: bool


@attrs.frozen
class GroupStatus:
    """The current state of a Raft group on one node. Log indexes start at 1."""

    number: int
    node: int
    role: str  # StateFollower, StatePreCandidate, StateCandidate or StateLeader
    leader: int
    term: int
    first: int  # the oldest entry still in the log
    last: int
    committed: int
    applied: int
    snapshot: int  # the index of the newest snapshot, or 0
    voters: tuple[int, ...]
    learners: tuple[int, ...]
    outgoing: tuple[int, ...]  # voters that are being replaced
    quiet: bool  # heartbeats are paused because the group is idle
    waiting: int  # this node's pending proposals and reads
    progress: tuple[MemberProgress, ...]  # empty except on the leader


@implementer(IRaftGroup)
class RaftGroup:
    """Implements :class:`relay.interfaces.IRaftGroup` on the local replica.

    Each request takes a callback, which is called as ``done(result, error)`` at the end of a reactor iteration.
    """

    __slots__ = ("_replica", "_snapshots", "node", "number")

    def __init__(self, replica: Replica, snapshots: GroupSnapshots) -> None:
        self.number = replica.number
        self.node = replica.host.node
        self._replica = replica
        self._snapshots = snapshots

    @property
    def leader(self) -> int:
        """The leader's node ID, or 0 if it is unknown."""
        return self._replica.raw.raft.lead

    @property
    def term(self) -> int:
        """The current term."""
        return self._replica.raw.raft.term

    @property
    def leading(self) -> bool:
        """Whether this node is the leader."""
        return self._replica.raw.raft.role == LEADER

    @property
    def applied(self) -> int:
        """The index of the last entry applied to the state machine."""
        return self._replica.applier.index

    @property
    def forked(self) -> bool:
        """Whether this replica's committed entries differ from the leader's. If so, it accepts no further entries."""
        return self._replica.forked

    @property
    def log_allowance_bytes(self) -> int:
        """The amount of log, in bytes, that this group retains so that lagging members can catch up.

        For a group whose state machine is stored in a file, the allowance is twice the amount by which the log may grow
        between snapshots. Other groups have an allowance of 0.
        """
        return 2 * self._snapshots.builder.interval_bytes()

    @property
    def has_absent_member(self) -> bool:
        """Whether this node has no link to one of the other members."""
        host = self._replica.host
        members = self._replica.raw.raft.progress
        return any(node != self.node and not host.outbound.is_linked_to(node) for node in members)

    def has_heard_from_majority(self, within_s: float) -> bool:
        """Return whether a majority of the voters, counting this node, have sent anything in the last ``within_s``."""
        voters = self._replica.raw.raft.configuration.incoming
        return 2 * len(self._responsive_nodes(within_s).intersection(voters)) > len(voters)

    def _responsive_nodes(self, within_s: float) -> set[int]:
        """Return this node, and the connected nodes that have sent anything in the last ``within_s``."""
        host = self._replica.host
        since_tick = host.ticks - within_s / host.options.tick_s
        responsive = {self.node}
        for node, peer in host.outbound.nodes.items():
            if peer.linked and peer.last_received_tick >= since_tick:
                responsive.add(node)
        return responsive

    def propose(self, data: bytes, done: Done) -> None:
        """Propose ``data``, and call ``done`` once it has been committed and applied locally."""
        replica = self._replica
        host = replica.host
        proposals = replica.proposals
        if not 0 < len(data) <= host.options.proposal_bytes_max:
            self._reject_proposal(
                done, BadBody(f"a proposal has 1 to {host.options.proposal_bytes_max} bytes, not {len(data)}")
            )
        elif proposals.count >= host.options.proposals_max:
            self._reject_proposal(done, Full(f"{proposals.count} proposals are pending; try again later"))
        elif host.stopped:
            self._reject_proposal(done, Unavailable("the node is stopping"))
        else:
            proposals.add(data, done, host.ticks)
            replica.wake()
            host.schedule(replica)

    def read_index(self, done: Done) -> None:
        """Call ``done`` once the state machine reflects every write acknowledged before this call."""
        replica = self._replica
        host = replica.host
        if replica.reads.count >= host.options.reads_max:
            self._complete(done, Full(f"{replica.reads.count} reads are pending; try again later"))
        elif host.stopped:
            self._complete(done, Unavailable("the node is stopping"))
        else:
            replica.reads.add(done, host.ticks)
            replica.wake()
            host.schedule(replica)

    def status(self) -> GroupStatus:
        """Return the group's current state on this node."""
        replica = self._replica
        raft = replica.raw.raft
        log = raft.log
        conf_state = raft.configuration.conf_state()
        members = raft.progress.items() if raft.role == LEADER else ()
        return GroupStatus(
            number=self.number,
            node=self.node,
            role=ROLE_NAMES[raft.role],
            leader=raft.lead,
            term=raft.term,
            first=log.first_index(),
            last=log.last_index,
            committed=log.committed,
            applied=replica.applier.index,
            snapshot=self._snapshots.builder.newest_index,
            voters=conf_state.voters,
            learners=conf_state.learners,
            outgoing=conf_state.voters_outgoing,
            quiet=replica.quiet,
            waiting=replica.proposals.count + replica.reads.count,
            progress=tuple(
                MemberProgress(
                    node=node,
                    match=progress.match,
                    state=PROGRESS_NAMES[progress.state],
                    active=node == self.node or progress.recent_active,
                    learner=progress.is_learner,
                )
                for node, progress in members
            ),
        )

    def transfer(self, node: NodeId, done: Done) -> None:
        """Transfer leadership to ``node``, or to the most up-to-date voter if ``node`` is 0."""
        replica = self._replica
        raft = replica.raw.raft
        if raft.role == LEADER:
            target = node or self._best_successor()
            if target not in raft.configuration.incoming or target == self.node:
                reason = f"node {target} is not another voter" if target else "there is no other voter"
                self._complete(done, Conflict(reason))
                return
        elif raft.lead == NONE or not node:
            self._complete(done, Unavailable("no leader is known" if raft.lead == NONE else f"node {raft.lead} leads"))
            return
        elif raft.lead == node:
            self._complete(done, None)
            return
        else:
            target = node

        host = replica.host
        replica.wake()
        replica.conf_changes.track_transfer(host.ticks + 2 * host.options.election_ticks, target, done)
        replica.raw.transfer_leadership(target)
        host.schedule(replica)

    def skip_to_term(self, term: int) -> None:
        """Cause an election in a term above ``term``, unless the group has reached that. ``read_index`` awaits it."""
        replica = self._replica
        replica.wake()
        replica.raw.skip_to_term(term)
        replica.host.schedule(replica)

    def add_learner(self, node: NodeId, done: Done) -> None:
        """Add ``node`` as a learner, which receives the log but does not vote."""
        raft = self._replica.raw.raft
        if node in raft.progress:
            self._complete(done, Conflict(f"node {node} is a member already"))
        elif not 0 < node < 1 << 53:
            self._complete(done, BadBody(f"a node's id is a number from 1 to 2^53 - 1, not {node}"))
        else:
            self._propose_change(ConfChange(ADD_LEARNER_NODE, node), done)

    def promote(self, node: NodeId, done: Done) -> None:
        """Make a learner a voter. The learner must have caught up with the leader's log."""
        replica = self._replica
        raft = replica.raw.raft
        progress = raft.progress.get(node)
        lag = raft.log.last_index - progress.match if progress is not None else 0
        if progress is None or not progress.is_learner:
            self._complete(done, Conflict(f"node {node} is not a learner"))
        elif node in MEMBERS:
            error = Conflict(f"node {node} is a member that discards its log at each start and cannot vote")
            self._complete(done, error)
        elif raft.role == LEADER and (
            progress.state != REPLICATE or not progress.recent_active or lag > replica.host.options.catch_up_entries_max
        ):
            if progress.state == SNAPSHOT:
                reason = "it is still receiving a snapshot"
            elif lag > replica.host.options.catch_up_entries_max:
                reason = f"it lacks {lag} entries"
            else:
                reason = "it has not responded to the leader recently"
            self._complete(done, Conflict(f"node {node} has not caught up: {reason}; try again later", temporary=True))
        else:
            self._propose_change(ConfChange(ADD_NODE, node), done)

    def remove(self, node: NodeId, done: Done, force: bool = False) -> None:
        """Remove ``node`` from the group, unless that would lose the majority and ``force`` is false."""
        raft = self._replica.raw.raft
        refusal = None if force else self._check_majority_without(node)
        if node not in raft.progress:
            self._complete(done, Conflict(f"node {node} is not a member"))
        elif raft.configuration.incoming == {node}:
            self._complete(done, Conflict(f"node {node} is the only voter"))
        elif refusal is not None:
            self._complete(done, refusal)
        else:
            self._propose_change(ConfChange(REMOVE_NODE, node), done)

    def _check_majority_without(self, node: NodeId) -> Conflict | None:
        """Return an error if this node leads, and could not reach a majority of the voters other than ``node``."""
        voters = self._replica.raw.raft.configuration.incoming
        if not self.leading or node not in voters:
            return None

        # Raft's own record of active peers is no use here: it is cleared at every election and quorum check.
        remaining = set(voters) - {node}
        unreachable = remaining - self._responsive_nodes(_REACHABLE_WITHIN_S)
        reachable_count = len(remaining) - len(unreachable)
        needed_count = len(remaining) // 2 + 1
        if reachable_count >= needed_count:
            return None

        numbers = ", ".join(map(str, sorted(unreachable)))
        return Conflict(
            f"removing node {node} would stop the cluster: writes would need {needed_count} of the remaining voters, "
            f"but the leader reaches only {reachable_count} (unreachable: node {numbers}); "
            "start or remove the unreachable nodes first, or override this check with --force (force: true)",
            temporary=True,
        )

    def take_snapshot(self, done: Done) -> None:
        """Take a snapshot now, and compact the log.

        Two snapshots are retained. The log is compacted only up to the older one.
        """
        self._snapshots.builder.take(done)

    def _propose_change(self, change: ConfChange, done: Done) -> None:
        replica = self._replica
        raft = replica.raw.raft
        if not replica.can_append():
            where = f"node {raft.lead} leads" if raft.lead not in (NONE, self.node) else "no leader is known"
            self._complete(done, Unavailable(f"only the leader can change the membership: {where}"))
            return
        if raft.pending_conf_index > raft.log.applied or raft.configuration.outgoing:
            error = Conflict("another change of membership is not finished yet; try again", temporary=True)
            self._complete(done, error)
            return

        replica.wake()
        try:
            replica.raw.propose_conf_change(change)
        except ProposalDropped:
            self._complete(
                done, Unavailable("too many commands are uncommitted, or this node was removed from the cluster")
            )
            return
        replica.conf_changes.track_change(raft.log.last_index, raft.term, done)
        replica.host.schedule(replica)

    def _best_successor(self) -> int:
        """Return the reachable voter that has replicated the most of this node's log, or 0 if no voter is reachable."""
        raft = self._replica.raw.raft
        is_linked = self._replica.host.outbound.is_linked_to
        voters = raft.configuration.incoming
        match_by_node = {node: progress.match for node, progress in raft.peers if node in voters and is_linked(node)}
        return max(sorted(match_by_node), key=lambda node: match_by_node[node], default=NONE)  # the lowest ID wins ties

    def _reject_proposal(self, done: Done, error: RelayError) -> None:
        """Reject a proposal."""
        self._replica.proposals.not_done += 1
        self._complete(done, error)

    def _complete(self, done: Done, error: RelayError | None, result: Any = None) -> None:
        """Arrange for ``done`` to be called with the outcome at the end of this reactor iteration."""
        replica = self._replica
        replica.host.outcomes.append((done, result, error))
        replica.host.schedule(replica)
