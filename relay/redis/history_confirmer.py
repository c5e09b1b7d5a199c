"""Keeps the publications of histories from stored sessions until Redis has confirmed them.

Redis broadcasts a publication before it is durable. A failover can then lose it together with its idempotency key, and
the publisher's retry would reach the sessions as a second message.

A held publication reserves its turn in the fan-out queue, so that its publisher's later messages do not overtake it.
If it is not confirmed, it is dropped, and the channel catches up on whatever has survived.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import attrs
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.interfaces import IReactorTime

from relay.core.fan_out import FanOutQueue, ReservedTurn
from relay.errors import RelayError, Unavailable
from relay.interfaces.records import HistoryResult, Publication
from relay.redis.history import RedisHistory
from relay.redis.history_subscriber import ChannelKey, Deliver, RedisHistorySubscriber
from relay.redis.state.keyspace import report_to

HELD_BYTES_MAX: Final = 8_388_608
ENTRY_BYTES: Final = 500
"""The memory of a held publication, without its frame."""


@attrs.define
class _HeldPublication:
    """A publication that waits for Redis. ``is_confirmed`` is None until Redis has answered."""

    key: ChannelKey
    epoch: str
    publication: Publication
    turn: ReservedTurn
    is_confirmed: bool | None = None

    @property
    def size(self) -> int:
        return ENTRY_BYTES + len(self.publication.frame)


@attrs.define(eq=False)
class _Batch:
    """The publications of one partition that share a confirmation."""

    entries: list[_HeldPublication] = attrs.Factory(list)
    waiters: list[Deferred[None]] = attrs.Factory(list)


class HistoryConfirmer:
    """Holds publications back for the object that ``subscriber`` returns.

    Args:
        deliver_now: Delivers a publication to the local subscribers, bypassing ``fan_out``.
        has_stored_sessions: Returns whether a stored session of this process subscribes to a channel.
    """

    def __init__(
        self,
        history: RedisHistory,
        subscriber: Callable[[], RedisHistorySubscriber],
        fan_out: FanOutQueue,
        deliver_now: Deliver,
        has_stored_sessions: Callable[[ChannelKey], bool],
        clock: IReactorTime,
    ) -> None:
        self._history = history
        self._subscriber = subscriber
        self._fan_out = fan_out
        self._deliver_now = deliver_now
        self._has_stored_sessions = has_stored_sessions
        self._clock = clock
        self._held: dict[ChannelKey, deque[_HeldPublication]] = {}
        self._held_bytes = 0
        self._unsent: dict[int, _Batch] = {}
        self._unanswered: set[_Batch] = set()

    def applies_to(self, key: ChannelKey) -> bool:
        """Return whether a channel's publications have to wait for confirmation."""
        return key in self._held or (self._has_stored_sessions(key) and self._history.confirms_writes)

    def hold(self, key: ChannelKey, epoch: str, publication: Publication) -> None:
        """Return a live publication to the subscriber once it is confirmed, or have its channel catch up."""
        entry = _HeldPublication(key, epoch, publication, self._fan_out.reserve())
        self._held.setdefault(key, deque()).append(entry)
        if self._held_bytes >= HELD_BYTES_MAX:
            self._drop(key)
            return

        partition = self._history.partition(*key)
        batch = self._unsent.get(partition)
        if batch is None:
            batch = self._unsent[partition] = _Batch()
            self._unanswered.add(batch)
            self._clock.callLater(0, self._send, partition)
        batch.entries.append(entry)
        self._held_bytes += entry.size

    def deliver_in_turn(self, key: ChannelKey, epoch: str, publication: Publication) -> bool:
        """Deliver a publication in its channel's oldest reserved turn. Return False if there is none.

        A catch-up must use that turn too. At the end of the queue, the held publications would overtake it.
        """
        entries = self._held.get(key)
        if entries is None:
            return False
        entries[0].turn.run(partial(self._deliver_now, *key, epoch, publication))
        return True

    def drop_partitions(self, partitions: set[int]) -> None:
        """Leave the held publications of ``partitions`` to catch-ups."""
        for key in list(self._held):
            if self._history.partition(*key) in partitions:
                self._drop(key)

    def drain(self) -> Deferred[Any]:
        """Wait until the publications held so far have been passed on or dropped."""
        waiters: list[Deferred[None]] = []
        for batch in self._unanswered:
            waiters.append(Deferred())
            batch.waiters.append(waiters[-1])
        return gatherResults(waiters, consumeErrors=True)

    def confirm_page(self, key: ChannelKey, done: Callable[[HistoryResult], None], page: HistoryResult) -> None:
        """Call ``done`` with a page once it is confirmed, or with a page that has the error."""
        report_to(done, Deferred.fromCoroutine(self._confirm_page(key, page)))

    async def _confirm_page(self, key: ChannelKey, page: HistoryResult) -> HistoryResult:
        if not self.applies_to(key):
            return page
        try:
            if page.publications and _term_of(await self._history.confirm(*key)) != _term_of(page.epoch):
                raise Unavailable("Redis got a new primary before the publications were confirmed; try again")
        except RelayError as error:
            return HistoryResult(epoch="", first=1, last=0, error=error)
        # Readers expect a page to follow the live publications that arrived before it.
        await self.drain()
        return page

    def _send(self, partition: int) -> None:
        batch = self._unsent.pop(partition)
        confirming = Deferred.fromCoroutine(self._history.confirm(*batch.entries[0].key))
        report_to(partial(self._answered, batch), confirming)

    def _answered(self, batch: _Batch, epoch: str | RelayError) -> None:
        self._unanswered.remove(batch)
        term = None if isinstance(epoch, RelayError) else _term_of(epoch)
        for entry in batch.entries:
            self._held_bytes -= entry.size
            entry.is_confirmed = _term_of(entry.epoch) == term
            self._release(entry.key)
        for waiter in batch.waiters:
            waiter.callback(None)

    def _release(self, key: ChannelKey) -> None:
        entries = self._held.get(key)
        while entries and entries[0].is_confirmed:
            self._subscriber().accept(key, entries[0].epoch, entries[0].publication)
            entries.popleft().turn.close()
        if not entries:
            self._held.pop(key, None)
        elif entries[0].is_confirmed is False:
            self._drop(key)

    def _drop(self, key: ChannelKey) -> None:
        entries = self._held.pop(key)
        for entry in entries:
            entry.turn.close()
        self._subscriber().catch_up_from(key, entries[0].epoch, entries[0].publication)


def _term_of(epoch: str) -> str:
    """Return the part of an epoch that identifies the primary. Unlike the rest, it outlasts a purge."""
    return epoch.partition(".")[2]
