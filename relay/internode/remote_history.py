"""Shares one process's channel history with other processes through internal RPC.

    append ─▶ the hosting process ─▶ its store ─▶ sent to every process with subscribers, then ``done``

Within a node, worker 0 hosts the history for the other workers. In a cluster, a Raft leader hosts it for the other
nodes. Because there is a single host, all processes see the same order of publications and the same epoch (the ID of
the history), even if the history is kept only in memory. ``RemoteHistory`` is the client and ``HistoryServer`` is the
host.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple, Protocol

import msgspec
from zope.interface import implementer

from relay.errors import RelayError
from relay.interfaces import ISharedHistory
from relay.interfaces.records import HistoryAppend, HistoryQuery, HistoryResult, Publication, Retention
from relay.internode.codec import EncodedError, decode_error, encode_error
from relay.internode.peer_rpc import Answer, WorkerRpc

PIECE_BYTES: Final = 1_048_576
"""The size limit of one append request. A publication that exceeds the limit is sent in a request of its own."""
READ_BYTES_MAX: Final = 2_097_152
"""The size limit of one response to a read. A reader that needs more sends another request."""

AppendRow = tuple[str, str, bytes, int, Retention, int, str, int, bool, int]
"""The wire form of a ``HistoryAppend``."""
StoredPublication = tuple[str, str, str, Publication]
"""A stored publication as it is sent to other workers: (realm, channel, epoch, publication)."""


class AppendResultRow(NamedTuple):
    """The wire form of the result in a ``HistoryAppend``.

    The field ``stored_groups`` is omitted if it is empty. It is sent only between the workers of one node.
    """

    offset: int
    epoch: str
    repeated: bool
    error: EncodedError | None
    stored_groups: tuple[str, ...] = ()


class PageRow(NamedTuple):
    """The wire form of a ``HistoryResult``.

    The field ``stale`` is omitted unless it is true. It is sent only between the workers of one node.
    """

    epoch: str
    first: int
    last: int
    publications: tuple[Publication, ...]
    retained: Publication | None
    error: EncodedError | None
    forgotten: int
    stale: bool = False


class HistoryStore(Protocol):
    """The methods of ``IHistory`` that this module uses, as a ``Protocol`` for the type checker."""

    def append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        """Store publications."""

    def read(self, query: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """Read a page of a channel's history."""

    def purge(self, realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        """Delete a channel's publications."""


@implementer(ISharedHistory)
class RemoteHistory:
    """A proxy for a history that worker 0 hosts.

    Args:
        kind: Identifies the history on worker 0.
        version: Returns the number of this worker's latest subscription change. Worker 0 serves a read only
            after it has received that change. Otherwise a publication that is stored just after the read could
            be missed: the read would not include it, and worker 0 would not yet know that it must forward it.
    """

    def __init__(self, kind: str, rpc: WorkerRpc, version: Callable[[], int]) -> None:
        self._kind = kind
        self._rpc = rpc
        self._version = version

    def append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        """Store publications."""
        pieces = list(split_batch(batch))
        pending_count = len(pieces)

        def stored(
            piece: Sequence[HistoryAppend], result: list[AppendResultRow] | None, error: RelayError | None
        ) -> None:
            nonlocal pending_count
            record_results(piece, result, error)
            pending_count -= 1
            if not pending_count:
                done(batch)

        for piece in pieces:
            self._rpc.request(
                0, f"{self._kind} append", encode_appends(piece), list[AppendResultRow], partial(stored, piece)
            )

    def read(self, query: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """Read a page of a channel's history."""
        request = self._version(), query
        self._rpc.request(0, f"{self._kind} read", request, PageRow, lambda row, error: done(decode_page(row, error)))

    def purge(self, realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        """Delete a channel's publications."""
        self._rpc.request(0, f"{self._kind} purge", (realm, channel), None, lambda _, error: done(error))


def split_batch(batch: Sequence[HistoryAppend]) -> Iterable[Sequence[HistoryAppend]]:
    """Split ``batch`` into pieces that each fit in one request."""
    start = size = 0
    for index, append in enumerate(batch):
        if size and size + len(append.frame) > PIECE_BYTES:
            yield batch[start:index]
            start = index
            size = 0
        size += len(append.frame)
    yield batch[start:]


def encode_appends(piece: Sequence[HistoryAppend]) -> list[AppendRow]:
    """Convert appends to their wire form."""
    return [
        (
            append.realm,
            append.channel,
            append.frame,
            append.at_ms,
            append.retention,
            append.expires_ms,
            append.key,
            append.key_until_ms,
            append.retained,
            append.digest,
        )
        for append in piece
    ]


def record_results(
    piece: Sequence[HistoryAppend], result: list[AppendResultRow] | None, error: RelayError | None
) -> None:
    """Record the outcome of a request in each ``HistoryAppend`` of ``piece``.

    ``result`` holds one result for each append. If it is None, the whole request failed with ``error``.
    """
    for index, append in enumerate(piece):
        if result is None:
            append.error = error
        else:
            row = AppendResultRow(*result[index])  # A response from this process is a plain tuple.
            append.offset, append.epoch, append.repeated, encoded_error, append.stored_groups = row
            append.error = decode_error(encoded_error)


def _encode_result(append: HistoryAppend) -> tuple[object, ...]:
    row = append.offset, append.epoch, append.repeated, encode_error(append.error)
    return (*row, append.stored_groups) if append.stored_groups else row


def decode_page(row: PageRow | None, error: RelayError | None) -> HistoryResult:
    """Convert the response to a read into a ``HistoryResult``."""
    if row is None:
        return HistoryResult(epoch="", first=1, last=0, error=error)
    row = PageRow(*row)  # A response from this process was never decoded, so it is a plain tuple.
    return HistoryResult(
        row.epoch,
        row.first,
        row.last,
        row.publications,
        row.retained,
        decode_error(row.error),
        row.forgotten,
        row.stale,
    )


@implementer(ISharedHistory)
class HistoryServer:
    """Serves a local history store to other processes.

    Args:
        fan_out: Delivers a stored batch to all subscribers. The publisher gets its response afterwards.
        when_synced: Calls a function once another process's subscription changes have arrived, up to a given
            version number.
    """

    def __init__(
        self,
        store: HistoryStore,
        fan_out: Callable[[Sequence[HistoryAppend], Callable[[], None]], object],
        when_synced: Callable[[int, int, Callable[[], None]], object],
    ) -> None:
        self._store = store
        self._fan_out = fan_out
        self._when_synced = when_synced
        self.read = store.read
        self.purge = store.purge

    def append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        """Store publications."""

        def stored(batch: Sequence[HistoryAppend]) -> None:
            new_appends = [append for append in batch if append.error is None and not append.repeated]
            self._fan_out(new_appends, lambda: done(batch))

        self._store.append(batch, stored)

    def serve(self, kind: str, rpc: WorkerRpc) -> None:
        """Register the RPC handlers through which other workers use this history."""
        rpc.register_callback(f"{kind} append", list[AppendRow], self.handle_append)
        rpc.register_callback(f"{kind} read", tuple[int, HistoryQuery], self.handle_read)
        rpc.register_callback(f"{kind} purge", tuple[str, str], self.handle_purge)

    def handle_append(self, process: int, rows: list[AppendRow], answer: Answer) -> None:
        """Handle an append request from another process."""

        def done(batch: Sequence[HistoryAppend]) -> None:
            answer([_encode_result(append) for append in batch], None)

        self.append([HistoryAppend(*row[:8], retained=row[8], digest=row[9]) for row in rows], done)

    def handle_read(self, process: int, request: tuple[int, HistoryQuery], answer: Answer) -> None:
        """Handle a read request from another process.

        The read waits until the subscription changes that the requester made before it have arrived.
        """
        version, query = request

        def send_page(page: HistoryResult) -> None:
            error = encode_error(page.error)
            row = page.epoch, page.first, page.last, page.publications, page.retained, error, page.forgotten
            answer((*row, True) if page.stale else row, None)

        query = msgspec.structs.replace(query, bytes_max=min(query.bytes_max or READ_BYTES_MAX, READ_BYTES_MAX))
        self._when_synced(process, version, lambda: self._store.read(query, send_page))

    def handle_purge(self, process: int, names: tuple[str, str], answer: Answer) -> None:
        """Handle a purge request from another process."""
        self._store.purge(*names, lambda error: answer(None, error))
