"""Interfaces of Raft groups, their state machines and links, and elections. ``relay.interfaces`` re-exports them."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Literal

from zope.interface import Attribute, Interface

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

    from relay.cluster.raft.types import Entry
    from relay.errors import RelayError

MemberChange = Literal["add", "promote", "remove"]


class IStateMachine(Interface):
    """The state that a Raft group replicates. All calls come from the reactor thread and never overlap.

    The state must depend only on the applied entries. It must not depend on clocks, randomness, I/O or the iteration
    order of sets. All members then have the same state after applying the same entries.

    The state is held in memory. After a restart, the group calls ``restore`` with the latest snapshot, if there is one,
    and then applies the later entries again.
    """

    def apply(entries: Sequence[Entry]) -> Sequence[object]:
        """Apply committed ``entries`` in order, and return one result for each.

        An entry has ``index``, ``term`` and non-empty ``data``. Raft's own entries for elections and membership changes
        are not passed to this method, so the indexes have gaps. Report an invalid command in its result, and never by
        raising an exception. An exception ends the process, because continuing would let the members' states diverge. A
        result is passed to the proposer's ``done`` callback if the entry was proposed on this node. It is never sent
        over the network.
        """

    def snapshot() -> Iterator[bytes]:
        """Return the current state as a sequence of chunks.

        There must be at least one chunk. Each must be between 1 byte and 1 MiB, ideally 64 to 256 KiB. Equal states
        must produce equal bytes.

        This call must be cheap. The group reads a few chunks per reactor iteration while ``apply`` continues, but the
        chunks must show the state at the time of this call. To achieve that, take a frozen copy or track later changes.
        The iterator may be closed early.
        """

    def restore(chunks: Iterable[bytes]) -> None:
        """Replace the whole state with a snapshot.

        The chunks may be split differently from those that ``snapshot`` returned. This is called before the first
        ``apply``, and whenever the leader sends a snapshot. Implementations must notify their watchers that the state
        has changed.
        """

    def leader_changed(leader: int, term: int, leading: bool) -> None:
        """Handle a change of leader or term.

        The leader is 0 if it is unknown. ``leading`` is True if this node is the leader.

        Leadership is not part of the replicated state. Use this method to start or stop work that only the leader does,
        such as proposing the current time. The method may make proposals, but it must not block.
        """


class IFileReplicaMachine(IStateMachine):
    """A state machine that stores its state in a file, which may be large.

    It tracks which entries it has applied, and skips them if they are replayed after a restart. The file may
    therefore contain entries that are newer than the latest snapshot.

    The file is the only local copy of the state. ``snapshot`` yields only a reference to the file. When another node
    needs the state, it is sent the copy that ``export`` produces.
    """

    size_bytes: int = Attribute("The approximate size of the file.")
    needed_index: int = Attribute(
        "0 while the state is sound. Otherwise it must be replaced by a copy that covers at least this index."
    )

    def settle(done: Callable[[], object]) -> None:
        """Call ``done`` once all entries applied so far are in the file."""

    def takes(again: Callable[[], object]) -> bool:
        """Return whether ``apply`` may be called now.

        If too many writes are pending, return False, and call ``again`` when the disk has caught up.
        """

    def sync() -> None:
        """Make the file durable for the next call to ``snapshot``. This runs in a worker thread, so it may block."""

    def admit_copy() -> bool:
        """Return whether the disk has room for an ``export``. If not, the machine reports that to the operator."""

    def export(index: int) -> Generator[bytes]:
        """Yield a verified copy of the state, with the entries up to ``index``. This runs in a worker thread."""

    def receive() -> Any:
        """Return an object that stores a copy of the state received from another node. This runs in a worker thread.

        The object has the methods ``write(chunk)``, ``abort()`` and ``commit()``. ``commit`` returns a reference to the
        stored copy, which is later passed to ``restore`` as its only chunk.
        """

    def diverged(why: str) -> None:
        """Stop using the state, because it was built from entries that the cluster has since replaced."""


class IRaftGroup(Interface):
    """The local API of a Raft group. Unless noted, its methods work on followers as well as on the leader.

    ``done`` is called exactly once, possibly synchronously, with ``(result, None)`` or ``(None, error)``. The error is
    a ``RelayError``, and its ``outcome`` says whether to retry:

    - ``not_done``: The request is safe to retry.
    - ``unknown``: The request may have been applied, or may be applied later. Retry only with the same client ID and
      sequence number, so that the state machine can detect the duplicate.

    Requests made in one reactor iteration are batched. No Deferreds are created.
    """

    number: int = Attribute("The group's number, 1 to 2**32 - 1; the same on all nodes.")
    node: int = Attribute("This node's id.")
    leader: int = Attribute("The node ID of the last known leader, or 0.")
    term: int = Attribute("The current term.")
    leading: bool = Attribute("Whether this node is the leader.")
    applied: int = Attribute("The index of the last entry applied to the state machine.")

    def propose(data: bytes, done: Callable[[Any, RelayError | None], object]) -> None:
        """Append ``data`` to the log. Once this node has applied it, ``done`` receives the state machine's result.

        ``data`` must be between 1 and ``proposal_bytes_max`` bytes long.

        This method never raises. If the proposal is invalid, ``done`` receives the error.
        """

    def read_index(done: Callable[[None, RelayError | None], object]) -> None:
        """Wait until the local state machine has applied every write that any node acknowledged before this call.

        A read made inside ``done`` is linearizable. A failed read is always safe to retry.
        """

    def status() -> Any:
        """Return the role, leader, term, indexes and members. On the leader, include each member's progress."""

    def transfer(node: int, done: Callable[[None, RelayError | None], object]) -> None:
        """Transfer leadership to the voter ``node``. On the leader, pass 0 to choose the most up-to-date voter.

        A follower forwards the request to the leader. The request succeeds when the chosen node is known to be the
        leader, and fails if that has not happened after two election timeouts.
        """

    def take_snapshot(done: Callable[[Any, RelayError | None], object]) -> None:
        """Take a snapshot now, and discard the log entries up to the previous snapshot.

        ``done`` receives the log index of the new snapshot.
        """


class IRaftReceiver(Interface):
    """Receives events from the Raft transport.

    These methods are never called while a Raft group is in the middle of a call to the transport.
    """

    def received(node: int, frame: bytes) -> None:
        """Handle a frame from ``node``. Raises ``RemoteProtocolError`` if it is invalid, which closes the link."""

    def linked(node: int) -> None:
        """Report that the link to ``node`` is up and accepts frames."""

    def unlinked(node: int) -> None:
        """Report that the link to ``node`` is down. Undelivered frames are lost, and reconnection starts at once."""

    def unreachable(node: int) -> None:
        """Report that ``node`` refused a new connection, which shows that it is not running.

        This is called once per outage.
        """


class INodeTransport(Interface):
    """Sends frames to other nodes, in priority classes called lanes.

    While a link is up, the frames of one lane arrive whole, in order and at most once. A lower lane number means a
    higher priority, so a frame overtakes the unsent frames in lanes with higher numbers. If a frame is lost, so are all
    later frames on that link. ``send`` never invokes a callback.
    """

    def send(node: int, lane: int, frame: bytes) -> bool:
        """Queue ``frame``. If there is no link or the lane's queue is full, send nothing and return False.

        Args:
            lane: 0 for urgent frames (heartbeats, votes, acknowledgements), 1 for entries, 2 for snapshots.
        """

    def waiting_bytes(node: int, lane: int) -> int:
        """Return the number of unsent bytes queued in ``lane``, or 0 if there is no link."""

    def drop(node: int) -> None:
        """Close the link to a node that was removed from the cluster, and stop reconnecting to it."""


class ICandidacy(Interface):
    """A candidate's participation in a leader election."""

    election: str = Attribute("The election's name.")
    state: str = Attribute("busy, standby, on-duty or out: see relay.keys.candidacy.")
    duty: str = Attribute("The last known leader, or ''.")
    token: tuple[int, int] | None = Attribute(
        "The fencing token, while this candidate leads. A guarded resource rejects tokens below the highest it saw."
    )

    def give_up() -> Deferred[None]:
        """Withdraw from the election.

        The state becomes ``out`` immediately, so two candidates never both believe that they lead. The Deferred fires
        once the other candidates know of the withdrawal. At that point the next candidate becomes the leader.
        """


class IElections(Interface):
    """Takes part in any number of leader elections."""

    def campaign(election: str, changed: Callable[[ICandidacy], object], value: bytes = b"") -> ICandidacy:
        """Become a candidate in ``election``.

        Args:
            changed: Called after every change of state or leader.
            value: Data that is visible to the other candidates while this candidate is the leader.

        Raises:
            Conflict: This node is already a candidate in this election.
            BadName: The election's name is invalid.
            LimitExceeded: A limit was reached.
        """

    def stop() -> Deferred[None]:
        """Withdraw from all elections. The Deferred fires when that has finished or failed."""
