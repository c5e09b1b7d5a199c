"""The entry point of the Raft core.

The caller passes messages, ticks and proposals to a ``RawNode``. The node does no I/O itself. Instead it returns a
``Ready`` object, which lists what the caller must write, send and apply.

The caller's loop::

    node.step(message) / node.tick() / node.propose(data)         as they arrive
    while node.has_ready():
        ready = node.ready()
        write ready.hard_state, ready.snapshot, ready.entries     in this order, and fsync if ready.must_sync
        send ready.messages                                       only after the write
        apply ready.snapshot, then ready.committed_entries        membership changes by node.apply_conf_change
        node.advance()

A leader may send MsgApp before it has written the entries to its own disk (Raft thesis, section 10.2.1).
Acknowledgements and votes, however, must not be sent until the write is durable. If ``async_storage_writes`` is set,
the core holds these messages back itself, and the caller does not call ``advance``. See ``storage_messages``.
"""

from __future__ import annotations

import msgspec

from relay.cluster.raft.codec import encode_conf_change
from relay.cluster.raft.election import become_follower
from relay.cluster.raft.errors import CannotStepLocal, PeerNotFound, RaftInvariantError
from relay.cluster.raft.machine import new_raft, step, storage_appended, storage_applied, tick
from relay.cluster.raft.membership import apply_conf_change
from relay.cluster.raft.options import Options
from relay.cluster.raft.proposals import propose
from relay.cluster.raft.state import RaftState
from relay.cluster.raft.status import Status, status_of
from relay.cluster.raft.storage_messages import storage_append, storage_apply
from relay.cluster.raft.types import (
    LEADER,
    LOCAL_MESSAGES,
    LOCAL_TARGETS,
    MESSAGE_NAMES,
    MSG_FORGET_LEADER,
    MSG_HUP,
    MSG_PROP,
    MSG_READ_INDEX,
    MSG_SNAP_STATUS,
    MSG_TRANSFER_LEADER,
    MSG_UNREACHABLE,
    NONE,
    RESPONSE_MESSAGES,
    ConfChange,
    ConfChangeV2,
    ConfState,
    Entry,
    HardState,
    Message,
    ReadState,
    Snapshot,
    SoftState,
    as_v2,
    entries_size,
)

_HAS_RESTRICTED_SENDER = tuple(
    kind in LOCAL_MESSAGES or kind in RESPONSE_MESSAGES for kind in range(len(MESSAGE_NAMES))
)
"""For each message type, whether ``RawNode.step`` accepts it only from certain senders.

A local message must come from a storage thread. A response must come from a storage thread or a member of the group.
"""


class Ready(msgspec.Struct, gc=False):
    """The work that the caller must do next.

    With ``async_storage_writes``, writes and committed entries are passed to the storage threads in ``messages``. The
    caller must not also write or apply them itself.
    """

    messages: list[Message]
    """The messages to send. If the transport can, it should deliver them to each recipient in order."""
    must_sync: bool = False
    """Whether the write must be synced to disk, because the entries, the term or the vote changed.

    A change to the commit index alone does not need a sync.
    """
    entries: tuple[Entry, ...] = ()
    """The entries to write, replacing any that they overlap, before ``messages`` are sent."""
    hard_state: HardState | None = None
    """The state to persist before ``messages`` are sent, or None if it is unchanged."""
    committed_entries: tuple[Entry, ...] = ()
    """The entries to apply, in order. Any that are also in ``entries`` must be written first."""
    snapshot: Snapshot | None = None
    """A snapshot that replaces the stored log and the state machine's contents.

    Install it before appending ``entries``.
    """
    soft_state: SoftState | None = None
    """The current leader and this node's role, or None if neither has changed."""
    read_states: tuple[ReadState, ...] = ()
    """The confirmed reads. Each may be served once the state machine has applied the log up to the read's index."""


class RawNode:
    """One node of one Raft group. It acts only during calls, and is not re-entrant."""

    __slots__ = ("_async", "_hard_state", "_lead", "_own_messages", "_pending", "_role", "raft")

    def __init__(self, options: Options) -> None:
        # The internal state. Prefer ``status`` for inspecting it.
        self.raft: RaftState = new_raft(options)
        self._async = options.async_storage_writes
        # The values in the last Ready, so that only changes are reported.
        self._hard_state = self.raft.hard_state()
        self._lead = self.raft.lead
        self._role = self.raft.role
        # This node's messages to itself, held between ``ready`` and ``advance``.
        self._own_messages: list[Message] = []
        # The values that ``advance`` will report: the term, the log's last term and index if any of it is unstable, the
        # snapshot, and the last index, count and size of the applied entries.
        self._pending: tuple[int, int, int, Snapshot | None, int, int, int] | None = None

    def tick(self) -> None:
        """Advance the clock by one tick."""
        tick(self.raft)

    def campaign(self) -> None:
        """Start an election, or a pre-election."""
        step(self.raft, Message(MSG_HUP))

    def propose(self, data: bytes) -> None:
        """Propose one entry. Raises :class:`ProposalDropped` if it is neither appended nor forwarded."""
        self.propose_all((Entry(data=data),))

    def propose_all(self, entries: tuple[Entry, ...]) -> None:
        """Propose several entries at once: they are appended together or not at all."""
        raft = self.raft
        if raft.role == LEADER:  # fast path
            propose(raft, entries)
        else:
            step(raft, Message(MSG_PROP, from_=raft.id, entries=entries))

    def propose_conf_change(self, change: ConfChange | ConfChangeV2 | None) -> None:
        """Propose a membership change.

        Pass None to end a joint configuration, the transitional state in which decisions need a majority of both the
        old and the new voters.

        If the leader refuses the change, it appends an empty entry instead.
        """
        kind, data = encode_conf_change(change)
        step(self.raft, Message(MSG_PROP, entries=(Entry(kind, data=data),)))

    def apply_conf_change(self, change: ConfChange | ConfChangeV2) -> ConfState:
        """Apply a committed membership change. Do not call this for a change that the application rejects."""
        return apply_conf_change(self.raft, as_v2(change))

    def step(self, message: Message) -> None:
        """Handle a message from another node or from a storage thread.

        Raises :class:`CannotStepLocal` or :class:`PeerNotFound` if the message is not acceptable from its sender. If
        the message is a forwarded proposal, this can also raise :class:`ProposalDropped`.
        """
        kind = message.type
        if _HAS_RESTRICTED_SENDER[kind] and message.from_ not in LOCAL_TARGETS:
            if kind in LOCAL_MESSAGES:
                raise CannotStepLocal
            if message.from_ not in self.raft.progress:
                raise PeerNotFound
        step(self.raft, message)

    def has_ready(self) -> bool:
        """Return whether :meth:`ready` has any work to return."""
        raft = self.raft
        if raft.messages or raft.messages_after_append or raft.read_states:
            return True

        log = raft.log
        unstable = log.unstable
        previous = self._hard_state
        return (
            log.committed != previous.commit
            or raft.lead != self._lead
            or raft.role != self._role
            or raft.term != previous.term
            or raft.vote != previous.vote
            or unstable.offset_in_progress != unstable.offset + len(unstable.entries)
            or (unstable.snapshot is not None and not unstable.snapshot_in_progress)
            or log.has_next_committed_entries(not self._async)
        )

    def ready(self) -> Ready:
        """Return the pending work.

        Unless storage writes are asynchronous, call :meth:`advance` before you call this method again.
        """
        if self._pending is not None:
            raise RaftInvariantError("two accepted Ready structs without call to Advance")

        raft = self.raft
        log = raft.log
        unstable = log.unstable
        previous = self._hard_state
        ready = Ready(messages=raft.messages)
        raft.messages = []

        if raft.lead != self._lead or raft.role != self._role:
            ready.soft_state = raft.soft_state()
            self._lead = raft.lead
            self._role = raft.role
        if unstable.offset_in_progress != unstable.offset + len(unstable.entries):
            ready.entries = unstable.next_entries()
            ready.must_sync = True
        if log.committed != previous.commit or raft.term != previous.term or raft.vote != previous.vote:
            self._hard_state = ready.hard_state = raft.hard_state()
            if raft.term != previous.term or raft.vote != previous.vote:
                ready.must_sync = True
        if raft.read_states:
            ready.read_states = tuple(raft.read_states)
            raft.read_states = []
        if unstable.snapshot is not None:
            ready.snapshot = unstable.next_snapshot()
        if log.applying < log.committed:
            ready.committed_entries = log.next_committed_entries(not self._async)

        if self._async:
            self._add_storage_messages(ready)
        else:
            self._prepare_advance(ready)
        if ready.must_sync or ready.snapshot is not None:
            unstable.accept_in_progress()
        return ready

    def advance(self) -> None:
        """Report that the last Ready has been written, sent and applied."""
        if self._async:
            raise RaftInvariantError("Advance must not be called when using AsyncStorageWrites")
        pending = self._pending
        if pending is None:
            return
        self._pending = None

        raft = self.raft
        if self._own_messages:
            own = self._own_messages
            self._own_messages = []
            for message in own:
                step(raft, message)

        term, last_term, last_index, snapshot, applied_index, applied_count, applied_size = pending
        if last_index or snapshot is not None:
            storage_appended(raft, term, last_term, last_index, snapshot)
        if applied_index:
            storage_applied(raft, applied_index, applied_count, applied_size)

    def status(self) -> Status:
        """Return the node's current status. On a leader it includes a copy of each member's progress."""
        return status_of(self.raft)

    def report_unreachable(self, node: int) -> None:
        """Report that the transport could not deliver the last message to ``node``."""
        step(self.raft, Message(MSG_UNREACHABLE, from_=node))

    def report_snapshot(self, node: int, *, failed: bool) -> None:
        """Report the outcome of a snapshot transfer. Replication to ``node`` is paused until this is called."""
        step(self.raft, Message(MSG_SNAP_STATUS, from_=node, reject=failed))

    def transfer_leadership(self, node: int) -> None:
        """Transfer leadership to ``node``. Proposals are dropped meanwhile, for up to one election timeout."""
        step(self.raft, Message(MSG_TRANSFER_LEADER, from_=node))

    def skip_to_term(self, term: int) -> None:
        """Move to a later term, as if another node had announced it. The leader steps down when it learns of that."""
        if term > self.raft.term:
            become_follower(self.raft, term, NONE)

    def forget_leader(self) -> None:
        """Make a follower forget a leader that is known to be down, so that it can vote for another immediately."""
        step(self.raft, Message(MSG_FORGET_LEADER))

    def read_index(self, request_ctx: bytes) -> None:
        """Request the log index at which a linearizable read may be served.

        The result arrives in ``Ready.read_states``, identified by ``request_ctx``. If the request is lost, no result
        arrives.
        """
        step(self.raft, Message(MSG_READ_INDEX, entries=(Entry(data=request_ctx),)))

    def _add_storage_messages(self, ready: Ready) -> None:
        """Add the messages for the storage threads, including the responses that must wait for durability."""
        raft = self.raft
        write = storage_append(raft, ready.entries, ready.hard_state, ready.snapshot)
        if write is not None:
            ready.messages.append(write)
            raft.messages_after_append = []
        if ready.committed_entries:
            ready.messages.append(storage_apply(raft, ready.committed_entries))
            raft.log.accept_applying(ready.committed_entries[-1].index, entries_size(ready.committed_entries), False)

    def _prepare_advance(self, ready: Ready) -> None:
        """Add the responses for other nodes to the Ready, when storage writes are synchronous.

        Responses that this node addressed to itself are saved until ``advance`` is called.
        """
        raft = self.raft
        log = raft.log
        if raft.messages_after_append:
            for message in raft.messages_after_append:
                if message.to == raft.id:
                    self._own_messages.append(message)
                else:
                    ready.messages.append(message)
            raft.messages_after_append = []

        committed = ready.committed_entries
        index = count = size = 0
        if committed:
            index = committed[-1].index
            count = len(committed)
            size = entries_size(committed)
            log.accept_applying(index, size, allow_unstable=True)
        if log.unstable.entries:
            self._pending = (raft.term, log.last_term, log.last_index, ready.snapshot, index, count, size)
        else:
            self._pending = (raft.term, 0, 0, ready.snapshot, index, count, size)
