"""Maps channel and queue names to Raft groups, and starts and maintains those groups on this node.

Each name hashes to one of 256 shards, called *slots*. The *slot map* assigns each slot to a Raft group. The first node
to start writes the map to the key ``relay.slots`` in the replicated key-value store::

    {"voters": [1, 2, 3], "groups": [2, 3, 4, 2, …]}          256 slots; see ``founding_group_count``

Once a node has the map, it prepares each group's log, opens its store and adds it to ``MultiRaft``. It then
serves requests, unless the cluster must first finish an import (see ``import_plan``).

A name's slot is the lowest byte of a CRC-32, computed over the realm, a NUL byte and the name. Names map to slots
rather than directly to groups, so that a slot can be moved to another group. The voters listed in the map are the
initial members of every group. After that, each group copies the membership changes of group 1, the group of the
key-value store (see ``membership``).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final
from zlib import crc32

import attrs
import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import LoopingCall, deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.cluster.clock import ClusterClock
from relay.cluster.multiraft.group import RaftGroup
from relay.cluster.multiraft.interfaces import RaftStores
from relay.cluster.multiraft.manager import MultiRaft
from relay.cluster.multiraft.startup import prepare_log
from relay.cluster.slots.disk_watch import DiskWatch, free_log_space
from relay.cluster.slots.idempotency_expiry import IdempotencyExpiry
from relay.cluster.slots.import_plan import PREFIX as PLAN_PREFIX
from relay.cluster.slots.import_plan import PlannedImport, put_plan, unfinished_imports
from relay.cluster.slots.interfaces import AppliedEntry, ReplicaStore
from relay.cluster.slots.membership import sync_membership
from relay.cluster.slots.proposer import OrderedProposer
from relay.cluster.slots.state_machine import OnPublication, SlotMachine
from relay.cluster.slots.supervision import REBUILDING, ReplicaSupervisor
from relay.errors import ConfigError, Full, RelayError, Unavailable
from relay.interfaces.records import LastValue, QueuePut
from relay.interfaces.slot_commands import DropIdleChannels, ImportRecords, Puts, _ResetEpochs
from relay.keys.kv.commands import Compare, Event, Pair, Put, Txn

if TYPE_CHECKING:
    from relay.keys.kv_client import KeyValueClient

log = Logger()

SLOT_MAP_KEY: Final = "relay.slots"
SLOT_COUNT: Final = 256
FIRST_SLOT_GROUP: Final = 2
"""The lowest number of a Raft group that stores slots. Group 1 is the key-value store."""
GROUPS_MIN: Final = 3
"""The minimum number of Raft groups among which the slots are divided by default.

It applies even to a cluster that starts with one voter, because more voters may join.
"""
IDLE_SCAN_POLLS: Final = 60
"""The number of maintenance checks (see ``POLL_S``) between scans for idle channels."""
LOG_SIZE_POLLS: Final = 10
"""The size of the log is checked once in this many maintenance checks."""
ABSENCE_LOG_FACTOR: Final = 1.5
"""While a member is absent, the log may exceed ``SlotOptions.log_bytes_max`` by this factor.

A node that restarts can then catch up from the log. A snapshot would make it close its subscribers' sessions.
"""
CATCH_UP_POLLS: Final = 30
"""The number of maintenance checks for which ``ABSENCE_LOG_FACTOR`` still applies after a member has returned."""
POLL_S: Final = 1.0
"""The interval between maintenance checks of the disk, membership and idempotency keys."""
RETRY_S: Final = 1.0
"""The delay before retrying to write the slot map."""
LEADERLESS_S: Final = 1.0
"""Requests are rejected once a group has had no leader for this many seconds. A normal election is faster."""
SLOW_ELECTION_S: Final = 5.0
"""Replaces ``LEADERLESS_S`` while a majority is responding. Busy or distant nodes need longer to elect a leader."""
NOT_STARTED: Final = "the cluster has not started yet: this node is waiting for the others"
IMPORTING: Final = "the cluster is still importing its data; try again later"

Importers = Callable[[Sequence[int]], Sequence[int]]
"""A function that takes a list of voters and returns those that have data to import.

It raises ``Unavailable`` if that is not known yet.
"""


class SlotMap(msgspec.Struct, frozen=True):
    """The founding voters of the slot groups, and the Raft group of each slot."""

    voters: tuple[int, ...]
    groups: tuple[int, ...]


def slot_number(realm: str, name: str) -> int:
    """Return the slot of a channel or queue."""
    return crc32(f"{realm}\0{name}".encode()) & (SLOT_COUNT - 1)


def founding_group_count(configured: int, voter_count: int) -> int:
    """Return the number of groups among which a new cluster divides its slots, given ``cluster.data_groups``."""
    return configured or max(voter_count, GROUPS_MIN)


class SlotGroup:
    """The local replica of one Raft group that stores slots.

    Attributes:
        store: The store that holds this node's copy of the group's data.
        proposer: Proposes this node's commands to the group.
        key_expiry: Expires the group's idempotency keys.
        supervisor: Checks the replica for damage, and proposes the timestamps by which all replicas expire data.
        caught_up: Whether ``catch_up`` has succeeded. It is reset when this node loses contact with a majority of the
            group.
        is_current: Whether the group has a leader, and ``catch_up`` has succeeded since this node learned of it.
    """

    def __init__(
        self,
        group: RaftGroup,
        store: ReplicaStore,
        machine: SlotMachine,
        proposer: OrderedProposer,
        key_expiry: IdempotencyExpiry,
        supervisor: ReplicaSupervisor,
    ) -> None:
        self.supervisor = supervisor
        self.number = group.number
        self.key_expiry = key_expiry
        self.group = group
        self.store = store
        self.proposer = proposer
        self.caught_up = False
        self.is_current = False
        self.on_imported: list[Callable[[], object]] = []
        """Called when an import or new epochs have changed a group that was already serving clients."""
        self._machine = machine
        self._catching_up: dict[object, Callable[[RelayError | None], object]] = {}
        machine.on_restored.append(proposer.snapshot_restored)
        machine.on_executed = supervisor.operation_executed

    def watch_last_values(
        self, values: Callable[[Sequence[LastValue]], object], restored: Callable[[], object]
    ) -> None:
        """Register callbacks for changes to this replica.

        ``values`` is called with replicated last values (retained messages) in log order. ``restored`` is called after
        a snapshot has been restored or data has been imported.
        """
        self._machine.on_values = values
        self._machine.on_restored.append(restored)
        self.on_imported.append(restored)

    def check_writable(self, realm: str, size: int, owner_bytes: int | None = None) -> None:
        """Raise ``Unavailable`` or ``Full`` if ``size`` more bytes cannot be stored; see ``ReplicaStore.refusal``."""
        if self._has_lost_majority():
            raise Unavailable("the cluster has no majority: this node is cut off, or too many others are down")
        reason = self.supervisor.write_refusal()
        if reason:
            raise Unavailable(reason)
        refusal = self.proposer.refusal or self.store.refusal(realm, size, owner_bytes)
        if refusal:
            raise Full(refusal)

    def _has_lost_majority(self) -> bool:
        """Return whether requests should fail, instead of waiting for the election of a leader."""
        leaderless_s = self._machine.leaderless_s
        if leaderless_s <= LEADERLESS_S:
            return False
        return leaderless_s > SLOW_ELECTION_S or not self.group.has_heard_from_majority(within_s=LEADERLESS_S)

    def stall_reason(self) -> str:
        """Return the reason why this replica cannot receive new writes at the moment, or "" if it can."""
        if self.store.needs_copy:
            return REBUILDING
        if self._has_lost_majority():
            return "no leader is known"
        return self.proposer.refusal

    def catch_up(self, done: Callable[[RelayError | None], object], *, flush: bool = True) -> None:
        """Call ``done`` once the local store has every write that any node acknowledged before this call.

        Without ``flush``, those writes have been delivered to local subscribers, but may not be in the file yet.
        """
        reason = self.stall_reason()
        if reason:
            done(Unavailable(reason))
            return

        key = object()  # using ``end`` as the key would create a reference cycle

        def end(error: RelayError | None) -> None:
            if self._catching_up.pop(key, None) is not None:
                if error is None:
                    self.caught_up = True
                    self.is_current = bool(self.group.leader)
                done(error)

        def index_confirmed(_: None, error: RelayError | None) -> None:
            if error is not None:
                end(error)
            elif flush:
                self.store.flush_applied(lambda: end(None))
            else:
                self.store.when_reported(lambda: end(None))

        self._catching_up[key] = done
        self.group.read_index(index_confirmed)

    def set_refusal(self, reason: str) -> None:
        """Fail pending and new requests with the message ``reason``, because the disk is full.

        Pass an empty string to accept requests again.
        """
        self.proposer.set_refusal(reason)
        if reason:
            waiting, self._catching_up = self._catching_up, {}
            for done in waiting.values():
                done(Unavailable(reason))


@attrs.frozen
class SlotOptions:
    """Limits for the slot groups.

    Attributes:
        timeout_s: The time after which a command is no longer retried.
        bytes_max: The maximum size of a command, in bytes.
        keys_s, keys_max: The lifetime of idempotency keys, and their maximum number per group.
    """

    timeout_s: float
    bytes_max: int
    keys_s: float
    keys_max: int
    log_bytes_max: int = 1 << 27
    """The log size above which idle groups are compacted."""
    idle_s: float = 0.0
    """The idle time after which an empty channel is deleted, or 0 for never."""
    group_count: int = 0
    """The number of groups if this node founds the cluster, or 0 for the default."""


class SlotManager:
    """Starts the Raft groups that store the slots, and finds the group that owns a channel or queue.

    Args:
        open_store: Opens a group's replica store.
        call_in_loop: Schedules a call in the reactor thread. It is passed to each replica store's ``start``.
        on_publication: Delivers each stored publication to local subscribers.
        new_incarnation: Returns a random ID with which an ``OrderedProposer`` identifies its sequence of commands.
        refuse: Shuts the node down if the groups cannot start.
        on_serving: Called once the groups serve requests.
        time: The cluster's time.
    """

    def __init__(
        self,
        clock: IReactorTime,
        open_store: Callable[[int], ReplicaStore],
        call_in_loop: Callable[..., object],
        on_publication: OnPublication,
        new_incarnation: Callable[[], int],
        options: SlotOptions,
        refuse: Callable[[str], object],
        on_serving: Callable[[], object],
        time: ClusterClock,
    ) -> None:
        self._clock = clock
        self._open_store = open_store
        self._call_in_loop = call_in_loop
        self._on_publication = on_publication
        self._new_incarnation = new_incarnation
        self._options = options
        self._abort_startup = refuse
        self._on_serving = on_serving

        self.on_skipped: list[Callable[[Callable[[str, str], bool]], object]] = []
        """Callbacks to run when restoring a snapshot has skipped publications.

        Each receives a predicate that takes ``(realm, name)`` and returns whether that channel is affected.
        """
        self.time = time
        self._maintenance_count = 0
        self._keep_log_until_count = 0
        self._disk = DiskWatch()
        self._log_bytes: Callable[[], int] = lambda: 0
        self.on_leader: list[Callable[[int], object]] = []
        """Called with a group's number when its leader changes, while entries are being applied."""
        self.on_foreign_entry: list[Callable[[SlotGroup, AppliedEntry], object]] = []
        """Called with each applied entry that another node or an import proposed."""
        self.on_puts: list[Callable[[Sequence[QueuePut]], object]] = []
        """Called with the requests of each applied entry that enqueues messages."""

        self._by_slot: list[SlotGroup] = []
        self.group_numbers: tuple[int, ...] = ()
        """The group number of each slot, once the groups serve requests."""
        self._slot_map = SlotMap((), ())
        self._stored_groups: Collection[int] = ()
        self._is_catching_up = False
        self.by_number: dict[int, SlotGroup] = {}
        """The running groups, by number."""

        self._startup_done = False
        self._stopped = False
        self._groups: MultiRaft | None = None
        self._stores: RaftStores | None = None
        self._keys: KeyValueClient | None = None
        self._unsubscribers: list[Callable[[], None]] = []
        self._bootstrapping: Deferred[None] | None = None
        self._maintenance: LoopingCall | None = None

    @property
    def is_serving(self) -> bool:
        """Whether the groups accept requests."""
        return bool(self._by_slot)

    @property
    def is_importing(self) -> bool:
        """Whether the groups are running, but accept no requests until the planned imports have finished."""
        return bool(self.by_number) and not self._by_slot

    def group_for(self, realm: str, name: str) -> SlotGroup:
        """Return the group that owns a channel or queue. Raises ``Unavailable`` unless the groups are serving."""
        if self._by_slot:
            return self._by_slot[slot_number(realm, name)]
        if self._stopped:
            raise Unavailable("the node is stopping")
        raise Unavailable(IMPORTING if self.by_number else NOT_STARTED)

    def running_group_for(self, realm: str, name: str) -> SlotGroup:
        """Return the group that owns a name, even during an import. Raises ``Unavailable`` if it is not running."""
        if not self.is_importing:
            return self.group_for(realm, name)
        return self.by_number[self._slot_map.groups[slot_number(realm, name)]]

    def __iter__(self) -> Iterator[SlotGroup]:
        return iter(self.by_number.values())

    # --- lifecycle ------------------------------------------------------------------------------------------------

    def start(
        self,
        groups: MultiRaft,
        stores: RaftStores,
        keys: KeyValueClient,
        log_bytes: Callable[[], int],
        importers: Importers = lambda voters: (),
        stored_groups: Collection[int] = (),
    ) -> None:
        """Start the groups as soon as the slot map is known.

        Args:
            log_bytes: Returns the size of the shared log.
            stored_groups: The slot groups that this node's log already has. The slot map must agree with them.
        """
        self._stored_groups = stored_groups
        self._log_bytes = log_bytes
        self._groups = groups
        self._stores = stores
        self._keys = keys

        # Each prefix needs a listener of its own.
        self._unsubscribers = [
            keys.listen(prefix, partial(self._keys_changed)) for prefix in (SLOT_MAP_KEY, PLAN_PREFIX)
        ]
        self._check_startup()
        if not self._startup_done:
            self._bootstrapping = Deferred.fromCoroutine(self._bootstrap(keys, importers))
            self._bootstrapping.addErrback(self._bootstrap_failed)

    def stop(self) -> None:
        """Stop proposing commands. Call this before the Raft groups stop."""
        self._stopped = True
        for unsubscribe in self._unsubscribers:
            unsubscribe()
        if self._bootstrapping is not None:
            self._bootstrapping.cancel()
        if self._maintenance is not None and self._maintenance.running:
            self._maintenance.stop()
        for slot in self:
            slot.proposer.stop()
        self._by_slot = []
        self.by_number = {}
        self._startup_done = True

    async def _bootstrap(self, keys: KeyValueClient, importers: Importers) -> None:
        """Write the slot map and the import plan, unless another node already has."""
        while not self._startup_done:
            voters = keys.group.status().voters
            try:
                if voters:
                    group_count = founding_group_count(self._options.group_count, len(voters))
                    slot_map = SlotMap(
                        voters, tuple(FIRST_SLOT_GROUP + slot % group_count for slot in range(SLOT_COUNT))
                    )
                    plan = [put_plan(node, PlannedImport(self._new_incarnation())) for node in importers(voters)]
                    puts = (Put(SLOT_MAP_KEY, msgspec.json.encode(slot_map)), *plan)
                    is_absent = Compare(SLOT_MAP_KEY, "create", "=", 0)
                    await keys.execute(Txn(puts, compare=(is_absent,)))
            except RelayError as error:
                log.info("the cluster's histories are not available yet: {error}", error=str(error))
            await deferLater(self._clock, RETRY_S)

    def _bootstrap_failed(self, failure: Failure) -> None:
        if not self._startup_done and not self._stopped:
            log.failure("starting the cluster's histories has failed", failure=failure)

    def _keys_changed(self, events: list[Event] | None) -> None:
        # Deferred, because entries are being applied right now.
        self._clock.callLater(0, self._check_startup)

    def _check_startup(self) -> None:
        """Start the groups if the slot map is known, and serve requests if the planned imports have finished."""
        assert self._keys is not None
        pair = None if self._startup_done else self._keys.state.keys.get(SLOT_MAP_KEY)
        if pair is not None:
            self._startup_done = True
            try:
                self._prepare_logs(_decode_slot_map(pair, self._stored_groups))
            except RelayError as error:
                self._abort_startup(str(error))
        elif self.is_importing and not self._is_catching_up and not unfinished_imports(self._keys):
            self._is_catching_up = True
            self._serve_after(list(self))

    def _serve_after(self, lagging: list[SlotGroup]) -> None:
        """Start serving requests once the groups in ``lagging`` have caught up.

        Each of them then contains all of its imported data.
        """

        def caught_up(error: RelayError | None) -> None:
            if error is not None or self._stopped:
                self._is_catching_up = False  # the next maintenance check tries again
            else:
                self._serve_after(lagging[1:])

        if lagging:
            lagging[0].catch_up(caught_up)
        else:
            self._start_serving()

    def _prepare_logs(self, slot_map: SlotMap) -> None:
        """Prepare the logs, then add the groups."""
        assert self._groups is not None and self._stores is not None
        stores = self._stores
        node = self._groups.node
        numbers = sorted(set(slot_map.groups))
        founders = slot_map.voters if node in slot_map.voters else ()
        writes = [write for number in numbers for write in prepare_log(stores, number, founders)]
        if writes:
            stores.log.submit(writes, lambda: self._start_groups(slot_map, numbers))
        else:
            self._start_groups(slot_map, numbers)

    def _start_groups(self, slot_map: SlotMap, numbers: list[int]) -> None:
        assert self._groups is not None
        if self._groups.batcher.stopped:
            return

        try:
            slots = {number: self._start_group(self._groups, number) for number in numbers}
        except RelayError as error:
            self._abort_startup(str(error))
            return
        self._slot_map = slot_map
        self.by_number = slots
        if self._options.group_count not in (0, len(slots)):
            log.warn(
                "cluster.data_groups is {configured}, but this cluster was founded with {actual} and keeps that number;"
                " correct the setting, or restore a backup into a new cluster to change the number",
                configured=self._options.group_count,
                actual=len(slots),
            )

        maintenance = self._maintenance = LoopingCall(self._maintain, self._groups)
        maintenance.clock = self._clock
        maintenance.start(POLL_S, now=False).addErrback(
            lambda failure: log.failure("checking the slots has failed", failure)
        )

        assert self._keys is not None
        if not unfinished_imports(self._keys):
            self._start_serving()

    def set_idempotency_window(self, window_s: float) -> None:
        """Change how long the present and future groups keep idempotency keys."""
        self._options = attrs.evolve(self._options, keys_s=window_s)
        for slot in self.by_number.values():
            slot.key_expiry.set_window(window_s)

    def _start_group(self, groups: MultiRaft, number: int) -> SlotGroup:
        store = self._open_store(number)
        machine = SlotMachine(store, self._on_publication, self._clock.seconds)
        group = groups.add(number, machine)
        store.start(self._call_in_loop)

        options = self._options
        proposer = OrderedProposer(group, self._clock, self._new_incarnation, options.timeout_s, options.bytes_max)
        key_expiry = IdempotencyExpiry(group, store, options.keys_s, options.keys_max)
        supervisor = ReplicaSupervisor(group, store, proposer, self.time, self._clock.seconds)
        slot = SlotGroup(group, store, machine, proposer, key_expiry, supervisor)

        groups.replicas[number].record_fork = supervisor.record_fork
        machine.on_applied = partial(self._entry_applied, slot)
        machine.on_leader = partial(self._leader_changed, number)
        machine.on_restored.append(partial(self._report_skipped_publications, slot))
        return slot

    def _start_serving(self) -> None:
        self.group_numbers = self._slot_map.groups
        self._by_slot = [self.by_number[number] for number in self.group_numbers]
        for number in self.by_number:
            self._leader_changed(number)  # the leader may already be known
        self._on_serving()

    def _entry_applied(self, slot: SlotGroup, entry: AppliedEntry) -> None:
        is_own = slot.proposer.entry_applied(entry)
        if not entry.was_executed or entry.command is None:
            return

        operation = entry.command.operation
        if not is_own or type(operation) is ImportRecords:
            for callback in self.on_foreign_entry:
                callback(slot, entry)
        if type(operation) is Puts:
            for observer in self.on_puts:
                observer(entry.batch)
        ends_import = type(operation) is ImportRecords and operation.end is not None
        if self._by_slot and (ends_import or type(operation) is _ResetEpochs):
            self._report_skipped_publications(slot)
            for imported in slot.on_imported:
                imported()

    def _report_skipped_publications(self, slot: SlotGroup) -> None:
        if not self._by_slot:
            return
        for callback in self.on_skipped:
            callback(lambda realm, name: self.group_for(realm, name) is slot)

    def _leader_changed(self, number: int) -> None:
        if number in self.by_number:
            self.by_number[number].is_current = False
        for callback in self.on_leader:
            callback(number)

    def _maintain(self, groups: MultiRaft) -> None:
        """Run periodic maintenance: disk space, membership, expiry, audits, idempotency keys and idle channels."""
        assert self._stores is not None and self._keys is not None
        self._disk.check(list(self), self._stores.log.disk_full if groups.batcher.blocked else None)
        groups.colocation.are_stores_full = any(slot.store.full for slot in self)
        sync_membership(groups, [slot.number for slot in self])
        self._check_startup()

        for slot in self:
            slot.supervisor.poll()
            expiry_command = slot.key_expiry.poll(self._clock.seconds())
            if expiry_command is not None:
                slot.proposer.send(expiry_command, _noop)

        self._maintenance_count += 1
        if any(slot.group.has_absent_member for slot in self):
            self._keep_log_until_count = self._maintenance_count + CATCH_UP_POLLS
        if self._maintenance_count % LOG_SIZE_POLLS == 0 and self._log_bytes() > self._log_bytes_max():
            free_log_space(list(self), self._keys, self._stores.log.holding_oldest(), self._log_bytes())
        if self._options.idle_s and self.is_serving and self._maintenance_count % IDLE_SCAN_POLLS == 0:
            before_ms = int((self.time.now() - self._options.idle_s) * 1000)
            for slot in self:
                if slot.group.leading and not slot.supervisor.write_refusal():
                    slot.store.find_idle_channels(before_ms, partial(_delete_idle, slot))

    def _log_bytes_max(self) -> float:
        if self._maintenance_count < self._keep_log_until_count:
            return ABSENCE_LOG_FACTOR * self._options.log_bytes_max
        return self._options.log_bytes_max


def _decode_slot_map(pair: Pair, stored_groups: Collection[int]) -> SlotMap:
    """Decode the slot map, and raise ``ConfigError`` if it is not the one under which this node stored its data.

    The map may name groups that this node does not have yet, because the node may still be joining the cluster.

    Stored by relay 0.2: a map that a client has overwritten.
    """
    try:
        slot_map = msgspec.json.decode(pair.value, type=SlotMap)
    except msgspec.DecodeError:
        slot_map = SlotMap((), ())

    stored = set(stored_groups)
    mapped = set(slot_map.groups)
    lacks_stored_group = not stored <= mapped
    was_changed = bool(stored) and stored != mapped and pair.version > 1
    if len(slot_map.groups) != SLOT_COUNT or lacks_stored_group or was_changed:
        raise ConfigError(
            f"the key {SLOT_MAP_KEY} was overwritten and no longer matches this node's Raft groups,"
            f" so histories and queues "
            "would appear empty; stop all nodes and run `relay cluster recover` on one of them"
        )
    return slot_map


def _delete_idle(slot: SlotGroup, rows: list[tuple[str, str, int]]) -> None:
    """Propose deleting these idle channels on all nodes."""
    if rows:
        slot.proposer.send(DropIdleChannels(rows), _noop)


def _noop(entry: object, error: RelayError | None) -> None:
    """Ignore the outcome; a failure is retried at a later check."""
