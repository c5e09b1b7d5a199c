"""Applies committed entries to the state machine, and passes each result to the entry's proposer on this node."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from relay.cluster.multiraft.requests import PendingConfChanges, PendingReads, Proposals
from relay.cluster.raft.codec import decode_conf_change
from relay.cluster.raft.rawnode import RawNode
from relay.cluster.raft.types import ENTRY_NORMAL, Entry, Snapshot
from relay.errors import InternalError
from relay.interfaces import IStateMachine


class Applier:
    """Applies the entries of one Raft group.

    Attributes:
        index: The index of the last applied entry.
        bytes_since_snapshot: The payload bytes applied since the last snapshot was started.
    """

    __slots__ = ("_changes", "_machine", "_proposals", "_raw", "_reads", "bytes_since_snapshot", "index")

    def __init__(
        self,
        machine: IStateMachine,
        index: int,
        raw: RawNode,
        proposals: Proposals,
        reads: PendingReads,
        changes: PendingConfChanges,
    ) -> None:
        self.index = index
        self.bytes_since_snapshot = 0
        self._machine = machine
        self._raw = raw
        self._proposals = proposals
        self._reads = reads
        self._changes = changes

    def apply(self, entries: tuple[Entry, ...]) -> None:
        """Apply the next entries. Any exception from the state machine is fatal to the node."""
        for entry in entries:
            if not entry.data or entry.type != ENTRY_NORMAL:
                self._apply_mixed(entries)
                break
        else:  # fast path: commands only
            self._proposals.applied(entries, self._apply_commands(entries))
        self.index = entries[-1].index
        self.bytes_since_snapshot += sum([len(entry.data) for entry in entries])
        if self._reads.count:
            self._reads.applied(self.index)

    def restore(self, snapshot: Snapshot, chunks: Iterable[bytes]) -> None:
        """Restore the state machine from a snapshot that the Raft core has accepted."""
        self._machine.restore(chunks)
        self.index = snapshot.index
        self.bytes_since_snapshot = 0
        self._proposals.snapshot_restored(snapshot.index)
        self._changes.snapshot_restored()
        self._reads.applied(snapshot.index)

    def _apply_commands(self, entries: Sequence[Entry]) -> Sequence[object]:
        results = self._machine.apply(entries)
        if len(results) != len(entries):
            raise InternalError(f"a state machine gave {len(results)} results for {len(entries)} entries")
        return results

    def _apply_mixed(self, entries: tuple[Entry, ...]) -> None:
        """Apply a batch that includes empty entries or membership changes.

        Consecutive ordinary entries are still passed to the state machine in a single call.
        """
        results: list[object] = []
        run: list[Entry] = []
        for entry in entries:
            if entry.data and entry.type == ENTRY_NORMAL:
                run.append(entry)
                continue
            if run:
                results += self._apply_commands(run)
                run = []
            members = None
            if entry.type != ENTRY_NORMAL:
                members = self._raw.apply_conf_change(decode_conf_change(entry))
            results.append(members)
            if len(self._changes):
                self._changes.applied(entry, members)
        if run:
            results += self._apply_commands(run)
        self._proposals.applied(entries, results)
