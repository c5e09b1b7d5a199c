"""Copies the last values of Redis histories to the store of last values.

A history can be read only by its channel's name. The copies let nodes find them by pattern too.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from msgspec.structs import replace
from twisted.internet.defer import Deferred
from zope.interface import implementer

from relay.core.last_values.writes import ValuesRefused
from relay.errors import RelayError
from relay.interfaces import IRunHistory, ISharedHistory
from relay.interfaces.records import HistoryAppend, HistoryQuery, HistoryResult, LastValue
from relay.redis.state.keyspace import OrderedResults, report_to
from relay.redis.state.last_values import RedisLastValues
from relay.util.coroutines import defer_outcome
from relay.wire.binary import decode_frame


@implementer(ISharedHistory, IRunHistory)
class RetainingHistory:
    """Wraps ``history``, and reports a retained publication as stored only once ``last_values`` has it too."""

    def __init__(self, history: IRunHistory, last_values: RedisLastValues) -> None:
        self._history = history
        self._last_values = last_values
        self._batches = OrderedResults()

    def append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        """Store and publish a batch."""

        def stored(batch: Sequence[HistoryAppend]) -> None:
            if self._batches.is_empty and not any(append.retained for append in batch):
                done(batch)
            else:
                report_to(done, self._batches.add(Deferred.fromCoroutine(self._copy_last_values(batch))))

        self._history.append(batch, stored)

    def takes_run(self, realm: str, channel: str, count: int, size: int) -> bool:
        """Return whether the wrapped history accepts a run. A run has no last value."""
        return self._history.takes_run(realm, channel, count, size)

    def read(self, wanted: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """Read a page of history."""
        self._history.read(wanted, done)

    def purge(self, realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        """Delete a channel's history and its last value."""

        def purged(error: RelayError | None) -> None:
            if error is None:
                self._last_values.keep([LastValue(realm, channel, frame=b"", at_ms=0)], done)
            else:
                done(error)

        self._history.purge(realm, channel, purged)

    async def _copy_last_values(self, batch: Sequence[HistoryAppend]) -> Sequence[HistoryAppend]:
        retained = [append for append in batch if append.retained and append.error is None]
        try:
            # Nothing may be awaited before this write, or the copies of a later batch could overtake it.
            await self._last_values.write([_last_value_of(append) for append in retained if not append.repeated])
            for append in retained:
                if append.repeated:
                    await self._copy_original(append)
        except RelayError as error:
            for append in retained:
                append.error = error
                if isinstance(error, ValuesRefused) and not append.repeated:
                    append.error = error.error_for(append.realm, append.channel)
                if append.error is not None:
                    append.error.outcome = "unknown"  # The history has the publication.
        return batch

    async def _copy_original(self, repeat: HistoryAppend) -> None:
        """Copy the publication that ``repeat`` repeats, if it is still the last value. Raises ``RelayError``.

        The first attempt may have failed between the two writes. The repeat itself must not be copied: it has a later
        expiry, and the value may have been replaced or cleared since.
        """
        query = HistoryQuery(repeat.realm, repeat.channel, limit=0)
        page: HistoryResult = await defer_outcome(partial(self._history.read, query))
        if page.error is not None:
            raise page.error

        current = page.retained
        if current is not None and (page.epoch, current.offset) == (repeat.epoch, repeat.offset):
            original = replace(repeat, frame=current.frame, at_ms=current.at_ms, expires_ms=current.expires_ms)
            await self._last_values.write([_last_value_of(original)])


def _last_value_of(append: HistoryAppend) -> LastValue:
    if not decode_frame(append.frame).body:
        return LastValue(append.realm, append.channel, b"", append.at_ms)
    return LastValue(
        append.realm, append.channel, append.frame, append.at_ms, append.expires_ms, append.offset, append.epoch
    )
