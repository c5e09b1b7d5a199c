"""Stores persistent sessions and wills in Redis, and adopts those of lost processes.

A hash of a session's device selects its partition. Once a holder has left the roster and cannot be reached, the process
to which each partition is assigned adopts its sessions there. If a client reconnects sooner, the process that it
connects to adopts the session.

The exception is the time after Redis may have lost writes. A holder that is not linked yet may then have a newer copy
than Redis, so clients wait until it hands their sessions over or leaves the roster.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.errors import RelayError
from relay.interfaces.records import OwnedSession, SessionChange, StoredSession
from relay.interfaces.storage import ISharedSessions
from relay.redis.client import RedisClient
from relay.redis.state.idle_schedule import IdleSchedule
from relay.redis.state.keyspace import OrderedResults, partition_of, report_to
from relay.redis.state.poller import Poller
from relay.redis.state.roster import Roster
from relay.redis.state.session_partition import Device, SessionHolder, SessionPartition, device_name

PARTITIONS: Final = 16
"""The number of partitions. It determines the keys of stored sessions, so it must not change."""
NUMBER_BITS: Final = 62
ADOPTION_S: Final = 10.0
"""How long after a change of the roster other processes may still be adopting sessions."""
REWRITE_S: Final = 5.0
"""How long a holder may take to store its sessions again, once it has reached Redis."""
IDLE_INTERVAL_S: Final = 60.0


@implementer(ISharedSessions)
class RedisSessions:
    """The Redis implementation of ``ISharedSessions``.

    ``is_linked(holder)`` returns whether this process can exchange messages with another one.
    """

    _core: SessionHolder

    def __init__(
        self, client: RedisClient, names: str, roster: Roster, is_linked: Callable[[str], bool], clock: IReactorTime
    ) -> None:
        self.first = secrets.randbits(NUMBER_BITS)
        self._roster = roster
        self._is_linked = is_linked
        self._clock = clock
        self._partitions = [
            SessionPartition(client, names, number, roster.holder, lambda: self._core) for number in range(PARTITIONS)
        ]
        self._batches = OrderedResults()
        self._adopting_until = 0.0
        self._doubt_s = client.timeout_s + REWRITE_S
        self._last_seen: dict[SessionPartition, tuple[int, str]] = {}
        """This process's generation and each partition's primary. A change of either may mean lost writes."""
        self._doubtful_until = 0.0
        self._with_strangers: set[SessionPartition] = set()
        """The partitions that have a holder which is not in the roster, and whose end the roster would not show."""
        self._maintainers: dict[SessionPartition, Poller] = {}
        self._schedules: dict[SessionPartition, IdleSchedule] = {}
        for partition in self._partitions:
            self._schedules[partition] = IdleSchedule(roster, partition.get_primary, clock, IDLE_INTERVAL_S)
            self._maintainers[partition] = Poller(partial(self._poll, partition), clock, interval_s=None)
        self.pollers = [*self._maintainers.values(), Poller(self._wake_due_partitions, clock)]
        roster.observers.append(self._roster_changed)

    def serve(self, core: SessionHolder) -> None:
        """Report adopted, lost and outdated sessions to ``core``. Call this before any other method."""
        self._core = core

    @property
    def troubled(self) -> bool:
        """Whether any session may belong to a lost process."""
        return self._clock.seconds() < self._adopting_until or not all(map(self._is_reachable, self._roster.holders))

    def take(self) -> Sequence[StoredSession]:
        """Return nothing. The sessions of an earlier run are adopted like those of any other lost process."""
        return ()

    def change(self, batch: Sequence[SessionChange], done: Callable[[RelayError | None], None]) -> None:
        """Store a batch of changes."""
        report_to(done, self._batches.add(Deferred.fromCoroutine(self.write(batch))))

    def claim(
        self, device: Device, done: Callable[[OwnedSession | RelayError | None], object], abandoned: int = 0
    ) -> None:
        """Find a device's session, and adopt it if its holder is unreachable or its number is ``abandoned``."""

        async def find_and_adopt() -> OwnedSession | None:
            partition = self._partition_of(device)
            session = await partition.find(device)
            self._check_for_failover(partition)
            if session is not None and (session.number == abandoned or self._may_take_from(session.holder)):
                await partition.adopt(session.holder, [session.number])
            return session

        report_to(done, Deferred.fromCoroutine(find_and_adopt()))

    async def write(self, batch: Sequence[SessionChange]) -> None:
        """Store a batch of changes, skipping those of sessions that were lost. Raises ``RelayError``."""
        by_partition: dict[SessionPartition, list[SessionChange]] = {}
        for change in batch:
            partition = self._partition_holding(change.number)
            if change.owner is not None:
                home = self._partition_of(change.owner[1:])
                if partition is not None and partition is not home:  # The session was bound to another user.
                    partition.held.remove(change.number)
                    by_partition.setdefault(partition, []).append(SessionChange(change.number, ended=True))
                partition = home
                partition.held.add(change.number)
            if partition is not None:
                by_partition.setdefault(partition, []).append(change)

        writes: list[Deferred[Any]] = [
            Deferred.fromCoroutine(partition.write(changes)) for partition, changes in by_partition.items()
        ]
        for _, result in await DeferredList(writes, consumeErrors=True):
            if isinstance(result, Failure):
                result.raiseException()

    def _partition_of(self, device: Device) -> SessionPartition:
        return self._partitions[partition_of(device_name(device), PARTITIONS)]

    def _partition_holding(self, number: int) -> SessionPartition | None:
        for partition in self._partitions:
            if number in partition.held:
                return partition
        return None

    def _is_reachable(self, holder: str) -> bool:
        return holder == self._roster.holder or self._is_linked(holder)

    def _may_take_from(self, holder: str) -> bool:
        if self._is_reachable(holder) or not self._roster.is_current:
            return False
        return holder not in self._roster.holders or self._clock.seconds() >= self._doubtful_until

    def _check_for_failover(self, partition: SessionPartition) -> None:
        current = self._roster.confirmed_generation, partition.get_primary()
        if self._last_seen.get(partition, current) != current:
            self._doubtful_until = self._clock.seconds() + self._doubt_s
        self._last_seen[partition] = current

    def _roster_changed(self) -> None:
        self._adopting_until = self._clock.seconds() + ADOPTION_S
        for poller in self._maintainers.values():
            poller.wake()

    async def _wake_due_partitions(self) -> None:
        """Wake the partitions that have work. Each has its own poller, so that a failed shard delays no other."""
        for partition, poller in self._maintainers.items():
            self._check_for_failover(partition)
            if self._is_due(partition):
                poller.wake()

    def _is_due(self, partition: SessionPartition) -> bool:
        if partition.is_in_use:
            # A process that cannot reach this one may take its sessions at any time, and only a poll reveals that.
            return True
        if not self._roster.is_assigned_here(partition.tag):
            return False
        return partition in self._with_strangers or self._schedules[partition].is_due()

    async def _poll(self, partition: SessionPartition) -> None:
        self._check_for_failover(partition)
        if self._is_due(partition):
            await self._schedules[partition].run(partial(self._check_holders, partition))

    async def _check_holders(self, partition: SessionPartition) -> None:
        holders = await partition.poll()
        if holders <= self._roster.holders:
            self._with_strangers.discard(partition)
        else:
            self._with_strangers.add(partition)

        for holder in holders:
            if self._should_adopt(partition, holder):
                await self._roster.refresh()  # The holder may have only just started.
            while self._should_adopt(partition, holder) and await partition.adopt_some(holder):
                self._adopting_until = self._clock.seconds() + ADOPTION_S

    def _should_adopt(self, partition: SessionPartition, holder: str) -> bool:
        is_alive = holder in self._roster.holders or self._is_reachable(holder)
        return not is_alive and self._roster.is_assigned_here(partition.tag)
