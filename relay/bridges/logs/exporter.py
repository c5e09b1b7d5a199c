"""Queues log records and sends them in batches, so that a slow or unreachable destination never delays the node."""

from __future__ import annotations

from collections import deque
from typing import Any, Final, NamedTuple, Protocol

from twisted.internet.defer import CancelledError, Deferred, DeferredLock
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from relay.errors import Unavailable
from relay.util.backoff import Backoff

log = Logger()

BATCH_MAX: Final = 256
RETRY_S: Final = 1.0
RETRY_MAX_S: Final = 30.0
CLOSE_S: Final = 2.0
"""How long shutdown waits for the remaining records to be sent."""


class LogRecord(NamedTuple):
    """A log event, with its secrets redacted.

    Attributes:
        time_s: The Unix time of the event.
        entry: The event's fields, as they appear in the JSON log format.
    """

    time_s: float
    entry: dict[str, Any]


class BatchRejected(Exception):
    """The destination will never accept these records, so sending them again is pointless."""


class LogSink(Protocol):
    """The protocol-specific client for a destination."""

    async def send(self, batch: list[LogRecord]) -> None:
        """Send records, removing each from ``batch`` once it is sent. Raises ``Unavailable`` or ``BatchRejected``."""

    async def close(self) -> None:
        """Close the connection."""


class LogExporter:
    """Sends queued records to ``sink``, retrying with backoff. Records that do not fit in the queue are dropped.

    Attributes:
        name: The destination's key in the ``log`` section.
        sent: The number of records that were sent.
        lost: The number of records that were dropped or rejected.
    """

    def __init__(self, name: str, sink: LogSink, records_max: int, clock: IReactorTime) -> None:
        self.name = name
        self.sent = 0
        self.lost = 0
        self._sink = sink
        self._records_max = records_max
        self._clock = clock
        self._queue: deque[LogRecord] = deque()
        self._batch: list[LogRecord] = []
        self._lock = DeferredLock()
        self._sending: Deferred[None] | None = None
        self._backoff = Backoff(RETRY_S, RETRY_MAX_S)
        self._retry_at = 0.0
        self._failing = False

    def add(self, record: LogRecord) -> None:
        """Queue a record. This may be called from any thread."""
        if len(self._queue) + len(self._batch) < self._records_max:
            self._queue.append(record)
        else:
            self.lost += 1

    def flush(self) -> None:
        """Start sending. Do nothing if a batch is already in flight, or if the exporter is waiting to retry."""
        if not self._lock.locked and self._clock.seconds() >= self._retry_at:
            self._sending = self._start_sending()

    async def close(self) -> None:
        """Try for up to ``CLOSE_S`` to send the remaining records, and then close the sink."""
        await self._start_sending().addTimeout(CLOSE_S, self._clock, lambda *_: None)
        if self._sending is not None:
            self._sending.cancel()
        await self._sink.close()

    def _start_sending(self) -> Deferred[None]:
        sending = self._lock.run(self._send_all)
        sending.addErrback(self._failed)
        return sending

    def _failed(self, failure: Any) -> None:
        if not failure.check(CancelledError):
            self.lost += len(self._batch)
            self._batch = []
            log.failure("log.{name}: unexpected error while sending", failure, name=self.name)

    async def _send_all(self) -> None:
        while self._batch or self._queue:
            batch = self._batch
            while self._queue and len(batch) < BATCH_MAX:
                batch.append(self._queue.popleft())

            count = len(batch)
            try:
                await self._sink.send(batch)
            except (Unavailable, BatchRejected) as error:
                self.sent += count - len(batch)
                if isinstance(error, BatchRejected):
                    self.lost += len(batch)
                    batch.clear()
                self._retry_at = self._clock.seconds() + self._backoff.next_s()
                if not self._failing:
                    self._failing = True
                    log.warn("log.{name}: the log cannot be sent: {error}", name=self.name, error=str(error))
                return

            self.sent += count
            self._backoff.reset()
            if self._failing:
                self._failing = False
                log.info("log.{name}: the log is being sent again", name=self.name)
