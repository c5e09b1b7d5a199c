"""A history that one process has for others: worker 0 for the workers, a group's leader for the nodes.

    append ─▶ who has it ─▶ its store ─▶ told to all with members, then ``done``

So there is one history for all, in memory, too, with one order and one epoch. ``HistoryServer`` is the side that has
it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, Protocol

import msgspec
from zope.interface import implementer

from relay.cluster.routing.codec import Error, error_of, error_row
from relay.cluster.routing.internal_rpc import Answer, InternalRpc
from relay.errors import RelayError
from relay.interfaces import ISharedHistory
from relay.interfaces.records import HistoryAppend, HistoryQuery, HistoryResult, Publication, Retention

PIECE_BYTES: Final = 1_048_576
"""Publications go there in pieces of this, at least one each."""
READ_BYTES_MAX: Final = 2_097_152
"""Of a page without a bound of its own: whoever has not met the end reads on."""

Row = tuple[str, str, bytes, int, Retention, int, str, int, bool, int]
"""An ``HistoryAppend``, on its way."""
Stored = tuple[int, str, bool, Error | None]
"""Offset, epoch, whether it was there before, and what was wrong."""
PageRow = tuple[str, int, int, tuple[Publication, ...], Publication | None, Error | None, int]
Told = tuple[str, str, str, Publication]
"""Realm, channel, epoch and publication."""


class HistoryStore(Protocol):
    """``IHistory``, as a shape."""

    def append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        """Store publications."""

    def read(self, wanted: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """A part of a channel's history."""

    def purge(self, realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        """Forget a channel's publications."""


@implementer(ISharedHistory)
class RemoteHistory:
    """Of the other workers. ``kind``: which of worker 0's; ``version``: of what this worker has. Worker 0 has to know
    that before it answers: else something could be stored behind a page, and not be told here."""

    def __init__(self, kind: str, work: InternalRpc, version: Callable[[], int]) -> None:
        self._kind = kind
        self._work = work
        self._version = version

    def append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        """Store publications."""
        pieces = list(pieces_of(batch))
        left = len(pieces)

        def stored(piece: Sequence[HistoryAppend], found: list[Stored] | None, error: RelayError | None) -> None:
            nonlocal left
            take_stored(piece, found, error)
            left -= 1
            if not left:
                done(batch)

        for piece in pieces:
            self._work.ask(0, f"{self._kind} append", rows_of(piece), list[Stored], partial(stored, piece))

    def read(self, wanted: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """A part of a channel's history."""
        asked = self._version(), wanted
        self._work.ask(0, f"{self._kind} read", asked, PageRow, lambda row, error: done(page_of(row, error)))

    def purge(self, realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        """Forget a channel's publications."""
        self._work.ask(0, f"{self._kind} purge", (realm, channel), None, lambda _, error: done(error))


def pieces_of(batch: Sequence[HistoryAppend]) -> Iterable[Sequence[HistoryAppend]]:
    """For one request each."""
    start = size = 0
    for at, each in enumerate(batch):
        if size and size + len(each.frame) > PIECE_BYTES:
            yield batch[start:at]
            start, size = at, 0
        size += len(each.frame)
    yield batch[start:]


def rows_of(piece: Sequence[HistoryAppend]) -> list[Row]:
    """As they are sent."""
    return [
        (
            each.realm, each.channel, each.frame, each.at_ms, each.retention, each.expires_ms, each.key,
            each.key_until_ms, each.retained, each.digest,
        )
        for each in piece
    ]  # fmt: skip


def take_stored(piece: Sequence[HistoryAppend], found: list[Stored] | None, error: RelayError | None) -> None:
    """Fill in what became of them."""
    for at, each in enumerate(piece):
        if found is None:
            each.error = error
        else:
            each.offset, each.epoch, each.repeated, why = found[at]
            each.error = error_of(why)


def page_of(row: PageRow | None, error: RelayError | None) -> HistoryResult:
    """What a read was answered."""
    return HistoryResult("", 1, 0, error=error) if row is None else HistoryResult(*row[:5], error_of(row[5]), row[6])


@implementer(ISharedHistory)
class HistoryServer:
    """``tell(batch, done)`` has all deliver what ``store`` has stored; who stored it hears so behind that.
    ``when_known(who, version, function)``: when it is known what that one has."""

    def __init__(
        self,
        store: HistoryStore,
        tell: Callable[[Sequence[HistoryAppend], Callable[[], None]], object],
        when_known: Callable[[int, int, Callable[[], None]], object],
    ) -> None:
        self._store = store
        self._tell = tell
        self._when_known = when_known
        self.read = store.read
        self.purge = store.purge

    def append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        """Store publications."""

        def stored(batch: Sequence[HistoryAppend]) -> None:
            self._tell([each for each in batch if each.error is None and not each.repeated], lambda: done(batch))

        self._store.append(batch, stored)

    def serve(self, kind: str, work: InternalRpc) -> None:
        """Let the other workers use it."""
        work.take(f"{kind} append", list[Row], self.far_append)
        work.take(f"{kind} read", tuple[int, HistoryQuery], self.far_read)
        work.take(f"{kind} purge", tuple[str, str], self.far_purge)

    def far_append(self, who: int, rows: list[Row], answer: Answer) -> None:
        """``append`` for another."""

        def done(batch: Sequence[HistoryAppend]) -> None:
            answer([(each.offset, each.epoch, each.repeated, error_row(each.error)) for each in batch], None)

        self.append([HistoryAppend(*row[:8], retained=row[8], digest=row[9]) for row in rows], done)

    def far_read(self, who: int, wanted: tuple[int, HistoryQuery], answer: Answer) -> None:
        """``read`` for another, which has the version that it says."""
        version, part = wanted

        def found(page: HistoryResult) -> None:
            why = error_row(page.error)
            answer((page.epoch, page.first, page.last, page.publications, page.retained, why, page.forgotten), None)

        part = msgspec.structs.replace(part, bytes_max=min(part.bytes_max or READ_BYTES_MAX, READ_BYTES_MAX))
        self._when_known(who, version, lambda: self._store.read(part, found))

    def far_purge(self, who: int, names: tuple[str, str], answer: Answer) -> None:
        """``purge`` for another."""
        self._store.purge(*names, lambda error: answer(None, error))
