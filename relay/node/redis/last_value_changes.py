"""Feeds the views of last values from Redis, which lists the changed channels while any process reads that list.

Live publications cannot feed them: they can be lost, can overtake their write, and are delivered even if Redis refuses
them.
"""

from __future__ import annotations

from typing import Final

from twisted.internet.defer import DeferredLock, gatherResults
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.errors import RelayError
from relay.node.core import CoreService
from relay.redis.state.last_values import PARTITION_BY_TAG, PARTITIONS, ChangePosition, RedisLastValues
from relay.util.coroutines import start_coroutine, unwrap_first_error

log = Logger()

GATHER_S: Final = 0.01
"""How long announcements are gathered before a partition's changes are read."""


class ChangeFollower:
    """The ``Authority`` for the values in Redis.

    It reads a partition's changes when Redis announces one, and those of all partitions for each confirmation.
    """

    def __init__(self, core: CoreService, store: RedisLastValues) -> None:
        self._clock = core.hub.clock
        self._table = core.router.last_values
        self._feeds = core.router.channels.views.feeds
        self._store = store
        self._positions = [ChangePosition(b"", 0)] * PARTITIONS
        self._locks = [DeferredLock() for _ in range(PARTITIONS)]
        self._announced: set[int] = set()
        self._table.completeness.add(self)

    def store_changed(self, tag: str) -> None:
        """Handle an announcement from Redis, which can be lost."""
        partition = PARTITION_BY_TAG.get(tag)
        if partition is not None and self._feeds and partition not in self._announced:
            self._announced.add(partition)
            self._clock.callLater(GATHER_S, self._read_announced, partition)

    async def confirm(self) -> None:
        """Raise ``RelayError`` unless the feeds have been given every change that Redis has acknowledged so far."""
        reads = [start_coroutine(self._read(partition)) for partition in range(PARTITIONS)]
        await gatherResults(reads, consumeErrors=True).addErrback(unwrap_first_error)

    def _read_announced(self, partition: int) -> None:
        start_coroutine(self._read(partition)).addErrback(_log_unless_outage)

    async def _read(self, partition: int) -> None:
        async with self._locks[partition]:
            self._announced.discard(partition)
            has_more = True
            while has_more:
                changes = await self._store.read_changes(partition, self._positions[partition])
                self._positions[partition] = changes.position
                has_more = changes.has_more
                if changes.values is None:
                    self._feeds.reload()
                for value in changes.values or ():
                    self._feeds.put(self._table.entry_of(value))


def _log_unless_outage(failure: Failure) -> None:
    # The next confirmation repeats the read, and tells the viewers if Redis is still away.
    if not isinstance(failure.value, RelayError):
        log.failure("reading the changes of last values has failed", failure)
