"""Connects a node's last values to Redis, so that a new subscriber misses none that is being published.

A subscriber is listed before it reads, and a publisher writes before it looks the subscribers up. At least one of them
therefore finds the other. The last value of a history is copied only after its publication has been sent, so the reader
of a pattern first waits for the copies that any process has yet to make.

Current subscribers receive a value even if Redis then refuses it as ``full``. Only Redis knows whether it fits, and
waiting would delay every retained message by a round trip, and let others overtake it.

Redis lists the changed channels while any process reads that list, and the views are fed from it. Live publications
cannot feed them: they can be lost, can overtake their write, and are delivered even if Redis refuses them.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from twisted.internet.defer import Deferred, DeferredLock, gatherResults
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.core.last_values.reader import LastValuePage
from relay.core.last_values.writes import OnWritten
from relay.errors import RelayError
from relay.interfaces.records import LastValue
from relay.internode.lookups.rounds import LookupRounds
from relay.node.core import CoreService
from relay.node.redis.history_interest import HistoryInterest
from relay.redis.state.idle_schedule import IdleSchedule
from relay.redis.state.last_values import PARTITION_BY_TAG, PARTITIONS, ChangePosition, RedisLastValues
from relay.redis.state.poller import Poller
from relay.redis.state.retaining_history import RetainingHistory
from relay.redis.state.roster import Roster
from relay.redis.sweeper import Sweeper
from relay.util.coroutines import start_coroutine, unwrap_first_error
from relay.wire.names import is_pattern

log = Logger()

GATHER_S: Final = 0.01
"""How long announcements are gathered before a partition's changes are read."""
FINISH_COPIES: Final = "last_values.finish_copies"
SWEEP_INTERVAL_S: Final = 5.0
IDLE_INTERVAL_S: Final = 30.0


class SharedLastValues:
    """Implements ``LastValueSource``. ``poller`` has expired values deleted, and updates the metrics."""

    def __init__(
        self,
        core: CoreService,
        store: RedisLastValues,
        history: RetainingHistory,
        history_interest: HistoryInterest,
        rounds: LookupRounds,
        sweeper: Sweeper,
        roster: Roster,
    ) -> None:
        self.poller = Poller(self._poll, core.hub.clock, SWEEP_INTERVAL_S)
        self._schedule = IdleSchedule(roster, store.get_primaries, core.hub.clock, IDLE_INTERVAL_S)
        self._sweeper = sweeper
        self._hub = core.hub
        self._table = core.router.last_values
        self._store = store
        self._history = history
        self._history_interest = history_interest
        rounds.store_flushers.append(self.flush)

    def serve_peers(self) -> None:
        """Answer the requests of other processes."""
        assert self._hub.peer_requests is not None
        self._hub.peer_requests.register(FINISH_COPIES, None, lambda _: self._finish_copies())

    def keep(self, batch: Sequence[LastValue], done: OnWritten) -> None:
        """Store or delete values."""
        self._store.keep(batch, done)

    async def read_page(self, realm: str, pattern: str, after: str) -> LastValuePage:
        """Read a page of values. Raises ``RelayError``."""
        if not after and is_pattern(pattern) and self._history_interest.can_match_history(pattern):
            requests = self._hub.peer_requests
            assert requests is not None
            await requests.call_each(requests.peers(), FINISH_COPIES, content=None, result_type=None)
            await self._finish_copies()
        self._table.submit()
        return await self._store.read_page(realm, pattern, after)

    async def read_names(self, realm: str, prefix: str, after: str) -> tuple[list[str], str]:
        """Read a page of the channels that have a value. Raises ``RelayError``."""
        self._table.submit()
        return await self._store.read_names(realm, prefix, after)

    async def count_by_realm(self) -> dict[str, int]:
        """Return the number of values in each realm that has any. Raises ``RelayError``."""
        self._table.submit()
        return await self._store.count_by_realm()

    def flush(self) -> Deferred[object]:
        """Write the pending values, and wait until all writes so far have succeeded or failed."""
        self._table.submit()
        finished: Deferred[object] = Deferred()
        self._store.keep([], finished.callback)
        return finished

    def _finish_copies(self) -> Deferred[None]:
        finished: Deferred[None] = Deferred()
        self._history.append([], lambda batch: finished.callback(None))  # Batches finish in order.
        return finished

    async def _poll(self) -> None:
        # The writer of a value sweeps when it expires. If that process ends, the roster's change makes the others look.
        sweep = partial(self._sweeper.sweep, "last values", self._store.sweep)
        await self._schedule.run_if_due(sweep, has_work=self._store.is_sweep_due())
        self._table.count, self._table.bytes = self._store.usage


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
