"""Finds the histories that have expired publications, even if nobody uses their channels any more.

Each partition has an index of its channels by their next expiry. Redis may evict it, so a slow scan of all keys adds
the channels that it lacks. Any number of processes may do this at once.

Stored by relay 0.4: channels that are in no index. Stored by relay 0.5: keys with an expiry. The scan corrects both.
It also warns of histories from another kind of Redis that ``history_layout`` has no record of.

A publication whose own ``ttl_ms`` has run out is hidden at once, but uses memory until the channel's older ones are
gone.
"""

from __future__ import annotations

import random
from collections import defaultdict, deque
from collections.abc import Callable
from functools import partial
from typing import Final

from twisted.internet.interfaces import IReactorTime

from relay.errors import Denied, RelayError
from relay.redis.client import RedisClient
from relay.redis.connection import RedisConnection, log
from relay.redis.history import PARTITIONS, RedisHistory
from relay.redis.history_catalog import RedisHistoryCatalog
from relay.redis.sweeper import Sweeper

TAG: Final = "histories"
GROUPS: Final = 32
"""The partitions of a Redis Cluster are assigned to processes, and checked, in this many groups."""
SCAN_PAUSE_S: Final = 600.0


class HistoryExpiry:
    """Passes histories to ``sweeper``. Call the coroutines periodically; they raise ``RelayError``.

    Args:
        is_assigned_here: Returns whether this process should do the work with a given name.
    """

    def __init__(
        self,
        client: RedisClient,
        history: RedisHistory,
        catalog: RedisHistoryCatalog,
        sweeper: Sweeper,
        is_assigned_here: Callable[[str], bool],
        clock: IReactorTime,
    ) -> None:
        self._client = client
        self._history = history
        self._catalog = catalog
        self._sweeper = sweeper
        self._is_assigned_here = is_assigned_here
        self._clock = clock
        self._groups = deque(random.sample(range(GROUPS), GROUPS))
        self._cursors: dict[RedisConnection, bytes] = {}
        """The servers that the current scan has not finished."""
        self._next_scan_s = 0.0
        self._has_reported_foreign_key = False

    async def sweep_due_channels(self) -> None:
        """Check the indexes of the next group of partitions. A shard that is down does not stop the others."""
        failure = None
        for partition in self._next_partitions():
            try:
                await self._sweeper.sweep(f"{TAG} {partition}", partial(self._history.sweep, partition))
            except RelayError as error:
                failure = error
        if failure is not None:
            raise failure

    def _next_partitions(self) -> range:
        if self._client.cluster is None:
            return range(1 if self._is_assigned_here(TAG) else 0)
        for _ in range(GROUPS):
            self._groups.rotate()
            if self._is_assigned_here(f"{TAG} {self._groups[0]}"):
                return range(self._groups[0], PARTITIONS, GROUPS)
        return range(0)

    async def scan_keys(self) -> None:
        """Advance the scan by one step on each server."""
        if not self._client.up or not self._is_assigned_here(TAG) or self._clock.seconds() < self._next_scan_s:
            return
        primaries = self._client.primaries
        if not self._cursors or not self._cursors.keys() <= set(primaries):
            self._cursors = dict.fromkeys(primaries, b"0")
        try:
            for primary in list(self._cursors):
                await self._scan_server(primary)
        except Denied:
            self._cursors.clear()  # ``RedisCheckService`` reports the missing permission.
        if not self._cursors:
            self._next_scan_s = self._clock.seconds() + SCAN_PAUSE_S

    async def _scan_server(self, primary: RedisConnection) -> None:
        cursor, found = await self._catalog.scan_step(primary, self._cursors[primary])
        by_partition = defaultdict(list)
        for key, (realm, channel) in found.items():
            if key != self._history.key_of(realm, channel).encode():
                self._report_foreign_key(key)
            by_partition[self._history.partition(realm, channel)].append((realm, channel))
        for partition, channels in by_partition.items():
            await self._history.sweep_channels(partition, channels)

        if cursor == b"0":
            del self._cursors[primary]
        else:
            self._cursors[primary] = cursor

    def _report_foreign_key(self, key: bytes) -> None:
        if not self._has_reported_foreign_key:
            self._has_reported_foreign_key = True
            log.warn(
                "Redis has histories from another kind of Redis, such as {key!r}, so those channels have started "
                "empty; return to the former kind (a single server, a Redis Cluster or shards behind one address), "
                "or delete those keys",
                key=key.decode(errors="replace"),
            )
