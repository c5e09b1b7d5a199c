"""Creates and runs the Raft groups that hold a cluster's key groups.

The configuration only asks for a group. What exists is decided by the *registry*, a key in Raft group 1 that gives each
name a group number and its founding voters::

    {"orders": {"number": 1000, "voters": [1, 2, 3]}}

Every node runs every group in the registry, whether or not its own configuration names it. Nodes whose configurations
differ therefore cannot cost a group its majority or its data, or disagree about its number. The configuration decides
only which groups a node offers to its clients. Entries are never removed, so a number is never used again.

Like the slots' groups, each group copies the membership of group 1.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

import msgspec
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import LoopingCall, deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.cluster.multiraft.interfaces import RaftStores
from relay.cluster.multiraft.manager import MultiRaft
from relay.cluster.multiraft.startup import prepare_log
from relay.cluster.slots.disk_watch import compact_keys
from relay.cluster.slots.manager import LOG_SIZE_POLLS, POLL_S, founding_group_count
from relay.cluster.slots.membership import sync_membership
from relay.config.cluster import Cluster
from relay.config.key_groups import KeyGroup
from relay.errors import LimitExceeded, RelayError, Unavailable
from relay.interfaces import IStateMachine
from relay.interfaces.problems import Problem
from relay.keys.kv import internal_keys
from relay.keys.kv.commands import Compare, Event, Put, Txn
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv.state import KeyValueState
from relay.keys.kv_client import KeyValueClient
from relay.keys.replica import KeyGroupReplica

log = Logger()

REGISTRY_KEY: Final = internal_keys.PREFIX + "key_groups"
FIRST_KEY_GROUP: Final = 1000
"""The lowest number of a Raft group that holds a key group. The slots' groups have lower numbers."""
REGISTERED_MAX: Final = 256
"""The number of key groups that a cluster can ever have, including those that are no longer configured."""
RETRY_S: Final = 0.1
LOG_BYTES_MAX: Final = 1 << 27
"""The size of the shared log above which idle groups are compacted."""


class RegisteredGroup(msgspec.Struct, frozen=True):
    """An entry of the registry."""

    number: int
    voters: tuple[int, ...]


def registered_groups(state: KeyValueState) -> dict[str, RegisteredGroup]:
    """Return the registry that is stored in the state of Raft group 1."""
    pair = state.keys.get(REGISTRY_KEY)
    return {} if pair is None else msgspec.json.decode(pair.value, type=dict[str, RegisteredGroup])


class RaftKeyGroups:
    """Runs the cluster's key groups on this node.

    Args:
        keys: The client of Raft group 1.
        log_bytes: Returns the size of the log that all Raft groups share.
        on_started: Called with each configured group once it is running.
        abort: Shuts the node down if a group cannot start.

    Attributes:
        running: The groups that have started, by name.
    """

    def __init__(
        self,
        configured: Sequence[KeyGroup],
        cluster: Cluster,
        raft: MultiRaft,
        stores: RaftStores,
        keys: KeyValueClient,
        *,
        log_bytes: Callable[[], int],
        on_started: Callable[[KeyGroupReplica], object],
        abort: Callable[[str], object],
    ) -> None:
        self.running: dict[str, KeyGroupReplica] = {}
        self._configured = {group.name: group for group in configured}
        self._cluster = cluster
        self._raft = raft
        self._stores = stores
        self._keys = keys
        self._log_bytes = log_bytes
        self._on_started = on_started
        self._abort = abort
        self._known: set[str] = set()  # the groups that are running or starting
        self._creation_error = ""
        self._has_caught_up = False
        self._is_stopped = False
        self._poll_count = 0
        self._poller = LoopingCall(self._maintain)
        self._poller.clock = keys.clock
        self._tasks: list[Deferred[Any]] = []
        self._stop_listening: Callable[[], None] = lambda: None

    def start(self) -> None:
        """Start the registered groups, and create the configured ones that are missing."""
        self._stop_listening = self._keys.listen(REGISTRY_KEY, self._registry_changed)
        self._start_registered()
        self._tasks = [Deferred.fromCoroutine(self._create_configured()), Deferred.fromCoroutine(self._catch_up())]
        polling: Deferred[Any] = self._poller.start(POLL_S, now=False)
        for task in (*self._tasks, polling):
            task.addErrback(Failure.trap, CancelledError)
            task.addErrback(lambda failure: log.failure("managing the key groups failed", failure))

    def stop(self) -> None:
        """Stop the background work. Call this before the Raft groups stop."""
        self._is_stopped = True
        self._stop_listening()
        for task in self._tasks:
            task.cancel()
        if self._poller.running:
            self._poller.stop()
        for replica in self.running.values():
            replica.stop()

    @property
    def configured_names(self) -> list[str]:
        """The names of the groups that this node offers to its clients. They need not exist yet."""
        return list(self._configured)

    def client_of(self, name: str) -> KeyValueClient:
        """Return the client of a group. Raises ``Unavailable`` unless the group is running."""
        if name in self.running:
            return self.running[name].keys
        if self._creation_error:
            raise Unavailable(self._creation_error)
        raise Unavailable(f"the key group {name} has not started yet; it must be in key_groups on a node in peers")

    def all_clients(self) -> dict[str, KeyValueClient]:
        """Return the clients of all registered groups. Raises ``Unavailable`` while one of them is starting."""
        return {name: self.client_of(name) for name in registered_groups(self._keys.state)}

    def problems(self) -> Iterator[Problem]:
        """Yield the reasons why a group cannot be used on this node."""
        if self._creation_error:
            yield Problem("key-group", self._creation_error)
        # Without a leader of group 1, ``ClusterHealth`` decides whether the node is ready.
        if self._known and self._keys.group.leader and not self._has_caught_up:
            message = "key groups are still catching up with the other nodes; wait before you stop any node"
            yield Problem("catching-up", message, unready=True)
        if any(self._raft.groups[replica.keys.group.number].forked for replica in self.running.values()):
            message = (
                "a key group has writes that its leader lacks, which happens if another node was started from an old "
                "copy of its data; replace this node"
            )
            yield Problem("divergence", message, unready=True)

    # --- creating groups ------------------------------------------------------------------------------------------

    async def create(self, names: Sequence[str]) -> None:
        """Add the missing ones of ``names`` to the registry. Raises ``RelayError``."""
        while True:
            await self._keys.read_barrier()  # The founders must be the present voters.
            registry = registered_groups(self._keys.state)
            missing = [name for name in names if name not in registry]
            if not missing:
                return

            voters = self._keys.group.status().voters
            self._check_capacity(len(registry) + len(missing), len(voters))
            for name in missing:
                registry[name] = RegisteredGroup(FIRST_KEY_GROUP + len(registry), voters)

            # If another node changes the registry first, nothing is written, and the loop starts again.
            pair = self._keys.state.keys.get(REGISTRY_KEY)
            is_unchanged = Compare(REGISTRY_KEY, "mod", "=", 0 if pair is None else pair.mod_revision)
            put = Put(REGISTRY_KEY, msgspec.json.encode(registry))
            await self._keys.execute(Txn((put,), compare=(is_unchanged,)))

    def _check_capacity(self, key_group_count: int, voter_count: int) -> None:
        if key_group_count > REGISTERED_MAX:
            raise LimitExceeded(f"a cluster has at most {REGISTERED_MAX} key groups; reuse the name of an earlier one")
        # The slots' groups may not have started yet.
        slot_group_count = founding_group_count(self._cluster.data_groups, voter_count)
        other_count = max(len(self._raft.groups) - len(self.running), 1 + slot_group_count)
        if key_group_count + other_count > self._cluster.groups_max:
            raise LimitExceeded("there would be too many Raft groups; raise cluster.groups_max on every node")

    async def _create_configured(self) -> None:
        if self._cluster.is_member:  # A group is permanent, so a node that comes and goes may not create one.
            return
        while not self._known.issuperset(self._configured):
            try:
                await self.create(list(self._configured))
                self._creation_error = ""
            except Unavailable:
                pass  # There is no leader yet. ``client_of`` tells the clients.
            except RelayError as error:
                self._creation_error = f"the key groups cannot be created: {error}"
            await deferLater(self._keys.clock, POLL_S if self._creation_error else RETRY_S)
        self._creation_error = ""  # Another node may have created them, or this one may have been catching up.

    # --- running groups -------------------------------------------------------------------------------------------

    def _registry_changed(self, events: list[Event] | None) -> None:
        # Entries are being applied right now, so no group may be added yet.
        self._keys.clock.callLater(0, self._start_registered)

    def _start_registered(self) -> None:
        for name, entry in registered_groups(self._keys.state).items():
            if name in self._known or self._is_stopped:
                continue
            self._known.add(name)
            founders = entry.voters if self._raft.node in entry.voters else ()
            add_group = partial(self._add_group, name, entry.number)
            try:
                # Before a restore, the group may have existed and issued fencing tokens. Group 1's term is above them.
                writes = prepare_log(self._stores, entry.number, founders, self._keys.group.term)
                if writes:
                    self._stores.log.submit(writes, add_group)
            except RelayError as error:
                self._abort(f"key group {name}: {error}")
                return
            if not writes:
                add_group()

    def _add_group(self, name: str, number: int) -> None:
        if self._is_stopped or self._raft.batcher.stopped:
            return
        machine = KeyValueMachine()
        try:
            group = self._raft.add(number, IStateMachine(machine))
        except RelayError as error:
            self._abort(f"key group {name}: {error}")
            return

        settings = self._configured.get(name)
        replica = self.running[name] = KeyGroupReplica(
            machine, group, self._keys.clock, settings, self._cluster.keys, self._keys.read_epoch
        )
        if settings is None:
            log.info("the key group {name} is not in key_groups; this node only keeps a copy of it", name=name)
        else:
            self._on_started(replica)

    async def _catch_up(self) -> None:
        """Wait once until this node has the writes of all groups. Groups that are created later start empty."""
        while not self._has_caught_up:
            try:
                await self._keys.read_barrier()
                for client in self.all_clients().values():
                    await client.read_barrier()
                self._has_caught_up = True
            except RelayError:
                await deferLater(self._keys.clock, RETRY_S)

    def _maintain(self) -> None:
        """Follow the membership of group 1, and keep idle groups from holding on to old segments of the log."""
        clients = [replica.keys for replica in self.running.values()]
        if not clients:
            return
        sync_membership(self._raft, [client.group.number for client in clients])

        self._poll_count += 1
        if self._poll_count % LOG_SIZE_POLLS == 0 and self._log_bytes() > LOG_BYTES_MAX:
            pinning_groups = self._stores.log.holding_oldest()
            for client in (self._keys, *clients):
                if client.group.number in pinning_groups:
                    compact_keys(client)
