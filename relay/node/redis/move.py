"""Writes the data of stopped nodes to Redis, through the same stores that nodes use.

An interrupted move can be repeated. Publications that Redis already has are skipped, queue messages carry idempotency
keys, and sessions and pending events replace their earlier copies.

The revisions of each key group jump ahead before its keys are written, so that none that a client has seen is reused.
"""

from __future__ import annotations

import os
import secrets
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import msgspec
from twisted.internet.task import deferLater

from relay.config import Config
from relay.config.key_groups import KeyGroup
from relay.core.auth.revocation_entries import decode_revocation
from relay.core.auth.revocation_sync import TABLE as REVOKED
from relay.core.journal.cursor import parts_starting_at
from relay.core.journal.entries import JOURNAL_REALM, Position, journal_channel
from relay.core.journal.filters import TABLE as FILTERS
from relay.core.journal.filters import Filter, row_name, rows_for
from relay.core.journal.reader import end_of_journal
from relay.core.queues.registry import SINKS, WEBHOOKS, rule_of
from relay.core.queues.schedules import LATE_S, UNRECORDED_MISSED_S
from relay.core.queues.tracking.renumbering import MovedJobs
from relay.core.sessions.stored.persistence import CORE_PART, decode_core_state
from relay.errors import ConfigError, Full, NotFound, Unavailable
from relay.interfaces.backup_records import KeyRecord, QueueRecord
from relay.interfaces.records import (
    DEAD,
    END_LOG_PREFIX,
    RETRY,
    HistoryQuery,
    Publication,
    QueuePut,
    QueueSettlement,
    StoredSession,
)
from relay.keys.key_quota import with_shared_space
from relay.keys.kv.commands import Put, SetLimits, Txn
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv_client import KeyValueClient
from relay.keys.shared_tables import row_key
from relay.node.redis.local_data import LocalData, Name, identify
from relay.node.redis.storage import client_for, key_prefix
from relay.redis.clock import RedisClock
from relay.redis.history import RedisHistory
from relay.redis.presence import RedisPresence
from relay.redis.state.command_log import RedisCommandLog
from relay.redis.state.key_group_log import KeyGroupLog
from relay.redis.state.last_values import RedisLastValues
from relay.redis.state.outboxes import RedisOutboxes
from relay.redis.state.queues import RedisQueues
from relay.redis.state.retaining_history import RetainingHistory
from relay.redis.state.roster import Roster
from relay.redis.state.sessions import RedisSessions
from relay.util.blocking import run_with_reactor
from relay.util.coroutines import as_deferred, defer_outcome
from relay.util.reactor_interface import IReactor

BATCH: Final = 100
POLL_S: Final = 0.05
REPEAT_MS: Final = 86_400_000
"""When nodes may delete the idempotency keys of moved messages. While no node runs, the keys do not expire."""
NO_NODE: Final = -1


class DataMove:
    """Copies ``data`` to the Redis that ``config`` names."""

    def __init__(self, config: Config, data: LocalData, reactor: IReactor) -> None:
        assert config.redis is not None
        self._config = config
        self._limits = config.redis.keys.limits()
        self._data = data
        self._reactor = reactor
        self._counts: Counter[str] = Counter()

        client = self._client = client_for(config.redis, reactor)
        clock = RedisClock()
        clock.follow(client)
        now_ms = self._now_ms = clock.now_ms
        names = self._names = key_prefix(config.redis)
        self._roster = Roster(client, names, f"move-{secrets.token_hex(6)}", NO_NODE, reactor)
        self._queues = RedisQueues(client, names, config.store, now_ms)
        self._outboxes = RedisOutboxes(client, names, self._roster, reactor, now_ms)
        self._values = RedisLastValues(client, names, lambda: config.last_values, now_ms)
        history = RedisHistory(client, names, int(config.store.channel_idle_s * 1000), now_ms, os.urandom)
        self._history = RetainingHistory(history, self._values)

    async def run(self) -> Counter[str]:
        """Copy everything, and return the number of items of each kind. Raises ``RelayError``."""
        self._client.start()
        self._roster.poller.start()
        try:
            await self._wait_until_alone()
            filters = await self._start_in_journal()
            await self._move_keys(filters)
            for group, records in self._data.key_groups.items():
                await self._move_key_group(group, records)
            await self._move_last_values()
            await self._move_last_seen_times()
            for name in self._data.histories:
                await self._move_history(name)
            await self._move_queues()
            await self._move_sessions()
            await self._roster.leave()  # The first node that starts then adopts the sessions and outboxes.
        finally:
            self._roster.poller.stop()
            await self._client.stop()
        return self._counts

    async def _wait_until_alone(self) -> None:
        """Connect, and wait long enough for the roster entries of killed nodes to expire."""
        deadline = self._reactor.seconds() + 2 * self._client.timeout_s
        while self._roster.holders != {self._roster.holder}:
            if self._reactor.seconds() < deadline:
                await deferLater(self._reactor, POLL_S)
            elif self._roster.poller.error:
                raise Unavailable(self._roster.poller.error)
            else:
                raise ConfigError("nodes with `store.kind: redis` are using this Redis; stop them first")

    async def _start_in_journal(self) -> list[Filter]:
        """Give the sessions a position at the end of their journals, and return the filters that they need.

        Nodes acknowledge publications before they have adopted the sessions, which then read those from the journal.
        Only a session's protocol knows the QoS of its subscriptions, so all count. Nodes delete the unneeded filters.
        """
        filters: list[Filter] = []
        ends: dict[str, Position] = {}
        for _, session in self._data.sessions:
            assert session.owner is not None
            try:
                state = decode_core_state(session.parts[CORE_PART])
            except LookupError, ValueError, msgspec.DecodeError:
                continue  # The node that adopts an unreadable session reports it. It must not hold up the other data.

            _, realm, _, _ = session.owner
            if realm not in ends:
                query = HistoryQuery(JOURNAL_REALM, journal_channel(realm), limit=1, backwards=True)
                page = await _call(self._history.read, query)
                _raise_first_error([page])
                ends[realm] = end_of_journal(page)

            names = [name for name in state.subscriptions if not name.startswith("$")]
            session.parts = {**session.parts, **parts_starting_at(ends[realm], names)}
            filters += [(realm, name) for name in (*names, *state.groups)]
        return filters

    async def _move_keys(self, filters: list[Filter]) -> None:
        """Copy the default key group and the revocations, and add the journal's ``filters``."""
        machine = KeyValueMachine()
        log = RedisCommandLog(self._client, self._names, machine, self._roster, self._reactor)
        keys = KeyValueClient(machine, log, self._reactor)
        log.poller.start()
        try:
            await keys.read_barrier()
            await keys.execute(SetLimits(with_shared_space(self._limits)))
            await as_deferred(log.skip_revisions)
            await self._put_missing(keys, self._data.keys)
            for row in rows_for(filters):
                await keys.execute(Txn((Put(row_key(FILTERS, row_name(row)), msgspec.json.encode(row)),)))
            for revocation in self._data.revocations:
                key = row_key(REVOKED, revocation.key.row_name)
                stored = keys.state.keys.get(key)
                previous = None if stored is None else decode_revocation(stored.value)
                merged = revocation.merged_with(previous)
                if merged != previous:
                    await keys.execute(Txn((Put(key, msgspec.json.encode(merged)),)))
                    self._counts["revocations"] += 1
        finally:
            log.poller.stop()

    async def _move_key_group(self, name: str, records: Sequence[KeyRecord]) -> None:
        """Copy a key group. One that is not configured gets the default quota, so that its data is not left behind."""
        assert self._config.redis is not None
        settings = next((group for group in self._config.key_groups if group.name == name), KeyGroup(name=name))
        machine = KeyValueMachine()
        log = KeyGroupLog(self._client, self._names, machine, self._roster, self._reactor, name)
        keys = KeyValueClient(machine, log, self._reactor)
        log.poller.start()
        try:
            await keys.read_barrier()
            await keys.execute(SetLimits(settings.with_other_limits(self._config.redis.keys).limits()))
            await as_deferred(log.skip_revisions)
            await self._put_missing(keys, records)
        except Full as error:
            raise Full(f"key group {name}: {error}") from None
        finally:
            log.poller.stop()

    async def _put_missing(self, keys: KeyValueClient, records: Sequence[KeyRecord]) -> None:
        for record in records:
            if keys.state.keys.get(record.key) is None:
                await keys.execute(Txn((Put(record.key, record.value),)))
                self._counts["keys"] += 1

    async def _move_last_values(self) -> None:
        stored_ms: dict[Name, int] = {}
        for realm in {realm for realm, _ in self._data.last_values}:
            after = ""
            while True:
                values, after = await self._values.read_page(realm, "**", after)
                stored_ms.update({(realm, value.channel): value.at_ms for value in values})
                if not after:
                    break

        newer = [value for name, value in self._data.last_values.items() if value.at_ms > stored_ms.get(name, 0)]
        for start in range(0, len(newer), BATCH):
            await self._values.write(newer[start : start + BATCH])
        self._counts["last values"] += len(newer)

    async def _move_last_seen_times(self) -> None:
        presence = RedisPresence(self._client, self._names, self._config.store.users_max, own=None)
        for start in range(0, len(self._data.last_seen), BATCH):
            await presence.import_times(self._data.last_seen[start : start + BATCH])

    async def _move_history(self, name: Name) -> None:
        merged = self._data.merge_history(name)
        stored = await self._read_history(name)
        for identity in identify(publication.frame for publication in stored):
            merged.pop(identity, None)
        appends = list(merged.values())
        if stored and stored[0].offset > 1:  # Do not bring back what the channel's limits have removed.
            appends = [append for append in appends if append.at_ms >= stored[0].at_ms]

        used_keys = set()
        for append in appends:
            if append.key in used_keys:  # Two nodes accepted different publications under one key.
                append.key = ""
            used_keys.add(append.key)
            append.key_until_ms = append.at_ms + int(self._config.history.idempotency_window_s * 1000)
        for start in range(0, len(appends), BATCH):
            _raise_first_error(await _call(self._history.append, appends[start : start + BATCH]))
        self._counts["publications"] += len(appends)

    async def _read_history(self, name: Name) -> list[Publication]:
        publications: list[Publication] = []
        while True:
            after = publications[-1].offset if publications else 0
            page = await _call(self._history.read, HistoryQuery(*name, after=after, limit=BATCH))
            _raise_first_error([page])
            if not page.publications:
                return publications
            publications += page.publications

    async def _move_queues(self) -> None:
        for partition in self._queues.partitions:
            await partition.acquire()
        moved_jobs: dict[tuple[str, Name], MovedJobs] = {}
        for node, record in self._data.queues:
            await self._move_messages(node, record)
            name = record.realm, record.name
            moved_jobs.setdefault((node, name), MovedJobs(*name)).add(record.rows)
        for jobs in filter(None, moved_jobs.values()):
            await self._forward_handles(jobs)

        # Stored by relay 1.1: a key for each run of a schedule, which must last while the run could be made up.
        schedules_s = [(schedule.missed_s or UNRECORDED_MISSED_S) + LATE_S for schedule in self._config.schedules]
        for keys in self._data.queue_keys:
            keep_s = max([rule_of(self._config.queues, keys.name).idempotency_s, *schedules_s])
            await self._queues.import_keys(keys.realm, keys.name, keys.rows, self._now_ms() + int(keep_s * 1000))

    async def _forward_handles(self, jobs: MovedJobs) -> None:
        records = await jobs.forwarding_records(self._queues, self._now_ms())
        puts = [
            QueuePut(record.realm, record.name, row.frame, row.at_ms, row.due_ms, row.expires_ms, row.priority)
            for record in records
            for row in record.rows
        ]
        for start in range(0, len(puts), BATCH):
            _raise_first_error(await _call(self._queues.put, puts[start : start + BATCH]))

    async def _move_messages(self, node: str, record: QueueRecord) -> None:
        name = record.realm, record.name
        if not record.rows:
            if record.paused:
                await _call(self._queues.pause, *name, True)
            return
        if record.name.startswith((WEBHOOKS, SINKS)):
            await self._outboxes.import_events(node, record)
            self._counts["webhook and sink events"] += len(record.rows)
            return

        puts = []
        for row in record.rows:
            put = QueuePut(*name, row.frame, row.at_ms, row.due_ms, row.expires_ms, row.priority, row.ordering_key)
            put.key = f"$move\n{node}\n{row.number}\n{row.at_ms}"
            put.key_until_ms = self._now_ms() + REPEAT_MS
            puts.append(put)
        _raise_first_error(await _call(self._queues.put, puts))
        kind = "results of jobs" if record.name.startswith(END_LOG_PREFIX) else "queue messages"
        self._counts[kind] += sum(not put.repeated for put in puts)

        settlements = []
        for row, put in zip(record.rows, puts, strict=True):
            if row.reason is not None:
                settlements.append(QueueSettlement(*name, put.number, DEAD, row.deliveries, reason=row.reason))
            elif row.deliveries:
                settlements.append(
                    QueueSettlement(*name, put.number, RETRY, row.deliveries, row.due_ms, row.last_error)
                )
        if settlements:
            _raise_first_error(await _call(self._queues.settle, settlements))

    async def _move_sessions(self) -> None:
        store = RedisSessions(self._client, self._names, self._roster, lambda holder: False, self._reactor)
        store.serve(self)
        sessions = [session for _, session in self._data.sessions]

        # If a device has a session on several nodes, the one that was connected last must replace the others.
        sessions.sort(key=lambda session: (not session.ends_ms, session.ends_ms))
        for number, session in enumerate(sessions, store.first + 1):
            session.number = number
            await store.write([session])
        self._counts["sessions"] += len(sessions)

    # --- SessionHolder ------------------------------------------------------------------------------------------------

    def adopt(self, session: StoredSession) -> None:
        """Fail, because a move only writes sessions."""
        raise AssertionError("a move adopts no sessions")

    def lost(self, number: int) -> None:
        """Abort the move, because a node has started."""
        raise Unavailable("a node took over a session during the move; stop all nodes")

    def rewrite(self, number: int) -> None:
        """Abort the move, because Redis has lost some of it."""
        raise Unavailable("Redis lost writes during the move")


def run_move(config: Config, data: LocalData) -> Counter[str]:
    """Run the global reactor until ``data`` is in Redis. See ``DataMove.run``."""
    return run_with_reactor(lambda reactor: DataMove(config, data, reactor).run())


async def _call(method: Callable[..., None], *arguments: object) -> Any:
    """Call a store's method, and return the result that it passes to ``done``, or raise it if it is an error."""
    return await defer_outcome(partial(method, *arguments))


def _raise_first_error(records: Sequence[Any]) -> None:
    for record in records:
        # A dead letter that an earlier attempt has moved is not found among the waiting messages.
        if record.error is not None and not isinstance(record.error, NotFound):
            raise record.error
