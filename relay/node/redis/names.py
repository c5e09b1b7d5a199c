"""Keeps the table of names in Redis correct: rewrites this process's names, and removes those of lost processes."""

from __future__ import annotations

from collections import deque
from typing import Final

from twisted.internet.defer import Deferred, DeferredList, gatherResults
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from relay.core.internode.lookups import process_id_of
from relay.internode.interest import OCCUPIED
from relay.internode.lookups.exchange import LookupExchange
from relay.redis.state.name_table import PAGE_NAMES, NamePartition, RedisNameTable
from relay.redis.state.poller import Poller
from relay.redis.state.roster import Roster

SWEEP_INTERVAL_S: Final = 5.0
EXPIRED_PEERS_MAX: Final = 1024


class NameTableMaintainer:
    """Runs the background tasks.

    Attributes:
        verifier: Checks that Redis has this process's names, and otherwise rewrites them.
        sweeper: Removes lost processes from the partitions that are assigned to this one.
        reconciler: Corrects what watchers and webhooks have missed.
    """

    def __init__(self, table: RedisNameTable, exchange: LookupExchange, roster: Roster, clock: IReactorTime) -> None:
        self.verifier = Poller(self._verify, clock)
        self.sweeper = Poller(self._sweep, clock, SWEEP_INTERVAL_S)
        # It acts on a difference that two polls in a row have seen, so they must be a whole interval apart.
        self.reconciler = Poller(exchange.reconciler.poll, clock, is_aligned=False)
        self._table = table
        self._exchange = exchange
        self._roster = roster
        self._clock = clock
        self._peers: set[bytes] = set()
        self._expired_peers: deque[bytes] = deque(maxlen=EXPIRED_PEERS_MAX)
        exchange.on_peers_changed.append(self._peers_changed)
        roster.observers.append(self._roster_changed)

    def _roster_changed(self) -> None:
        self._exchange.hosts.live_processes = set(map(process_id_of, self._roster.holders)) - {self._table.process}
        self.sweeper.wake()

    async def _verify(self) -> None:
        announcer = self._exchange.announcer
        await gatherResults([partition.verify() for partition in self._table.partitions])
        announcer.update_unlisted()
        self._exchange.occupancy.retry_vacancies()

        partitions = {partition for partition in self._table.partitions if not partition.has_all_names}
        if partitions:
            await self._rewrite(partitions)
            self._exchange.reconciler.request(search=False)  # The table may have lacked its watchers too.
            announcer.update_unlisted()

    async def _rewrite(self, partitions: set[NamePartition]) -> None:
        listed_flags = self._exchange.announcer.listed_flags
        keys = []
        # A starting process waits for this, so the partitions share their round trips.
        scans = [Deferred.fromCoroutine(partition.begin_rewrite()) for partition in partitions]
        for _, stored_keys in await DeferredList(scans, consumeErrors=True):
            if isinstance(stored_keys, Failure):
                stored_keys.raiseException()
            keys += [key for key in stored_keys if key not in listed_flags]
        keys += listed_flags
        was_removed = any(partition.was_removed for partition in partitions)

        for start in range(0, len(keys), PAGE_NAMES):
            page = keys[start : start + PAGE_NAMES]
            affected = [key for key in page if self._table.partition_of(key) in partitions]
            await self._exchange.rewrite_names(affected, to_webhooks=was_removed)
            await deferLater(self._clock, 0)
        for partition in partitions:
            partition.end_rewrite()

    def _peers_changed(self) -> None:
        previous = self._peers
        self._peers = set(self._exchange.hosts.bits_by_process)
        if previous - self._peers:
            self._expired_peers.extend(previous - self._peers)
            self.sweeper.wake()

    async def _sweep(self) -> None:
        for partition in self._table.partitions:
            if not self._roster.is_assigned_here(partition.tag):
                continue
            strangers = await partition.list_processes() - self._peers - {self._table.process}
            if strangers:
                await self._roster.refresh()  # A new process joins the roster before it writes any name.
            for process in strangers:
                await self._remove_if_lost(partition, process)

    async def _remove_if_lost(self, partition: NamePartition, process: bytes) -> None:
        # If the process was lost before this one started, the webhooks' audit closes its events.
        to_webhooks = process in self._expired_peers
        # The roster is checked before each page, because a paused process may return and write its names again.
        while process not in map(process_id_of, self._roster.holders):
            removed = await partition.remove_entries(process)
            if not removed:
                return
            for key, flags in removed.items():
                if flags & OCCUPIED:
                    self._exchange.occupancy.check_vacancy(key, to_webhooks=to_webhooks)
            await self._exchange.finish_rounds()
