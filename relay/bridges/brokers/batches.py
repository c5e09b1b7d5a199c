"""Derives a result for each record when a broker accepts, rejects or acknowledges only whole batches."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from itertools import takewhile

from relay.bridges.brokers.interfaces import BrokerRecord, RecordRejection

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
    blocked_keys: dict[tuple[str, str], RecordRejection] = {}
    retry_stack: list[list[int]] = []
    written = list(range(len(records)))
    while True:
        suspects = []
        maybe_stored = False
        for index in written:
            rejection = results[index]
            if rejection is None:
                continue
            if rejection.is_for_batch and len(written) > 1:
                suspects.append(index)
                maybe_stored = maybe_stored or rejection.maybe_stored
            elif not rejection.is_permanent:
                blocked_keys[records[index].topic, records[index].key] = rejection

        if suspects:
            size = 1 if maybe_stored else (len(suspects) + 1) // 2
            batches = [suspects[start : start + size] for start in range(0, len(suspects), size)]
            retry_stack.extend(reversed(batches))
        if not retry_stack:
            return results

        batch = retry_stack.pop()
        for index in batch:
            results[index] = blocked_keys.get((records[index].topic, records[index].key))
        written = [index for index in batch if results[index] is None]
        if written:
            retry_results = await write([records[index] for index in written])
            for index, result in zip(written, retry_results, strict=True):
                results[index] = result


class OrderedAcks[K: Hashable]:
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
        for key in keys:
            if key in self._finished:
                self._finished[key] = True

        ready = list(takewhile(self._finished.__getitem__, self._finished))
        for key in ready:
            del self._finished[key]
        return ready
