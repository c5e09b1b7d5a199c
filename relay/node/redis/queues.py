"""Runs the queues of the Redis partitions that the roster assigns to this process, and locates the other queues."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Final

from twisted.internet.defer import Deferred
from zope.interface import implementer

from relay.interfaces import IQueueRouting
from relay.internode.exchange import MessageExchange
from relay.internode.queue_transport import QueueTransport
from relay.node.core import CoreService
from relay.node.sharing import share_queues
from relay.redis.state.idle_schedule import IdleSchedule
from relay.redis.state.poller import Poller
from relay.redis.state.queue_partition import QueuePartition
from relay.redis.state.queues import RedisQueues
from relay.redis.state.roster import Roster
from relay.redis.sweeper import Sweeper
from relay.util.node_ids import NodeId

IDLE_INTERVAL_S: Final = 300.0


@implementer(IQueueRouting)
class RedisQueueRouting(QueueTransport):
    """Makes every queue in ``store`` available to all clients. A partition's owner leads its queues."""

    def __init__(
        self, store: RedisQueues, roster: Roster, core: CoreService, exchange: MessageExchange, sweeper: Sweeper
    ) -> None:
        super().__init__(roster.node, exchange)
        self._store = store
        self._sweeper = sweeper
        self._roster = roster
        self._failover = share_queues(core, self, self._describe_outage)

        self._maintainers: dict[QueuePartition, Poller] = {}
        self._schedules: dict[QueuePartition, IdleSchedule] = {}
        for partition in store.partitions:
            self._schedules[partition] = IdleSchedule(roster, partition.get_primary, core.hub.clock, IDLE_INTERVAL_S)
            self._maintainers[partition] = Poller(partial(self._maintain, partition), core.hub.clock, interval_s=None)
            partition.on_released.append(partial(self._partition_released, partition))
        self.pollers = [*self._maintainers.values(), Poller(self._wake_due_partitions, core.hub.clock)]
        roster.observers.append(self._roster_changed)

    def leader(self, realm: str, queue: str) -> NodeId:
        """Return the process that should own a queue's partition, or 0 if there is none."""
        owner = self._roster.assignee(self._store.partition(realm, queue).tag)
        if self._roster.poller.error and self._usable_peer(owner) is None:
            return self._roster.node  # This process then rejects the request with the real cause.
        return owner

    def leads(self, realm: str, queue: str) -> bool:
        """Return whether this process runs the queue."""
        return self._store.partition(realm, queue).is_owned

    def confirm_leadership(self, realm: str, queue: str) -> Deferred[None]:
        """Have Redis confirm that this process owns the queue's partition."""
        return self._store.partition(realm, queue).confirm_ownership()

    def members(self, realm: str, queue: str) -> Collection[NodeId]:
        """Return the processes in the roster."""
        return self._roster.nodes

    def _describe_outage(self, realm: str, queue: str) -> str:
        partition = self._store.partition(realm, queue)
        return self._roster.poller.error or self._maintainers[partition].error or partition.error

    def _roster_changed(self) -> None:
        for partition, poller in self._maintainers.items():
            if not self._roster.is_assigned_here(partition.tag):
                partition.release()
            elif not partition.is_owned:
                poller.wake()
        self._failover.check_leaders()

    async def _wake_due_partitions(self) -> None:
        """Wake the partitions that have work. Each has its own poller, so that a failed shard delays no other."""
        for partition, poller in self._maintainers.items():
            if self._is_due(partition):
                poller.wake()

    def _is_due(self, partition: QueuePartition) -> bool:
        if partition.is_owned:
            return self._store.is_trim_due(partition) or self._schedules[partition].is_due()
        return self._roster.is_assigned_here(partition.tag)

    async def _maintain(self, partition: QueuePartition) -> None:
        if partition.is_owned:
            sweep = partial(self._sweeper.sweep, partition.tag, partial(self._store.trim, partition))
            await self._schedules[partition].run_if_due(sweep, has_work=self._store.is_trim_due(partition))
            return

        # A process that cannot renew its entry may have been replaced, and must not take partitions back.
        if self._roster.is_current and self._roster.is_assigned_here(partition.tag):
            states = await partition.acquire(should_exist=self._roster.was_erased)
            self._failover.take_over(states)
            # If the roster changed during the wait, ``_roster_changed`` found nothing to release.
            if not self._roster.is_assigned_here(partition.tag):
                partition.release()
            self._failover.check_leaders()

    def _partition_released(self, partition: QueuePartition) -> None:
        self._failover.hand_over(lambda realm, queue: self._store.partition(realm, queue) is partition)
