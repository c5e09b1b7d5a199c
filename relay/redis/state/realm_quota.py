"""Measures the realms periodically, if ``store.realm_bytes_max`` is set or Redis's memory is low.

No script could keep a running total, because a realm's data is spread over the shards and Redis expires some of it by
itself. One process measures all realms instead, and stores the names of the full ones for the others to read. A realm
can therefore exceed its limit by whatever it writes between two measurements.
"""

from __future__ import annotations

from collections import Counter
from heapq import nlargest
from typing import Final

from msgspec import msgpack
from twisted.internet.interfaces import IReactorTime

from relay.core.queues.window import OVERHEAD_BYTES
from relay.interfaces.space import REPORTED_OWNERS_MAX, Owner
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
LARGEST_REALMS_MAX: Final = 64
"""The number of realms whose sizes all processes learn. The others count as empty."""

_WRITE: Final = PRELUDE + read_lua("realm_quota/write")

_READ: Final = PRELUDE + read_lua("realm_quota/read")

_decode_largest: Final = msgpack.Decoder(tuple[dict[str, int], list[Owner]]).decode


class RealmQuota:
    """Keeps the attributes ``full_realms`` and ``realm_bytes`` of ``history`` and ``queues`` up to date.

    Attributes:
        largest: The largest channels and queues, while memory is low.
    """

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
        self.largest: list[Owner] = []
        self._client = client
        self._keyspace = Keyspace(client, names, TAG)
        self._roster = roster
        self._catalog = catalog
        self._history = history
        self._queues = queues
        self._bytes_max = bytes_max
        self._clock = clock
        self._due_at = 0.0

    @property
    def _is_needed(self) -> bool:
        return bool(self._bytes_max) or self._client.is_memory_low

    async def read_full_realms(self) -> None:
        """Apply the result of the latest measurement. Raises ``RelayError``."""
        packed_full, packed_largest = await self._keyspace.run(_READ) if self._is_needed else (None, None)
        full_realms = frozenset(msgpack.decode(packed_full) if packed_full and self._bytes_max else ())
        self._history.full_realms = full_realms
        self._queues.full_realms = full_realms

        realm_bytes, self.largest = _decode_largest(packed_largest) if packed_largest else ({}, [])
        server_count = max(1, len(self._client.primaries))
        bytes_per_server = {realm: size // server_count for realm, size in realm_bytes.items()}
        self._history.realm_bytes = bytes_per_server
        self._queues.realm_bytes = bytes_per_server

    async def measure_realms(self) -> None:
        """Measure all realms, and store which are full or largest. Raises ``RelayError``."""
        realm_bytes: Counter[str] = Counter()
        largest: list[Owner] = []

        def count(owners: list[Owner]) -> None:
            for owner in owners:
                realm_bytes[owner.realm] += owner.size
            largest[:] = nlargest(REPORTED_OWNERS_MAX, largest + owners)

        for partition in self._queues.partitions:
            count(await partition.measure_queues())

        channels = await self._catalog.find_channels()
        self._due_at = self._clock.seconds() + sum(map(len, channels.values())) / CHANNELS_PER_S
        for realm, names in channels.items():
            sizes = await self._history.measure(realm, names)
            charged = {name: size.frame_bytes + size.publications * OVERHEAD_BYTES for name, size in sizes.items()}
            count([Owner(size, "channel", realm, name) for name, size in charged.items()])

        full_realms = sorted(realm for realm, size in realm_bytes.items() if 0 < self._bytes_max <= size)
        largest_realms = dict(realm_bytes.most_common(LARGEST_REALMS_MAX))
        # The sizes change all the time, and each change makes every process read them.
        packed_largest = msgpack.encode((largest_realms, largest) if self._client.is_memory_low else ({}, []))
        await self._keyspace.run(_WRITE, msgpack.encode(full_realms), packed_largest)

    async def _measure_if_due(self) -> None:
        if self._is_needed and self._roster.is_assigned_here(TAG) and self._clock.seconds() >= self._due_at:
            await self.measure_realms()
