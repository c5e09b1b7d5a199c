"""The state of one Raft node, with the invariant of each field.

The algorithm is written as functions over this state, in one module per concern::

    machine ──▶ election     campaigns, votes, role changes and ticks
            ──▶ leader       the leader's message handlers
            ──▶ follower     the other roles' message handlers
            ──▶ replication  appends, snapshots, heartbeats and commitment
            ──▶ membership   configuration changes
            ──▶ reads        ReadIndex

These functions do no I/O and invoke no callbacks. They add outgoing messages to the lists ``messages`` and
``messages_after_append``, from which ``RawNode.ready`` collects them.
"""

from __future__ import annotations

from relay.cluster.raft.confchange import Changer, Configuration, Members
from relay.cluster.raft.log import RaftLog
from relay.cluster.raft.options import Options
from relay.cluster.raft.quorum import EVERY_INDEX
from relay.cluster.raft.read_only import ReadOnly
from relay.cluster.raft.tracker import Progress
from relay.cluster.raft.types import FOLLOWER, NONE, ConfState, HardState, Message, ReadState, SoftState


class RaftState:
    """The state of one node of one Raft group. Create it with :func:`relay.cluster.raft.machine.new_raft`."""

    __slots__ = (
        "_incoming_progress",
        "_outgoing_progress",
        "configuration",
        "election_elapsed",
        "heartbeat_elapsed",
        "id",
        "is_learner",
        "lead",
        "lead_transferee",
        "log",
        "logger",
        "messages",
        "messages_after_append",
        "options",
        "peers",
        "pending_conf_index",
        "pending_reads",
        "progress",
        "randomized_election_timeout",
        "read_only",
        "read_states",
        "role",
        "term",
        "uncommitted_size",
        "vote",
        "votes",
    )

    def __init__(self, options: Options, log: RaftLog) -> None:
        # Already validated, and immutable.
        self.options = options
        self.logger = options.logger
        self.id = options.id
        # The latest term seen (paper 5.1). Never decreases. Durable before any message of the term is sent.
        self.term = 0
        # The node voted for in this term, or NONE (paper 5.2). Set at most once per term, and durable before the
        # response is sent.
        self.vote = NONE
        self.log = log
        # FOLLOWER, PRE_CANDIDATE, CANDIDATE or LEADER (paper 5.1).
        self.role: int = FOLLOWER
        # The term's leader, if known. It is this node's ID exactly while the role is LEADER.
        self.lead = NONE
        # The configuration of the last applied change (thesis 4.1 uses the last appended; see membership).
        self.configuration = Configuration()
        # One per member, ordered by ID. Only a leader uses the values; other roles use the keys.
        self.progress: Members = {}
        # The progress of all members except this node, ordered by ID.
        self.peers: tuple[tuple[int, Progress], ...] = ()
        # The progress of the voters of each half, for counting.
        self._incoming_progress: tuple[Progress, ...] = ()
        self._outgoing_progress: tuple[Progress, ...] = ()
        # This node is a learner in its own configuration.
        self.is_learner = False
        # The votes received in the current campaign. Each node's first response counts.
        self.votes: dict[int, bool] = {}
        # Ticks since the last campaign, message from the leader or granted vote. On a leader, ticks since the last
        # quorum check.
        self.election_elapsed = 0
        # Ticks since the last heartbeat. Used only by a leader.
        self.heartbeat_elapsed = 0
        # The election timeout, in [election_tick, 2 * election_tick). Redrawn at each change of role.
        self.randomized_election_timeout = options.election_tick
        # The target of a leadership transfer, or NONE (thesis 3.10). While it is set, proposals are dropped.
        self.lead_transferee = NONE
        # There may be an unapplied membership change up to this index, so no new one is accepted until it is applied
        # (thesis 4.1: one at a time).
        self.pending_conf_index = 0
        # Payload bytes appended in this leadership and not known to be applied; an underestimate after an election.
        self.uncommitted_size = 0
        # Reads that wait for heartbeats; replaced with each change of role.
        self.read_only = ReadOnly(options.waiting_reads_max)
        # Reads that wait for the first commit of the term (thesis 6.4, step 1).
        self.pending_reads: list[Message] = []
        # Reads that may be served, for the next Ready.
        self.read_states: list[ReadState] = []
        # Messages that may be sent before anything is durable. Never addressed to this node.
        self.messages: list[Message] = []
        # Messages that must wait until all unstable state is durable: votes and acknowledgements, including this node's
        # own (thesis 3.8).
        self.messages_after_append: list[Message] = []

    def soft_state(self) -> SoftState:
        """Return the leader and role."""
        return SoftState(self.lead, self.role)

    def hard_state(self) -> HardState:
        """Return the term, vote and commit index."""
        return HardState(self.term, self.vote, self.log.committed)

    def create_changer(self, *, from_empty: bool = False) -> Changer:
        """Return a ``Changer`` that starts from the current configuration, or from an empty one if ``from_empty``."""
        return Changer(
            Configuration() if from_empty else self.configuration,
            {} if from_empty else self.progress,
            self.log.last_index,
            self.options.inflight_max,
            self.options.inflight_size_max,
        )

    def install(self, configuration: Configuration, progress: Members) -> ConfState:
        """Store a configuration without acting on it (see ``membership.switch_to``)."""
        self.configuration = configuration
        self.progress = progress
        self.peers = tuple((node, peer) for node, peer in progress.items() if node != self.id)
        self._incoming_progress = tuple(progress[node] for node in sorted(configuration.incoming))
        self._outgoing_progress = tuple(progress[node] for node in sorted(configuration.outgoing))
        own = progress.get(self.id)
        self.is_learner = own is not None and own.is_learner
        return configuration.conf_state()

    def quorum_match(self) -> int:
        """Return the highest index that a quorum is known to have (Raft paper, section 5.3).

        A joint configuration needs a majority of both the old and the new voters.
        """
        if self._outgoing_progress:
            return min(_median_match(self._incoming_progress), _median_match(self._outgoing_progress))
        return _median_match(self._incoming_progress)

    def is_singleton(self) -> bool:
        """Return whether there is only one voter, which is then a quorum by itself."""
        return len(self.configuration.incoming) == 1 and not self.configuration.outgoing

    def is_promotable(self) -> bool:
        """Return whether this node may campaign: it is a voter and has no snapshot waiting to be written."""
        own = self.progress.get(self.id)
        return own is not None and not own.is_learner and self.log.unstable.snapshot is None


def _median_match(voters: tuple[Progress, ...]) -> int:
    """Compute :func:`relay.cluster.raft.quorum.committed_index` directly from the match indexes, which is faster."""
    if not voters:
        return EVERY_INDEX
    matches = [voter.match for voter in voters]
    matches.sort()
    return matches[(len(matches) - 1) // 2]
