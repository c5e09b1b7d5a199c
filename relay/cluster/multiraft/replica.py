"""Drives one Raft group on one node, connecting the Raft core to the log, the network and the state machine.

::

    receive, tick, propose, appended ──▶ schedule ──▶ work, once per reactor iteration:
        requests ─▶ core ─▶ Ready ─┬─▶ host.outbound   messages to other nodes, batched by node
                                   ├─▶ host.write      MsgStorageAppend, batched over all groups; then ``appended``
                                   └─▶ machine.apply   MsgStorageApply; completes proposals and reads

Each input marks the replica as having work to do, and the node calls ``work`` at the end of the reactor iteration. The
callbacks of proposals and reads never run during ``work``. Their outcomes are collected and delivered afterwards.

**Quiet groups.** An idle group stops sending heartbeats, and is then called "quiet". This happens when the group has
been idle for ``quiet_ticks`` and all connected members have the whole log. The leader sends a final heartbeat with a
flag, and stops ticking. Each follower that receives this heartbeat stops ticking too, provided that it is idle. Any
message, proposal or read wakes the group again. So does gaining or losing the connection to a member. While a group is
quiet, the keepalives between nodes detect a dead leader (see ``manager``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, Protocol

from relay.cluster.links.frames import Heartbeat, HeartbeatResponse, Propose, ProposeResponse
from relay.cluster.multiraft.applier import Applier
from relay.cluster.multiraft.apply_throttle import ApplyThrottle
from relay.cluster.multiraft.counters import Counters
from relay.cluster.multiraft.interfaces import RaftStores
from relay.cluster.multiraft.options import GroupOptions
from relay.cluster.multiraft.outbound import PeerBatches
from relay.cluster.multiraft.pacing import RoundPacer
from relay.cluster.multiraft.requests import (
    ForwardedProposalFilter,
    Outcome,
    PendingConfChanges,
    PendingReads,
    Proposals,
)
from relay.cluster.raft.errors import PeerNotFound, ProposalDropped
from relay.cluster.raft.options import Options
from relay.cluster.raft.rawnode import RawNode
from relay.cluster.raft.storage import Storage
from relay.cluster.raft.tracker import REPLICATE
from relay.cluster.raft.types import (
    CANDIDATE,
    FOLLOWER,
    LEADER,
    LOCAL_APPEND_THREAD,
    LOCAL_APPLY_THREAD,
    MSG_APP,
    MSG_APP_RESP,
    MSG_HEARTBEAT,
    MSG_HEARTBEAT_RESP,
    MSG_STORAGE_APPEND,
    MSG_TIMEOUT_NOW,
    NO_LIMIT,
    NONE,
    Entry,
    HardState,
    Message,
    Snapshot,
)
from relay.errors import Unavailable
from relay.interfaces import IFileReplicaMachine, IStateMachine
from relay.util.node_ids import NodeId

PADDING_MAX: Final = 10_000
"""The maximum number of empty entries that ``pad_log`` appends at once."""
_NO_RESPONSES: Final = Message(MSG_STORAGE_APPEND)


class ReplicaHost(Protocol):
    """The node-wide services that a replica depends on."""

    node: int
    boot: int
    ticks: int
    options: GroupOptions
    stores: RaftStores
    outbound: PeerBatches
    pacer: RoundPacer
    counters: Counters
    outcomes: list[Outcome]
    stopped: bool  # new proposals and reads are rejected
    blocked: bool  # the log is full, so no proposals are appended

    def schedule(self, replica: Replica) -> None:
        """Schedule ``replica.work`` for the end of this reactor iteration."""

    def wake(self, replica: Replica) -> None:
        """Start ticking ``replica``."""

    def stop_ticking(self, replica: Replica) -> None:
        """Stop ticking ``replica``."""

    def write(self, replica: Replica, write: Any, message: Message, *, must_sync: bool) -> None:
        """Queue a log write, and call ``replica.appended(message)`` once it is durable."""

    def random_below(self, bound: int) -> int:
        """Return a uniformly random integer in [0, bound)."""

    def fail(self, error: BaseException) -> None:
        """End the process, because continuing could lose acknowledged writes."""


class Replica:
    """The local member of one Raft group.

    The attribute ``raw`` is the group's Raft core, a ``RawNode``. After calling any of its methods, call
    ``host.schedule`` so that the resulting messages and writes are processed.

    Attributes:
        file_machine: The state machine, if it is stored in a file.
        forked: Whether an entry that is committed here differs from the leader's entry at the same index. This can
            happen only if a majority has lost the entry, for example because a node was started from an old copy of its
            data directory.
        copying_to: The nodes to which a snapshot is being sent.
    """

    __slots__ = (
        "_forwarded",
        "_forwarders",
        "_idle_ticks",
        "_leader",
        "_offered_snapshot",
        "_persisted_vote",
        "_term",
        "_throttle",
        "_unwritten_commit",
        "applier",
        "conf_changes",
        "copying_to",
        "file_machine",
        "forked",
        "host",
        "machine",
        "number",
        "on_log_grown",
        "on_snapshot_needed",
        "proposals",
        "quiet",
        "raw",
        "reads",
        "record_fork",
    )

    def __init__(self, number: int, host: ReplicaHost, machine: IStateMachine, storage: Storage, applied: int) -> None:
        self.number = number
        self.host = host
        self.machine = machine
        # The group is idle and needs no ticks.
        self.quiet = False
        self.proposals = Proposals(host.outcomes)
        self.reads = PendingReads(host.outcomes, host.boot)
        self.conf_changes = PendingConfChanges(host.outcomes)
        self.on_log_grown: Callable[[], object] | None = None
        self.on_snapshot_needed: Callable[[Message], object] | None = None
        self._idle_ticks = 0
        self._throttle = None
        self.file_machine: IFileReplicaMachine | None = None
        self.record_fork: Callable[[int, int], bool] = lambda node, index: True
        """Called before a forked node gets a copy of the state, which is withheld until the result is True."""
        self.forked = False
        self.copying_to: set[int] = set()
        if IFileReplicaMachine.providedBy(machine):
            self.file_machine = machine
            self._throttle = ApplyThrottle(machine, self._apply, partial(host.schedule, self))
        self._leader = NONE
        self._term = 0
        # The term and vote last submitted to the log. Only changes to these must be synced, not the commit index.
        self._persisted_vote = (0, NONE)
        # A hard state that differs from the last submitted one only in its commit index. See ``_write_commit``.
        self._unwritten_commit: HardState | None = None
        # A received snapshot and its contents, while the core decides whether to accept it.
        self._offered_snapshot: tuple[Snapshot, Iterable[bytes]] | None = None
        self._forwarders = ForwardedProposalFilter()
        # The proposals of other nodes that have not been answered yet, in the order of their arrival.
        self._forwarded: list[tuple[NodeId, Propose]] = []

        options = host.options
        self.raw = RawNode(
            Options(
                id=host.node,
                storage=storage,
                random_below=host.random_below,
                election_tick=options.election_ticks,
                heartbeat_tick=options.heartbeat_ticks,
                applied=applied,
                async_storage_writes=True,
                message_size_max=options.message_bytes_max,
                uncommitted_size_max=options.uncommitted_bytes_max,
                inflight_max=options.inflight_max,
                inflight_size_max=options.inflight_bytes_max,
                check_quorum=True,
                pre_vote=True,
                disable_proposal_forwarding=True,
                step_down_on_removal=True,
                acknowledge_commits=False,
            )
        )
        self.applier = Applier(machine, applied, self.raw, self.proposals, self.reads, self.conf_changes)

    # --- inputs ---------------------------------------------------------------------------------------------------

    def receive(self, message: Message) -> None:
        """Handle a Raft message from another node."""
        if self.quiet:
            self.wake()
        if message.type == MSG_APP:
            self._detect_fork(message)
            if message.entries:
                self.host.pacer.has_received = True
        if self._must_ignore(message):
            return
        try:
            self.raw.step(message)
        except PeerNotFound:
            return  # its sender has just been removed
        self.host.schedule(self)

    def receive_heartbeat(self, node: NodeId, heartbeat: Heartbeat) -> None:
        """Handle a heartbeat. Stop ticking if the leader has flagged it as the final heartbeat of an idle group."""
        raft = self.raw.raft
        if self.quiet:
            if heartbeat.quiet and heartbeat.term == raft.term and node == raft.lead:
                return
            self.wake()

        message = Message(
            MSG_HEARTBEAT, self.host.node, node, heartbeat.term, commit=heartbeat.commit, context=heartbeat.context
        )
        self.raw.step(message)
        self.host.schedule(self)
        if heartbeat.quiet and heartbeat.term == raft.term and node == raft.lead and self._is_idle():
            self._quiesce()

    def receive_heartbeat_response(self, node: NodeId, heartbeat: HeartbeatResponse) -> None:
        """Handle a heartbeat response, unless it answers the final heartbeat of an idle group."""
        if self.quiet and heartbeat.term <= self.raw.raft.term:
            return
        message = Message(MSG_HEARTBEAT_RESP, self.host.node, node, heartbeat.term, context=heartbeat.context)
        self.receive(message)

    def receive_propose(self, node: NodeId, frame: Propose) -> None:
        """Queue the commands that another member forwarded to this leader. Duplicates are skipped."""
        if not self._forwarders.is_new(node, frame.boot, frame.number, len(frame.data)):
            return
        self._forwarded.append((node, frame))
        self.host.schedule(self)

    def receive_snapshot(self, message: Message, chunks: Iterable[bytes]) -> None:
        """Offer a received snapshot, which is already durable, to the Raft core."""
        assert message.snapshot is not None
        self._offered_snapshot = (message.snapshot, chunks)
        self.receive(message)
        self.work()
        self._offered_snapshot = None

    def wake(self) -> None:
        """Reset the idle time, and resume ticking if the group was quiet."""
        self._idle_ticks = 0
        if self.quiet:
            self.quiet = False
            self.host.wake(self)

    def tick(self) -> None:
        """Advance the Raft core by one tick and expire old requests. This is not called while the group is quiet."""
        self._write_commit()
        if self.raw.raft.role == LEADER and self._maybe_quiesce():
            return
        self.raw.tick()
        self._forget_silent_leader()

        ticks = self.host.ticks
        cutoff_tick = ticks - self.host.options.request_ticks
        if self.proposals.count:
            self.proposals.expire(cutoff_tick)
        if self.reads.count:
            self.reads.expire(cutoff_tick)
        if len(self.conf_changes):
            self.conf_changes.expire(ticks)
        self.host.schedule(self)

    def _forget_silent_leader(self) -> None:
        """Make a learner notice that its leader has gone. A voter does so by campaigning, which a learner cannot."""
        raft = self.raw.raft
        if raft.role == LEADER or raft.lead == NONE or raft.id not in raft.configuration.learners:
            return
        if raft.election_elapsed == raft.options.election_tick:
            # The leader may only be quiet. A read wakes it, and it then sends heartbeats again.
            self.reads.add(lambda result, error: None, self.host.ticks)
        elif raft.election_elapsed >= 2 * raft.options.election_tick:
            self.raw.forget_leader()

    def work(self) -> None:
        """Pass queued requests to the Raft core, and process all of its output."""
        raw = self.raw
        if (self._forwarded or self.proposals.queued) and not self.host.pacer.holds(self):
            forwarded, self._forwarded = self._forwarded, []
            for node, frame in forwarded:
                self._append_forwarded(node, frame)
            self._submit_proposals()
        if self.reads.count:
            self._request_read_index()
        if self._throttle is not None and self._throttle.waiting:
            self._throttle.proceed()

        send = self.host.outbound.send
        number = self.number
        while raw.has_ready():
            ready = raw.ready()
            for state in ready.read_states:
                self.reads.index_received(state.request_ctx, state.index, self.host.ticks)
                self.reads.applied(self.applier.index)
            for message in ready.messages:
                to = message.to
                if to == LOCAL_APPEND_THREAD:
                    self._append_to_log(message)
                elif to == LOCAL_APPLY_THREAD:
                    if self._throttle is None:
                        self._apply(message)
                    else:
                        self._throttle.submit(message)
                elif message.snapshot is not None:
                    assert self.on_snapshot_needed is not None
                    self.on_snapshot_needed(message)
                else:
                    send(number, message)
            if ready.soft_state is not None or (ready.hard_state is not None and ready.hard_state.term != self._term):
                self._check_leader_change()

    def appended(self, message: Message) -> None:
        """Handle the completed write of a MsgStorageAppend, by sending the responses that were waiting for it."""
        node = self.host.node
        for response in message.responses:
            if response.to != node:
                self.host.outbound.send(self.number, response)
                continue
            try:
                self.raw.step(response)
            except PeerNotFound:
                continue  # this node was removed during the write, so its acknowledgement is void
        self.host.schedule(self)

    def pad_log(self, index: int) -> None:
        """If this node is the leader, extend the log with empty entries until it reaches ``index``.

        This is part of repairing a replica that has diverged. That replica needs a snapshot from the leader that covers
        the log up to ``index``. The diverged log can be longer than the leader's, so the leader may have to extend its
        own log before it can take such a snapshot. Each call appends at most ``PADDING_MAX`` entries.
        """
        missing = min(index - self.raw.raft.log.last_index, PADDING_MAX)
        if missing > 0 and self.can_append() and not self.host.blocked:
            self.wake()
            self._append([b""] * missing)
            self.host.schedule(self)

    def can_append(self) -> bool:
        """Return whether this node can append proposals: it leads, and is not transferring leadership."""
        raft = self.raw.raft
        return raft.role == LEADER and raft.lead_transferee == NONE

    def waiting_bytes(self) -> int:
        """Return the size of the commands, from all nodes, that are waiting here to be appended."""
        size = sum(map(len, self.proposals.queued))
        for _, frame in self._forwarded:
            size += sum(map(len, frame.data))
        return size

    # --- internals ------------------------------------------------------------------------------------------------

    def _detect_fork(self, message: Message) -> None:
        """Mark this replica as forked if the leader's append contradicts an entry that is committed here."""
        raft = self.raw.raft
        if message.index <= raft.log.committed and message.term >= raft.term and self._conflicts(message):
            self.forked = True
            if self.file_machine is not None:
                self.file_machine.diverged(f"its log differs from that of node {message.from_}, which leads the group")

    def _must_ignore(self, message: Message) -> bool:
        """Return whether to hide ``message`` from the Raft core.

        Three kinds of message are hidden:

        - Any append, once this replica has diverged from the leader.
        - An acknowledgement of an index beyond the end of this node's log, which a diverged replica can send.
        - A request to take over the leadership, while this replica is waiting for a new copy of its state.
        """
        raft = self.raw.raft
        if message.type == MSG_APP:
            return self.forked
        if message.type == MSG_APP_RESP:  # a forked replica acknowledges its own commit index
            return not message.reject and message.index > raft.log.last_index
        return (
            message.type == MSG_TIMEOUT_NOW and self.file_machine is not None and bool(self.file_machine.needed_index)
        )

    def _conflicts(self, message: Message) -> bool:
        """Return whether an append contradicts an entry that is committed here."""
        log = self.raw.raft.log
        if message.index == log.committed:  # fast path: nothing overlaps
            return message.log_term != log.term_or_zero(message.index)
        if log.term_or_zero(message.index) not in (0, message.log_term):
            return True

        received = [entry for entry in message.entries if log.first_index() <= entry.index <= log.committed]
        stored = log.slice(received[0].index, received[-1].index + 1, NO_LIMIT) if received else ()
        return any((old.term, old.data) != (new.term, new.data) for old, new in zip(stored, received, strict=True))

    def _append(self, data: list[bytes]) -> int:
        """Append ``data`` through the Raft core. Return the first index, or 0 if it was dropped."""
        try:
            self.raw.propose_all(tuple([Entry(data=command) for command in data]))
        except ProposalDropped:
            return 0
        if self.file_machine is not None:
            self.host.pacer.appended = self.raw.raft.log
        return self.raw.raft.log.last_index - len(data) + 1

    def _append_forwarded(self, node: NodeId, frame: Propose) -> None:
        """Append forwarded commands if possible, and tell their sender where."""
        index = 0  # tells the sender that nothing was appended
        sizes = [len(command) for command in frame.data]
        fits = sizes and min(sizes) > 0 and max(sizes) <= self.host.options.proposal_bytes_max
        if fits and self.can_append() and not self.host.blocked:
            self.wake()
            index = self._append(frame.data)

        term = self.raw.raft.term
        self.host.outbound.send_propose_response(
            node, ProposeResponse(self.number, frame.boot, frame.number, len(frame.data), index, term)
        )

    def _submit_proposals(self) -> None:
        proposals = self.proposals
        host = self.host
        raft = self.raw.raft
        while proposals.queued:
            if host.blocked and raft.role == LEADER:
                return
            if self.can_append():
                data, callbacks = proposals.pop_batch(host.options.message_bytes_max)
                index = self._append(data)
                if index:
                    proposals.appended(index, raft.term, callbacks, host.ticks)
                else:
                    proposals.fail(
                        callbacks,
                        Unavailable("too many commands are uncommitted, or this node was removed from the cluster"),
                    )
            elif raft.lead not in (NONE, host.node) and raft.role == FOLLOWER:
                data, callbacks = proposals.pop_batch(host.options.message_bytes_max)
                number = proposals.forwarded(raft.lead, callbacks, host.ticks)
                if not host.outbound.send_propose(raft.lead, Propose(self.number, host.boot, number, data)):
                    proposals.leader_responded(number, index=0, term=0, applied=0, tick=0)
            else:
                return

    def _request_read_index(self) -> None:
        raft = self.raw.raft
        if raft.lead == NONE:
            return
        context = self.reads.start_request(self.host.ticks, self.host.options.election_ticks)
        if context is not None:
            self.raw.read_index(context)

    def _append_to_log(self, message: Message) -> None:
        """Handle a MsgStorageAppend."""
        hard_state = (
            HardState(message.term, message.vote, message.commit)
            if message.term or message.vote or message.commit
            else self._unwritten_commit
        )
        snapshot = message.snapshot
        if snapshot is not None:
            assert self._offered_snapshot is not None and self._offered_snapshot[0] == snapshot, (
                "the core restored an unknown snapshot"
            )
            if self._throttle is not None:
                self._throttle.apply_all()
            self.applier.restore(*self._offered_snapshot)
            self.forked = False

        must_sync = bool(message.entries) or snapshot is not None
        if hard_state is not None and (hard_state.term, hard_state.vote) != self._persisted_vote:
            self._persisted_vote = (hard_state.term, hard_state.vote)
            must_sync = True
        if not must_sync and not message.responses and self.file_machine is not None:
            self._unwritten_commit = hard_state
            return

        self._unwritten_commit = None
        write = None  # there may be only responses, which wait for earlier writes
        if must_sync or hard_state is not None:
            write = self.host.stores.write(
                self.number, entries=message.entries, hard_state=hard_state, restore=snapshot
            )
        self.host.write(self, write, message, must_sync=must_sync)

    def _write_commit(self) -> None:
        """Submit the commit index to the log, unless it has been submitted with entries.

        The commit index may be lost in a crash, because the leader repeats it. A group with a file machine, which has
        the most traffic, therefore saves a write in each round by keeping it for the next entries or the next tick.
        """
        if self._unwritten_commit is not None:
            write = self.host.stores.write(self.number, hard_state=self._unwritten_commit)
            self._unwritten_commit = None
            self.host.write(self, write, _NO_RESPONSES, must_sync=False)

    def _apply(self, message: Message) -> None:
        """Handle a MsgStorageApply."""
        self.applier.apply(message.entries)
        for response in message.responses:
            self.raw.step(response)
        if self.applier.bytes_since_snapshot > self.host.options.snapshot_log_bytes and self.on_log_grown is not None:
            self.applier.bytes_since_snapshot = 0
            self.on_log_grown()

    def _check_leader_change(self) -> None:
        raft = self.raw.raft
        if (raft.lead, raft.term) == (self._leader, self._term):
            return

        previous_leader = self._leader
        self._leader = raft.lead
        self._term = raft.term
        self.wake()
        if raft.role == CANDIDATE:
            self.host.counters.elections += 1
        if raft.lead != previous_leader:
            self.reads.requeue()
            if raft.lead != NONE:
                self.host.counters.leader_changes += 1
                self.conf_changes.leader_changed(raft.lead)
                self.proposals.leader_changed(raft.lead)
        self.machine.leader_changed(raft.lead, raft.term, raft.role == LEADER)
        self.host.schedule(self)

    def _is_idle(self) -> bool:
        """Return whether the whole log is committed and applied, and no request is pending."""
        log = self.raw.raft.log
        return (
            log.last_index == log.committed == self.applier.index == log.applied
            and not log.unstable.entries
            and not (self.proposals.count or self._forwarded or self.reads.count or len(self.conf_changes))
        )

    def _maybe_quiesce(self) -> bool:
        """Stop sending heartbeats if this leader's group has been idle for long enough.

        Return whether they were stopped.
        """
        if not self._is_idle():
            self._idle_ticks = 0
            return False
        self._idle_ticks += 1
        if self._idle_ticks < self.host.options.quiet_ticks:
            return False

        raft = self.raw.raft
        host = self.host
        last = raft.log.last_index
        if raft.lead_transferee != NONE or raft.configuration.outgoing:
            return False
        reachable = [(node, progress) for node, progress in raft.peers if host.outbound.is_linked_to(node)]
        if any(progress.match != last or progress.state != REPLICATE for _, progress in reachable):
            return False
        voters = raft.configuration.incoming
        if sum(node in voters for node, _ in reachable) + 1 <= len(voters) // 2:
            return False  # keep ticking, so that check-quorum detects the lost quorum

        for node, _ in reachable:
            host.outbound.send_heartbeat(node, Heartbeat(self.number, raft.term, last, context=b"", quiet=True))
        self._quiesce()
        host.schedule(self)
        return True

    def _quiesce(self) -> None:
        self._write_commit()
        self.quiet = True
        self._idle_ticks = 0
        # Restart the election timeout, so that a follower does not campaign as soon as it wakes.
        self.raw.raft.election_elapsed = 0
        self.host.stop_ticking(self)
