"""Replicates the key-value state machine through a Redis stream, which takes the place of a Raft log.

Any process appends commands, and every process applies all of them in order. One process, the leader, drives the
expiry of leases and replaces old entries with a snapshot.

Unlike Raft, Redis can lose the end of the log in a failover. Three rules limit the damage:

- An entry's index is at least the time in microseconds, so the indexes of lost entries are not used again. Fencing
  tokens, lease IDs and session IDs are indexes.
- Each entry names its predecessor. A process whose latest entry is gone notices that, and rebuilds its state.
- An empty entry marks each change of primary. It makes the store's revision jump ahead, and ends all watches.
  A new log begins with one too, so that it repeats no revision of a log that was erased.

A leader counts the leases' time from the latest time command in the log, so its count is void once another leader has
appended one. Redis therefore rejects a time command if the log has one that its proposer had not seen, and a leader
that sees one starts counting again. A rejected command never enters the log, so all versions reach the same state.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from zope.interface import implementer

from relay.cluster.raft.types import Entry
from relay.errors import Full, RelayError, Unavailable, Unsupported
from relay.interfaces import IRaftGroup
from relay.keys.kv.commands import AdvanceTime, Command, encode
from relay.keys.kv.machine import KeyValueMachine
from relay.redis.client import RedisClient
from relay.redis.lua_files import read_lua
from relay.redis.state.keyspace import PRELUDE, Keyspace
from relay.redis.state.poller import Poller
from relay.redis.state.roster import Roster

TAG: Final = "keys"
TERM: Final = 1
"""The term of every entry. It is part of the replicated state, so all versions must use the same one."""
REQUESTS_MAX: Final = 10_000
SNAPSHOT_LOG_BYTES: Final = 1_048_576
"""A snapshot is taken once the entries after the previous one are larger than both this and the stored keys."""
ENTRY_OVERHEAD_BYTES: Final = 64

Done = Callable[[Any, RelayError | None], object]

_COMMON: Final = PRELUDE + read_lua("command_log/common")

_APPEND: Final = _COMMON + read_lua("command_log/append")

_APPEND_TIME: Final = _COMMON + read_lua("command_log/append_time")

_READ: Final = _COMMON + read_lua("command_log/read")

_READ_EPOCH: Final = PRELUDE + read_lua("command_log/read_epoch")

_READ_SNAPSHOT: Final = PRELUDE + read_lua("command_log/read_snapshot")

_WRITE_SNAPSHOT: Final = _COMMON + read_lua("command_log/write_snapshot")

_TIME_PREFIX: Final = encode(Command(AdvanceTime(0, TERM))).partition(b"time")[0] + b"time"
"""The start of every encoded time command."""


class _TimeProposal(NamedTuple):
    """A time command, and the latest entry that had been applied when its time was read."""

    data: bytes
    done: Done
    seen_index: int


@implementer(IRaftGroup)
class RedisCommandLog:
    """Keeps ``machine`` up to date with the log in Redis, and appends this process's commands."""

    number = 1
    term = TERM

    def __init__(
        self,
        client: RedisClient,
        names: str,
        machine: KeyValueMachine,
        roster: Roster,
        clock: IReactorTime,
        tag: str = TAG,
    ) -> None:
        self.tag = tag
        self.node = roster.node
        self.leader = 0
        self.leading = False
        self.applied = 0
        self.poller = Poller(self._synchronize, clock, is_aligned=False)  # Each read postpones the next poll.
        self._keyspace = Keyspace(client, names, tag)
        self._machine = machine
        self._roster = roster
        self._clock = clock
        self._proposals: list[tuple[bytes, Done]] = []
        self._reads: list[Done] = []
        self._time_proposal: _TimeProposal | None = None
        self._own_time_entry = (0, 0)
        """The ``seen_index`` and the index of the latest time command that this process has appended."""
        self._epoch = ""
        self._snapshot_index = 0
        self._bytes_since_snapshot = 0
        roster.observers.append(self.poller.wake)
        roster.on_resigned.append(lambda: self._set_leader(0))

    # --- IRaftGroup -------------------------------------------------------------------------------------------------

    def propose(self, data: bytes, done: Done) -> None:
        """Append a command, and pass its result to ``done`` once it has been applied here."""
        if not self._admit(done):
            return
        if not data.startswith(_TIME_PREFIX):
            self._proposals.append((data, done))
        elif self._time_proposal is None:
            self._time_proposal = _TimeProposal(data, done, self.applied)
        else:
            done(None, Unavailable("an earlier time command is still waiting"))

    def read_index(self, done: Done) -> None:
        """Call ``done`` once every command that is in the log now has been applied here."""
        if self._admit(done):
            self._reads.append(done)

    def status(self) -> dict[str, object]:
        """Describe this process's view of the log."""
        return {
            "node": self.node,
            "role": "leader" if self.leading else "follower",
            "leader": self.leader,
            "leading": self.leading,
            "term": TERM,
            "applied": self.applied,
        }

    def transfer(self, node: int, done: Done) -> None:
        """Fail with ``Unsupported``."""
        done(None, Unsupported("nodes that share a Redis join, leave and choose their leader automatically"))

    def take_snapshot(self, done: Done) -> None:
        """Fail with ``Unsupported``."""
        done(None, Unsupported("nodes that share a Redis take snapshots automatically"))

    async def read_epoch(self) -> str:
        """Return a value that changes if Redis loses the whole log. Raises ``RelayError``."""
        if not self._epoch:
            self._epoch = (await self._keyspace.run(_READ_EPOCH)).decode()
        return self._epoch

    def skip_revisions(self, done: Done) -> None:
        """Make the store's revision jump ahead to the time in microseconds, as a change of primary does."""
        self.propose(b"", done)

    def _admit(self, done: Done) -> bool:
        if len(self._proposals) + len(self._reads) >= REQUESTS_MAX:
            done(None, Full("too many key-value requests are waiting for Redis; try again later"))
            return False
        self.poller.wake()
        return True

    # --- following the log ------------------------------------------------------------------------------------------

    async def _synchronize(self) -> None:
        reads = self._reads
        self._reads = []
        appended = await self._append_time()
        appended |= await self._append_proposals()

        error = None
        try:
            await self._catch_up(appended)
        except RelayError as caught:
            error = caught
        for done in appended.values():
            done(None, Unavailable(str(error or "Redis may have lost the write in a failover"), outcome="unknown"))
        for done in reads:
            done(None, error)
        if error is not None:
            self._set_leader(0)
            raise error

        self._set_leader(await self._find_leader())
        if self.leading and self._bytes_since_snapshot > max(SNAPSHOT_LOG_BYTES, self._machine.state.keys.bytes):
            await self._write_snapshot()

    async def _find_leader(self) -> int:
        """Return the process that should lead, or 0. Raises ``RelayError``."""
        return self._roster.assignee(self.tag)

    async def _append_time(self) -> dict[int, Done]:
        """Like ``_append_proposals``, for the waiting time command."""
        if self._time_proposal is None:
            return {}
        data, done, seen_index = self._time_proposal
        self._time_proposal = None

        try:
            index = await self._keyspace.run(_APPEND_TIME, seen_index, data, _TIME_PREFIX, durable=True)
            if index is None:
                raise self._keyspace.report_full()
        except RelayError as error:
            self._set_leader(0)
            done(None, error)
            return {}
        if not index:
            done(None, Unavailable("another leader may have advanced the time"))
            return {}
        self._own_time_entry = seen_index, index
        return {index: done}

    async def _append_proposals(self) -> dict[int, Done]:
        """Append the waiting commands, and return their callbacks by index. On an error, fail them instead."""
        if not self._proposals:
            return {}
        commands, callbacks = zip(*self._proposals, strict=True)
        self._proposals = []

        try:
            indexes = await self._keyspace.run(_APPEND, self.applied, *commands, durable=True)
            if indexes is None:
                raise self._keyspace.report_full()
        except RelayError as error:
            self._set_leader(0)
            for done in callbacks:
                done(None, error)
            return {}
        return dict(zip(indexes, callbacks, strict=True))

    async def _catch_up(self, callbacks: dict[int, Done]) -> None:
        """Apply the log up to its present end. Call and remove the callbacks of the entries that are applied."""
        head, entries = await self._read_after(self.applied)
        while entries is not None:
            for entry in entries:
                result = _apply(self._machine, entry)
                if not entry.data:
                    self._epoch = ""  # The new primary may have lost it.
                # This leader's own time is outdated too if other entries have overtaken it. They may be grants, whose
                # leases must not be charged for the delay.
                if entry.data.startswith(_TIME_PREFIX) and (self.applied, entry.index) != self._own_time_entry:
                    self._restart_lease_clock()
                self.applied = entry.index
                if entry.index in callbacks:
                    callbacks.pop(entry.index)(result, None)
            if self.applied >= head or not entries:
                return
            _, entries = await self._read_after(self.applied)
        await self._rebuild(head)

    async def _read_after(self, index: int) -> tuple[int, list[Entry] | None]:
        """Return the log's last index, and the next entries or None if the log does not continue from ``index``."""
        head, snapshot_index, rows = await self._keyspace.run(_READ, index)
        if snapshot_index != self._snapshot_index:
            self._snapshot_index = snapshot_index
            self._bytes_since_snapshot = 0
        if not rows and head != index:
            return head, None

        entries = []
        for stream_id, (_, previous, _, data) in rows:
            if int(previous) != index:
                return head, None
            index = int(stream_id.removesuffix(b"-0"))
            entries.append(Entry(term=TERM, index=index, data=data))
            self._bytes_since_snapshot += len(data) + ENTRY_OVERHEAD_BYTES
        return head, entries

    async def _rebuild(self, head: int) -> None:
        """Replace the state. It is built in a separate machine, so that observers do not see old changes again."""
        machine = KeyValueMachine()
        index, snapshot = await self._keyspace.run(_READ_SNAPSHOT)
        if snapshot is not None:
            machine.restore([snapshot])
        while index < head:
            _, entries = await self._read_after(index)
            if not entries:
                raise Unavailable("part of the key-value log is missing; check that Redis does not evict keys")
            for entry in entries:
                _apply(machine, entry)
                index = entry.index

        self._set_leader(0)
        self._epoch = ""
        self.applied = index
        self._machine.state = machine.state
        _report_new_state(self._machine)

    async def _write_snapshot(self) -> None:
        chunks = []
        for chunk in self._machine.snapshot():
            chunks.append(chunk)
            await deferLater(self._clock, 0)
        await self._keyspace.run(_WRITE_SNAPSHOT, self.applied, b"".join(chunks))

    def _restart_lease_clock(self) -> None:
        self._machine.leader_changed(self.leader, TERM, self.leading)

    def _set_leader(self, leader: int) -> None:
        """Record the leader. There is none during an outage, which therefore does not count against leases."""
        if leader != self.leader:
            self.leader = leader
            self.leading = leader == self.node
            self._machine.leader_changed(leader, TERM, self.leading)


def _apply(machine: KeyValueMachine, entry: Entry) -> object:
    if entry.data:
        return machine.apply([entry])[0]

    keys = machine.state.keys
    is_new = not keys.revision  # The watches of an empty store have missed nothing.
    keys.skip_to_revision(entry.index, compact=not is_new)
    if not is_new:
        _report_new_state(machine)
    return None


def _report_new_state(machine: KeyValueMachine) -> None:
    if machine.on_change is not None:
        machine.on_change(None)
