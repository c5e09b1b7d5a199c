"""Takes the place of a Raft group on a single node: a command is applied once it is on the local disk."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import Deferred, DeferredLock
from twisted.internet.task import deferLater
from zope.interface import implementer

from relay.cluster.raft.types import Entry
from relay.errors import RelayError, Unavailable, Unsupported
from relay.interfaces import IRaftGroup
from relay.keys.kv.machine import KeyValueMachine
from relay.store.key_log import KeyLogFile, Row
from relay.util.reactor_interface import IReactor
from relay.util.threads import KEY_WRITES

TERM: Final = 1
SNAPSHOT_LOG_BYTES: Final = 1_048_576
"""A snapshot is taken once the commands after the previous one are larger than both this and the stored keys."""

Done = Callable[[Any, RelayError | None], object]


@implementer(IRaftGroup)
class LocalCommandLog:
    """Loads ``machine`` from ``file``, and stores its commands in batches. ``KeyValueClient`` limits their number.

    Args:
        position_min: The position to which the log skips ahead, if it ends earlier. The keys' revision skips with it.
            An empty log starts at the time in microseconds, so that it repeats no number of one that was lost.
    """

    number = node = leader = 1
    term = TERM
    leading = True

    def __init__(self, machine: KeyValueMachine, file: KeyLogFile, reactor: IReactor, position_min: int = 0) -> None:
        self._machine = machine
        self._file = file
        self._reactor = reactor
        self._file_lock = DeferredLock()
        self._proposals: list[tuple[bytes, Done]] = []

        snapshot, commands = file.read()
        self.applied = restore_machine(machine, snapshot, commands)
        self._bytes_since_snapshot = sum(len(data) for _, data in commands)
        is_new = not self.applied and not position_min
        if not self.applied:
            position_min = max(position_min, time.time_ns() // 1000)
        if self.applied < position_min:
            machine.state.keys.skip_to_revision(position_min, compact=not is_new)
            file.append([], (position_min, b"".join(machine.snapshot())))
            self.applied = position_min
            self._bytes_since_snapshot = 0

    def close(self) -> Deferred[None]:
        """Close the file after the pending writes."""
        return self._file_lock.run(self._file.close)

    def propose(self, data: bytes, done: Done) -> None:
        """Store and apply a command, and pass its result to ``done``."""
        self._proposals.append((data, done))
        if len(self._proposals) == 1:
            self._file_lock.run(self._write_proposals)

    def read_index(self, done: Done) -> None:
        """Call ``done`` at once, because every acknowledged command has been applied."""
        done(None, None)

    async def read_epoch(self) -> str:
        """Return the epoch of the file."""
        return self._file.epoch

    def status(self) -> dict[str, object]:
        """Describe the log."""
        return {
            "node": self.node,
            "leader": self.leader,
            "role": "leader",
            "leading": True,
            "term": TERM,
            "applied": self.applied,
        }

    def transfer(self, node: int, done: Done) -> None:
        """Fail with ``Unsupported``."""
        done(None, Unsupported("this node is not in a cluster (cluster is not configured)"))

    def take_snapshot(self, done: Done) -> None:
        """Fail with ``Unsupported``."""
        done(None, Unsupported("a single node takes snapshots automatically"))

    async def _write_proposals(self) -> None:
        snapshot = await self._snapshot_if_due()
        proposals = self._proposals
        self._proposals = []
        commands = [(position, data) for position, (data, _) in enumerate(proposals, self.applied + 1)]

        try:
            await KEY_WRITES.run(self._reactor, self._file.append, commands, snapshot)
        except sqlite3.Error as error:
            for _, done in proposals:
                done(None, Unavailable(f"the key-value store cannot be written: {error}", outcome="unknown"))
            return

        if snapshot is not None:
            self._bytes_since_snapshot = 0
        for (_, done), result in zip(proposals, self._apply(commands), strict=True):
            done(result, None)

    async def _snapshot_if_due(self) -> Row | None:
        if self._bytes_since_snapshot <= max(SNAPSHOT_LOG_BYTES, self._machine.state.keys.bytes):
            return None
        chunks = []
        for chunk in self._machine.snapshot():
            chunks.append(chunk)
            await deferLater(self._reactor, 0)
        return self.applied, b"".join(chunks)

    def _apply(self, commands: list[Row]) -> list[Any]:
        self.applied += len(commands)
        self._bytes_since_snapshot += sum(len(data) for _, data in commands)
        return self._machine.apply(_entries_of(commands))


def restore_machine(machine: KeyValueMachine, snapshot: Row | None, commands: list[Row]) -> int:
    """Load the contents of a ``KeyLogFile`` into ``machine``, and return the last position."""
    position = 0
    if snapshot is not None:
        position, data = snapshot
        machine.restore([data])
    machine.apply(_entries_of(commands))
    return position + len(commands)


def _entries_of(commands: list[Row]) -> list[Entry]:
    return [Entry(term=TERM, index=position, data=data) for position, data in commands]
