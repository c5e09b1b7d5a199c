"""One simulated node: the production code running on a simulated disk, network and clock.

It is assembled the same way as in ``relay.node.cluster.builder``. An incarnation lasts from ``start`` to ``end``, and
events scheduled for an earlier incarnation are dropped.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any

from zope.interface import implementer

from relay.cluster.identity import NodeIdentity
from relay.cluster.multiraft.group import RaftGroup
from relay.cluster.multiraft.interfaces import RaftStores
from relay.cluster.multiraft.manager import MultiRaft
from relay.cluster.multiraft.startup import mark_log, prepare_log
from relay.errors import ConfigError
from relay.interfaces import IStateMachine
from relay.keys.kv.commands import Limits
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv_client import KeyValueClient
from relay.keys.lease_clock import LeaseClock
from relay.store.snapshots import SnapshotStore
from relay.store.wal.format import LogDamaged
from relay.store.wal.log import LogStopped, WriteAheadLog
from relay.store.wal.queue import LogFull
from relay.store.wal.writer import GroupWrite, LogOptions
from relay.test.sim.disk import Background, LogThread, ProcessEnded, SimDisk
from relay.test.sim.network import SimTransport
from relay.test.sim.promises import CheckedGroup
from relay.test.sim.schedule import NodeClock
from relay.test.support.faults.simulated_files import SimulatedCrash

if TYPE_CHECKING:
    from relay.test.sim.world import World

LOG_OPTIONS = LogOptions(
    segment_bytes=64 << 10,
    segments_max=64,
    record_bytes_max=16 << 10,
    batch_bytes_max=32 << 10,
    submission_bytes_max=48 << 10,
    queue_bytes_max=128 << 10,
    groups_max=8,
    conf_state_bytes_max=256,
    cache_bytes_max=32 << 10,
    cache_group_bytes_max=4 << 10,
    copy_bytes_max=4 << 10,
)
"""Small limits, so that within 30 seconds segments fill up and are deleted, and entries are read back from disk."""
LIMITS = Limits(sessions_max=24, session_results_max=256, history_events_max=200)
WRITE_TIMEOUT_S = 4.0
RESTART_S = 0.3


@implementer(IStateMachine)
class CheckedMachine(KeyValueMachine):
    """The production state machine, with its results checked against those of the other nodes."""

    def __init__(self, node: Node, group: int) -> None:
        super().__init__()
        self._node = node
        self._group = group

    def apply(self, entries: Any) -> Any:
        """Apply the entries, and report them to the invariants."""
        results = super().apply(entries)
        self._node.world.invariants.applied(self._node, self._group, entries, results)
        return results

    def restore(self, chunks: Any) -> None:
        """Restore a snapshot, and report that to the invariants."""
        super().restore(chunks)
        self._node.world.invariants.restored(self._node, self._group)


class SimIdentity(NodeIdentity):
    """A node identity that survives every crash. Writing the identity file is not simulated."""

    def save(self) -> None:
        """Do nothing, because the identity is held in memory."""


class Node:
    """A simulated node that can crash and restart. ``groups`` is None while its process is not running."""

    def __init__(self, world: World, number: int, founders: tuple[int, ...]) -> None:
        self.world = world
        self.number = number
        self.founders = founders
        self.dice = Random(f"{world.recipe.seed} node {number}")
        self.disk = SimDisk()
        self.identity = self._new_identity()
        self.life = 0
        self.paused_until_s = 0.0
        self.rate = 1.0
        self.groups: MultiRaft | None = None
        self.log: WriteAheadLog | None = None
        self.keys: dict[int, KeyValueClient] = {}
        self.machines: dict[int, CheckedMachine] = {}
        self.lost = False  # Its disk cannot be trusted, so it never restarts.
        self.erased = False  # Its data directory was wiped.
        self.damaged = False  # A bit was flipped, so it may refuse to start.
        self._turn_ends: list[Callable[[], object]] = []
        self._entered = False

    def _new_identity(self) -> SimIdentity:
        return SimIdentity(Path("identity.json"), "sim", self.number, self.dice.randbytes(16))

    # --- events ---------------------------------------------------------------------------------------------------

    def enter(self, function: Callable[..., object], arguments: tuple[Any, ...]) -> None:
        """Run ``function`` as one reactor iteration of this node. All of the node's code runs through here."""
        if self._entered:  # A handshake in the middle of another event.
            function(*arguments)
            return
        self._entered = True
        try:
            function(*arguments)
            ends = self._turn_ends
            while ends:
                ends.pop(0)()
            if self.groups is not None:
                self.world.invariants.look(self)
        except SimulatedCrash:
            self.world.note("node {} loses power in a call of its disk", self.number)
            self.end(power=True)
        except ProcessEnded as ended:
            self.world.note("node {} ended itself: {}", self.number, ended)
            self.end(power=self.dice.random() < 0.5)
        except LogStopped as stopped:
            self.world.note("node {} stops: {}", self.number, stopped)
            self.end(power=False)
        finally:
            self._entered = False

    def later(self, delay_s: float, function: Callable[..., object], *arguments: Any) -> object:
        """Schedule a step of a simulated thread. It is dropped if this incarnation ends first."""
        return self.world.schedule.later(delay_s, self, function, *arguments)

    def _fatal(self, error: BaseException) -> None:
        self.world.invariants.fatal(self, error)
        raise ProcessEnded(repr(error))

    # --- crashes and restarts -------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start a new incarnation, unless the state of the disk prevents it."""
        if self.groups is not None or self.lost or (self.erased and not self._come_back()):
            return
        self.life += 1
        self._turn_ends.clear()
        self.paused_until_s = 0.0
        self.enter(self._start, ())

    def _start(self) -> None:
        world = self.world
        log = WriteAheadLog(self.disk, "wal", world.log_options, on_fatal=self._fatal, random_bytes=self.dice.randbytes)
        snapshots = SnapshotStore(self.disk, "snapshots", on_fatal=self._fatal)
        try:
            log.open()
            snapshots.open()
            stores = RaftStores(log, snapshots, GroupWrite, Background(self.later))
            self._write(log, mark_log(stores, self.number, self.identity.incarnation_number, used=self.identity.used))
            self.identity.mark_used()
            for number in world.group_numbers:
                self._write(log, prepare_log(stores, number, self.founders))
            groups = self._groups(stores)
            world.invariants.started(self, log)
            self.log = log
            for number in world.group_numbers:
                self._add(groups, number)
        except (LogDamaged, ConfigError) as error:
            self._refuse(str(error))
            return
        except LogFull as error:
            world.note("node {} has no room to start: {}", self.number, error)
            self._again()
            return
        except OSError as error:
            world.note("node {}: its disk fails at the start: {}", self.number, error)
            self._again()
            return
        self.groups = groups
        LogThread(log, self.disk, self.later, self.dice, world.sync_s)
        groups.start()
        world.note("node {} starts its life {}", self.number, self.life)
        world.network.link_all()

    def _again(self) -> None:
        self.disk.kill()
        self.life += 1
        self.world.schedule.later(RESTART_S, None, self.start)

    def _refuse(self, why: str) -> None:
        self.world.note("node {} refuses to start: {}", self.number, why)
        self.disk.kill()
        self.life += 1
        self.lost = True
        if not self.damaged:
            self.world.invariants.violated(f"node {self.number} refuses to start: {why}")

    def _write(self, log: WriteAheadLog, writes: list[Any]) -> None:
        if writes:
            log.submit(writes)
            while log.run_once():
                pass

    def _groups(self, stores: RaftStores) -> MultiRaft:
        world = self.world
        self.clock = NodeClock(world.schedule, self, self.rate, self.dice.random() * 1000)
        return MultiRaft(
            self.number,
            stores=stores,
            transport=SimTransport(world.network, self),
            clock=self.clock,  # type: ignore[arg-type]  # of IReactorTime only what is used
            at_turn_end=self._turn_ends.append,
            random_below=self.dice.randrange,
            options=world.group_options,
            on_fatal=self._fatal,
        )

    def _add(self, groups: MultiRaft, number: int) -> None:
        machine = self.machines[number] = CheckedMachine(self, number)
        self.world.invariants.beginning(self, number)
        group = groups.add(number, machine, voters=self.founders if not self.world.operator.changed else ())
        clock: Any = self.clock
        checked: Any = CheckedGroup(group, self.world.invariants.promises[number])
        keys = self.keys[number] = KeyValueClient(machine, checked, clock, write_timeout_s=WRITE_TIMEOUT_S)
        LeaseClock(machine, keys, clock, LIMITS)

    def end(self, *, power: bool) -> None:
        """Kill the process and schedule a restart. With ``power``, the host's page cache is lost too."""
        if self.groups is None:
            self.life += 1
            self.disk.crash(self.dice) if power else self.disk.kill()
            self._restart()
            return
        self.world.invariants.ended(self)
        self.life += 1
        self.world.graveyard.append((self.groups, self.keys))
        self.groups = None
        self.keys = {}
        self.disk.crash_after = -1
        self.disk.fail_sync = False
        if power:
            self.disk.crash(self.dice)
        else:
            self.disk.kill()
        self.world.clients.ended(self.number)
        self.world.network.gone(self.number)
        self._restart()

    def _restart(self) -> None:
        delay_s = RESTART_S * (0.1 + 6 * self.dice.random() ** 3)
        self.world.schedule.later(delay_s, None, self.start)

    def erase(self) -> None:
        """Wipe the data directory. The node restarts with the same ID but a new identity."""
        self.end(power=True)
        self.disk = SimDisk()
        self.identity = self._new_identity()
        self.erased = True

    def _come_back(self) -> bool:
        """Return whether a node with a wiped directory may start.

        As in production, it must first meet all the other nodes, and any that knew its old identity reject it.
        """
        world = self.world
        others = [node for node in world.nodes.values() if node.groups is not None and node is not self]
        refusals = [node.identity.refusal(self.number, self.identity.incarnation) for node in others]
        if any(refusals):
            world.note("node {} is refused: its directory was emptied", self.number)
            self.lost = True
        elif len(others) < len(world.members) - 1:
            world.schedule.later(RESTART_S, None, self.start)
        else:
            world.note("node {} comes back with an emptied directory", self.number)
            self.erased = False
        return not self.erased

    def pause(self, seconds: float) -> None:
        """Suspend the process for ``seconds`` without notifying it, as SIGSTOP does."""
        self.paused_until_s = max(self.paused_until_s, self.world.schedule.now_s + seconds)
        self.world.network.paused(self.number, self.paused_until_s)

    # --- inspection -----------------------------------------------------------------------------------------------

    def refuses(self, other: Node) -> bool:
        """Return whether this node rejects a handshake from ``other``."""
        if self.identity.refusal(other.number, other.identity.incarnation):
            return True
        self.identity.record_peer(other.number, other.identity.incarnation)
        return False

    def group(self, number: int) -> RaftGroup:
        """Return one of this node's Raft groups. The node must be running."""
        assert self.groups is not None
        return self.groups.groups[number]

    def digest(self, number: int) -> str:
        """Return a hash of a group's state. Equal states have equal hashes."""
        return hashlib.sha256(b"".join(self.machines[number].snapshot())).hexdigest()
