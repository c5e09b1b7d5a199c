"""Write operations for the SQLite store, created and completed in the reactor and executed by the writer thread.

The reactor thread queues an operation. The writer thread calls its ``write`` method in a transaction, and commits. The
reactor thread then calls its ``complete`` method.

If the disk is full, the writer calls ``reset`` and then ``write`` again, this time rejecting any new data. If the
transaction cannot be stored at all, the writer calls ``fail``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from relay.errors import RelayError
from relay.interfaces.records import HistoryAppend, QueuePut, QueueSettlement
from relay.store.quota import OVERHEAD_BYTES

if TYPE_CHECKING:
    from relay.store.sqlite.writer import SqliteWriter


class Op:
    """Base class for write operations.

    Attributes:
        size: The number of bytes that the operation counts towards the limit on pending writes.
        message_count: The number of messages that it counts towards the limit on messages per transaction.
        is_refused: Whether it was rejected on submission. If so, it is completed without being written.
    """

    __slots__ = ("has_keys", "is_refused", "message_count", "size")

    def __init__(self, size: int, messages: int, *, keyed: bool = False) -> None:
        self.size = size
        self.message_count = messages
        self.has_keys = keyed  # whether it has idempotency keys
        self.is_refused = False

    def idempotency_keys(self, writer: SqliteWriter) -> list[tuple[int, int, str]]:
        """Return the idempotency keys to look up before writing."""
        return []

    def write(self, writer: SqliteWriter) -> None:
        """Execute the operation in the current transaction."""
        raise NotImplementedError

    def reset(self) -> None:
        """Clear the results of ``write``, so that it can be retried."""

    def fail(self, error: RelayError) -> None:
        """Record that the operation failed or that its outcome is unknown."""

    def complete(self) -> None:
        """Report the result to the submitter."""


class _StoreOp[Stored: HistoryAppend | QueuePut](Op):
    """Stores a batch of new messages. Each receives a position or an error."""

    __slots__ = ("batch", "done")

    def __init__(self, batch: Sequence[Stored], done: Callable[[Sequence[Stored]], None]) -> None:
        size = OVERHEAD_BYTES * len(batch)
        keyed = False
        for message in batch:
            size += len(message.frame)
            if message.key:
                keyed = True
        super().__init__(size, len(batch), keyed=keyed)
        self.batch = batch
        self.done = done

    def complete(self) -> None:
        self.done(self.batch)


class AppendOp(_StoreOp[HistoryAppend]):
    """The operation for ``IHistory.append``."""

    __slots__ = ()

    def __init__(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        super().__init__(batch, done)
        extra_frames = [frame for append in batch for frame in append.more]
        self.message_count += len(extra_frames)
        self.size += OVERHEAD_BYTES * len(extra_frames) + sum(map(len, extra_frames))

    def idempotency_keys(self, writer: SqliteWriter) -> list[tuple[int, int, str]]:
        return writer.channels.keys_of(self.batch)

    def write(self, writer: SqliteWriter) -> None:
        writer.channels.append(self.batch)

    def reset(self) -> None:
        self._clear_results(None)

    def fail(self, error: RelayError) -> None:
        self._clear_results(error)

    def _clear_results(self, error: RelayError | None) -> None:
        for append in self.batch:
            append.offset = 0
            append.epoch = ""
            append.repeated = False
            append.partly_stored = 0
            append.error = error


class PutOp(_StoreOp[QueuePut]):
    """The operation for ``IQueueStore.put``."""

    __slots__ = ()

    def idempotency_keys(self, writer: SqliteWriter) -> list[tuple[int, int, str]]:
        return writer.queues.keys_of(self.batch)

    def write(self, writer: SqliteWriter) -> None:
        writer.queues.put(self.batch)

    def reset(self) -> None:
        self._clear_results(None)

    def fail(self, error: RelayError) -> None:
        self._clear_results(error)

    def _clear_results(self, error: RelayError | None) -> None:
        for put in self.batch:
            put.number = 0
            put.repeated = False
            put.error = error


class SettleOp(Op):
    """The operation for ``IQueueStore.settle``."""

    __slots__ = ("batch", "done")

    def __init__(
        self, batch: Sequence[QueueSettlement], done: Callable[[Sequence[QueueSettlement]], None] | None
    ) -> None:
        super().__init__(OVERHEAD_BYTES * len(batch), len(batch))
        self.batch = batch
        self.done = done

    def write(self, writer: SqliteWriter) -> None:
        writer.queues.settle(self.batch)

    def reset(self) -> None:
        for settlement in self.batch:
            settlement.error = None

    def fail(self, error: RelayError) -> None:
        for settlement in self.batch:
            settlement.error = error

    def complete(self) -> None:
        if self.done is not None:
            self.done(self.batch)


class CallOp(Op):
    """Runs ``function(writer)`` in a transaction and passes its result, or an error, to ``done``."""

    __slots__ = ("done", "function", "result")

    def __init__(self, function: Callable[[SqliteWriter], object], done: Callable[..., None] | None) -> None:
        super().__init__(OVERHEAD_BYTES, 1)
        self.function = function
        self.done = done
        self.result: object = None

    def write(self, writer: SqliteWriter) -> None:
        self.result = self.function(writer)

    def reset(self) -> None:
        self.result = None

    def fail(self, error: RelayError) -> None:
        self.result = error

    def complete(self) -> None:
        if self.done is not None:
            self.done(self.result)
