"""Keeps a copy in Redis of the events that this node has yet to deliver to webhooks and broker sinks.

The copy is written in the background, so events are still delivered while Redis is down. When a node has left the
roster, one of the others moves its events to its own outboxes. It stores them under its own name before it deletes
them, so a crash can only cause a duplicate.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final

from msgspec import msgpack, structs
from twisted.internet.defer import DeferredLock
from twisted.internet.interfaces import IReactorTime
from zope.interface import implementer

from relay.core.outbox_store import ISharedOutboxStore
from relay.errors import RelayError
from relay.interfaces.backup_records import QueueRecord
from relay.interfaces.records import RETRY, QueueItem, QueuePut, QueueSettlement
from relay.redis.client import RedisClient
from relay.redis.connection import Word
from relay.redis.lua_files import read_lua
from relay.redis.state.damage import decode_or_skip
from relay.redis.state.idle_schedule import IdleSchedule
from relay.redis.state.keyspace import PRELUDE, Keyspace
from relay.redis.state.poller import Poller
from relay.redis.state.roster import Roster

TAG: Final = "outbox"
IDLE_INTERVAL_S: Final = 60.0
ROWS_MAX: Final = 200

_COMMON: Final = PRELUDE + read_lua("outboxes/common")

_WRITE: Final = _COMMON + read_lua("outboxes/write")

_LIST: Final = _COMMON + read_lua("outboxes/list")

_READ: Final = _COMMON + read_lua("outboxes/read")


class _Outbox:
    """The events for one destination, by number.

    Attributes:
        changed: The numbers of the events that must be written to Redis, or deleted there.
        written: The numbers of the events that may be in Redis.
    """

    def __init__(self) -> None:
        self.events: dict[int, QueueItem] = {}
        self.changed: dict[int, None] = {}
        self.written: set[int] = set()
        self.adopt: Callable[[QueueItem], bool] | None = None

    def store(self, event: QueueItem) -> None:
        self.events[event.number] = event
        self.changed[event.number] = None

    def delete(self, number: int) -> None:
        self.events.pop(number, None)
        if number in self.written:
            self.changed[number] = None
        else:
            self.changed.pop(number, None)


@implementer(ISharedOutboxStore)
class RedisOutboxes:
    """The Redis implementation of ``ISharedOutboxStore``. The outboxes themselves limit the number of events."""

    def __init__(
        self, client: RedisClient, names: str, roster: Roster, clock: IReactorTime, now_ms: Callable[[], int]
    ) -> None:
        self._keyspace = Keyspace(client, names, TAG)
        self._roster = roster
        self._now_ms = now_ms
        self._outboxes: dict[str, _Outbox] = {}
        self._undeleted: dict[str, list[int]] = {}
        """For each outbox of a lost node, the events that have been adopted but are still in it."""
        self._last_number = 0
        self._generation = 0
        self._flushing = DeferredLock()
        self._schedule = IdleSchedule(roster, lambda: self._keyspace.primary, clock, IDLE_INTERVAL_S)
        self._has_orphans = False
        self._writer = Poller(self.flush, clock)
        self.pollers = [self._writer, Poller(self._poll, clock)]

    def offer_orphans(self, realm: str, queue: str, adopt: Callable[[QueueItem], bool]) -> None:
        """Register the function that takes over events from lost nodes."""
        self._outbox(realm, queue).adopt = adopt
        self._has_orphans = True  # The next poll finds out.

    def put(self, batch: Sequence[QueuePut], done: Callable[[Sequence[QueuePut]], None]) -> None:
        """Number the events, and store them in the background."""
        for put in batch:
            put.number = self._next_number()
            event = QueueItem(
                put.number,
                put.at_ms,
                due_ms=0,
                expires_ms=put.expires_ms,
                priority=put.priority,
                deliveries=0,
                ordering_key=put.ordering_key,
                frame=put.frame,
            )
            self._outbox(put.realm, put.queue).store(event)
        self._writer.wake()
        done(batch)

    def settle(
        self, batch: Sequence[QueueSettlement], done: Callable[[Sequence[QueueSettlement]], None] | None
    ) -> None:
        """Delete events or count their failed deliveries, in the background."""
        for settlement in batch:
            outbox = self._outbox(settlement.realm, settlement.queue)
            if settlement.action != RETRY:
                outbox.delete(settlement.number)
            elif settlement.number in outbox.events:
                outbox.store(structs.replace(outbox.events[settlement.number], deliveries=settlement.deliveries))
        self._writer.wake()
        if done is not None:
            done(batch)

    def load(
        self,
        realm: str,
        queue: str,
        after: int,
        limit: int,
        dead: bool,
        done: Callable[[Sequence[QueueItem] | RelayError], None],
    ) -> None:
        """Load this process's events. There are some only if the destination was removed and configured again."""
        events = (event for event in self._outbox(realm, queue).events.values() if event.number > after)
        done(list(islice(events, limit)))

    async def import_events(self, node: str, record: QueueRecord) -> None:
        """Store a stopped node's events for another to adopt. Repeating this adds nothing. Raises ``RelayError``."""
        events = [
            QueueItem(
                row.number,
                row.at_ms,
                due_ms=0,
                expires_ms=row.expires_ms,
                priority=row.priority,
                deliveries=0,
                ordering_key=row.ordering_key,
                frame=row.frame,
            )
            for row in record.rows
        ]
        name = f"move-{node}\0{record.realm}\0{record.name}"
        for start in range(0, len(events), ROWS_MAX):
            await self._write(name, {event.number: event for event in events[start : start + ROWS_MAX]})

    async def flush(self) -> None:
        """Write all changes made so far to Redis. Raises ``RelayError``."""
        async with self._flushing:
            for destination, outbox in list(self._outboxes.items()):
                # Deletions go first, because they succeed even if Redis is full.
                numbers = sorted(outbox.changed, key=outbox.events.__contains__)
                for start in range(0, len(numbers), ROWS_MAX):
                    await self._flush_events(destination, outbox, numbers[start : start + ROWS_MAX])

    async def _flush_events(self, destination: str, outbox: _Outbox, numbers: list[int]) -> None:
        events = {number: outbox.events.get(number) for number in numbers}
        outbox.written.update(number for number in numbers if number in outbox.events)
        await self._write(f"{self._roster.holder}\0{destination}", events)

        for number, event in events.items():
            if outbox.events.get(number) is event:
                outbox.changed.pop(number, None)
            if event is None:
                outbox.written.discard(number)

    async def _write(self, name: str, events: dict[int, QueueItem | None]) -> None:
        arguments: list[Word] = []
        expires_ms = 0
        for number, event in events.items():
            if event is None:
                arguments += number, b""
            else:
                arguments += number, msgpack.encode(structs.astuple(event))
                expires_ms = max(expires_ms, event.expires_ms)
        if await self._keyspace.run(_WRITE, name, expires_ms, *arguments, durable=True):
            raise self._keyspace.report_full()

    async def _poll(self) -> None:
        if self._outboxes or self._roster.is_assigned_here(TAG):
            has_work = self._has_orphans or any(outbox.events for outbox in self._outboxes.values())
            await self._schedule.run_if_due(self._check_outboxes, has_work=has_work)

    async def _check_outboxes(self) -> None:
        generation, names = await self._keyspace.run(_LIST, self._now_ms())
        self._has_orphans = False
        if generation != self._generation:  # Redis may have lost writes.
            self._generation = generation
            for outbox in self._outboxes.values():
                outbox.changed.update(dict.fromkeys(outbox.events))

        for name in map(bytes.decode, names):
            holder, _, destination = name.partition("\0")
            if destination in self._outboxes and self._should_adopt(holder):
                self._has_orphans = True
                await self._roster.refresh()  # The holder may have only just started.
                has_more = True
                while has_more and self._should_adopt(holder):
                    has_more = await self._adopt_some(name, self._outboxes[destination])

    def _should_adopt(self, holder: str) -> bool:
        return holder not in self._roster.holders and self._roster.is_assigned_here(TAG)

    async def _adopt_some(self, name: str, outbox: _Outbox) -> bool:
        """Move the oldest events of the outbox ``name`` to ``outbox``, and return whether there may be more."""
        adopted = self._undeleted.setdefault(name, [])
        if not adopted:
            rows = await self._keyspace.run(_READ, name, ROWS_MAX)
            for packed, number in zip(rows[::2], rows[1::2], strict=True):
                original = decode_or_skip("an event for a webhook or a broker", _decode_event, packed)
                if original is None:
                    adopted.append(int(float(number)))
                    continue
                event = structs.replace(original, number=self._next_number())
                outbox.store(event)
                if outbox.adopt is None or not outbox.adopt(event):
                    outbox.delete(event.number)
                    break
                adopted.append(original.number)

        await self.flush()
        await self._write(name, dict.fromkeys(adopted))
        del self._undeleted[name]
        return len(adopted) == ROWS_MAX

    def _outbox(self, realm: str, queue: str) -> _Outbox:
        destination = f"{realm}\0{queue}"
        if destination not in self._outboxes:
            self._outboxes[destination] = _Outbox()
        return self._outboxes[destination]

    def _next_number(self) -> int:
        self._last_number += 1
        return self._last_number


def _decode_event(packed: bytes) -> QueueItem:
    return QueueItem(*msgpack.decode(packed))
