"""Derives a result for each record when a broker accepts, rejects or acknowledges only whole batches."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from itertools import takewhile
from typing import Generic, TypeVar

from relay.bridges.brokers.interfaces import BrokerRecord, RecordRejection

K = TypeVar("K", bound=Hashable)

Write = Callable[[Sequence[BrokerRecord]], Awaitable[list[RecordRejection | None]]]


async def write_isolating(write: Write, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
    """Write records and return a result for each, so that one bad record does not cause others to fail.

    If the broker rejects several records together, they are split into halves and written again. This repeats until
    each record has either succeeded or failed on its own. If the broker may have stored the records despite the
    rejection, they are retried one at a time instead, so that each is duplicated at most once.

    If a record fails temporarily, this function does not retry later records with the same topic and key. They receive
    the same temporary failure, which keeps them in order.
    """
    results = await write(records)
    waiting: dict[tuple[str, str], RecordRejection] = {}
    parts: list[list[int]] = []
    part = list(range(len(records)))
    while True:
        suspects, size = [], len(part)
        for at in part:
            rejection = results[at]
            if rejection is not None and rejection.collective and len(part) > 1:
                suspects.append(at)
                size = 1 if rejection.maybe_stored else size
            elif rejection is not None and not rejection.final:
                waiting[records[at].topic, records[at].key] = rejection
        size = max(1, min(size, (len(suspects) + 1) // 2))
        parts += reversed([suspects[at : at + size] for at in range(0, len(suspects), size)])
        if not parts:
            return results
        for at in (part := parts.pop()):
            results[at] = waiting.get((records[at].topic, records[at].key))
        if part := [at for at in part if results[at] is None]:
            for at, result in zip(part, await write([records[at] for at in part]), strict=True):
                results[at] = result


class OrderedAcks(Generic[K]):
    """Tracks unacknowledged records for a broker that requires them to be acknowledged in the order of delivery."""

    def __init__(self) -> None:
        self._finished: dict[K, bool] = {}

    def __len__(self) -> int:
        return len(self._finished)

    def add(self, keys: Iterable[K]) -> None:
        """Note that records have been read."""
        self._finished.update(dict.fromkeys(keys, False))

    def finish(self, keys: Iterable[K]) -> list[K]:
        """Mark records as finished, and return those that can now be acknowledged, in order."""
        self._finished.update({each: True for each in keys if each in self._finished})
        ready = list(takewhile(self._finished.__getitem__, self._finished))
        for each in ready:
            del self._finished[each]
        return ready
