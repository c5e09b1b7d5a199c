"""An in-process cluster that runs the production Raft groups on in-memory disks and links with a fake clock.

Frames, log writes and background jobs each take 1 ms. ``cut`` breaks a link in ``cluster.links[(a, b)]``. A node
stopped with ``kill`` restarts with only the data that its disk had synced.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from random import Random
from typing import Any

from twisted.internet.task import Clock
from zope.interface import implementer

from relay.cluster.multiraft.group import RaftGroup
from relay.cluster.multiraft.interfaces import RaftStores
from relay.cluster.multiraft.manager import MultiRaft
from relay.cluster.multiraft.options import GroupOptions
from relay.cluster.multiraft.startup import prepare_log
from relay.cluster.raft.types import Entry
from relay.errors import RelayError
from relay.interfaces import INodeTransport, IStateMachine
from relay.store.snapshots import SnapshotStore
from relay.store.wal.log import WriteAheadLog
from relay.store.wal.writer import GroupWrite, LogOptions
from relay.test.support.faults.simulated_files import SimulatedFiles

STEP_S = 0.001
LOG_OPTIONS = LogOptions(
    segment_bytes=1 << 20,
    record_bytes_max=64 << 10,
    batch_bytes_max=256 << 10,
    submission_bytes_max=256 << 10,
    queue_bytes_max=1 << 20,
    groups_max=64,
    conf_state_bytes_max=256,
)


@implementer(IStateMachine)
class ListMachine:
    """A state machine that appends commands to a list. Each result is the number of commands so far."""

    def __init__(self) -> None:
        self.commands: list[bytes] = []
        self.leaders: list[tuple[int, int, bool]] = []
        self.restored = 0

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        results = []
        for entry in entries:
            self.commands.append(entry.data)
            results.append(len(self.commands))
        return results

    def snapshot(self) -> Iterator[bytes]:
        return iter([b"".join(len(command).to_bytes(4, "big") + command for command in self.commands) or b"\0\0\0\0"])

    def restore(self, chunks: Iterable[bytes]) -> None:
        data = b"".join(chunks)
        self.commands = []
        self.restored += 1
        position = 0
        while position < len(data):
            length = int.from_bytes(data[position : position + 4], "big")
            if length:
                self.commands.append(data[position + 4 : position + 4 + length])
            position += 4 + length

    def leader_changed(self, leader: int, term: int, leading: bool) -> None:
        self.leaders.append((leader, term, leading))


@implementer(INodeTransport)
class MemoryTransport:
    """One node's end of the in-memory links."""

    def __init__(self, cluster: GroupCluster, node: int) -> None:
        self.cluster = cluster
        self.node = node
        self.sent: list[tuple[int, int, bytes]] = []

    def send(self, node: int, lane: int, frame: bytes) -> bool:
        return self.cluster.carry(self, node, lane, frame)

    def waiting_bytes(self, node: int, lane: int) -> int:
        return 0

    def drop(self, node: int) -> None:
        self.cluster.cut(self.node, node)


class Member:
    """One node: its disk and, while it is running, its Raft groups."""

    def __init__(self, cluster: GroupCluster, node: int, **options: Any) -> None:
        self.cluster = cluster
        self.node = node
        self.disk = SimulatedFiles(1 << 28)
        self.options = GroupOptions(**options)
        self.machines: dict[int, ListMachine] = {}
        self.groups: MultiRaft | None = None
        self.transport = MemoryTransport(cluster, node)
        self.fatal: list[BaseException] = []
        self.life = 0
        self.colocates_leaders = False

    def set_colocation(self, is_enabled: bool) -> None:
        """Change ``cluster.leaders``, for the running node and for its later starts."""
        self.colocates_leaders = is_enabled
        if self.groups is not None:
            self.groups.colocation.is_enabled = is_enabled

    def start(self, numbers: Iterable[int], founders: Sequence[int]) -> Member:
        self.life += 1
        life = self.life
        clock = self.cluster.clock
        log = WriteAheadLog(
            self.disk,
            "wal",
            self.cluster.log_options,
            on_fatal=self.fatal.append,
            random_bytes=self.cluster.rng.randbytes,
        )
        log.open()
        snapshots = SnapshotStore(self.disk, "snapshots", on_fatal=self.fatal.append)
        snapshots.open()

        def background(work: Callable[[], Any], done: Callable[[Any, BaseException | None], object]) -> None:
            def run() -> None:
                if self.life != life:
                    return
                try:
                    result = work()
                except Exception as error:  # noqa: BLE001 - passed to the callback
                    done(None, error)
                else:
                    done(result, None)

            clock.callLater(STEP_S, run)

        def write_soon() -> None:
            clock.callLater(STEP_S, lambda: self.life == life and log.run_once())

        log.on_work = write_soon
        stores = self.stores = RaftStores(log, snapshots, GroupWrite, background)
        for number in numbers:
            for write in prepare_log(stores, number, founders):
                log.submit([write])
        while log.run_once():
            pass

        groups = self.groups = MultiRaft(
            self.node,
            stores=stores,
            transport=self.transport,
            clock=self.cluster.clock_of(self),
            at_turn_end=lambda function: clock.callLater(0, lambda: self.life == life and function()),
            random_below=self.cluster.rng.randrange,
            options=self.options,
            on_fatal=self.fatal.append,
            runnable_s=lambda: clock.seconds() if self.cluster.is_busy else 0.0,
        )
        groups.colocation.is_enabled = self.colocates_leaders
        self.log = log
        for number in numbers:
            self.machines[number] = (self.cluster.machine or ListMachine)()
            groups.add(number, self.machines[number])
        groups.start()
        return self

    def group(self, number: int = 1) -> RaftGroup:
        assert self.groups is not None
        return self.groups.groups[number]


class _IncarnationClock:
    """The cluster's clock as one incarnation of a node sees it. A dead node's timers do nothing."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._life = member.life

    def seconds(self) -> float:
        return self._member.cluster.clock.seconds()

    def callLater(self, delay: float, function: Callable[..., object], *arguments: object) -> Any:
        def call_if_alive() -> None:
            if self._member.life == self._life:
                function(*arguments)

        return self._member.cluster.clock.callLater(delay, call_if_alive)


class GroupCluster:
    """Fully linked nodes that run the Raft groups ``numbers``, bootstrapped by ``founders`` (default: all nodes)."""

    def __init__(
        self,
        nodes: int = 3,
        numbers: Sequence[int] = (1,),
        *,
        founders: int = 0,
        seed: int = 1,
        machine: Callable[[], Any] | None = None,
        clock: Clock | None = None,
        log_options: LogOptions = LOG_OPTIONS,
        **options: Any,
    ) -> None:
        self.is_busy = False
        """Whether the nodes have no processor time to spare, which makes them pace their rounds."""
        self.machine = machine
        self.log_options = log_options
        self.clock = clock or Clock()
        self.rng = Random(seed)
        self.numbers = tuple(numbers)
        self.founders = tuple(range(1, (founders or nodes) + 1))
        self.members = {node: Member(self, node, **options) for node in range(1, nodes + 1)}
        self.cuts: set[frozenset[int]] = set()
        self.mute: set[tuple[int, int]] = set()
        """The (from, to) pairs of nodes whose frames are silently dropped."""
        self.frames: list[tuple[int, int, int, bytes]] = []
        self.delay_s: Callable[[int, bytes], float] = lambda lane, frame: STEP_S
        self.refused: list[RelayError] = []
        for member in self.members.values():
            member.start(self.numbers, self.founders if member.node in self.founders else ())
        for node in self.members:
            self.link(node)

    def __getitem__(self, node: int) -> Member:
        return self.members[node]

    def clock_of(self, member: Member) -> Any:
        return _IncarnationClock(member)

    # --- network --------------------------------------------------------------------------------------------------

    def alive(self, node: int) -> bool:
        return self.members[node].groups is not None

    def joined(self, a: int, b: int) -> bool:
        return self.alive(a) and self.alive(b) and frozenset((a, b)) not in self.cuts

    def carry(self, source: MemoryTransport, node: int, lane: int, frame: bytes) -> bool:
        if node not in self.members or not self.joined(source.node, node):
            return False

        self.frames.append((source.node, node, lane, frame))
        target = self.members[node]
        incarnations = (self.members[source.node].life, target.life)

        def arrive() -> None:
            if target.groups is None or not self.joined(source.node, node) or (source.node, node) in self.mute:
                return
            if incarnations == (self.members[source.node].life, target.life):
                target.groups.received(source.node, frame)

        self.clock.callLater(self.delay_s(lane, frame), arrive)
        return True

    def link(self, node: int) -> None:
        """Link ``node`` to every running node."""
        for other, member in self.members.items():
            if other != node and self.joined(node, other):
                assert member.groups is not None
                member.groups.linked(node)
                own_groups = self.members[node].groups
                assert own_groups is not None
                own_groups.linked(other)

    def cut(self, a: int, b: int) -> None:
        """Break the link between two nodes until it is mended, and notify both."""
        self.cuts.add(frozenset((a, b)))
        for node, other in ((a, b), (b, a)):
            groups = self.members[node].groups
            if groups is not None:
                groups.unlinked(other)

    def restore_link(self, a: int, b: int) -> None:
        self.cuts.discard(frozenset((a, b)))
        self.link(a)

    def kill(self, node: int) -> None:
        """Crash a node, which breaks its links and makes it unreachable."""
        member = self.members[node]
        member.life += 1
        member.groups = None
        member.disk.crash(self.rng)
        for other, peer in self.members.items():
            if other != node and peer.groups is not None and frozenset((node, other)) not in self.cuts:
                peer.groups.unlinked(node)
                peer.groups.unreachable(node)

    def restart(self, node: int) -> Member:
        member = self.members[node].start(self.numbers, self.founders if node in self.founders else ())
        self.link(node)
        return member

    # --- time -----------------------------------------------------------------------------------------------------

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP_S)):
            self.clock.advance(STEP_S)

    def until(self, wanted: Callable[[], object], seconds: float = 20.0) -> Any:
        """Advance the clock until ``wanted()`` is true, and return its value."""
        for _ in range(round(seconds / STEP_S)):
            result = wanted()
            if result:
                return result
            self.clock.advance(STEP_S)
        raise AssertionError(f"not within {seconds} s of the cluster's time")

    # --- groups ---------------------------------------------------------------------------------------------------

    def leader(self, number: int = 1) -> Member | None:
        """Return the running leader with the highest term, or None."""
        leading = [member for member in self.running() if member.group(number).leading]
        return max(leading, key=lambda member: member.group(number).term) if leading else None

    def running(self) -> list[Member]:
        return [member for member in self.members.values() if member.groups is not None]

    def elect(self, number: int = 1) -> Member:
        leader = self.until(lambda: self.leader(number))
        assert isinstance(leader, Member)
        return leader

    def propose(self, member: Member, data: bytes, number: int = 1) -> list[Any]:
        outcome: list[Any] = []
        member.group(number).propose(data, lambda result, error: outcome.extend((result, error)))
        return outcome

    def call(self, method: Callable[..., object], *arguments: object) -> Any:
        """Call a method that takes a ``done`` callback, wait for it, and return its result or raise its error."""
        outcome: list[Any] = []
        method(*arguments, lambda result, error: outcome.extend((result, error)))
        self.until(lambda: outcome)
        result, error = outcome[:2]
        if error is not None:
            raise error
        return result

    def commands(self, node: int, number: int = 1) -> list[bytes]:
        return self.members[node].machines[number].commands


def others(cluster: GroupCluster, member: Member) -> list[Member]:
    """Return the running members other than ``member``."""
    return [other for other in cluster.running() if other is not member]
