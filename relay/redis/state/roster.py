"""Lists the live processes that share a Redis store, and divides work among them by rendezvous hashing.

Each process renews its entry with a heartbeat. Entries expire by a clock that only heartbeats advance, each by a
limited amount. An outage of Redis, or a new primary whose clock is ahead, therefore expires no entry.

A process is assigned work for one *generation*, which ends when a heartbeat fails or is late, when the entry is gone,
or when the process resigns. Redis stores the number, and gives no work to a heartbeat of an earlier generation.

Processes can briefly disagree about the roster, so it only decides who should do some work. The stores themselves
reject writes from a process that has been replaced.

The roster also holds the format of the store. A process whose format is lower never joins. One whose format is higher
raises it with its first heartbeat, but writes nothing while the roster has entries. Nobody advances the clock for the
entries of killed processes, so it watches until they would have expired. A heartbeat in that time restarts the wait.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from hashlib import blake2b
from typing import Any, Final, NamedTuple, NoReturn

from twisted.internet.interfaces import IReactorTime

from relay.errors import RelayError, Unavailable, Unsupported
from relay.interfaces.link_version import REMEDY
from relay.redis.client import RedisClient
from relay.redis.lua_files import read_lua
from relay.redis.state.keyspace import PRELUDE, Keyspace
from relay.redis.state.poller import INTERVAL_S, Poller
from relay.util.node_ids import NodeId

TAG: Final = "roster"
FORMAT: Final = 2
"""The version of the layout of all the store's keys."""
HEARTBEATS_PER_LEASE: Final = 5

_HEARTBEAT: Final = PRELUDE + read_lua("roster/heartbeat")


class _Silence(NamedTuple):
    """The Redis time of the latest heartbeat in an earlier format, and when its roster counts as abandoned."""

    heartbeat_ms: int
    abandoned_at_s: float


class Roster:
    """This process's entry in the roster, and its copy of the other entries.

    Attributes:
        holder: The ID of this run of this process, under which it holds sessions and outboxes.
        node: This process's number on the links between nodes.
        accepts_work: Whether work should be assigned to this process. A change takes effect at the next heartbeat.
        generation: The number of the current generation.
        confirmed_generation: The latest generation in which a heartbeat has succeeded.
        on_resigned: Functions to call after a generation has ended.
        holders: The IDs of all live processes.
        nodes: The numbers of the processes that accept work.
        was_erased: Whether Redis has lost all its data while this process was running.
        settles_at_s: The time by which all processes know of the latest change, or have lost their own entries.
        observers: Functions to call after the roster has changed.
    """

    def __init__(self, client: RedisClient, names: str, holder: str, node: NodeId, clock: IReactorTime) -> None:
        self.holder = holder
        self.node = node
        self.accepts_work = False
        self.generation = 1
        self.confirmed_generation = 0
        self.on_resigned: list[Callable[[], object]] = []
        self.holders: set[str] = set()
        self.was_erased = False
        self.settles_at_s = 0.0
        self.observers: list[Callable[[], object]] = []
        self._client = client
        self._keyspace = Keyspace(client, names, TAG)
        self._lease_ms = int(client.timeout_s * 1000)
        self._clock = clock
        self._renewed_until = 0.0
        self._created_ms = 0
        self._silence: _Silence | None = None
        self.nodes: set[NodeId] = set()
        self._assignees: dict[str, NodeId] = {}
        self.poller = Poller(self.refresh, clock, min(INTERVAL_S, client.timeout_s / HEARTBEATS_PER_LEASE))

    @property
    def is_current(self) -> bool:
        """Whether this process's entry is of the current generation, and cannot have expired."""
        return self._clock.seconds() < self._renewed_until

    @property
    def is_settled(self) -> bool:
        """Whether this process's entry is current, and the other processes must know of the latest change."""
        return self.is_current and self._clock.seconds() >= self.settles_at_s

    def created_s(self) -> float | None:
        """Return the Unix time at which the store was created, or None before the first heartbeat."""
        return self._created_ms / 1000 or None

    def assignee(self, tag: str) -> NodeId:
        """Return the process that should look after the keys with this hash tag, or 0 if there is none."""
        if tag not in self._assignees:
            self._assignees[tag] = choose_assignee(tag, self.nodes)
        return self._assignees[tag]

    def is_assigned_here(self, tag: str) -> bool:
        """Return whether this process should look after the keys with this hash tag."""
        return self.assignee(tag) == self.node

    def close_store(self) -> None:
        """Refuse all other use of the client until a heartbeat has found the store in this release's format."""
        self._client.only_key = self._keyspace.state_key

    def resign(self) -> None:
        """Give up all work at once, and begin a new generation."""
        self.generation += 1
        self.accepts_work = False
        self._renewed_until = 0.0
        self._update(self.holders, self.nodes - {self.node})
        self.poller.wake()
        for callback in self.on_resigned:
            callback()

    async def refresh(self) -> None:
        """Send a heartbeat and read the roster. Raises ``RelayError``."""
        if self.confirmed_generation == self.generation and not self.is_current:
            self.resign()  # The process was paused.

        generation = self.generation
        sent_at = self._clock.seconds()
        stored_format, *reply = await self._send_heartbeat()
        if stored_format != FORMAT:
            self.close_store()
        if stored_format > FORMAT:
            raise Unsupported(f"the data in Redis has format {stored_format}, but this node reads {FORMAT}; upgrade it")
        if stored_format < FORMAT:
            self._wait_for_silence(*reply)
        self._silence = None
        self._client.only_key = ""

        created_ms, entries, stored_generation, is_full = reply
        if is_full:
            # This keeps the node's problem up between rare writes, so that it lasts long enough for an alert.
            self._keyspace.report_full()
        if self._created_ms not in (0, created_ms):
            self.was_erased = True
        self._created_ms = created_ms
        if stored_generation > self.generation:
            self.resign()
        if generation == self.generation:
            self.confirmed_generation = generation
            # Count from the request: the reply may have been delayed until after the entry has expired.
            self._renewed_until = sent_at + self._lease_ms / 1000

        holders = {holder.decode() for holder in entries[::2]}
        candidates = {int(number) for number in entries[1::2]} - {0}
        if generation != self.generation:
            candidates.discard(self.node)  # The process has resigned since it sent this heartbeat.
        self._update(holders, candidates)

    async def _send_heartbeat(self) -> Any:
        node = self.node if self.accepts_work else 0
        step_ms_max = self._lease_ms // HEARTBEATS_PER_LEASE
        expects_entry = self.confirmed_generation == self.generation
        arguments = FORMAT, self.holder, node, self._lease_ms, step_ms_max, self.generation, int(expects_entry)
        silence = self._silence
        abandoned_ms = silence.heartbeat_ms if silence and self._clock.seconds() >= silence.abandoned_at_s else -1
        try:
            return await self._keyspace.run(_HEARTBEAT, *arguments, abandoned_ms)
        except RelayError:
            self._silence = None  # Live processes are silent too while Redis is down.
            if self.confirmed_generation == self.generation:
                self.resign()
            raise

    def _wait_for_silence(self, heartbeat_ms: int, remaining_lease_ms: int) -> NoReturn:
        """Note the latest heartbeat in an earlier format, and raise ``Unavailable`` so that the caller tries again."""
        if self._silence is None or self._silence.heartbeat_ms != heartbeat_ms:
            self._silence = _Silence(heartbeat_ms, self._clock.seconds() + remaining_lease_ms / 1000)
        raise Unavailable(
            "nodes of an older release are using it, or were killed a moment ago. If they were killed, this node "
            f"continues by itself in a few seconds; otherwise, {REMEDY}"
        )

    def _update(self, holders: set[str], candidates: set[NodeId]) -> None:
        if holders != self.holders or candidates != self.nodes:
            self.holders = holders
            self.nodes = candidates
            self._assignees.clear()
            self.settles_at_s = self._clock.seconds() + self._lease_ms / 1000
            for observer in self.observers:
                observer()

    async def leave(self) -> None:
        """Remove this process's entry, so that others take over at once. Raises ``RelayError``."""
        self.poller.stop()
        self._lease_ms = 0
        await self.refresh()


async def read_format(client: RedisClient, names: str) -> int:
    """Return the format of the store, or 0 if Redis has none. Raises ``RelayError``."""
    stored_format: int = await Keyspace(client, names, TAG).run(PRELUDE + "return get_number('format')")
    return stored_format


def choose_assignee(tag: str, nodes: Iterable[NodeId]) -> NodeId:
    """Return the one of ``nodes`` that should look after the keys with this hash tag, or 0 if there is none."""
    return max(nodes, key=lambda node: _weight(tag, node), default=0)


def _weight(tag: str, node: NodeId) -> bytes:
    return blake2b(f"{tag} {node}".encode(), digest_size=8).digest()
