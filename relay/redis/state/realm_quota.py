"""Enforces ``store.realm_bytes_max`` by measuring the realms periodically.

No script could keep a running total, because a realm's data is spread over the shards and Redis expires some of it by
itself. One process measures all realms instead, and stores the names of the full ones for the others to read. A realm
can therefore exceed its limit by whatever it writes between two measurements.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from msgspec import msgpack
from twisted.internet.interfaces import IReactorTime

from relay.core.queues.window import OVERHEAD_BYTES
from relay.redis.client import RedisClient
from relay.redis.history import RedisHistory
from relay.redis.history_catalog import RedisHistoryCatalog
from relay.redis.lua_files import read_lua
from relay.redis.state.keyspace import PRELUDE, Keyspace
from relay.redis.state.poller import Poller
from relay.redis.state.queues import RedisQueues
from relay.redis.state.roster import Roster

TAG: Final = "quota"
CHANNELS_PER_S: Final = 5000
"""The highest average rate at which channels are measured. This limits the load on Redis."""

_WRITE: Final = PRELUDE + read_lua("realm_quota/write")

_READ: Final = PRELUDE + read_lua("realm_quota/read")


class RealmQuota:
    """Keeps the attribute ``full_realms`` of ``history`` and ``queues`` up to date."""

    def __init__(
        self,
        client: RedisClient,
        names: str,
        roster: Roster,
        catalog: RedisHistoryCatalog,
        history: RedisHistory,
        queues: RedisQueues,
        bytes_max: int,
        clock: IReactorTime,
    ) -> None:
        self.reader = Poller(self.read_full_realms, clock)
        self.measurer = Poller(self._measure_if_due, clock)
        self._keyspace = Keyspace(client, names, TAG)
        self._roster = roster
        self._catalog = catalog
        self._history = history
        self._queues = queues
        self._bytes_max = bytes_max
        self._clock = clock
        self._due_at = 0.0

    async def read_full_realms(self) -> None:
        """Apply the result of the latest measurement. Raises ``RelayError``."""
        packed = await self._keyspace.run(_READ)
        full_realms = frozenset(msgpack.decode(packed) if packed else ())
        self._history.full_realms = full_realms
        self._queues.full_realms = full_realms

    async def measure_realms(self) -> None:
        """Measure all realms, and store which of them are full. Raises ``RelayError``."""
        realm_bytes: Counter[str] = Counter()
        for partition in self._queues.partitions:
            realm_bytes.update(await partition.measure_realms())

        channels = await self._catalog.find_channels()
        self._due_at = self._clock.seconds() + sum(map(len, channels.values())) / CHANNELS_PER_S
        for realm, names in channels.items():
            sizes = await self._history.measure(realm, names)
            realm_bytes[realm] += sum(size.frame_bytes + size.publications * OVERHEAD_BYTES for size in sizes.values())

        full_realms = sorted(realm for realm, size in realm_bytes.items() if size >= self._bytes_max)
        await self._keyspace.run(_WRITE, msgpack.encode(full_realms))

    async def _measure_if_due(self) -> None:
        if self._roster.is_assigned_here(TAG) and self._clock.seconds() >= self._due_at:
            await self.measure_realms()
